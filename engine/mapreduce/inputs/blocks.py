"""Documents, their blocks of whole records, and the base class of the readers of record formats.

A *document* is a file, a member of an archive or a page of a dump. A *block* is the unit that a map
task processes at a time: some records of one document, decoded but not parsed. Where a block ends
depends only on the document and on the requested block size, so every process cuts the same blocks.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence

from engine.errors import JobFailed
from engine.kernels.lines import count_lines
from engine.mapreduce.apps.text_job import IMPLIED, TextJob, text_option
from engine.mapreduce.apps.wordcount import WordJob
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.document_counts import PLAIN
from engine.mapreduce.inputs.input_files import Selection
from engine.mapreduce.inputs.records.record_formats import (
    AUTO,
    EXTRACTED,
    LINES,
    RECORD_BYTES_MAX,
    TEXTS,
    WORDS,
)
from engine.mapreduce.inputs.splits import SPLIT_BYTES_MIN, even_ends
from engine.mapreduce.job import Job, input_setting, split_bytes_of, takes_batches
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any, BinaryIO

if TYPE_CHECKING:
    from engine.mapreduce.inputs.records.csv_settings import CsvSettings
    from engine.mapreduce.messages import InputNote

NO_END = 1 << 62
BYTE_ORDER_MARK = "\ufeff"
_SLACK_BYTES = 4096
"""How many bytes past the target size of a block are read at first, to find the end of its last
record."""

OnUnreadable = Callable[[int, str], None]
"""Callback for a record that cannot be parsed. Its arguments are the record's index in its block,
and the reason."""


class RecordTooLong(JobFailed):
    """Raised if a single record of an input has more than `RECORD_BYTES_MAX` bytes."""


class Reading(Record):
    """Settings with which a job reads its inputs."""

    records: str
    """The format of the records: a key of `FORMATS`, or "auto" to choose one for each file."""
    record_bytes: int = 0
    csv: CsvSettings | None = None
    encoding: str = ""
    field: str = ""
    """The values of `--field`, separated by newlines."""
    strip_gutenberg: bool = False
    ngram: tuple[int, str, bool] = (1, "", False)
    """How n-grams are counted: (words per n-gram, name of the rule that defines a word, True if an
    n-gram must not cross a line end)."""
    split_bytes: int = 0
    """Bytes of input for each map task. A small job may use smaller tasks than this."""
    parquet_columns: Sequence[str] = ()
    batches: bool = False
    """True if the job has `map_batch`, which gets each block of records as one batch. The job can
    then see where blocks end, so that must not depend on which tasks the worker has read before."""
    has_step_files: bool = False
    """True if the job also reads the `.pairs` files of an earlier pipeline step, whatever the
    format of its other inputs is."""
    extracts: bool = False
    """True if the job reads the extracted text of documents such as HTML and PDF, and not their raw
    bytes."""
    drops_colours: bool = False
    """True if the job finds words with `--extract`, and so removes the colour codes of logs."""
    drops_syntax: bool = False
    """True if such a job reads only the strings of JSON files and the cells of CSV files. A pattern
    of the user's sees these files as they stand."""
    refuses_markup: bool = False
    """True if it is unclear whether a pattern should see the text of a document or its source."""
    keeps_bytes: bool = False
    """True if the job passes the bytes of its lines on unchanged, so that they need not be text."""
    has_text_options: bool = False
    """True if the job accepts the flag `--extract`, so that error messages can suggest it."""
    selection: Selection = Selection()
    named_inputs: frozenset[str] | None = None
    """Paths of the files that the user has named directly, as opposed to those found in a folder.
    None means that all files were named directly."""
    start_folder: str = ""
    """See `JobConfig.start_folder`."""
    group_field: str = ""
    """The field that `--by` names: words are counted separately for each of its values."""
    word_rule: Any = None
    """For a word count that finds its words with a `Tokenizer`, the `WordRule` that defines what a
    word is. Otherwise None."""
    scratch: str | None = None
    """Directory for temporary copies of data that needs random access, such as a zip file inside a
    tar archive."""
    beat: Callable[[], None] = type(None)
    """Called regularly while data is read, to show that the process does not hang."""
    note: Callable[[InputNote], object] = id
    """Callback that receives each observation about the input (`InputNote`) while records are read,
    such as a skipped file. The job's warnings are built from these."""

    @property
    def note_skipped(self) -> Callable[[InputNote], object] | None:
        """Return `note` if the job may skip unreadable text, and otherwise None."""
        return self.note if self.selection.skips_unreadable else None


