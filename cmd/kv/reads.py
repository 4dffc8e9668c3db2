"""Verbs of `engine kv` that read keys."""

from __future__ import annotations

import re
import sys
from argparse import Namespace
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from itertools import chain
from typing import TYPE_CHECKING

from engine.errors import EngineError, NotFoundError, RefusedError, UsageError
from engine.kv.client.json_bytes import bytes_to_json
from engine.kv.store_files import store_files
from engine.terminal import data_writer, print_data, printable_json
from engine_cmd.flags import Parser, kv_parser, non_negative_int, print_json, print_result
from engine_cmd.kv.client_flags import connect, key_value_json, local_flag, parse_flags, value_text
from engine_cmd.kv.values import text_bytes

if TYPE_CHECKING:
    from engine.kv.client.operations import KeyValue, Page
    from engine.kv.client.store import Store

_ESCAPES = {b"\\": b"\\\\", b"\t": b"\\t", b"\n": b"\\n", b"\r": b"\\r"}
_NAMED_KEYS_MAX = 5


def get(argv: list[str]) -> int:
    """print the value of a key, or several keys"""
    parser = kv_parser(
        "get",
        "Print the value of a key and a newline; exit code 3 if a key does not exist.\n"
        "For a copy of the value, byte for byte, use --raw or --output. Several keys are\n"
        "read at the same moment, and printed with their values as by `engine kv range`.\n"
        "--escape and --null use that format for a single key too. For a hash, list,\n"
        "set, sorted set or stream, the members are printed, one per line.\n\n"
        "--json prints key, value, created, modified, version and lease. For several\n"
        "keys, `keys` is a list of such objects, and `missing` lists the keys that do not\n"
        "exist. A hash, list, set, sorted set or stream has a null value, a `kind`, and\n"
        "`members` in the format of `engine kv export`.",
    )
    parser.add_argument("key", metavar="KEY", nargs="+")
    parser.flag("--raw", "print the value without a newline")
    help_text = "write the value to a file, which is replaced atomically; - is stdout, like --raw"
    parser.option("--output", "FILE", help_text)
    parser.flag("--force", "replace the file of --output if it exists")
    flags = _parse_read_flags(parser, argv)
    if flags.output == "-":
        if flags.json:
            raise UsageError("--output - and --json both write to stdout: leave out one of them.")
        flags.raw, flags.output = True, None
    if flags.raw and (flags.json or flags.output is not None):
        raise UsageError("--raw prints the bytes of the value: leave out --json and --output.")
    if len(flags.key) > 1 or flags.escape or flags.null:
        return _get_rows(flags)
    from engine.kv.client.kinds import WrongKind

    file = None
    if flags.output is not None:
        from engine.storage.result_file import ResultFile

        inputs = store_files(flags.cluster, flags.token)
        file = ResultFile("--output", flags.output, inputs=inputs, force=flags.force)
    with connect(flags) as store:
        key = text_bytes(flags.key[0])
        try:
            key_value = store.get(key, local=flags.local, revision=flags.revision)
        except WrongKind as error:
            from engine.kv.client.members import Content
            from engine_cmd.kv.containers import print_container, read_container

            found = read_container(flags, store, key, error.kind)
            if isinstance(found, Content):
                return print_container(flags, found)
            key_value = found
    if key_value is None:
        raise _not_found(flags.key, flags.revision)
    row = key_value_json(key_value)
    if file is not None:
        file.write(key_value.value, mode=0o600)
        del row["value"]
        row |= {"file": flags.output, "bytes": len(key_value.value)}
    if flags.json:
        print_json({**row, "error": None})
    elif flags.output is None:
        data_writer()(key_value.value + (b"" if flags.raw else b"\n"))
    return 0


def _get_rows(flags: Namespace) -> int:
    """Carry out `engine kv get` for several keys: print those that exist, one per line, and then
    fail with NotFoundError if any is missing."""
    if flags.raw or flags.output is not None:
        raise UsageError("--raw and --output copy one value: give one key, and no other format.")
    from engine.kv.client.reads import get_rows

    with connect(flags) as store:
        keys = map(text_bytes, flags.key)
        steps = get_rows(keys, flags.revision, store.shard_count, local=flags.local)
        results = store.run_steps(steps)
    found = [result for result in results if result is not None]
    missing = [key for key, result in zip(flags.key, results, strict=True) if result is None]
    error = _not_found(missing, flags.revision) if missing else None
    if flags.json:
        rows, names = map(key_value_json, found), map(bytes_to_json, map(text_bytes, missing))
        print_json({"keys": list(rows), "missing": list(names), **_error_json(error)})
        return error.exit_code if error else 0
    _print_rows(flags, found, keys_only=False)
    if error:
        sys.stdout.flush()
        raise error
    return 0


def _not_found(keys: list[str], revision: int | None) -> NotFoundError:
    names = ", ".join(map(ascii, keys[:_NAMED_KEYS_MAX]))
    if len(keys) > _NAMED_KEYS_MAX:
        names += f" and {len(keys) - _NAMED_KEYS_MAX} more"
    noun, verb = ("key", "does") if len(keys) == 1 else ("keys", "do")
    if revision is None:
        return NotFoundError(f"The {noun} {names} {verb} not exist.")
    return NotFoundError(f"The {noun} {names} did not exist at revision {revision}.")


