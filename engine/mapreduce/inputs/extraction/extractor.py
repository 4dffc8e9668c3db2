"""`Extractor`: cuts files into raw documents, and gives the text of each.

The steps are apart, since the worker that decodes a stream should leave the slow one to the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import TypeVar

from engine.mapreduce.document_names import DOUBTFUL, NO_TEXT
from engine.mapreduce.inputs import file_types
from engine.mapreduce.inputs.blocks import Block, Document, Reading
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.document_counts import EMPTY, SKIPPED, count_note
from engine.mapreduce.inputs.extraction import kinds
from engine.mapreduce.inputs.extraction.kinds import KINDS, DoubtfulText, NoText, Page, Refusal
from engine.mapreduce.inputs.extraction.process import ExtractionProcess, ProcessKilled, function_of
from engine.mapreduce.inputs.file_types import UnreadableFile
from engine.mapreduce.messages import InputNote

RAW_BYTES_MAX = 16 << 20
"""A larger file is extracted by the worker that decodes it, which never holds all of it."""
SECTION_BYTES = 1 << 20
"""The same for a kind with `sections`, and their size: a table takes 300 times as much memory."""
_RETRIES = 2

_Result = TypeVar("_Result")
Note = Callable[[InputNote], object]


class Extractor:
    """Extracts the documents of one worker. Its methods raise `UnreadableFile`."""

    def __init__(self, reading: Reading) -> None:
        self._encoding = reading.encoding
        self._process = ExtractionProcess(reading.beat)

    def close(self) -> None:
        """End the process; it starts again when it is needed."""
        self._process.close()

    def cut(
        self, document: Document, source: Source, note: Note
    ) -> Iterator[Block | Source | None]:
        """Yield the raw blocks of a file, or its text if it is large; None for a skipped page.

        Pass each block to `split`, and each of its blocks to `text_of`.
        """
        path, kind = document.path, document.kind
        if kind in kinds.WITHOUT_TEXT:
            file_types.check_supported(path, source.fill(1))
            note(count_note(kind, SKIPPED))
            note(InputNote(NO_TEXT, path, 1, detail=kind))
            return
        kinds.check_installed(path, kind)
        if KINDS[kind].bundle:
            yield from _bundle_dump(document, source, note)
        elif KINDS[kind].cut:
            yield from self._cut_dump(document, source, note)
        elif KINDS[kind].sections and len(source.fill(SECTION_BYTES + 1)) > SECTION_BYTES:
            yield Source(b"", _stream(document, self._section_texts(kind, source), note))
        elif len(data := source.fill(RAW_BYTES_MAX + 1)) <= RAW_BYTES_MAX:
            yield _raw_block(document, data)
        elif kind == kinds.XML:
            from engine.mapreduce.inputs.extraction.xml_text import stream_text

            yield Source(b"", _stream(document, stream_text(source, self._encoding), note))
        elif text := self._text(document, source, note):
            yield Source(text)

    def _cut_dump(self, dump: Document, source: Source, note: Note) -> Iterator[Block | None]:
        number = 0
        for number, page in enumerate(function_of(KINDS[dump.kind].cut)(source), 1):
            if page.data is None:
                note(count_note(page.kind, SKIPPED))
                yield None
                continue
            kinds.check_installed(dump.path, page.kind)
            yield _page_block(dump, number, page)
        if not number:
            _note_empty(dump, note)

    def split(self, block: Block, note: Note) -> Iterator[Block]:
        """Yield the raw blocks of the pages in a bundle, or any other raw block itself."""
        dump, skipped = block.document, 0
        if not KINDS[dump.kind].bundle:
            yield block
            return
        pages = function_of(KINDS[dump.kind].cut)(block.data, *dump.layout)
        for number, page in enumerate(pages, block.line):
            if page.data is None:
                skipped += 1
            else:
                yield _page_block(dump, number, page)
        if skipped:
            note(count_note(dump.kind, SKIPPED, skipped))

    def _section_texts(self, kind: str, source: Source) -> Iterator[bytes]:
        separator = b""
        for index, data in enumerate(function_of(KINDS[kind].sections)(source, SECTION_BYTES)):
            text = _retry(partial(self._process.extract, kind, [data], (self._encoding, index)))
            assert isinstance(text, bytes), text
            if text:
                yield separator + text
                separator = b"\n\n"

    def text_of(self, block: Block, note: Note) -> bytes:
        """Return the text of a raw block; if it has none, it is counted here."""
        if block.offset:
            raise _refused(block.document, Refusal(*block.document.layout))
        if len(block.data) <= KINDS[block.document.kind].in_worker_bytes_max:
            return self._text(block.document, [block.data], note, in_worker=True)
        return _retry(partial(self._text, block.document, [block.data], note))

    def _text(
        self, document: Document, pieces: Iterable[bytes], note: Note, *, in_worker: bool = False
    ) -> bytes:
        kind, arguments = document.kind, (self._encoding, *document.layout)
        text: bytes | DoubtfulText
        try:
            if in_worker:
                text = function_of(KINDS[kind].extract)(b"".join(pieces), *arguments)
            elif KINDS[kind].extract:
                text = self._process.extract(kind, pieces, arguments)
            else:
                text = b"".join(pieces)
        except Refusal as error:
            raise _refused(document, error) from error
        except NoText as error:
            note(count_note(kind, SKIPPED))
            if reason := str(error):
                note(InputNote(NO_TEXT, _shown(document), 1, detail=reason))
            return b""
        if isinstance(text, DoubtfulText):
            note(InputNote(DOUBTFUL, _shown(document), 1, detail=text.reason))
            assert isinstance(text.text, bytes), text  # the process has encoded it
            text = text.text
        if text and not text.isspace():
            return text
        _note_empty(document, note)
        return b""


def _stream(document: Document, pieces: Iterable[bytes], note: Note) -> Iterator[bytes]:
    """Yield the pieces of the text of a large document; if it has none, it is counted here."""
    has_text = False
    try:
        for piece in filter(None, pieces):
            has_text = True
            yield piece
    except Refusal as error:
        raise _refused(document, error, file_types.PartlyUnreadable) from error
    if not has_text:
        _note_empty(document, note)


def _retry(extract: Callable[[], _Result]) -> _Result:
    """Return the result of a call, which is repeated if the process is killed meanwhile."""
    for _ in range(_RETRIES):
        with suppress(ProcessKilled):
            return extract()
    return extract()


def _note_empty(document: Document, note: Note) -> None:
    """Count and name a document without text."""
    is_pdf = document.kind == kinds.PDF
    reason = "if it is scanned, it needs OCR" if is_pdf else f"empty {document.kind}"
    note(count_note(document.kind, EMPTY))
    note(InputNote(NO_TEXT, _shown(document), 1, detail=reason))


def _bundle_dump(dump: Document, source: Source, note: Note) -> Iterator[Block]:
    """Yield the bundles of a dump. The `line` of a block is the number of its first page."""
    number = 1
    for bundle in function_of(KINDS[dump.kind].bundle)(source):
        yield Block(dump._replace(layout=bundle.context), bundle.data, 0, len(bundle.data), number)
        number += bundle.pages
    if number == 1:
        _note_empty(dump, note)


def _page_block(dump: Document, number: int, page: Page) -> Block:
    """Return the raw block of a page. A refused one has an offset, and its reason as the layout."""
    path, name = f"{dump.path}/{number}", page.name or f"{dump.name}/{number}"
    layout = (page.refusal,) if page.refusal else page.context
    shown = f"{dump.display_name}/{number}" if dump.display_name and not page.name else ""
    document = Document(path, name, shown, dump.format, "", dump.path, layout, page.kind)
    return Block(document, b"", 1, 0, 0) if page.refusal else _raw_block(document, page.data or b"")


def _raw_block(document: Document, data: bytes) -> Block:
    """Return the block of a whole document."""
    return Block(document, data, 0, len(data) * KINDS[document.kind].weight, 0, 0)


def _shown(document: Document) -> str:
    """Return the name of a document in messages. The `location` of a page is its dump."""
    return f"{document.name:.200} in {document.location}" if document.location else document.path


def _refused(
    document: Document, reason: Refusal, cls: type[UnreadableFile] = UnreadableFile
) -> UnreadableFile:
    shown = _shown(document)
    flags = "--skip-unreadable" if document.location else file_types.FLAGS_THAT_LEAVE_OUT
    message = f"{shown} is {reason}; leave it out with {flags}."
    return cls(message, str(reason), document.kind, shown)
