"""Corpora for tests: texts, containers, small cuts, and the results in plain Python."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import re
import sys
import tarfile
import zipfile
import zlib
from collections import Counter
from compression import zstd
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
from support import CommandResult, import_or_skip

from engine.mapreduce import Job, run, runners
from engine.mapreduce.apps.wordcount import WordCount, words
from engine.mapreduce.transports import start_with_socket_pairs
from engine.runtime.workers.process_copy import fork_copy
from engine_cmd.main import main

MISSING = "records without the field"
COMPRESSIONS = ("gz", "bz2", "xz", "zst")
XZ_CHECK_BYTES = {0: 0, 1: 4, 4: 8, 10: 32}
TAR_FORMATS = {"ustar": tarfile.USTAR_FORMAT, "gnu": tarfile.GNU_FORMAT, "pax": tarfile.PAX_FORMAT}
ZIP_METHODS = {
    "stored": zipfile.ZIP_STORED,
    "deflate": zipfile.ZIP_DEFLATED,
    "bzip2": zipfile.ZIP_BZIP2,
    "lzma": zipfile.ZIP_LZMA,
}
VOCABULARY = (
    *("the", "The", "a", "of", "and", "cat", "Cat", "CAT", "sat", "mat", "x" * 70),
    *("été", "Été", "nai\u0308ve", "мир", "Мир", "日本語", "हिन्दी", "𐐀𐐨", "don't"),
)
SEPARATORS = (
    *[" "] * 12,
    *["\n"] * 4,
    *(", ", ". ", "\t", " 42 ", "—", "\u00a0", " 😀 ", ' "', "\\", "\n\n", "\n \t\n", "\n* * *\n"),
)

Members = list[tuple[str, bytes]]
KILL_BEFORE_THE_TABLE = """
import os, sys
from engine.mapreduce.counting.table_file import TableFile
from engine_cmd.main import main
TableFile.write = lambda *_: os.kill(os.getpid(), 9)
main(sys.argv[1:])
"""


def random_text(rng: Random, count: int) -> str:
    """Return `count` words of several scripts, in lines and paragraphs."""
    pairs = zip(rng.choices(VOCABULARY, k=count), rng.choices(SEPARATORS, k=count), strict=True)
    return "".join(word + separator for word, separator in pairs)


# --- containers ----------------------------------------------------------------------------------


def compress(data: bytes, suffix: str, cuts: tuple[int, ...] = ()) -> bytes:
    """Return data in one of `COMPRESSIONS`, as concatenated streams that end at the `cuts`."""
    if cuts:
        spans = pairwise([0, *sorted(cuts), len(data)])
        return b"".join(compress(data[start:end], suffix) for start, end in spans)
    if suffix == "zst":
        return zstd.compress(data, options={zstd.CompressionParameter.checksum_flag: 1})
    if suffix == "gz":
        return gzip.compress(data, 6, mtime=0)
    return bz2.compress(data, 1) if suffix == "bz2" else lzma.compress(data, preset=0)


def xz_in_blocks(data: bytes, size: int, *, has_sizes: bool = True, check: int = 4) -> bytes:
    """Return one xz stream with blocks of `size` bytes; `xz -T` writes them with `has_sizes`."""

    def number(value: int) -> bytes:
        return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + number(value >> 7)

    def crc(fields: bytes) -> bytes:
        return zlib.crc32(fields).to_bytes(4, "little")

    parts = [data[at : at + size] for at in range(0, len(data), size)]
    header, blocks, index = lzma.compress(b"", check=check)[:12], b"", b"\0" + number(len(parts))
    for part in parts:
        chunks = lzma.compress(part, lzma.FORMAT_RAW, filters=[{"id": 0x21, "preset": 0}])
        sizes = b"\xc0" + number(len(chunks)) + number(len(part)) if has_sizes else b"\0"
        fields = (b"\3" + sizes + b"\x21\1\x10").ljust(12, b"\0")
        start = 24 + len(chunks) + -len(chunks) % 4
        checksum = lzma.compress(part, check=check, preset=0)[start:][: XZ_CHECK_BYTES[check]]
        blocks += fields + crc(fields) + chunks + bytes(-len(chunks) % 4) + checksum
        index += number(16 + len(chunks) + len(checksum)) + number(len(part))
    index += bytes(-len(index) % 4)
    footer = (len(index) // 4).to_bytes(4, "little") + header[6:8]
    return header + blocks + index + crc(index) + crc(footer) + footer + b"YZ"


def tar_of(members: Members, form: str = "gnu") -> bytes:
    """Return a tar archive in one of `TAR_FORMATS`."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w", format=TAR_FORMATS[form]) as archive:
        for name, data in members:
            info = tarfile.TarInfo(name)
            info.size = len(data)
            archive.addfile(info, io.BytesIO(data))
    return file.getvalue()


