"""Reading of files, pipes and JSON within limits of size and nesting.

Input may be endless, like `/dev/zero`, so nothing here reads far beyond its limit.
`docs/reference.md` lists the limit of each reader.
"""

from __future__ import annotations

import os
from io import BufferedIOBase, BytesIO
from itertools import chain

from engine.errors import EngineError, UsageError
from engine.static_typing import Any, BinaryIO, Iterator

DEPTH_MAX = 100
"""Maximum nesting depth of lists and objects in JSON input. Python can still print and compare
values of that depth."""
TOO_DEEP = f"it is nested more than {DEPTH_MAX} levels deep, which is the limit"
_BLOCK_BYTES = 1 << 16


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
    """Return the lines of a file. The iterator raises UsageError at a line of more than
    `limit` bytes, including its line end."""
    return chain.from_iterable(_blocks_of_lines(file, limit, name))


def _blocks_of_lines(file: BufferedIOBase, limit: int, name: str) -> Iterator[list[bytes]]:
    count = 0
    while lines := BytesIO(file.read1(min(_BLOCK_BYTES, limit))).readlines():
        count += len(lines)
        if not lines[-1].endswith(b"\n"):
            rest = file.readline(limit + 1 - len(lines[-1]))
            if len(lines[-1]) + len(rest) > limit:
                yield lines[:-1]
                raise UsageError(f"{over_limit(f'{name}, line {count}', None, limit)}.")
            lines[-1] += rest
        yield lines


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
