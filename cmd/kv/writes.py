"""Verbs of `engine kv` that write keys."""

from __future__ import annotations

from typing import TYPE_CHECKING

from engine.errors import NotFoundError, UsageError
from engine.terminal import print_notice
from engine_cmd.flags import kv_parser, non_negative_int, print_json, print_result
from engine_cmd.kv.client_flags import connect, key_parser, parse_flags
from engine_cmd.kv.values import read_value, text_bytes, value_flags

if TYPE_CHECKING:
    from engine.kv.client.store import Store

TXN_HELP = """\
Run the operations in `then` if all compares hold, else those in `else`. FILE has one JSON object:
  {"if": [["key", "version", "=", 0], ["key", "value", "!=", "text"]],
   "then": [["put", "key", "text"], ["append", "key", "text"],
            ["delete", "key"]],
   "else": [["get", "key"], ["range", "start", "end"]]}
A compare tests a key's value, version, create (revision), mod (revision) or lease, with one of
= != < >. The exit code is 3 if a compare fails and there is no `else`. Write binary keys and values
as {"base64": "/w=="}.

In the answers, read `exact_value` of a get and `rows` of a range: they give binary data in the same
form, whereas `value` and `keys` are ambiguous for it. The answer to a get of a missing key is null.
If a value does not fit into the response, the answer is an object with `error`.
"""


def put(argv: list[str]) -> int:
    """write a key"""
    parser = key_parser("put", "Write a key; returns once the write is on the disks of a majority.")
    value_flags(parser, argv)
    help_text = "attach the key to this lease, so that it is deleted when the lease ends"
    parser.option("--lease", "ID", help_text, type=non_negative_int, default=0)
    help_text = "delete the key after this many seconds, unless it is written again"
    parser.option("--ttl", "S", help_text, type=float)
    flags = parse_flags(parser, argv)
    key, value = text_bytes(flags.key), read_value(flags)
    with connect(flags) as store:
        revision = store.put(key, value, lease=flags.lease, ttl=flags.ttl)
    print_result(flags, {"revision": revision}, str(revision))
    return 0


def append(argv: list[str]) -> int:
    """append to the value of a key"""
    parser = key_parser("append", "Append to the value of a key, which is created if missing.")
    value_flags(parser, argv)
    flags = parse_flags(parser, argv)
    with connect(flags) as store:
        revision = store.append(text_bytes(flags.key), read_value(flags))
    print_result(flags, {"revision": revision}, str(revision))
    return 0


def delete(argv: list[str]) -> int:
    """remove a key, or all with a prefix"""
    parser = kv_parser("delete", "Delete a key; exit code 3 if it does not exist.")
    parser.add_argument("key", metavar="KEY", nargs="?")
    parser.flag("--prefix", "delete all keys with this prefix; above 10,000 keys, not atomically")
    parser.flag("--all", "delete every key of the store; takes no KEY")
    flags = parse_flags(parser, argv)
    if flags.all and (flags.key is not None or flags.prefix):
        raise UsageError("--all deletes every key of the store: leave out KEY and --prefix.")
    if flags.prefix and not flags.key:
        raise UsageError("An empty prefix would delete every key: use --all if you mean that.")
    if flags.key is None and not flags.all:
        raise UsageError("No key given: name the KEY to delete.")
    with connect(flags) as store:
        if flags.all or flags.prefix:
            result = _delete_prefix(store, text_bytes(flags.key or ""))
        else:
            result = {"deleted": int(store.delete(text_bytes(flags.key)))}
    if not result["deleted"] and not flags.all:
        raise NotFoundError(f"The key {flags.key!a} does not exist.")
    print_result(flags, result, str(result["deleted"]))
    return 0


def _delete_prefix(store: Store, prefix: bytes) -> dict[str, int]:
    from engine.kv.client.deletes import RangeDeletion
    from engine.kv.client.operations import delete_all, delete_range
    from engine.kv.commands import prefix_end

    deletion = RangeDeletion(delete_range(prefix, prefix_end(prefix)) if prefix else delete_all())
    with deletion.reporting_progress():
        for request in deletion.requests():
            store.run(request)
    if deletion.parts <= 1:
        return {"deleted": deletion.deleted}
    print_notice(f"the keys were deleted in {deletion.parts} parts, not at once")
    return {"deleted": deletion.deleted, "parts": deletion.parts}


def cas(argv: list[str]) -> int:
    """write a key if its value is as expected"""
    parser = key_parser("cas", "Write a key if its value is as expected; exit code 3 if it is not.")
    value_flags(parser, argv)
    kind = parser.add_mutually_exclusive_group(required=True)
    kind.add_argument("--expected", metavar="VALUE", help="write only if the key has this value")
    kind.add_argument(
        "--revision",
        metavar="N",
        type=non_negative_int,
        help="write only if the key was last changed at this revision",
    )
    kind.add_argument("--absent", action="store_true", help="write only if the key does not exist")
    flags = parse_flags(parser, argv)
    key, value = text_bytes(flags.key), read_value(flags)
    with connect(flags) as store:
        if flags.revision is not None:
            succeeded = store.cas_revision(key, flags.revision, value)
        else:
            succeeded = store.cas(key, None if flags.absent else text_bytes(flags.expected), value)
    if not succeeded:
        raise NotFoundError(f"The key {flags.key!a} is not as expected; nothing was done.")
    print_result(flags, {"done": True})
    return 0


def txn(argv: list[str]) -> int:
    """run a transaction from a JSON file"""
    parser = kv_parser("txn", TXN_HELP)
    parser.add_argument("file", metavar="FILE", help="JSON, or - for stdin")
    flags = parse_flags(parser, argv)
    from engine.kv.client.txn_json import format_answers, parse_txn
    from engine_cmd.text_file import TextFile

    with TextFile(flags.file) as file:
        text = file.read()
    compares, then, otherwise = parse_txn(text)
    with connect(flags) as store:
        outcome = store.txn(compares, then, otherwise)
    answers = format_answers(then if outcome.succeeded else otherwise, outcome.answers)
    result = {"succeeded": outcome.succeeded, "revision": outcome.revision, "answers": answers}
    print_json({**result, "error": None})
    return 0 if outcome.succeeded or otherwise else NotFoundError.exit_code


VERBS = (
    put,
    append,
    delete,
    cas,
    txn,
)
