"""`engine kv`: a replicated key/value store."""

from __future__ import annotations

import sys
from argparse import Namespace
from functools import partial
from typing import TYPE_CHECKING, Any

from engine.errors import NotFoundError, UsageError
from engine_cmd.flags import (
    CommandGroup,
    Parser,
    connection_options,
    kv_parser,
    non_negative_int,
    parse_client_flags,
    print_json,
    print_result,
    require_cluster,
)
from engine_cmd.kv_admin import down, hash_, member, restore, serve, snapshot, status, up
from engine_cmd.kv_monitoring import metrics, page
from engine_cmd.kv_values import read_value, text_bytes, value_flags, write_value

if TYPE_CHECKING:
    from engine.kv.client.operations import KeyValue
    from engine.kv.client.store import Store

EXAMPLES = """\
examples:
  engine kv up --replicas 3 --dir store     three replicas, until Ctrl-C; in another terminal:
  export ENGINE_CLUSTER=store
  engine kv put greeting hello
  engine kv get greeting
  engine kv watch --prefix g
  engine kv status

A cluster is named by the folder of `engine kv up`, or by the endpoints of its replicas: admin
endpoints for status, hash, member and snapshot, client endpoints otherwise.
Exit codes: 3 not found or not as expected, 4 no leader or no replica reachable, 5 the outcome
is unknown, 6 refused.
"""

TXN_HELP = """\
Run the operations in `then` if all compares hold, else those in `else`. FILE has one JSON object:
  {"if": [["key", "version", "=", 0], ["key", "value", "!=", "text"]],
   "then": [["put", "key", "text"], ["append", "key", "text"], ["delete", "key"]],
   "else": [["get", "key"], ["range", "start", "end"]]}
Compares test value, version, create, mod or lease, with = != < >. Exit code 3 if they do not hold
and there is no `else`.
"""


# --- keys -----------------------------------------------------------------------------------------


def get(argv: list[str]) -> int:
    """print the value of a key"""
    parser = _key_parser(
        "get",
        "Print the value of a key and a newline; exit code 3 if the key does not exist. For a "
        "copy of the value, byte for byte, use --raw or --output.",
    )
    parser.flag("--raw", "print the value without a newline")
    parser.option("--output", "FILE", "write the value to a file, which is replaced atomically")
    _local_flag(parser)
    flags = _parse(parser, argv)
    if flags.raw and (flags.json or flags.output is not None):
        raise UsageError("--raw prints the bytes of the value: leave out --json and --output.")
    with _connect(flags) as store:
        key_value = store.get(text_bytes(flags.key), local=flags.local)
    if key_value is None:
        raise NotFoundError(f"The key {flags.key!a} does not exist.")
    row = _key_value_json(key_value)
    if flags.output is not None:
        write_value(flags.output, key_value.value)
        del row["value"]
        row |= {"file": flags.output, "bytes": len(key_value.value)}
    if flags.json:
        print_json({**row, "error": None})
    elif flags.output is None:
        sys.stdout.buffer.write(key_value.value + (b"" if flags.raw else b"\n"))
    return 0


def put(argv: list[str]) -> int:
    """write a key"""
    parser = _key_parser(
        "put", "Write a key; returns once the write is on the disks of a majority."
    )
    value_flags(parser, argv)
    help_text = "lease of the key: the key is deleted when it ends"
    parser.option("--lease", "ID", help_text, type=non_negative_int, default=0)
    flags = _parse(parser, argv)
    with _connect(flags) as store:
        revision = store.put(text_bytes(flags.key), read_value(flags), lease=flags.lease)
    print_result(flags, {"revision": revision}, str(revision))
    return 0


def append(argv: list[str]) -> int:
    """append to the value of a key"""
    parser = _key_parser("append", "Append to the value of a key, which is created if missing.")
    value_flags(parser, argv)
    flags = _parse(parser, argv)
    with _connect(flags) as store:
        revision = store.append(text_bytes(flags.key), read_value(flags))
    print_result(flags, {"revision": revision}, str(revision))
    return 0


def delete(argv: list[str]) -> int:
    """remove a key, or all with a prefix"""
    parser = _key_parser("delete", "Delete a key; exit code 3 if it does not exist.")
    parser.flag("--prefix", "all keys with this prefix")
    flags = _parse(parser, argv)
    with _connect(flags) as store:
        if flags.prefix:
            count = store.delete_prefix(text_bytes(flags.key))
        else:
            count = int(store.delete(text_bytes(flags.key)))
    if not count:
        raise NotFoundError(f"The key {flags.key!a} does not exist.")
    print_result(flags, {"deleted": count}, str(count))
    return 0