def zip_of(members: Members, method: str = "deflate", *, zip64: bool = False) -> bytes:
    """Return a zip archive; with `zip64`, it has all the records of one above 4 GiB."""
    file = io.BytesIO()
    with pytest.MonkeyPatch.context() as patch:
        if zip64:
            patch.setattr(zipfile, "ZIP64_LIMIT", -1)
        with zipfile.ZipFile(file, "w") as archive:
            for name, data in members:
                archive.writestr(zipfile.ZipInfo(name), data, ZIP_METHODS[method])
    return file.getvalue()


def json_lines(rows: list, *, ensure_ascii: bool = True) -> str:
    """Return one line for each value."""
    return "".join(json.dumps(row, ensure_ascii=ensure_ascii) + "\n" for row in rows)


def csv_of(rows: list[dict], **dialect) -> str:
    """Return a table with the keys of the first row as its header."""
    file = io.StringIO()
    writer = csv.DictWriter(file, list(rows[0]), **dialect)
    writer.writeheader()
    writer.writerows(rows)
    return file.getvalue()


def parquet_of(columns: dict, **options) -> bytes:
    """Return a Parquet file with these columns."""
    pyarrow, file = import_or_skip("pyarrow", "parquet"), io.BytesIO()
    import_module("pyarrow.parquet").write_table(pyarrow.table(columns), file, **options)
    return file.getvalue()


def write(name: str, content: str | bytes) -> str:
    """Write a file, with its folders, and return its name."""
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(content.encode() if isinstance(content, str) else content)
    return name


def write_lines(lines, name: str = "in.txt") -> str:
    """Write a file with one line for each item, and return its name."""
    return write(name, "".join(f"{line}\n" for line in lines))


# --- running -------------------------------------------------------------------------------------


class Collect(Job):
    """Yields (document, input name, record) for all records, in the order of the input."""

    options = {"records": "lines"}  # noqa: RUF012

    def __init__(self, **settings):
        super().__init__(**settings)
        vars(self).update(self.settings)

    def map(self, document, record):
        yield "", (document, self.input_name, record)

    def reduce(self, key, values):
        for value in values:
            yield key, value


class PythonCount(WordCount):
    """The word count without its kernel."""

    def map(self, document, record):
        yield from super().map(document, record)


def run_inline(job, *inputs, **arguments):
    """Return the result of a job with one partition that runs in this process."""
    return run(job, *inputs, **{"on": "inline", "reducers": 1} | arguments)


def counts(*inputs, job="wordcount", **options) -> dict[str, int]:
    """Return the result of a word count with these options."""
    with run_inline(job, *inputs, options=options) as result:
        return dict(result)


def documents(*inputs) -> list[tuple[str, str]]:
    """Return the name and the text of each document."""
    with run_inline(Collect, *inputs, options={"records": "files"}) as result:
        return [(document, text) for _, (document, _, text) in result]


def command(capsys: pytest.CaptureFixture[str], line: str) -> CommandResult:
    """Run `engine mr run LINE` in this process."""
    capsys.readouterr()
    return CommandResult(main(["mr", "run", *line.split()]), *capsys.readouterr())


