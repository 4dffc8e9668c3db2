"""Documents, their blocks of whole records, and the base class of the readers of record formats.

A *document* is a file, a member of an archive or a page of a dump. A *block* is what an executor
gets at a time: some records of one document, decoded but not parsed. Where a block ends depends
only on the document and on the size that was asked for, so every process cuts the same blocks.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence

from engine.errors import JobFailed
from engine.kernels.lines import count_lines
from engine.mapreduce.apps.text_job import TextJob, text_option
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.document_counts import PLAIN
from engine.mapreduce.inputs.input_files import Selection
from engine.mapreduce.inputs.records.record_formats import (
    AUTO,
    EXTRACTED,
    FORMATS,
    LINES,
    RECORD_BYTES_MAX,
    TEXTS,
    WORDS,
)
from engine.mapreduce.inputs.splits import SPLIT_BYTES_MIN, even_ends
from engine.mapreduce.job import (
    TABLE_SETTINGS,
    Job,
    input_setting,
    is_own_attribute,
    split_bytes_of,
    takes_batches,
)
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any, BinaryIO

if TYPE_CHECKING:
    from engine.mapreduce.inputs.records.csv_settings import CsvSettings
    from engine.mapreduce.messages import InputNote

NO_END = 1 << 62
BYTE_ORDER_MARK = "\ufeff"
_SLACK_BYTES = 4096
"""Bytes beyond the size of a block in which its end is searched first."""

OnUnreadable = Callable[[int, str], None]
"""Gets the index of a record that cannot be parsed, and the reason."""


class RecordTooLong(JobFailed):
    """A record of a stream has more than `RECORD_BYTES_MAX` bytes."""


class Reading(Record):
    """Settings with which a job reads its inputs."""

    records: str
    """A key of `FORMATS`, or "auto"."""
    record_bytes: int = 0
    csv: CsvSettings | None = None
    encoding: str = ""
    field: str = ""
    """The values of `--field`, separated by newlines."""
    strip_gutenberg: bool = False
    ngram: tuple[int, str, bool] = (1, "", False)
    """(words of an n-gram, rule for words, whether it stops at each line end)"""
    split_bytes: int = 0
    """Size of a task in a large job."""
    parquet_columns: Sequence[str] = ()
    partition_columns: bool = False
    batches: bool = False
    """Each block becomes a batch of `map_batch`, so none may depend on earlier tasks."""
    has_step_files: bool = False
    """Besides its own records, the job reads the pairs of an earlier step."""
    own_attributes: tuple[str, ...] = ()
    """Settings that do not apply, because the job uses their names itself."""
    extracts: bool = False
    """Read the text of documents such as HTML and PDF, in place of their bytes."""
    has_text_options: bool = False
    """The job is a built-in one that takes `--extract`, for advice."""
    selection: Selection = Selection()
    named_inputs: frozenset[str] | None = None
    """Paths of the files that were named as INPUTs, and not found in a folder; None if all were."""
    group_field: str = ""
    """Field by whose value the words are counted."""
    word_rule: Any = None
    """The `WordRule` of a word count that finds its words with a tokenizer."""
    scratch: str | None = None
    """Directory for data that must be read out of order, and is not in a file."""
    beat: Callable[[], None] = type(None)
    """Called regularly while data is read, to show that the process does not hang."""
    note: Callable[[InputNote], object] = id
    """Gets the causes of warnings while records are parsed."""


def reading_of(job: Job, encoding: str) -> Reading:
    """Return how a job reads its inputs; `encoding` is the result of `check_encoding`, or ""."""
    records, field = job.records, text_option(job, "field") or ""
    if field:
        records = AUTO if records == LINES else records
    elif job.native == "words" or "_engine_word_rule" in vars(job):
        records = WORDS
    rule = job.settings.get("words", "marks") if records == WORDS else ""
    ngram = (text_option(job, "ngram"), rule, text_option(job, "ngram_per_line"))
    strips = text_option(job, "strip_gutenberg")
    settings = (job.record_bytes, vars(job).get("_engine_csv"), encoding, field, strips, ngram)
    split_bytes = max(SPLIT_BYTES_MIN, split_bytes_of(job))
    columns = (input_setting(job, "parquet_columns"), input_setting(job, "partition_columns"))
    if batches := takes_batches(job):
        columns = (tuple(job.batch_columns) or columns[0], columns[1])
    has_tables = records == AUTO or FORMATS[records].has_fields
    own = tuple(name for name in TABLE_SETTINGS if has_tables and is_own_attribute(job, name))
    joins_step = getattr(getattr(job, "_engine_place", None), "further", None) is not None
    return Reading(records, *settings, split_bytes, *columns, batches, joins_step, own)._replace(
        extracts=records == EXTRACTED or (records in TEXTS and text_option(job, "extract")),
        has_text_options=isinstance(job, TextJob),
        selection=vars(job).get("_engine_selection", Selection()),
        group_field=vars(job).get("_engine_group_field", ""),
        word_rule=vars(job).get("_engine_word_rule"),
    )


class Document(Record):
    """A file, a member of an archive, or a page of a dump."""

    path: str
    """Path of the input; for a member, followed by "/" and its name, for a page by its number."""
    name: str
    """First argument of `map`: the base name of a file, the name of a member, a title or a URL."""
    display_name: str
    """Name in outputs, if that is not `name`."""
    format: str
    encoding: str = "utf-8"
    location: str = ""
    """Local file to which the offsets of its blocks refer, if it is read in ranges."""
    layout: tuple[Any, ...] = ()
    """Facts from the beginning of the document, such as the header of CSV."""
    kind: str = PLAIN
    """Its kind in the counts of documents, such as "HTML"."""


class Block(Record):
    """Whole records of a document."""

    document: Document
    data: bytes
    offset: int
    """Position in the decoded document: in bytes, or in rows for Parquet."""
    size: int
    """Bytes of the decoded document that it stands for."""
    line: int
    """Number of its first line, or 0 if that is unknown."""
    context: int = 0
    """Bytes at the beginning of `data` that only show what came before, for n-grams."""


class RecordReader:
    """Cuts documents of one format, and reads and locates their records, which are lines here."""

    counts_lines = True
    needs_file = False
    """The reader needs a document out of order: it has `read_file` instead of `read_stream`."""

    def __init__(self, reading: Reading) -> None:
        self.reading = reading

    # --- cutting ---

    def split_ends(self, path: str, file: BinaryIO, size: int, step: int) -> Sequence[int] | None:
        """Return the ends of ranges about `step` bytes apart; None if the file is a stream."""
        return even_ends(size, step)

    def prefers_stream(self, file: BinaryIO, size: int) -> bool:
        """Return whether each range of a file would decode most of what precedes it again."""
        return False

    def read_range(
        self, document: Document, file: BinaryIO, start: int, end: int, block_bytes: int
    ) -> Iterator[Block]:
        """Yield the records that begin in bytes [start, end) of a plain file."""
        first = self.first_record(document, file, start, end)
        source = self.read_from(file, first, end)
        return self.cut(document, source, block_bytes, first, end, int(not first))

    def read_stream(self, document: Document, source: Source, block_bytes: int) -> Iterator[Block]:
        """Yield all records of a document."""
        return self.cut(document, source, block_bytes, 0, NO_END, 1)

    def read_file(self, document: Document, file: BinaryIO, block_bytes: int) -> Iterator[Block]:
        """Yield all records of a document, if the reader `needs_file`."""
        raise NotImplementedError

    def uses_returns(self, source: Source) -> bool:
        """Return whether carriage returns end the lines of a text, which then has no newline."""
        size = _SLACK_BYTES
        while (data := source.fill(size)).find(b"\n", 0, size) < 0:
            if len(data) < size or size > RECORD_BYTES_MAX:
                return data.find(b"\r", 0, size) >= 0
            size = min(8 * size, RECORD_BYTES_MAX + 1)
        return False

    def record_end(self, document: Document, data: bytes, size: int) -> int:
        """Return the first end of a record at or after `size`, or 0 if `data` has none."""
        return data.find(b"\n", size - 1) + 1

    def cut(
        self, document: Document, source: Source, block_bytes: int, offset: int, end: int, line: int
    ) -> Iterator[Block]:
        """Yield the records that begin before `end`, from a source that is at `offset`."""
        while offset < end:
            size = min(block_bytes, end - offset)
            data = source.fill(size + _SLACK_BYTES)
            if len(data) <= size:  # all that is left
                if data:
                    yield Block(document, data, offset, len(data), line, 0)
                return
            data = source.read(self._block_end(document, source, size, offset))
            yield Block(document, data, offset, len(data), line, 0)
            offset += len(data)
            if line and self.counts_lines:
                line += count_lines(data)

    def _block_end(self, document: Document, source: Source, size: int, offset: int) -> int:
        slack = _SLACK_BYTES
        while True:
            data = source.fill(size + slack)
            found = self.record_end(document, data, size)
            if (found or len(data)) > size + RECORD_BYTES_MAX:
                raise RecordTooLong(f"{document.path}: {self.too_long(offset + size)}")
            if found or len(data) < size + slack:
                return found or len(data)
            slack = min(8 * slack, RECORD_BYTES_MAX + 1)

    def too_long(self, offset: int) -> str:
        """Return the message for a record above the limit."""
        return (
            f"the line around byte {offset} is longer than 64 MiB; "
            'is this a text file? A job can read whole files with records = "files".'
        )

    def first_record(self, document: Document, file: BinaryIO, start: int, end: int) -> int:
        """Return the offset of the first record that begins at `start` or later, or `end`."""
        if not start:
            return 0
        while start < end and (data := os.pread(file.fileno(), 4 * _SLACK_BYTES, start - 1)):
            if found := self.record_end(document, data, 1):
                return start - 1 + found
            start += len(data)
        return end

    def read_from(self, file: BinaryIO, offset: int, end: int) -> Source:
        """Return a file from `offset` on, of which little more than up to `end` will be read."""

        def pieces(at: int) -> Iterator[bytes]:
            while piece := os.pread(file.fileno(), min(abs(end - at), most) + _SLACK_BYTES, at):
                self.reading.beat()
                at += len(piece)
                yield piece

        most = 2 * PIECE_BYTES
        return Source(b"", pieces(offset))

    # --- reading ---

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the records of a block, with the text of those that cannot be parsed."""
        raise NotImplementedError

    def field_values(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the value of the field for each of the `records`, or None where it is missing."""
        return [None] * len(self.records(block, on_unreadable))

    # --- locating ---

    def position(self, block: Block, index: int) -> int:
        """Return where a record begins in its block, after any byte-order mark."""
        before = block.data.split(b"\n", index)[:-1]
        start, mark = sum(map(len, before)) + index, BYTE_ORDER_MARK.encode()
        while block.data.startswith(mark, start):
            start += len(mark)
        return start

    def place(self, block: Block, position: int) -> str:
        """Return a position in a block for messages, such as "byte 120" or "row 7"."""
        return f"byte {block.offset + position}"

    def line(self, block: Block, position: int) -> int:
        """Return the line of a position in a block, or 0. May read the file up to the block."""
        if not self.counts_lines:
            return 0
        line, left = block.line or 1, 0 if block.line else block.offset
        if left:
            with open(block.document.location, "rb") as file:
                while data := file.read(min(left, PIECE_BYTES)):
                    self.reading.beat()
                    left -= len(data)
                    line += count_lines(data)
        return line + block.data.count(b"\n", 0, position)