def cas(argv: list[str]) -> int:
    """write a key if its value is as expected"""
    parser = _key_parser(
        "cas", "Write a key if its value is as expected; exit code 3 if it is not."
    )
    value_flags(parser, argv)
    kind = parser.add_mutually_exclusive_group(required=True)
    kind.add_argument("--expected", metavar="VALUE", help="current value")
    kind.add_argument(
        "--revision", metavar="N", type=non_negative_int, help="revision of the key's last change"
    )
    kind.add_argument("--absent", action="store_true", help="the key does not exist")
    flags = _parse(parser, argv)
    key, value = text_bytes(flags.key), read_value(flags)
    with _connect(flags) as store:
        if flags.revision is not None:
            succeeded = store.cas_revision(key, flags.revision, value)
        else:
            succeeded = store.cas(key, None if flags.absent else text_bytes(flags.expected), value)
    if not succeeded:
        raise NotFoundError(f"The key {flags.key!a} is not as expected; nothing was done.")
    print_result(flags, {"done": True}, "")
    return 0


def txn(argv: list[str]) -> int:
    """run a transaction from a JSON file"""
    parser = kv_parser("txn", TXN_HELP)
    parser.add_argument("file", metavar="FILE", help="JSON, or - for stdin")
    flags = _parse(parser, argv)
    from engine.kv.client.txn_json import format_answers, parse_txn

    if flags.file == "-":
        text = sys.stdin.read()
    else:
        try:
            with open(flags.file, encoding="utf-8") as file:
                text = file.read()
        except OSError as error:
            raise UsageError(f"{flags.file} cannot be read: {error.strerror}.") from None
    compares, then, otherwise = parse_txn(text)
    with _connect(flags) as store:
        outcome = store.txn(compares, then, otherwise)
    answers = format_answers(then if outcome.succeeded else otherwise, outcome.answers)
    result = {"succeeded": outcome.succeeded, "revision": outcome.revision, "answers": answers}
    print_json({**result, "error": None})
    return 0 if outcome.succeeded or otherwise else NotFoundError.exit_code


def lock(argv: list[str]) -> int:
    """hold a lock while a command runs"""
    parser = kv_parser(
        "lock",
        "Wait for a lock, run a command while it is held, and release it. The command has the "
        "fencing token in ENGINE_LOCK_TOKEN and gets the signals that are sent to this process. If "
        "the lease cannot be renewed, the command and all that it has started get SIGTERM, and "
        "SIGKILL before the lease ends. Without a command, hold the lock until stdin ends.",
    )
    help_text = "ttl of the lease in seconds (default: 10)"
    parser.option("--ttl", "S", help_text, type=float, default=10.0)
    parser.option("--wait", "S", "timeout in seconds (default: none)", type=float)
    end = argv.index("--") if "--" in argv else len(argv)
    own_flags, command = argv[:end], argv[end + 1 :]
    parser.add_argument("name", metavar="NAME")
    parser.epilog = "usage: engine kv lock NAME [flags] [-- COMMAND …]"
    flags = _parse(parser, own_flags)
    from engine.locks.fenced import FencedLock
    from engine.locks.locked_command import LockHolder

    if flags.ttl <= 0:
        raise UsageError("The ttl of a lease is a positive number of seconds.")
    with LockHolder(command) as holder, _connect(flags) as store:
        lock = FencedLock(store, flags.name, ttl=flags.ttl)
        try:
            token = lock.acquire(flags.wait)
            if flags.json:
                print_json({"lock": flags.name, "token": token})
            elif not command:
                print(token, flush=True)
            return holder.run_locked(lock)
        except (KeyboardInterrupt, OSError):
            lock.abandon()
            raise


def range_(argv: list[str]) -> int:
    """list keys in order"""
    parser = kv_parser("range", "List keys and values in order, from START to before END.")
    parser.add_argument("start", metavar="START", nargs="?", default="")
    parser.add_argument("end", metavar="END", nargs="?", default="")
    parser.flag("--prefix", "all keys with the prefix START")
    parser.option("--limit", "N", type=non_negative_int, default=0)
    parser.flag("--count", "only print the number of keys")
    _local_flag(parser)
    flags = _parse(parser, argv)
    from engine.kv.commands import prefix_end

    start = text_bytes(flags.start)
    end = prefix_end(start) if flags.prefix else text_bytes(flags.end)
    with _connect(flags) as store:
        if flags.count:
            count = store.count(start, end)
            print_result(flags, {"count": count}, str(count))
            return 0
        rows = store.range(start, end, limit=flags.limit, local=flags.local)
        if flags.json:
            print_json({"keys": [_key_value_json(key_value) for key_value in rows], "error": None})
        else:
            for key_value in rows:
                sys.stdout.buffer.write(key_value.key + b"\t" + key_value.value + b"\n")
    return 0


