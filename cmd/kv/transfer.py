"""`engine kv export` and `import`: keys as JSON lines."""

from __future__ import annotations

import sys
from collections.abc import Iterator

from engine.errors import EngineError, UsageError
from engine_cmd.flags import kv_parser, print_result
from engine_cmd.kv.client_flags import connect, count_keys, parse_flags
from engine_cmd.kv.values import text_bytes, write_chunks

EXPORT_HELP = """\
Write keys and values as JSON lines, with the remaining time of their leases. The keys are those of
the printed revision, and `watch --after REVISION` has all later changes. If the store discards that
revision during the export, the remaining keys are read as they are then, and a warning is printed.
The same holds for a hash, list, set, sorted set or stream that changes before it is read.
"""
IMPORT_HELP = """\
Write the keys of `engine kv export`, one JSON object per line; other keys stay as they are:
  {"key": "greeting", "value": "hello"}
  {"key": "binary", "value": {"base64": "/w=="}, "ttl": 60}
  {"key": "user", "kind": "hash", "members": [["name", "Ada"]]}
All lines are checked before a key is written. An import that was interrupted can be repeated.
"""
NOT_CONSISTENT = (
    "engine: warning: the first revision of the export could not be read until its end, so its "
    "keys are of different moments; `engine kv backup` always copies a single one."
)
CHANGED_CONTAINERS = (
    "engine: warning: {:,} of the containers changed during the export, and were read as they were "
    "then; `engine kv backup` always copies a single moment."
)


def export(argv: list[str]) -> int:
    """write keys as JSON lines"""
    parser = kv_parser("export", EXPORT_HELP)
    help_text = "private, replaced atomically, and compressed if it ends with .gz (default: stdout)"
    parser.add_argument("file", metavar="FILE", nargs="?", default="-", help=help_text)
    parser.option("--prefix", "P", "only the keys with this prefix", default="")
    flags = parse_flags(parser, argv)
    if flags.file.endswith("/"):
        raise UsageError(f"{flags.file} is not a file name; --prefix {flags.file} selects keys.")
    from engine.kv.client.key_export import KeyExport
    from engine.kv.locks.signals import SignalQueue

    sys.set_int_max_str_digits(0)  # the revisions of thousands of shards are one long number
    with SignalQueue(), connect(flags) as store:  # after SIGTERM, the unfinished file is removed
        keys = KeyExport(store, text_bytes(flags.prefix))
        chunks = keys.chunks()
        if flags.file == "-":
            _print_chunks(chunks)
        else:
            write_chunks(flags.file, _gzip(chunks) if flags.file.endswith(".gz") else chunks)
    if not keys.is_consistent:
        print(NOT_CONSISTENT, file=sys.stderr)
    if keys.changed_containers:
        print(CHANGED_CONTAINERS.format(keys.changed_containers), file=sys.stderr)
    is_consistent = keys.is_consistent and not keys.changed_containers
    line = f"exported {count_keys(keys.count)} of revision {keys.revision}"
    line += "" if is_consistent else " or later"
    if flags.file == "-":
        print(f"engine: {line}", file=sys.stderr)
    else:
        # As text, because many readers of JSON round large numbers.
        result = {"file": flags.file, "keys": keys.count, "after": str(keys.revision)}
        print_result(flags, {**result, "consistent": is_consistent}, line)
    return 0


def _print_chunks(chunks: Iterator[bytes]) -> None:
    try:
        sys.stdout.buffer.writelines(chunks)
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


def import_(argv: list[str]) -> int:
    """write the keys of an export"""
    parser = kv_parser("import", IMPORT_HELP)
    parser.add_argument("file", metavar="FILE", help="JSON lines, or - for stdin")
    flags = parse_flags(parser, argv)
    from engine.kv.client.key_import import KeyImport
    from engine.kv.client.key_records import parse_records
    from engine_cmd.text_file import TextFile

    with connect(flags) as store, TextFile(flags.file) as file:
        keys = KeyImport(store, file.name)
        count = keys.check(parse_records(file.lines(), file.name))
        try:
            keys.write(parse_records(file.lines(), file.name))
        except EngineError as error:
            cause = str(error).removeprefix("Nothing was done: ")
            error.args = (f"The import is incomplete, and can be repeated: {cause}",)
            raise
    line = f"imported {count_keys(count - keys.expired)}"
    if keys.expired:
        line += f"; {keys.expired} more expired before they were written"
    print_result(flags, {"keys": count - keys.expired, "expired": keys.expired}, line)
    return 0


VERBS = (export, import_)
