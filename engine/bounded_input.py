"""Reading of files, pipes and JSON within limits of size and nesting.

Input may be endless, like `/dev/zero`, so nothing here reads far beyond its limit.
`docs/reference.md` lists the limit of each reader.
"""

from __future__ import annotations

import codecs
import os
from functools import partial
from io import BufferedIOBase, BytesIO
from itertools import chain

from engine.errors import EngineError, UsageError
from engine.static_typing import Any, BinaryIO, Iterator
from engine.text_decoding import undecodable, unicode_encoding

DEPTH_MAX = 100
"""Maximum nesting depth of lists and objects in JSON input. Python can still print and compare
values of that depth."""
TOO_DEEP = f"it is nested more than {DEPTH_MAX} levels deep, which is the limit"
_BLOCK_BYTES = 1 << 16
_HEAD_BYTES = 64
"""Bytes of a pipe that are awaited before its encoding is chosen."""
_LONG_LINE_BYTES = 1 << 20
_SPARE_BYTES = 33 << 20
"""Memory that must stay available while a long line is read, since a ZeroMQ thread aborts the
process if it runs out.

It is tested by allocating a block of this size. The block must be this large, or `malloc` would
keep it for this thread after it is freed.
"""


def over_limit(name: str, size: int | None, limit: int, unit: str = "bytes") -> str:
    """Return the message that `name` exceeds a limit, without a final full stop. Pass None for
    `size` if it is unknown because the input was not read to its end."""
    if size is None:
        return f"{name} has more than {limit:,} {unit}, which is the limit"
    return f"{name} has {size:,} {unit}, and the limit is {limit:,}"


def read_limited(
    file: BinaryIO,
    limit: int,
    name: str,
    error_class: type[EngineError] = UsageError,
    hint: str = "",
) -> bytes:
    """Read a file to its end and return the bytes. Raises `error_class` if there are more than
    `limit`; `hint` is appended to that message."""
    data = BytesIO()  # a single `read` would allocate the whole limit
    while block := file.read(min(_BLOCK_BYTES, limit + 1 - data.tell())):
        data.write(block)
        if data.tell() > limit:
            size = _size_of(file)
            raise error_class(f"{over_limit(name, size if size > limit else None, limit)}{hint}.")
        if len(block) < _BLOCK_BYTES and file.isatty():
            break  # a terminal reports its end only once
    return data.getvalue()


def _size_of(file: BinaryIO) -> int:
    """Return the size of `file` in bytes if it is a regular file, and 0 if it is something else,
    such as a pipe."""
    try:
        return os.fstat(file.fileno()).st_size if file.seekable() else 0
    except OSError:
        return 0


def limited_lines(file: BufferedIOBase, limit: int, name: str) -> Iterator[bytes]:
    """Return the lines of a text file, for the caller to decode as UTF-8; UTF-16 and UTF-32 are
    converted. The iterator raises UsageError at a line that cannot be converted, or has more than
    `limit` bytes, including its line end."""
    pieces = iter(partial(file.read1, min(_BLOCK_BYTES, limit)), b"")
    return chain.from_iterable(blocks_of_lines(pieces, limit, name))


def blocks_of_lines(
    pieces: Iterator[bytes], limit: int, name: str, error_class: type[EngineError] = UsageError
) -> Iterator[list[bytes]]:
    """Yield lists of the lines in the `pieces` of a text file, as `limited_lines` describes them.
    Only a line that spans pieces is compared with `limit`."""
    count, unfinished = 0, bytearray()  # a list of parts would fragment the heap, and double it
    try:
        for piece in filter(None, _as_utf8(pieces)):
            lines = BytesIO(piece).readlines()
            unfinished += lines[0]
            if len(unfinished) > limit:
                raise error_class(f"{over_limit(f'{name}, line {count + 1}', None, limit)}.")
            if len(unfinished) > _LONG_LINE_BYTES:
                bytes(_SPARE_BYTES)  # raises MemoryError early
            if unfinished.endswith(b"\n"):
                lines[0] = bytes(unfinished)
                unfinished = bytearray(b"" if piece.endswith(b"\n") else lines.pop())
                count += len(lines)
                yield lines
    except UnicodeDecodeError as error:
        count += error.object[: error.start].decode(error.encoding, "ignore").count("\n")
        raise undecodable(name, count + 1, error.encoding) from None
    if unfinished:
        yield [bytes(unfinished)]


def _as_utf8(pieces: Iterator[bytes]) -> Iterator[bytes]:
    """Convert the pieces of a file if it is in UTF-16 or UTF-32. Raises UnicodeDecodeError."""
    head: list[bytes] = []
    while sum(map(len, head)) < _HEAD_BYTES and (piece := next(pieces, b"")):
        head.append(piece)
    pieces = chain(head, pieces)
    if (encoding := unicode_encoding(b"".join(head))) == "utf-8":
        return pieces
    return map(str.encode, codecs.iterdecode(pieces, encoding))


def parse_json(text: str | bytes, **options: Any) -> Any:
    """Return `json.loads(text, **options)`. Raises ValueError if the text is invalid, or nested
    more than `DEPTH_MAX` levels deep."""
    import json

    try:
        value = json.loads(text, **options)
    except RecursionError:
        raise ValueError(TOO_DEEP) from None
    except ValueError as error:  # Python's advice for a long number is meant for programmers
        if type(error) is ValueError:
            error.args = (str(error).partition("; use sys.")[0],)
        raise
    if len(text) > 2 * DEPTH_MAX:
        check_depth(value)
    return value


def cause(error: Exception) -> str:
    """Return a suffix for the message about invalid JSON: the reason in parentheses if `error` says
    that it was nested too deeply, and otherwise ""."""
    return f" ({TOO_DEEP})" if error.args == (TOO_DEEP,) else ""


def check_depth(value: Any) -> None:
    """Raise ValueError if lists and dicts are nested more than `DEPTH_MAX` levels deep."""
    level: list[Any] = [[value]]
    for _ in range(DEPTH_MAX + 1):
        level = [
            item
            for one in level
            for item in (one.values() if type(one) is dict else one)
            if type(item) in (list, dict)
        ]
        if not level:
            return
    raise ValueError(TOO_DEEP)
