"""Comparisons of a CSV table of `engine count`, plain or in gzip, with a plain reference table.

Each returns "equal", or how the table differs.
"""

from __future__ import annotations

import csv
from collections import Counter
from itertools import islice, zip_longest
from pathlib import Path
from typing import IO

from jobs.corpus_forms import fast_gzip

BLOCK_BYTES = 1 << 20
DIFFERENT_WORDS_MAX = 0.001


def opened(table: Path) -> IO[bytes]:
    return fast_gzip.open(table) if table.suffix == ".gz" else table.open("rb")


def same_bytes(reference: Path, table: Path) -> str:
    with opened(reference) as expected, opened(table) as found:
        while block := expected.read(BLOCK_BYTES):
            if found.read(len(block)) != block:
                return "the table differs"
        return "the table is too long" if found.read(1) else "equal"


def same_rows(reference: Path, table: Path) -> str:
    """Compare two tables without their header and their last column, which each program formats in
    its own way."""
    with opened(reference) as expected, opened(table) as found:
        rows = islice(zip_longest(expected, found, fillvalue=b""), 1, None)
        for number, (one, other) in enumerate(rows, 1):
            if one.rpartition(b",")[0] != other.rpartition(b",")[0]:
                return f"row {number} differs"
    return "equal"


def read_counts(table: Path) -> Counter[str]:
    with table.open(encoding="utf-8", newline="") as file:
        return Counter({row["word"]: int(row["count"]) for row in csv.DictReader(file)})


def similar_words(reference: Path, table: Path) -> str:
    """Compare the word counts of two tables, allowing a few missing and extra words, since parsers
    of wikitext differ on broken markup."""
    expected, found = read_counts(reference), read_counts(table)
    different = (expected - found).total() + (found - expected).total()
    if different < DIFFERENT_WORDS_MAX * expected.total():
        return "equal"
    return f"{different:,} of {expected.total():,} words differ"
