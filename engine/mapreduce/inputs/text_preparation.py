"""`TextPreparation`: the last step between a decoded document and the job. It refuses invalid
bytes, and removes the syntax and the colour codes that are no words."""

from __future__ import annotations

from collections.abc import Callable

from engine.kernels.lines import is_utf8
from engine.mapreduce.document_names import REPLACED
from engine.mapreduce.inputs.blocks import Block, Document, Reading, RecordReader
from engine.mapreduce.inputs.colour_codes import ESCAPE, without_colours
from engine.mapreduce.inputs.decoding.invalid_text import first_invalid, invalid_text
from engine.mapreduce.inputs.decoding.source import DamagedInput, Source
from engine.mapreduce.inputs.document_counts import PLAIN
from engine.mapreduce.inputs.file_types import DamagedFile, UnreadableFile
from engine.mapreduce.inputs.input_files import HEAD_BYTES
from engine.mapreduce.inputs.records.record_formats import DATA_TEXTS, FORMATS, TEXT, WHOLE_TEXTS
from engine.mapreduce.messages import InputNote
from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.mapreduce.inputs.records.data_records import DataReader

START_BYTES = 1 << 20
"""A text that is unreadable within this many bytes of its start can be skipped as a whole. Later,
other workers may have read the rest already."""


class TextPreparation:
    """Checks and cleans the texts of one job. `reader` returns the reader of a record format. The
    methods raise UnreadableFile."""

    def __init__(self, reading: Reading, reader: Callable[[str], RecordReader]) -> None:
        self._reading, self._reader = reading, reader
        self._replaces = reading.selection.replaces_invalid
        self.defers_check = False
        """Set by an executor that notices invalid UTF-8 in plain blocks itself, and then calls
        `check`. That saves a pass over the text."""
        self.data_kind: Callable[[str, bytes], str] | None = None
        """Tells JSON and CSV by name and first bytes, if the job reads them without syntax."""
        if reading.drops_syntax:
            from engine.mapreduce.inputs.extraction.kinds import data_kind

            self.data_kind = data_kind

    def as_data(self, document: Document, path: str, source: Source) -> Document:
        """Return a document, marked as JSON or CSV if the job reads it without its syntax. The
        suffix of `path` counts, and `source` is not consumed."""
        if not self.data_kind or not (kind := self.data_kind(path, source.peek(HEAD_BYTES))):
            return document
        name = document.format if document.format in WHOLE_TEXTS else kind
        layout = self._data_reader(kind).layout(path, source)
        return document._replace(format=name, kind=kind, layout=layout)

    def prepare(self, block: Block) -> Block:
        """Return a block as the job gets it."""
        document = block.document
        if FORMATS[document.format].content != TEXT:
            return block
        is_data = document.kind in DATA_TEXTS
        if not is_data and ESCAPE not in block.data and (self.defers_check or is_utf8(block.data)):
            return block
        self.check(document, block.data[block.context :], block.offset)
        if is_data:
            text = self._data_reader(document.kind).text(block)
            block = block._replace(document=document._replace(format=self._reading.records))
            block = block._replace(data=text)
        if self._reading.drops_colours and not self._reading.field:
            return block._replace(data=without_colours(block.data))
        return block

    def check(
        self, document: Document, text: bytes, offset: int = 0, *, is_whole: bool = True
    ) -> None:
        """Refuse a part of a document, which begins at `offset`, if it has invalid bytes. With
        `--replace-invalid`, only report that; the readers of records replace them."""
        if (at := first_invalid(text, is_whole=is_whole)) < 0:
            return
        if self._reading.keeps_bytes and document.encoding == "utf-8":
            return
        if self._replaces:
            self._reading.note(InputNote(REPLACED, document.path, 1, detail="read as U+FFFD"))
            return
        place = f"byte {offset + at}" if offset else f"line {text.count(10, 0, at) + 1}"
        if document.kind not in (PLAIN, *DATA_TEXTS) or FORMATS[document.format].content != TEXT:
            place = "its text"
        has_option = self._reading.encoding not in ("", "utf-8")
        raise invalid_text(document.path, place, document.encoding, text, at, has_option=has_option)

    def check_start(self, document: Document, source: Source, size: int) -> None:
        """Refuse a document if its first `size` bytes are unreadable, before any of it is used."""
        try:
            source.fill(size + 1)
        except UnreadableFile, DamagedFile, DamagedInput:  # it is raised again after the good bytes
            if first_invalid(source.peek(source.available()), is_whole=False) >= 0:
                raise  # the damage, and not the encoding, is the cause
        start = source.peek(min(size, source.available()))
        if not self._replaces:
            self.check(document, start, is_whole=len(start) < size and bool(source.whole()))

    def _data_reader(self, kind: str) -> DataReader:
        return self._reader(kind)  # type: ignore[return-value]