def watch(argv: list[str]) -> int:
    """print the changes of a key until interrupted"""
    parser = _key_parser("watch", "Print the changes of a key, one per line, until interrupted.")
    parser.flag("--prefix", "all keys with this prefix")
    help_text = "print events after this revision (default: the current one)"
    help_text += "; in a sharded store, use the `after` that --json prints"
    parser.option("--after", "REVISION", help_text, type=non_negative_int)
    parser.option("--limit", "N", "stop after N events", type=non_negative_int, default=0)
    sys.set_int_max_str_digits(0)  # the revisions of thousands of shards are one long number
    flags = _parse(parser, argv)
    with _connect(flags) as store:
        events = store.watch(text_bytes(flags.key), prefix=flags.prefix, after=flags.after)
        for count, event in enumerate(events, 1):
            kind = "delete" if event.deleted else "put"
            if flags.json:
                key, value = _json_text(event.key), _json_text(event.value)
                line = {"event": kind, "revision": event.revision, "key": key, "value": value}
                # As text, because many readers of JSON round large numbers.
                print_json({**line, "after": str(events.after)} if store.is_sharded else line)
            else:
                fields = (b"%d" % event.revision, kind.upper().encode(), event.key, event.value)
                sys.stdout.buffer.write(b"\t".join(fields) + b"\n")
                sys.stdout.flush()
            if count == flags.limit:
                break
    return 0


def lease(argv: list[str]) -> int:
    """grant, renew, show and revoke leases"""
    parser = kv_parser(
        "lease", "Manage leases; keys that were written with a lease are deleted when it ends."
    )
    parser.add_argument("what", choices=("grant", "alive", "show", "revoke"))
    parser.add_argument("argument", metavar="SECONDS|ID")
    flags = _parse(parser, argv)
    from engine.kv.client import operations

    with _connect(flags) as store:
        if flags.what == "grant":
            try:
                ttl = float(flags.argument)
            except ValueError:
                raise UsageError(f"{flags.argument!a} is not a number of seconds.") from None
            lease_ = store.lease(ttl)
            print_result(flags, {"lease": lease_.id, "ttl": lease_.ttl}, str(lease_.id))
            return 0
        if not flags.argument.isdecimal():
            raise UsageError(f"{flags.argument!a} is not a lease id.")
        number = int(flags.argument)
        result, line = {"lease": number}, ""
        if flags.what == "alive":
            remaining = store.run(operations.lease_keep_alive(number))
            result["remaining"], line = remaining, f"{remaining:g}"
        elif flags.what == "show":
            ttl, remaining, keys = store.run(operations.lease_time_to_live(number))
            result |= {"ttl": ttl, "remaining": remaining, "keys": keys}
            line = f"{remaining:g} of {ttl:g} s, {keys} keys"
        else:
            store.run(operations.lease_revoke(number))
    print_result(flags, result, line)
    return 0


# --- flags and output -----------------------------------------------------------------------------


def _key_parser(verb: str, description: str) -> Parser:
    parser = kv_parser(verb, description)
    parser.add_argument("key", metavar="KEY")
    return parser


def _local_flag(parser: Parser) -> None:
    parser.flag("--local", "read from a single replica, which may lag behind")


CLUSTER = "the folder of `engine kv up`, or the replicas' client endpoints: A,B,C"
_parse = partial(parse_client_flags, cluster=CLUSTER)
"""Parse a command line with the flags of all verbs that connect to a cluster."""


def _connect(flags: Namespace) -> Store:
    from engine.kv.client.store import Store

    cluster = require_cluster(flags.cluster, "DIR or ENDPOINTS")
    return Store(cluster, **connection_options(flags))


def _json_text(data: bytes) -> str | dict[str, str]:
    """Return text as a string, and other data as base64 in an object."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        from base64 import b64encode

        return {"base64": b64encode(data).decode()}


def _key_value_json(found: KeyValue) -> dict[str, Any]:
    return {
        "key": _json_text(found.key),
        "value": _json_text(found.value),
        "created": found.created,
        "modified": found.modified,
        "version": found.version,
        "lease": found.lease,
    }


ADMIN_VERBS = (up, down, serve, status, page, metrics, member, snapshot, restore, hash_)
KEY_VERBS = (get, put, append, delete, cas, txn, range_, watch, lease, lock)
KV = CommandGroup("kv", EXAMPLES, ADMIN_VERBS + KEY_VERBS)
main = KV.main
