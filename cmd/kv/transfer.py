"""`engine kv export` and `import`: keys as JSON lines, and to and from Redis."""

from __future__ import annotations

import os
import re
import sys
from argparse import Namespace
from collections.abc import Iterator
from contextlib import closing, contextmanager

from engine.errors import EngineError, RefusedError, UsageError
from engine.kv.store_files import store_files
from engine.storage.result_file import FileKind, ResultFile
from engine.terminal import data_writer, print_notice, print_progress, quote
from engine_cmd.flags import fail_with_result, kv_parser, print_result
from engine_cmd.kv.client_flags import connect, count_keys, parse_flags
from engine_cmd.kv.values import text_bytes

EXPORT_HELP = """\
Write keys and values with their expiry, as JSON lines or as commands for Redis 7:
  engine kv export --format redis | redis-cli --pipe
The export shows the keys as of one revision, which is printed; `watch --after REVISION` reports all
later changes. A large hash, list, set, sorted set or stream takes several lines, and must fit into
the memory of this command.
"""
IMPORT_HELP = """\
Write the keys of `engine kv export`, one JSON object per line; other keys stay as they are:
  {"key": "greeting", "value": "hello"}
  {"key": "binary", "value": {"base64": "/w=="}, "ttl": 60}
  {"key": "user", "kind": "hash", "members": [["name", "Ada"]]}
All lines are checked before a key is written. An import that was interrupted can be repeated.

The file may be compressed. It may also contain the output of `get --json` or `range --json`, for
keys without a lease. A pipe is first copied into $TMPDIR. If several lines have the same key, the
last one wins. A hash, list, set, sorted set or stream replaces its key in one step. A large one is
first built under a temporary key that begins with _import/, which expires five minutes after an
interruption.

Given a URL, copy the keys of a Redis server instead: those of all its databases, unless the URL
names one.
  engine kv import redis://HOST:6379
  REDISCLI_AUTH=PASSWORD engine kv import \\
    'rediss://USER@HOST:6379/2?ssl_ca_certs=ca.pem'
Anything that the store cannot hold is left out and named on stderr, and the exit code is then 6;
--json lists the first 1000 such omissions in `left_out`. Stop all writes to the server first, since
the keys are copied at different moments.

The Redis user needs the permissions +@read +@transaction +info +select +time. The URL may also be
unix://PATH?db=N. It may contain :PASSWORD@, but other users of the machine can then see the
password. rediss:// also takes the parameters ssl_certfile and ssl_keyfile.
"""
SOURCE_CHANGED = (
    "engine: warning: Redis has executed writes or a save during the import, so the copy may lack "
    "the latest changes; stop its writers, and import again."
)
OMISSIONS_IN_JSON_MAX = 1000


def export(argv: list[str]) -> int:
    """write keys as JSON lines, or as commands for Redis"""
    parser = kv_parser("export", EXPORT_HELP)
    help_text = (
        "file to write, readable only by you; it is replaced atomically, and compressed if its "
        "name ends with .gz (default: stdout)"
    )
    parser.add_argument("file", metavar="FILE", nargs="?", default="-", help=help_text)
    parser.option("--prefix", "P", "only the keys with this prefix", default="")
    help_text = "json, or redis for `redis-cli --pipe` (default: json)"
    parser.option("--format", "FORMAT", help_text, choices=("json", "redis"), default="json")
    parser.flag("--force", "replace FILE even if it is not an export")
    flags = parse_flags(parser, argv)
    if _is_url(flags.file):
        raise UsageError("An export is a file: pipe that of --format redis to `redis-cli --pipe`.")
    if flags.file.endswith("/"):
        raise UsageError(
            f"{flags.file} is not a file name; --prefix {quote(flags.file)} selects keys."
        )
    file = None
    if flags.file != "-":
        kind = FileKind("an export", _is_export, is_private=True)
        inputs = store_files(flags.cluster, flags.token)
        file = ResultFile("FILE", flags.file, kind, inputs=inputs, force=flags.force)
    from engine.kv.client.key_export import KeyExport
    from engine.kv.locks.signals import SignalQueue

    sys.set_int_max_str_digits(0)  # the revisions of thousands of shards are one long number
    with SignalQueue(), connect(flags) as store:  # after SIGTERM, the unfinished file is removed
        keys = KeyExport(store, text_bytes(flags.prefix))
        if flags.format == "redis":
            from engine.redis.transfer.command_export import CommandFormatter

            chunks = keys.chunks(CommandFormatter())
        else:
            chunks = keys.chunks()
        with closing(chunks):  # ends the scan while the store is still connected
            if file is None:
                _print_chunks(chunks)
            else:
                file.write(_gzip(chunks) if flags.file.endswith(".gz") else chunks)
    line = f"exported {count_keys(keys.count)} of revision {keys.revision}"
    if file is None or file.descriptor == 1:
        print_notice(line)
    else:
        # As text, because many readers of JSON round large numbers.
        result = {"file": flags.file, "keys": keys.count, "after": str(keys.revision)}
        print_result(flags, {**result, "consistent": True}, line)
    return 0


