"""Verbs of `engine kv` that read keys."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from engine.errors import NotFoundError, UsageError
from engine_cmd.flags import (
    kv_parser,
    non_negative_int,
    print_json,
    print_result,
)
from engine_cmd.kv_client import (
    connect,
    key_parser,
    key_value_json,
    local_flag,
    parse_flags,
)
from engine_cmd.kv_values import text_bytes, write_value

if TYPE_CHECKING:
    pass


def get(argv: list[str]) -> int:
    """print the value of a key"""
    parser = key_parser(
        "get",
        "Print the value of a key and a newline; exit code 3 if the key does not exist. For a "
        "copy of the value, byte for byte, use --raw or --output.",
    )
    parser.flag("--raw", "print the value without a newline")
    parser.option("--output", "FILE", "write the value to a file, which is replaced atomically")
    local_flag(parser)
    flags = parse_flags(parser, argv)
    if flags.raw and (flags.json or flags.output is not None):
        raise UsageError("--raw prints the bytes of the value: leave out --json and --output.")
    with connect(flags) as store:
        key_value = store.get(text_bytes(flags.key), local=flags.local)
    if key_value is None:
        raise NotFoundError(f"The key {flags.key!a} does not exist.")
    row = key_value_json(key_value)
    if flags.output is not None:
        write_value(flags.output, key_value.value)
        del row["value"]
        row |= {"file": flags.output, "bytes": len(key_value.value)}
    if flags.json:
        print_json({**row, "error": None})
    elif flags.output is None:
        sys.stdout.buffer.write(key_value.value + (b"" if flags.raw else b"\n"))
    return 0


def range_(argv: list[str]) -> int:
    """list keys in order"""
    parser = kv_parser("range", "List keys and values in order, from START to before END.")
    parser.add_argument("start", metavar="START", nargs="?", default="")
    parser.add_argument("end", metavar="END", nargs="?", default="")
    parser.flag("--prefix", "all keys with the prefix START")
    parser.option("--limit", "N", type=non_negative_int, default=0)
    parser.flag("--count", "only print the number of keys")
    local_flag(parser)
    flags = parse_flags(parser, argv)
    from engine.kv.commands import prefix_end

    start = text_bytes(flags.start)
    end = prefix_end(start) if flags.prefix else text_bytes(flags.end)
    with connect(flags) as store:
        if flags.count:
            count = store.count(start, end)
            print_result(flags, {"count": count}, str(count))
            return 0
        rows = store.range(start, end, limit=flags.limit, local=flags.local)
        if flags.json:
            print_json({"keys": [key_value_json(key_value) for key_value in rows], "error": None})
        else:
            for key_value in rows:
                sys.stdout.buffer.write(key_value.key + b"\t" + key_value.value + b"\n")
    return 0


VERBS = (
    get,
    range_,
)