def reading_of(job: Job, encoding: str) -> Reading:
    """Return the settings with which a job reads its inputs. `encoding` is the job's `--encoding`
    as `check_encoding` has returned it, or ""."""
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
    columns = input_setting(job, "parquet_columns")
    if batches := takes_batches(job):
        columns = tuple(job.batch_columns) or columns
    joins_step = getattr(getattr(job, "_engine_place", None), "further", None) is not None
    drops_colours = isinstance(job, WordJob) and text_option(job, "extract")
    return Reading(records, *settings, split_bytes, columns, batches, joins_step)._replace(
        extracts=records == EXTRACTED or (records in TEXTS and text_option(job, "extract")),
        drops_colours=drops_colours,
        drops_syntax=drops_colours and records in TEXTS and not text_option(job, "word_pattern"),
        refuses_markup=drops_colours and job.settings["extract"] == IMPLIED,
        keeps_bytes=job.native == "sort",
        has_text_options=isinstance(job, TextJob),
        selection=vars(job).get("_engine_selection", Selection()),
        group_field=vars(job).get("_engine_group_field", ""),
        word_rule=vars(job).get("_engine_word_rule"),
    )


class Document(Record):
    """A file, a member of an archive, or a page of a dump."""

    path: str
    """Path of the input file. For a member of an archive, "/" and the member's name follow. For a
    page of a dump, "/" and the page's number follow."""
    name: str
    """The base name of a file, the name of an archive's member, or the title or URL of a page."""
    display_name: str
    """The name that the job gets instead of `name`, as when two inputs have the same base name;
    otherwise ""."""
    format: str
    encoding: str = "utf-8"
    location: str = ""
    """Path of the local file if tasks read the document directly from it, in byte ranges.
    `Block.offset` is then an offset in this file."""
    layout: tuple[Any, ...] = ()
    """Data that the format's reader needs for every block of the document, such as the header and
    delimiter of a CSV file."""
    kind: str = PLAIN
    """The type of document, such as "HTML", under which the job's summary counts it."""


class Block(Record):
    """Consecutive whole records of one document, decoded but not yet parsed."""

    document: Document
    data: bytes
    offset: int
    """Where the block starts in the decoded document: a byte offset, or a row number for
    Parquet."""
    size: int
    """How many bytes of the decoded document these records stand for. For text, that is normally
    `len(data)`. It differs if `data` has another form than the document, as for Parquet."""
    line: int
    """Line number of the block's first line in its document, or 0 if that is unknown."""
    context: int = 0
    """Number of bytes at the start of `data` that repeat the words before the block, so that
    n-grams can span two blocks."""


