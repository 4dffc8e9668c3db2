"""Values that are given as arguments, files or stdin."""

from __future__ import annotations

from argparse import Namespace

from engine.errors import EngineError, RefusedError, UsageError
from engine_cmd.flags import Parser, standard_input


def text_bytes(text: str) -> bytes:
    """Return a command line argument as the bytes that were typed."""
    return text.encode("utf-8", "surrogateescape")


def value_flags(parser: Parser, argv: list[str]) -> None:
    """Add VALUE and `--file`, of which exactly one is required."""
    parser.option("--file", "FILE", "take the value from a file, byte for byte")
    own = argv[: argv.index("--")] if "--" in argv else argv
    # VALUE cannot be optional: argparse would not find it in `put KEY --lease ID VALUE`.
    if not any(word.partition("=")[0] == "--file" for word in own):
        parser.add_argument(
            "value", metavar="VALUE", help="the text, or - to read stdin; not with --file"
        )


def read_value(flags: Namespace) -> bytes:
    """Return the value that the command line gives. Raises UsageError or RefusedError."""
    from engine.kv.client.core import REQUEST_BYTES_MAX
    from engine.kv.state.limits import Limits

    if flags.file is None and flags.value != "-":
        return text_bytes(flags.value)
    hint = f" for a request; a value has at most {Limits().value_bytes:,} by default"
    return read_bytes(flags.file, REQUEST_BYTES_MAX, RefusedError, hint)


def read_bytes(
    path: str | None, limit: int, error_class: type[EngineError] = UsageError, hint: str = ""
) -> bytes:
    """Return the content of a file, or of stdin if `path` is None. Raises `error_class`, with
    `hint` in its message, if there are more than `limit` bytes, and UsageError if it cannot be
    read."""
    from contextlib import nullcontext

    from engine.bounded_input import read_limited

    name = "stdin" if path is None else path
    try:
        with nullcontext(standard_input()) if path is None else open(path, "rb") as file:
            return read_limited(file, limit, name, error_class, hint)
    except OSError as error:
        raise UsageError(f"{name} cannot be read: {error.strerror}.") from None
