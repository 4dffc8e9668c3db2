"""Converts one generated text into the forms that real corpora have, such as archives or JSON
lines, and computes the expected outputs of jobs on it.

The text is cut at line ends only, so every form has the word counts of the plain files. A form is
written once, into a folder beside those files, and is reused by later runs.
"""

from __future__ import annotations

import gzip
import io
import json
import os
import re
import shutil
import tarfile
import zipfile
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from compression import zstd
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import IO, Any

from harness.workload import progress

from jobs import inputs
from jobs.competitors import Inputs
from jobs.expected_output import WORD, multiply_counts
from jobs.inputs import Corpus

try:  # ten times as fast as zlib
    from isal import igzip as fast_gzip
    from isal import isal_zlib as fast_zlib
except ImportError:
    fast_gzip, fast_zlib = gzip, zlib

DEFLATE_LEVEL = 2
RECORD_BYTES = 4_000
ROW_GROUP_RECORDS = 1_000
FOLDER_FILES = 1_000
DEVANAGARI = str.maketrans(
    "Aaeioubcdfghjklmnpqrstvwxyzéèêàâäöüñçåø", "अाेिोुबचदफगहजकलमनपखरसतवशषयझटठडढणथधभञछघङ"
)
"""Table that transliterates Latin letters into Devanagari. Vowels become vowel signs, which are
combining marks; the caller puts "A", the letter अ, before a vowel that begins a word."""
DEVANAGARI_GROWTH = 2.69
"""Factor by which the transliteration into Devanagari enlarges a text in bytes."""
GREP_WORD_SHARE = 1 / 20_000
"""Relative frequency of the words that the benchmark of grep searches for, like that of a name in a
collection of books."""


def written_once(corpus: Corpus, name: str, write: Callable[[Path], object]) -> Path:
    """Return the cache folder `name` beside a corpus. If it does not exist yet, `write` is called
    to fill it."""
    plain = corpus.inputs.expected.parent
    return filled_once(plain.with_name(f"{plain.name}-{name}"), write)


def filled_once(folder: Path, write: Callable[[Path], object]) -> Path:
    """Return `folder`, after creating it with the function `write` if it does not exist yet."""
    if not folder.exists():
        progress(f"writing {folder.name}")
        partial = folder.with_name(f"{folder.name}.partial")
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir()
        write(partial)
        partial.rename(folder)
    return folder


def form(corpus: Corpus, name: str, write: Callable[[Path], object]) -> Inputs:
    """Return inputs that consist of one folder with the corpus in another form. `write` fills the
    folder on first use; the expected counts are those of the corpus."""
    return Inputs((written_once(corpus, name, write),), corpus.inputs.expected)


def files_of(given: Inputs) -> Iterator[str]:
    """Yield the input files, also those in folders."""
    for path in given.paths:
        if path.is_file():
            yield str(path)
        for folder, _, names in os.walk(path):
            yield from (os.path.join(folder, name) for name in names)