class RecordReader:
    """Base class of the readers of record formats. A reader cuts documents into blocks, parses the
    records of a block, and locates a record for error messages.

    The default methods treat each line as one record.
    """

    counts_lines = True
    needs_file = False
    """True if the format needs random access, as Parquet does. Such a reader implements `read_file`
    instead of `read_stream`."""

    def __init__(self, reading: Reading) -> None:
        self.reading = reading

    # --- cutting ---

    def split_ends(self, path: str, file: BinaryIO, size: int, step: int) -> Sequence[int] | None:
        """Cut a file into byte ranges of about `step` bytes for separate map tasks, and return
        their end offsets. Returns None if the file can only be read from its beginning."""
        return even_ends(size, step)

    def prefers_stream(self, file: BinaryIO, size: int) -> bool:
        """Return whether one worker should decode this file from start to end, and pass the records
        to the other workers. That pays if a task with a byte range of its own would have to decode
        most of the preceding data again. The default is False."""
        return False

    def read_range(
        self, document: Document, file: BinaryIO, start: int, end: int, block_bytes: int
    ) -> Iterator[Block]:
        """Yield blocks with the records that begin in bytes [start, end) of an uncompressed
        file."""
        first = self.first_record(document, file, start, end)
        source = self.read_from(file, first, end)
        line = 1 if first == 0 else 0  # 0: unknown
        return self.cut(document, source, block_bytes, first, end, line)

    def read_stream(self, document: Document, source: Source, block_bytes: int) -> Iterator[Block]:
        """Yield all records of a document in blocks of about `block_bytes`, reading it from start
        to end."""
        return self.cut(document, source, block_bytes, 0, NO_END, 1)

    def read_file(self, document: Document, file: BinaryIO, block_bytes: int) -> Iterator[Block]:
        """Yield all records of a document in blocks, from a seekable file. Only readers that set
        `needs_file` implement this."""
        raise NotImplementedError

    def uses_returns(self, source: Source) -> bool:
        """Return whether the lines of a text end with carriage returns alone, as on the classic Mac
        OS."""
        size = _SLACK_BYTES
        while (data := source.fill(size)).find(b"\n", 0, size) < 0:
            if len(data) < size or size > RECORD_BYTES_MAX:
                return data.find(b"\r", 0, size) >= 0
            size = min(8 * size, RECORD_BYTES_MAX + 1)
        return False

    def record_end(self, document: Document, data: bytes, size: int) -> int:
        """Return the first offset in `data` that is at least `size` and at which a record ends, or
        0 if there is none."""
        return data.find(b"\n", size - 1) + 1

    def cut(
        self, document: Document, source: Source, block_bytes: int, offset: int, end: int, line: int
    ) -> Iterator[Block]:
        """Read the records that begin in bytes [offset, end) of a document, and yield them in
        blocks of about `block_bytes`.

        `source` must be positioned at `offset`. `line` is the line number there, or 0 if it is
        unknown.
        """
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
        """Return the error message for a record near `offset` that is longer than 64 MiB."""
        return (
            f"the line around byte {offset} is longer than 64 MiB; "
            'is this a text file? A job can read whole files with records = "files".'
        )

    def first_record(self, document: Document, file: BinaryIO, start: int, end: int) -> int:
        """Return the offset of the first record that begins at `start` or later. Returns `end` if
        the search reaches `end` without finding one."""
        if not start:
            return 0
        while start < end and (data := os.pread(file.fileno(), 4 * _SLACK_BYTES, start - 1)):
            if found := self.record_end(document, data, 1):
                return start - 1 + found
            start += len(data)
        return end

    def read_from(self, file: BinaryIO, offset: int, end: int) -> Source:
        """Return a `Source` that reads a file from `offset` on. It can read past `end`, but sizes
        its reads so that little beyond `end` is fetched needlessly."""

        def pieces(at: int) -> Iterator[bytes]:
            while piece := os.pread(file.fileno(), min(abs(end - at), most) + _SLACK_BYTES, at):
                self.reading.beat()
                at += len(piece)
                yield piece

        most = 2 * PIECE_BYTES
        return Source(b"", pieces(offset))

    # --- reading ---

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Parse a block and return its records. A record that cannot be parsed is reported to
        `on_unreadable`, and its raw text takes its place in the list."""
        raise NotImplementedError

    def field_values(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the value of `--field` in each record of a block, or None for a record that lacks
        it."""
        return [None] * len(self.records(block, on_unreadable))

    def count_merged(self, text: str) -> int:
        """Return the number of records that have run together in the raw text of one unreadable
        record. The result is at least 1."""
        return 1

    # --- locating ---

    def position(self, block: Block, index: int) -> int:
        """Return the byte offset in a block at which record number `index` begins, after any
        byte-order mark."""
        before = block.data.split(b"\n", index)[:-1]
        start, mark = sum(map(len, before)) + index, BYTE_ORDER_MARK.encode()
        while block.data.startswith(mark, start):
            start += len(mark)
        return start

    def place(self, block: Block, position: int) -> str:
        """Describe a position in a block for an error message, such as "byte 120" or "row 7" of the
        document."""
        return f"byte {block.offset + position}"

    def line(self, block: Block, position: int) -> int:
        """Return the line number in the document of a position in a block, or 0 if the format does
        not count lines. This may read the file from its start up to the block."""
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
