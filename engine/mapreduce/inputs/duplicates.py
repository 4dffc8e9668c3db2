"""Refuses inputs that hold one text twice: a file beside its compressed copy, such as `a.txt` and
`a.txt.gz`, or several editions of a book of Project Gutenberg, such as `98.txt` and `98-0.txt`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import COMPRESSED_SUFFIXES
from engine.terminal import quote

_edition = re.compile(
    r"((?:.*/)?)([1-9]\d{0,5})-[08](\.txt(?:\.[a-z0-9-]+)?|\.zip)", re.DOTALL
).fullmatch
_KEPT_FIRST = ("-0", "-8", "")
"""The endings of the names of a book's editions, the best first: "-0" is UTF-8, "-8" is Latin-1,
and no ending is ASCII."""
_SERIES = ("-1", "-2", "-7", "-9")
"""Endings of file names which show that a book is a numbered series. If a file such as `98-1.txt`
exists, then `98-0.txt` and `98-8.txt` are parts or months of the series, and not editions."""


def find_duplicates(paths: Iterable[str], is_read: Callable[[str], bool]) -> dict[str, list[str]]:
    """Find the texts that the job would read several times. Return a dict from the path of each
    text's best file to the paths of its other files."""
    texts: dict[str, list[str]] = {}
    for path in paths:
        plain = path.rpartition(".")[0] if path.lower().endswith(COMPRESSED_SUFFIXES) else ""
        if plain and is_read(plain) and is_read(path):
            texts.setdefault(plain, []).append(path)
        elif ("-0." in path or "-8." in path) and (edition := _edition(path)):
            stem, suffix = edition[1] + edition[2], edition[3]
            found = [one for mark in _KEPT_FIRST if is_read(one := stem + mark + suffix)]
            if len(found) > 1 and not any(is_read(stem + mark + suffix) for mark in _SERIES):
                texts[found[0]] = found[1:]
    return texts


def duplicates_error(texts: Mapping[str, list[str]], archive: str = "") -> UsageError:
    """Return the error for a result of `find_duplicates`. `archive` is the path of the archive that
    holds the files, if any."""
    kept, others = min(texts.items())
    names = [path.rpartition("/")[2] for path in others]
    flags = " ".join(f"--exclude {quote(name)}" for name in names)
    more = f" (and so do {len(texts) - 1:,} more)" if len(texts) > 1 else ""
    if archive:
        kept = f"{archive}/{kept}"
    return UsageError(
        f"{kept} and {' and '.join(names)} seem to hold the same text{more}; to read it once, add "
        f"{flags}{' and so on (patterns work too)' if more else ''}, or to read all, "
        f"{'unpack the archive and ' if archive else ''}name these files as INPUTs too."
    )