def range_(argv: list[str]) -> int:
    """list keys in order"""
    parser = kv_parser(
        "range",
        "List keys and values in order, from START to before END. A hash, list, set,\n"
        "sorted set or stream is shown by its kind, such as <hash>, or \\<hash> with\n"
        "--escape. With --null, such a key is an error.\n\n"
        "--json prints keys, revision, and `more`, which is true if --limit left keys\n"
        "out. If the store fails after the first page, `keys` is incomplete, so check\n"
        "`error`. In a sharded store, the revision is a string, since it is very large.",
    )
    parser.add_argument("start", metavar="START", nargs="?", default="")
    parser.add_argument("end", metavar="END", nargs="?", default="")
    parser.flag("--prefix", "all keys with the prefix START")
    parser.option(
        "--limit", "N", "list at most N keys; 0 for all", type=non_negative_int, default=0
    )
    parser.option("--after", "KEY", "continue after this key, the last one of the previous page")
    parser.flag("--reverse", "begin with the last key")
    parser.flag("--keys-only", "leave out the values")
    parser.flag("--count", "only print the number of keys, regardless of --limit")
    flags = _parse_read_flags(parser, argv)
    from engine.kv.commands import prefix_end

    start = text_bytes(flags.start)
    end = prefix_end(start) if flags.prefix else text_bytes(flags.end)
    with connect(flags) as store, ExitStack() as stack:
        pages = store.pages(
            start,
            end,
            limit=1 if flags.count else flags.limit,
            local=flags.local,
            reverse=flags.reverse,
            keys_only=flags.keys_only or flags.count,
            after=None if flags.after is None else text_bytes(flags.after),
            revision=flags.revision,
        )
        stack.callback(pages.close)  # ends the scan while the store is still connected
        if flags.count:
            count = next(pages).total
            print_result(flags, {"count": count}, str(count))
        elif flags.json:
            return _print_pages_json(store, pages, keys_only=flags.keys_only)
        else:
            for page in pages:
                _print_rows(flags, page.found, keys_only=flags.keys_only)
    return 0


def _parse_read_flags(parser: Parser, argv: list[str]) -> Namespace:
    help_text = "read the keys as they were at this revision, if the history still has it"
    parser.option("--revision", "N", help_text, type=non_negative_int)
    parser.exclusive_flags(
        {
            "--escape": "print backslashes and control characters as escapes for `printf %%b`",
            "--null": "end each key and each value with a NUL byte, for `xargs -0`",
        }
    )
    local_flag(parser)
    sys.set_int_max_str_digits(0)  # the revisions of thousands of shards are one long number
    flags = parse_flags(parser, argv)
    if flags.json and (flags.escape or flags.null):
        raise UsageError("--escape and --null are formats of text: leave out --json.")
    return flags


# --- output ---------------------------------------------------------------------------------------


def _print_rows(flags: Namespace, rows: Iterable[KeyValue], *, keys_only: bool) -> None:
    write = data_writer()
    for row in rows:
        fields = [row.key] if keys_only else [row.key, row.value]
        if row.kind != "string" and not keys_only:
            write(_container_line(flags, row))
        elif not flags.null:
            write(b"\t".join(map(_escape, fields) if flags.escape else fields) + b"\n")
        elif any(b"\0" in field for field in fields):
            key = row.key[:100].decode("utf-8", "surrogateescape")
            raise RefusedError(f"The key {key!a} or its value has a NUL byte: use --escape.")
        else:
            write(b"\0".join(fields) + b"\0")


def _container_line(flags: Namespace, row: KeyValue) -> bytes:
    """Return the output line for a key that holds a container, such as a hash or a list. The line
    has the container's kind in place of a value.

    With `--escape`, a backslash before the kind distinguishes it from any string. With `--null`,
    raise RefusedError.
    """
    if flags.null:
        key = row.key[:100].decode("utf-8", "surrogateescape")
        raise RefusedError(f"The key {key!a} holds a {row.kind}: use --keys-only or --escape.")
    if flags.escape:
        return b"%b\t\\%b\n" % (_escape(row.key), value_text(row))
    return b"%b\t%b\n" % (row.key, value_text(row))


def _escape(data: bytes) -> bytes:
    return re.sub(
        rb"[\x00-\x1f\x7f\\]", lambda found: _ESCAPES.get(found[0], b"\\0%03o" % found[0][0]), data
    )


def _print_pages_json(store: Store, pages: Iterator[Page], *, keys_only: bool) -> int:
    """Print a range as one JSON object, page by page, and return the exit code. An error after the
    first page is part of that object."""
    import json

    def as_json(value: object) -> str:
        return printable_json(json.dumps(value, ensure_ascii=False))

    first = next(pages)
    revision, more, separator, failure = first.revision, True, "", None
    print_data('{"keys": [', end="")
    try:
        for page in chain([first], pages):
            more = page.more
            rows = [key_value_json(found) for found in page.found]
            if keys_only:
                for row in rows:
                    del row["value"]
            if rows:
                print_data(separator + as_json(rows)[1:-1], end="")
                separator = ", "
    except EngineError as error:
        failure = error
    rest: dict[str, object] = {"revision": revision, "more": more}
    if store.is_sharded:  # as text, because many readers of JSON round large numbers
        rest |= {"revision": str(revision), "after": str(revision)}
    print_data("], " + as_json(rest | _error_json(failure))[1:], flush=True)
    return failure.exit_code if failure else 0


def _error_json(error: EngineError | None) -> dict[str, object]:
    """Return the JSON fields that describe `error`; without one, only `"error": None`."""
    if error is None:
        return {"error": None}
    return {"error": str(error), "exit_code": error.exit_code, "detail": ""}


VERBS = (
    get,
    range_,
)
