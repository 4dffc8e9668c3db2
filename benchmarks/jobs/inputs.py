"""Corpora of the benchmark: generated ones with exact counts, and real books if available.

`natural` has the vocabulary and letter mix of books, `cardinal` has five million distinct words at
full size. Both are generated from a fixed seed, so every run measures the same bytes. `repeated`
is the books, concatenated again and again. All are kept in the work folder between runs.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import NamedTuple

from jobs.competitors import Inputs
from jobs.expected_output import has_marks, multiply_counts, word_totals, write_expected_counts

UNITS = {"K": 1_000, "M": 1_000_000, "G": 1_000_000_000}
SEED = 7
FILE_BYTES = 64 << 20


class Corpus(NamedTuple):
    """Input files and their word counts."""

    name: str
    kind: str
    """The kind of corpus, which selects the performance targets: "books" (real ones, or as much
    generated text), "small", "repeated", "natural" or "cardinal". At `--large-size` it is "large
    repeated" or "large natural"."""
    inputs: Inputs
    bytes: int
    words: int
    distinct: int

    @property
    def about(self) -> str:
        files = len(self.inputs.paths)
        return (
            f"{self.bytes / 1e6:.1f} MB in {files} files, {self.words:,} words,"
            f" {self.distinct:,} distinct"
        )


def parse_size(text: str) -> int:
    """Parse a size such as "1G", "100M", "3.3M" or a plain number of bytes."""
    unit = UNITS.get(text[-1:].upper(), 1)
    number = text[:-1] if unit > 1 else text
    try:
        return int(float(number) * unit)
    except ValueError:
        raise SystemExit(
            f"{text!r} is no size: use a number and K, M or G, such as 100M."
        ) from None


def describe(name: str, kind: str, inputs: Inputs) -> Corpus:
    words, distinct = word_totals(inputs.expected)
    size = sum(path.stat().st_size for path in inputs.paths)
    return Corpus(name, kind, inputs, size, words, distinct)


def books(texts: Path, work: Path, count: int = 0) -> Corpus:
    """Return the first `count` texts of a folder (all if 0) as a corpus, and write their expected
    counts."""
    paths = sorted(texts.resolve().glob("*.txt"))
    paths = paths[:count] if count else paths
    if not paths:
        raise SystemExit(
            f"{texts} has no *.txt: fetch books with `engine data fetch --out {texts}`."
        )
    work.mkdir(parents=True, exist_ok=True)
    right = work / f"books-{len(paths)}.counts"
    write_expected_counts(paths, right)
    return describe(f"{len(paths)} books", "books", Inputs(tuple(paths), right, has_marks(paths)))


def repeated(folder: Path, original: Corpus, size: int) -> Corpus:
    """Return a corpus of about `size` bytes that consists of whole copies of `original`. Files from
    an earlier run are reused."""
    text = b"".join(path.read_bytes() + b"\n" for path in original.inputs.paths)
    copies = max(1, round(size / len(text)))
    files = min(copies, max(8, size // FILE_BYTES))
    to = folder / f"repeated-{hashlib.sha256(text).hexdigest()[:12]}-{copies}-{files}"
    to.mkdir(parents=True, exist_ok=True)
    paths = tuple(to / f"text-{number:05}.txt" for number in range(files))
    for number, path in enumerate(paths):
        write_copies(path, text, len(range(number, copies, files)))
    multiply_counts(original.inputs.expected, copies, to / "_counts")
    inputs = original.inputs._replace(paths=paths, expected=to / "_counts")
    return describe(f"repeated {size_name(size)}", "repeated", inputs)


def write_copies(path: Path, text: bytes, copies: int) -> None:
    """Write `copies` copies of `text` to a file, unless it already has that size. The file is
    synced, so that no measurement competes with its writeback."""
    if path.exists() and path.stat().st_size == copies * len(text):
        return
    try:
        with path.open("wb") as file:
            file.writelines([text] * copies)
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        raise SystemExit(f"{path}: {error.strerror}; choose another --folder or size.") from None


def generated(folder: Path, kind: str, size: int, files: int = 0, script: str = "latin") -> Corpus:
    """Generate a corpus of `size` bytes, unless it exists from an earlier run. Its vocabulary grows
    with the size."""
    from engine.corpora.dataset_dir import COUNTS
    from engine.corpora.generate import generate

    preset = "cardinal" if kind == "cardinal" else "natural"
    files = files or max(8, size // FILE_BYTES)
    name = f"{preset} {size_name(size)}"
    to = folder / f"{preset if script == 'latin' else script}-{size}-{files}"
    made = generate(str(to), size, SEED, preset=preset, script=script, files=files)
    paths = tuple(to / entry["name"] for entry in made.files)
    inputs = Inputs(paths, to / COUNTS)
    return Corpus(name, kind, inputs, made.size, made.words, made.exact.distinct)


def size_name(size: int) -> str:
    """Format a size, such as "3.3 MB" or "1 GB"."""
    return f"{size / 1e9:g} GB" if size >= 10**9 else f"{size / 1e6:g} MB"
