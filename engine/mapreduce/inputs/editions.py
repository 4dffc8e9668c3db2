"""Detects when a job reads one Project Gutenberg book in several editions, such as `98.txt`,
`98-0.txt` and `98-8.txt`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable

_edition = re.compile(
    r"((?:.*/)?)([1-9]\d{0,5})-[08](\.txt(?:\.[a-z0-9-]+)?|\.zip)", re.DOTALL
).fullmatch
_KEPT_FIRST = ("-0", "-8", "")
"""The endings of the names of a book's editions, the best first: "-0" is UTF-8, "-8" is Latin-1,
and no ending is ASCII."""
_SERIES = ("-1", "-2", "-7", "-9")
"""Endings of file names which show that a book is a numbered series. If a file such as `98-1.txt`
exists, then `98-0.txt` and `98-8.txt` are parts or months of the series, and not editions."""


def find_editions(paths: Iterable[str], is_read: Callable[[str], bool]) -> dict[str, list[str]]:
    """Find the books of which the job reads several editions. Return a dict from the path of each
    book's best edition to the file names of its other editions."""
    books = {}
    for folder, number, suffix in dict.fromkeys(
        one.groups() for one in map(_edition, paths) if one
    ):
        stem = folder + number
        found = [path for mark in _KEPT_FIRST if is_read(path := stem + mark + suffix)]
        if len(found) > 1 and not any(is_read(stem + mark + suffix) for mark in _SERIES):
            books[found[0]] = [path.rpartition("/")[2] for path in found[1:]]
    return books


def describe_editions(books: dict[str, list[str]]) -> str:
    """Return the warning that some books were read in several editions, without a final full stop.
    `books` is a result of `find_editions`."""
    kept, names = min(books.items())
    flags = " ".join(f"--exclude {name}" for name in names)
    text = f"{kept} and {' and '.join(names)} seem to be editions of one book, and each was read"
    if len(books) == 1:
        return f"{text}; to read one, add {flags}"
    suffix = names[0][names[0].index(".") :]
    return (
        f"{text}, as with {len(books) - 1:,} more; add {flags} and so on, or "
        f"--exclude '*-[08]{suffix}', which also leaves out the books "
        "that have no other edition"
    )
