"""Values of `engine kv`, given as arguments or files, and written to files."""

from __future__ import annotations

import os
import stat
import sys
from argparse import Namespace
from collections.abc import Iterator

from engine.errors import RefusedError, UsageError
from engine_cmd.flags import Parser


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

    if flags.file is None:
        if flags.value != "-":
            return text_bytes(flags.value)
        # One extra byte is enough for the client to reject the value.
        return sys.stdin.buffer.read(REQUEST_BYTES_MAX + 1)
    try:
        with open(flags.file, "rb") as file:
            value = file.read(REQUEST_BYTES_MAX + 1)
    except OSError as error:
        raise UsageError(f"{flags.file} cannot be read: {error.strerror}.") from None
    if len(value) > REQUEST_BYTES_MAX:
        raise RefusedError(
            f"{flags.file} is too large for a value: it has more than {REQUEST_BYTES_MAX} bytes."
        )
    return value


def write_value(path: str, value: bytes) -> None:
    """Write a value to a file, byte for byte; see `write_chunks`."""
    write_chunks(path, iter([value]))


def write_chunks(path: str, chunks: Iterator[bytes]) -> None:
    """Write a file; an existing one is replaced atomically.

    A symbolic link is kept and its target is replaced, with the same permissions. Devices and pipes
    are written to directly.
    """
    from engine.storage.files import write_atomically

    try:
        if os.path.exists(path) and not os.path.isfile(path):
            with open(path, "wb") as file:
                file.writelines(chunks)
            return
        target = os.path.realpath(path)
        mode = stat.S_IMODE(os.stat(target).st_mode) if os.path.exists(target) else 0o666
        write_atomically(target, chunks, mode=mode)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise UsageError(f"{path} cannot be written: {error.strerror}.") from None