def pieces(corpus: Corpus, count: int) -> Iterator[bytes]:
    """Yield the text in `count` pieces of whole lines and of about the same size."""
    text, begin = b"".join(path.read_bytes() for path in corpus.inputs.paths), 0
    for number in range(1, count + 1):
        end = text.index(b"\n", len(text) * number // count - 1) + 1
        yield text[begin:end]
        begin = end


# --- files and archives --------------------------------------------------------------------------


def small_files(corpus: Corpus, count: int) -> Inputs:
    """Return the text cut into `count` files, with `FOLDER_FILES` of them in each subfolder."""

    def write(to: Path) -> None:
        for number, piece in enumerate(pieces(corpus, count)):
            folder = to / f"{number // FOLDER_FILES:04}"
            if number % FOLDER_FILES == 0:
                folder.mkdir()
            (folder / f"{number:07}.txt").write_bytes(piece)

    return form(corpus, f"files-{count}", write)


@contextmanager
def compressing(path: Path) -> Iterator[IO[bytes]]:
    """Open a file for writing, with the compression of its suffix: .gz, .zst or .zip."""
    if path.suffix == ".zip":
        with (
            zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive,
            archive.open(path.stem, "w", force_zip64=True) as member,
        ):
            # zipfile has no public way to choose the compressor.
            member._compressor = fast_zlib.compressobj(DEFLATE_LEVEL, wbits=-zlib.MAX_WBITS)
            yield member
    elif path.suffix == ".gz":
        with fast_gzip.open(path, "wb", DEFLATE_LEVEL) as file:
            yield file
    else:
        options = {zstd.CompressionParameter.checksum_flag: 1}  # as the command `zstd` writes it
        with zstd.open(path, "wb", options=options) as file:
            yield file


def compressed(corpus: Corpus, suffix: str, count: int) -> Inputs:
    """Return the text in `count` compressed files."""

    def write(to: Path) -> None:
        for number, piece in enumerate(pieces(corpus, count)):
            with compressing(to / f"{number:02}.txt.{suffix}") as file:
                file.write(piece)

    return form(corpus, f"{suffix}-{count}", write)


def archive(corpus: Corpus, suffix: str, books: int, copies: int = 1) -> Inputs:
    """Return a compressed tar file with the layout of Project Gutenberg's. It has `copies` of the
    text, each cut into `books`, and is written as a stream."""

    def write(to: Path) -> None:
        texts = (piece for _ in range(copies) for piece in pieces(corpus, books))
        with (
            compressing(to / f"txt-files.tar.{suffix}") as file,
            tarfile.open(fileobj=file, mode="w|", bufsize=1 << 16) as tar,
        ):
            for number, text in enumerate(texts, 1):
                member = tarfile.TarInfo(f"cache/epub/{number}/pg{number}.txt")
                member.size = len(text)
                tar.addfile(member, io.BytesIO(text))

    def count(to: Path) -> None:
        multiply_counts(corpus.inputs.expected, copies, to / "expected")

    made = form(corpus, f"tar-{suffix}-{books}-{copies}", write)
    return made._replace(expected=written_once(corpus, f"times-{copies}", count) / "expected")


# --- records -------------------------------------------------------------------------------------


def record_files(corpus: Corpus) -> Iterator[list[dict[str, Any]]]:
    """Yield the corpus as lists of records, as many lists as it has files. The field "text" of each
    record has a piece of the text."""
    files = len(corpus.inputs.paths)
    per_file = max(1, corpus.bytes // files // RECORD_BYTES)
    texts = enumerate(pieces(corpus, files * per_file))
    for _ in range(files):
        yield [
            {"id": number, "title": f"Document {number}", "text": text.decode(), "language": "en"}
            for number, text in islice(texts, per_file)
        ]


def json_lines(corpus: Corpus) -> Inputs:
    """Return the text as JSON lines, with escapes for all characters outside ASCII."""

    def write(to: Path) -> None:
        for number, records in enumerate(record_files(corpus)):
            (to / f"{number}.jsonl").write_text("".join(f"{json.dumps(r)}\n" for r in records))

    return form(corpus, "jsonl", write)


def parquet(corpus: Corpus) -> Inputs:
    """Return the text as Parquet files with Snappy, the default of pyarrow."""
    import pyarrow.parquet

    def write(to: Path) -> None:
        for number, records in enumerate(record_files(corpus)):
            table = pyarrow.Table.from_pylist(records)
            pyarrow.parquet.write_table(table, to / f"{number}.parquet", ROW_GROUP_RECORDS)

    return form(corpus, "parquet", write)


# --- other scripts and other jobs ----------------------------------------------------------------


def devanagari(folder: Path, size: int) -> Inputs:
    """Return about `size` bytes of text in Devanagari. It is transliterated from Latin text,
    because the generator cannot write combining marks."""
    latin = inputs.generated(folder, "natural", int(size / DEVANAGARI_GROWTH))

    def transliterated(path: Path) -> str:
        return re.sub(r"\b(?=[aeiou])", "A", path.read_text("utf-8").lower()).translate(DEVANAGARI)

    def write(to: Path) -> None:
        for path in latin.inputs.paths:
            (to / path.name).write_text(transliterated(path), "utf-8")
        counts: Counter[str] = Counter()
        for word, count in map(str.split, transliterated(latin.inputs.expected).splitlines()):
            counts[word] += int(count)
        write_lines(to / "_counts", (f"{word} {count}" for word, count in counts.items()))

    made = written_once(latin, "devanagari", write)
    return Inputs(tuple(sorted(made.glob("*.txt"))), made / "_counts")


def write_lines(path: Path, lines: Iterable[str]) -> None:
    path.write_bytes(b"".join(sorted(f"{line}\n".encode() for line in lines)))


def with_expected(corpus: Corpus, name: str, lines: Iterable[str]) -> Inputs:
    """Return the corpus's plain files as inputs, with `lines` as the expected output. The lines are
    cached on disk, so only the first run consumes the iterable."""
    folder = written_once(corpus, name, lambda to: write_lines(to / "expected", lines))
    return corpus.inputs._replace(expected=folder / "expected")


def index_lines(corpus: Corpus) -> Iterator[str]:
    """Yield the lines that the job `index` must write for this corpus."""
    documents = defaultdict(list)
    for path in corpus.inputs.paths:
        for word in set(WORD.findall(path.read_text("utf-8"))):
            documents[word].append(path.name)
    yield from (f"{word} {len(names)} {','.join(names)}" for word, names in documents.items())


def grep_pattern(corpus: Corpus) -> str:
    """Return a pattern like `Sher+lock|Watson` for two words of the corpus."""
    counts = re.findall(r"(?m)^([a-z]{6,8}) (\d+)$", corpus.inputs.expected.read_text("utf-8"))
    counts.sort(key=lambda pair: abs(int(pair[1]) - corpus.words * GREP_WORD_SHARE))
    (first, _), (second, _) = counts[:2]
    return f"{first[:4]}+{first[4:]}|{second}"


def grep_lines(corpus: Corpus, pattern: str) -> Iterator[str]:
    """Yield the lines that the job `grep` must write for this corpus and pattern."""
    for path in corpus.inputs.paths:
        lines = filter(re.compile(pattern).search, path.read_text("utf-8").splitlines())
        yield from (f"{path.name}:{line}" for line in lines)