def _is_export(head: bytes) -> bool:
    """Return whether a file begins as an export does, in either format, compressed or not."""
    import zlib

    if head.startswith(b"\x1f\x8b"):
        reader = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)
        try:
            head = reader.decompress(head, 1 << 16)
        except zlib.error:
            return False
        if not head:
            return reader.eof and not reader.unused_data
    key = rb'("([^"\\]|\\.)*+"|\{"base64": "[^"]*+"\})'
    return bool(re.match(rb'\{"key": %b, "(value|kind)": |\*2\r\n\$6\r\nSELECT\r\n' % key, head))


def _print_chunks(chunks: Iterator[bytes]) -> None:
    try:
        write = data_writer()
        for chunk in chunks:
            write(chunk)
        sys.stdout.flush()
    except BrokenPipeError:
        raise
    except OSError as error:
        why = f"The export is incomplete: stdout cannot be written ({error.strerror})."
        raise EngineError(why) from None


def _gzip(chunks: Iterator[bytes]) -> Iterator[bytes]:
    import zlib

    compressor = zlib.compressobj(wbits=16 + zlib.MAX_WBITS)  # 16 selects the format of gzip
    yield from map(compressor.compress, chunks)
    yield compressor.flush()


def _is_url(name: str) -> bool:
    return re.match(r"[A-Za-z][A-Za-z0-9+.-]*://", name) is not None


def import_(argv: list[str]) -> int:
    """write the keys of an export, or of a Redis server"""
    parser = kv_parser("import", IMPORT_HELP)
    parser.add_argument("file", metavar="FILE", help="JSON lines, - for stdin, or a URL of Redis")
    flags = parse_flags(parser, argv)
    return _import_redis(flags) if _is_url(flags.file) else _import_file(flags)


def _check_file(name: str) -> None:
    """Raise UsageError with advice if the FILE of an import looks like a mistake: the address of a
    Redis server without `redis://`, or a file of Redis commands."""
    if os.path.isfile(name) and os.access(name, os.R_OK):
        with open(name, "rb") as file:
            if re.match(rb"\*\d+\r\n\$", file.read(16)):
                raise UsageError(f"{name} has Redis commands: load it with `redis-cli --pipe`.")
    elif re.fullmatch(r"[\w.-]+:\d+(/\d+)?", name) and not os.path.exists(name):
        raise UsageError(f"There is no file {name}: for a Redis server, give redis://{name}.")


def _import_file(flags: Namespace) -> int:
    from engine.kv.client.key_import import KeyImport
    from engine.kv.client.key_records import parse_records
    from engine_cmd.text_file import TextFile

    _check_file(flags.file)
    with connect(flags) as store, TextFile(flags.file) as file:
        keys = KeyImport(store, file.name)
        count = keys.check(parse_records(file.lines(), file.name))
        with _incomplete_after_error():
            keys.write(parse_records(file.lines(), file.name))
    print_result(flags, *_import_result(count, keys.expired))
    return 0


def _import_redis(flags: Namespace) -> int:
    from engine.redis.transfer.connection import PASSWORD_VARIABLE, RedisConnection
    from engine.redis.transfer.redis_import import Omission, RedisImport
    from engine.redis.transfer.source import RedisSource

    omissions: list[dict[str, object]] = []

    def report(omission: Omission) -> None:
        print_progress(f"engine: left out {omission}.")
        if len(omissions) < OMISSIONS_IN_JSON_MAX:
            omissions.append(omission.to_json())

    password = os.environ.get(PASSWORD_VARIABLE)
    with connect(flags) as store, RedisConnection(flags.file, password, flags.timeout) as redis:
        source = RedisSource(redis)
        keys = RedisImport(store, source, report)
        with _incomplete_after_error():
            keys.run()
            has_changed = source.may_have_changed()
    if has_changed:
        print_progress(SOURCE_CHANGED)
    result, line = _import_result(keys.count, keys.expired)
    result |= {"source_changed": has_changed, "left_out": omissions}
    if not omissions:
        print_result(flags, result, line)
        return 0
    error = RefusedError(f"The copy is incomplete: {line}, and left out what is named on stderr.")
    return fail_with_result(flags, error, result)


@contextmanager
def _incomplete_after_error() -> Iterator[None]:
    try:
        yield
    except EngineError as error:
        cause = str(error).removeprefix("Nothing was done: ")
        error.args = (f"The import is incomplete, and can be repeated: {cause}",)
        raise


def _import_result(count: int, expired: int) -> tuple[dict[str, object], str]:
    line = f"imported {count_keys(count - expired)}"
    if expired:
        line += f"; {expired} more expired before they were written"
    return {"keys": count - expired, "expired": expired}, line


VERBS = (export, import_)