def set_sizes(patch: pytest.MonkeyPatch, **sizes: int) -> None:
    """Replace constants of `engine.mapreduce` in every module that has them, and in workers."""

    def start_copies(stack, request, output, handover, workers):
        handover = handover._replace(copy=handover.copy or fork_copy)
        return start_with_socket_pairs(stack, request, output, handover, workers)

    patch.setattr(runners, "start_with_socket_pairs", start_copies)
    for name in ("csv", "parquet", "word"):
        import_module(f"engine.mapreduce.inputs.records.{name}_records")
    for name in (
        "inputs.decoding.archives",
        "inputs.gutenberg",
        "execution.text_executors",
        "small_word_count",
    ):
        import_module(f"engine.mapreduce.{name}")
    modules = [one for name, one in sys.modules.items() if name.startswith("engine.mapreduce.")]
    for name, size in sizes.items():
        owners = [module for module in modules if name in vars(module)]
        assert owners, name
        for module in owners:
            patch.setattr(module, name, size)


def cut_small(patch: pytest.MonkeyPatch, rng: Random) -> None:
    """Let a few kilobytes be many splits, chunks, blocks and pieces, of random sizes."""

    def size(low: int, high: int) -> int:
        return round(low * (high / low) ** rng.random())

    split, expansion = size(200, 8000), rng.choice([1, 2, 16])
    for cls in (Job, WordCount):
        patch.setattr(cls, "split_bytes", split)
    set_sizes(
        patch,
        NATIVE_SPLIT_BYTES=split,
        SPLIT_BYTES_MIN=size(100, split),
        BLOCK_BYTES=size(20, 3000),
        BLOCK_WEIGHT=size(1, 100),
        PIECE_BYTES=size(10, 3000),
        _INPUT_BYTES=size(1, 3000),
        _SLACK_BYTES=size(1, 500),
        _CONTEXT_BYTES=size(1, 500),
        BATCHES_MIN=1,
        SPLITS_PER_WORKER=size(1, 4),
        EXPANSION_MIN=expansion,
        EXPANSION_MAX=expansion,
    )


# --- results in plain Python ---------------------------------------------------------------------


def lines_of(text: str) -> list[str]:
    """Return the lines of a text without their ends."""
    return re.split("\r?\n", re.sub("\r?\n\\Z", "", text)) if text else []


def count_ngrams(
    texts, ngram=1, ngram_per_line=False, min_count=1, fold_case="no", stop=(), rule="marks"
) -> dict[str, int]:
    """Return the result of `wordcount` for texts whose letters fold like `str.lower`."""
    fold = str.lower if fold_case == "yes" else str
    found, stop = Counter(), set(map(fold, stop))
    for text in texts:
        window: list[str] = []
        for line in lines_of(fold(text)):
            if ngram_per_line or not line.strip(" \t\r\f\v"):
                window = []
            for word in words(line, rule):
                window = [*window, word][-ngram:]
                if len(window) == ngram and stop.isdisjoint(window):
                    found[" ".join(window)] += 1
    return {key: count for key, count in found.items() if count >= min_count}


def index_of(named_texts) -> dict[str, str]:
    """Return the result of `index` for (name, text) pairs."""
    names: dict[str, set[str]] = {}
    for name, text in named_texts:
        for word in words(text):
            names.setdefault(word, set()).add(name)
    return {word: f"{len(found)} {','.join(sorted(found))}" for word, found in names.items()}


def grep_of(named_lines, pattern: str) -> list[tuple[str, str]]:
    """Return the result of `grep` for (name, line) pairs, by name and then in their order."""
    return by_key((name, line) for name, line in named_lines if re.search(pattern, line))


def by_key(pairs) -> list:
    """Return pairs sorted by key; those of one key keep their order."""
    return sorted(pairs, key=lambda pair: pair[0])
