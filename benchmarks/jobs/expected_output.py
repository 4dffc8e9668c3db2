"""Expected word counts, and the comparison with a competitor's output.

The expected output is a file of `word count` lines sorted by bytes: the exact counts of the text
generator or, for books, the result of the simplest possible program. The lines of an output are
sorted before the comparison, so neither the number of parts nor the locale's order matters.
"""

from __future__ import annotations

import itertools
import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

JOINERS = "\u200c\u200d"
WORD = re.compile(r"[^\W\d_]+")


def write_expected_counts(inputs: Sequence[Path], answer: Path) -> None:
    """Count maximal runs of letters (general category L*) one by one and write them sorted."""
    counts: Counter[str] = Counter()
    for path in inputs:
        counts.update(WORD.findall(path.read_text(encoding="utf-8", errors="replace")))
    exact: Counter[str] = Counter()
    for run, count in counts.items():
        # \w also matches numbers that are not digits, such as ² and Ⅷ: they end a word.
        for letters, word in itertools.groupby(run, str.isalpha):
            if letters:
                exact["".join(word)] += count
    answer.write_text(
        "".join(f"{word} {count}\n" for word, count in sorted(exact.items())), encoding="utf-8"
    )


def has_marks(inputs: Sequence[Path]) -> bool:
    """Return whether the texts have combining marks or joiners."""
    characters = {one for path in inputs for one in set(path.read_text("utf-8", "replace"))}
    return any(unicodedata.category(one) in ("Mn", "Mc") or one in JOINERS for one in characters)


def multiply_counts(expected: Path, factor: int, answer: Path) -> None:
    """Write the expected output of `factor` copies of a text."""
    pairs = (line.rsplit(b" ", 1) for line in expected.read_bytes().splitlines())
    answer.write_bytes(b"".join(b"%s %d\n" % (word, int(count) * factor) for word, count in pairs))


def word_totals(answer: Path) -> tuple[int, int]:
    """Return (words, distinct words) of an expected output."""
    words = distinct = 0
    with answer.open("rb") as lines:
        for line in lines:
            words += int(line.rsplit(b" ", 1)[1])
            distinct += 1
    return words, distinct


def compare(parts: Sequence[Path], expected: Path) -> str:
    """Return "equal", or how many expected lines are missing and how many lines are unexpected."""
    expected_bytes = expected.read_bytes()
    actual = b"".join(part.read_bytes() for part in parts)
    if actual == expected_bytes:
        return "equal"
    lines = actual.splitlines(keepends=True)
    lines.sort()
    if b"".join(lines) == expected_bytes:
        return "equal"
    expected_lines = expected_bytes.splitlines(keepends=True)
    missing = len(set(expected_lines).difference(lines))
    extra = len(set(lines).difference(expected_lines))
    if not missing and not extra:
        return f"differs: {len(lines)} lines where {len(expected_lines)} are right, some twice"
    return f"differs: {missing} of {len(expected_lines)} lines missing, {extra} extra"
