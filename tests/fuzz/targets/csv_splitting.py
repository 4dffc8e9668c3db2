"""CSV in any dialect: ranges and blocks of any size have the records of the whole file.

The first byte of an input chooses the settings, and the second the size of the splits.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Any
from unittest.mock import patch

from engine.errors import JobFailed
from engine.mapreduce.inputs.blocks import Block, Document, Reading
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.input_files import Selection
from engine.mapreduce.inputs.records import csv_syntax
from engine.mapreduce.inputs.records.csv_advice import find_merged_rows
from engine.mapreduce.inputs.records.csv_layout import layout_from
from engine.mapreduce.inputs.records.csv_records import CsvReader
from engine.mapreduce.inputs.records.csv_settings import CsvSettings

KERNELS = ("fields", "lines")
ROUNDS = 500
TOKENS = (
    *(b",", b";", b"\t", b", ", b"\n", b"\r\n", b"\r", b'"', b'""', b"'", b"\\", b"\\\n", b'\\"'),
    *(b"\n#", b"\n\n", b"\xef\xbb\xbf", b"sep=;\n", b"a,b\n", b"\xff"),
)


def seeds() -> Iterator[bytes]:
    yield b'\0\5a,b\n1,"x\n2,y"\n"3""",4\r\n,\na,b\n5,6'
    yield b'\0\3Title\n\n# note\na\tb\n1\t"x" y\n2\tz\n'
    yield b"\x15\7a;b\n'1\\';\n#';2\n#'\n3\\\n#;4\n"
    yield b'\x66\2skipped\n1, "x\\\\"\n2,\\,\n'
    rows = b"".join(b'%d;"x\n%d;y";2026-01-0%d\r\n' % (n, n, n) for n in range(1, 10))
    yield b"\0\x20Account;1234\r\n\r\n// note\r\na;b;day\r\n" + rows * 2


def settings_of(bits: int) -> CsvSettings:
    return CsvSettings(
        delimiter="," * (bits >> 7),
        quote=("", "'", "none", '"')[bits & 3],
        escape="\\" * (bits >> 2 & 1),
        skip_lines=(None, None, 0, 1)[(bits >> 3 & 1) + (bits >> 4 & 2)],
        comment="#" * (bits >> 4 & 1),
        columns=("a", "b") * (bits >> 6 & 1),
    )


def content_of(reader: CsvReader, blocks: Iterable[Block]) -> tuple[list[Any], dict[int, str]]:
    """Return the records of blocks, and the reasons of the unreadable ones by their offsets."""
    records, reasons = [], {}
    for block in blocks:
        bad: dict[int, str] = {}
        records += (rows := reader.records(block, bad.__setitem__))
        first = list(bad)[:40]  # each position costs a pass over the block
        reasons |= {block.offset + reader.position(block, index): bad[index] for index in first}
        if (extracted := reader.extract(block, "a", b"\n", False)) is not None:
            layout = layout_from(block.document.layout)
            merged = find_merged_rows(block.data, layout.dialect, layout.required)
            assert not bad
            assert merged < 0 or not layout.may_lack_quoting
            assert extracted[0].decode("utf-8", "replace") == "".join(f"{r['a']}\n" for r in rows)
    return records, dict(sorted(reasons.items())[:40])


def read(settings: CsvSettings, data: bytes, step: int, in_ranges: bool) -> Any:
    """Return the content, or the message of a refusal."""
    reading = Reading("csv", csv=settings, selection=Selection(replaces_invalid=True))
    reader, document = CsvReader(reading), Document("a.csv", "a.csv", "", "csv")
    try:
        if not in_ranges:
            return content_of(reader, reader.read_stream(document, Source(data), step))
        with tempfile.TemporaryFile() as file:
            file.write(data)
            ends = list(reader.split_ends("a.csv", file, len(data), step))
            assert ends == sorted(set(ends))
            spans = pairwise([0, *ends[:12], *ends[12:][-1:]])
            ranges = (reader.read_range(document, file, *span, 3 * step) for span in spans)
            return content_of(reader, (block for one in ranges for block in one))
    except JobFailed as error:
        return str(error)


def check(data: bytes) -> None:
    if len(data) < 2:
        return
    settings, step, text = settings_of(data[0]), 1 + data[1], data[2:]
    whole = read(settings, text, len(text) + 1, False)
    assert read(settings, text, step, False) == whole
    with patch.multiple(csv_syntax, _WINDOW_BYTES=1 + step // 2, _CHUNK_BYTES=7):
        assert read(settings, text, step, True) == whole
