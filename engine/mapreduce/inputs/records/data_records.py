"""Readers that give the text of JSON and CSV files to a job that finds words: the strings of JSON,
and the cells of CSV."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise

from engine.kernels.data_text import csv_cells, json_comma, json_strings
from engine.mapreduce.document_names import PARTLY_READ
from engine.mapreduce.inputs.blocks import Block, Document, RecordReader
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.file_types import FLAGS_THAT_LEAVE_OUT, UnreadableFile
from engine.mapreduce.inputs.records.csv_detection import (
    DELIMITERS,
    choose_dialect,
    find_table,
    lacks_quoting,
    sample_rows,
)
from engine.mapreduce.inputs.records.csv_syntax import Dialect, find_record_end, first_record_end
from engine.mapreduce.inputs.records.json_documents import is_json_lines
from engine.mapreduce.inputs.records.record_formats import format_suffix
from engine.mapreduce.messages import InputNote
from engine.static_typing import BinaryIO

_SAMPLE_BYTES = 16 << 10
_LONG_LINE_BYTES = 1 << 20
"""A line of JSON that goes on for this many bytes after the end of a block is cut at a comma."""
_separator_line = re.compile(rb'(?i)(?:\xef\xbb\xbf)?"?sep=([\t -~])"?\1*\r?\n')
"""Matches the line in which Excel declares the delimiter."""
_colon_or_end = re.compile(rb"\s*+(?:(:)|\Z)").match
_bare_key = re.compile(rb"\{\s*?\n\s*+(?://.*\s*+)*+(?:[\w$]++|'[^'\n]*+') ?:").search
"""Finds an object of JSON5 or JavaScript, whose lines would pass for the plain lines of a log."""


class DataReader(RecordReader):
    """Base class of the two readers. Their blocks keep the syntax until `text` removes it, so that
    the worker that counts a block does this work, and not the one that decompresses the file."""

    def layout(self, path: str, source: Source) -> tuple[object, ...]:
        """Return the `Document.layout` of a file, without consuming `source`."""
        return ()

    def text(self, block: Block) -> bytes:
        """Return the text of a block. Raises UnreadableFile."""
        raise NotImplementedError


class JsonTextReader(DataReader):
    """Reader of the strings in JSON lines, arrays and indented JSON of any size."""

    def layout(self, path: str, source: Source) -> tuple[object, ...]:
        """Refuse a file that is named like JSON, but has keys without double quotes."""
        if format_suffix(path) == ".json" and _bare_key(source.peek(_SAMPLE_BYTES)):
            raise _invalid_json(path, "a key without double quotes")
        return ()

    def split_ends(self, path: str, file: BinaryIO, size: int, step: int) -> Sequence[int] | None:
        """Cut JSON lines into ranges. Other JSON may be one huge line, and gives None."""
        has_lines = is_json_lines(self.read_from(file, 0, 0))
        return super().split_ends(path, file, size, step) if has_lines else None

    def uses_returns(self, source: Source) -> bool:
        """Return False, since a carriage return is white space in JSON."""
        return False

    def record_end(self, document: Document, data: bytes, size: int) -> int:
        """Return the end of the line at `size`, or in a stream a comma of a long line. A key is not
        parted from a colon in a later line."""
        end = super().record_end(document, data, size)
        while end and not document.location and (found := _colon_or_end(data, end)):
            end = super().record_end(document, data, found.end()) if found[1] else 0
        is_long = not end and not document.location and len(data) > size + _LONG_LINE_BYTES
        return json_comma(data, size) if is_long else end

    def too_long(self, offset: int) -> str:
        """Return the error message for a line or string that is longer than 64 MiB."""
        return f"the JSON around byte {offset} has a record of more than 64 MiB; divide it."

    def text(self, block: Block) -> bytes:
        """Return the strings of a block."""
        text, damaged = json_strings(block.data)
        if damaged >= 0 and self.reading.selection.skips_unreadable:
            self.reading.note(InputNote(PARTLY_READ, block.document.path, 1, detail="damaged JSON"))
        elif damaged >= 0:
            raise _invalid_json(block.document.path, f"line {self.line(block, damaged)}")
        return text


def _invalid_json(path: str, place: str) -> UnreadableFile:
    advice = f"count its syntax too with --no-extract, or leave it out with {FLAGS_THAT_LEAVE_OUT}"
    return UnreadableFile(f"{path}: {place} is not valid JSON; {advice}.", "not JSON", name=path)


class CsvTextReader(DataReader):
    """Reader of the cells of CSV. It needs no header, so titles and ragged rows are text too."""

    def layout(self, path: str, source: Source) -> Dialect:
        """Return the dialect of a file."""
        head = source.peek(_SAMPLE_BYTES)
        declared = _separator_line.match(head)
        given = self.reading.csv.delimiter if self.reading.csv else ""
        marks = given or (declared[1].decode() if declared else DELIMITERS)
        candidates = [Dialect(mark, spaces=True) for mark in marks]
        sample = head.decode("utf-8-sig", "replace").strip("\r\n")
        sample = sample.rpartition("\n")[0] or sample if len(head) == _SAMPLE_BYTES else sample
        dialect = choose_dialect(sample, candidates, format_suffix(path))
        if table := find_table(sample, candidates, sample_rows(sample, dialect)):
            dialect = table.dialect
        elif len(marks) > 1 and dialect.delimiter == "," and _may_divide_numbers(sample, dialect):
            raise UnreadableFile(
                f"{path} has commas between digits that may be no delimiters; name its delimiter, "
                "as in --csv-delimiter ';', or read one column with --csv-delimiter tab.",
                "its delimiter is in doubt",
                name=path,
            )
        is_unquoted = dialect.delimiter == "\t" and lacks_quoting(sample)
        return dialect._replace(quote="") if is_unquoted else dialect

    def split_ends(self, path: str, file: BinaryIO, size: int, step: int) -> Sequence[int]:
        """Cut a file into ranges that end exactly after a row."""
        dialect, ends = self.layout(path, self.read_from(file, 0, 0)), [0]
        while ends[-1] + step < size:
            ends.append(find_record_end(path, file, dialect, ends[-1], ends[-1] + step))
        return [*(end for end in ends if 0 < end < size), size]

    def read_range(
        self, document: Document, file: BinaryIO, start: int, end: int, block_bytes: int
    ) -> Iterator[Block]:
        """Yield blocks with the rows of a range from `split_ends`."""
        document = document._replace(layout=self.layout(document.path, self.read_from(file, 0, 0)))
        return self.cut(document, self.read_from(file, start, end), block_bytes, start, end, 0)

    def record_end(self, document: Document, data: bytes, size: int) -> int:
        """Return the first end of a row from `size` on, or 0."""
        return first_record_end(data, Dialect(*document.layout), size)

    def text(self, block: Block) -> bytes:
        """Return the cells of a block."""
        data, dialect = block.data, Dialect(*block.document.layout)
        if not block.offset and (declared := _separator_line.match(data)):
            data = data[declared.end() :]
        return csv_cells(data, ord(dialect.delimiter), bool(dialect.quote))


def _may_divide_numbers(sample: str, commas: Dialect) -> bool:
    """Return whether a sample has commas between digits, although it may have only one column, or
    semicolons between its columns."""
    rows = list(filter(None, sample_rows(sample, commas)))
    pairs = (pair for row in rows for pair in pairwise(row))
    if not any(left[-1:].isdigit() and right[:1].isdigit() for left, right in pairs):
        return False
    widths = {len(row) for row in sample_rows(sample, commas._replace(delimiter=";")) if row}
    return len(rows[0]) == 1 or (len(widths) == 1 and widths != {1})
