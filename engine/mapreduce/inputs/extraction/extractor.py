"""`Extractor`: cuts files into raw documents, and extracts the text of each.

These are two separate steps, so that the worker that decompresses a large file does only the cheap
cutting, and leaves the slow extraction to other workers.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial

from engine.errors import UsageError
from engine.mapreduce.document_names import NO_TEXT, PARTLY_READ
from engine.mapreduce.inputs import file_types
from engine.mapreduce.inputs.blocks import Block, Document, Reading
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.document_counts import EMPTY, SKIPPED, count_note
from engine.mapreduce.inputs.extraction import kinds
from engine.mapreduce.inputs.extraction.kinds import KINDS, NoText, Page, PartialText, Refusal
from engine.mapreduce.inputs.extraction.process import (
    ExtractionProcess,
    ProcessKilled,
    function_of,
    with_invalid_bytes,
)
from engine.mapreduce.inputs.file_types import UnreadableFile
from engine.mapreduce.messages import InputNote
from engine.static_typing import BinaryIO

RAW_BYTES_MAX = 16 << 20
"""A document up to this size, such as a PDF in an archive, can be passed to another worker, which
extracts its text. A larger one is extracted by the worker that decompresses it, without being held
in that worker's memory as a whole."""
SECTION_BYTES = 1 << 20
"""A Markdown document above this size is extracted in sections of this size, by the worker that
decompresses it. Rendering a table can take 300 times its size in memory."""
_RETRIES = 2
_SHORT_MAIL_BYTES = 8 << 10
_other_type = re.compile(rb"(?i)-type\s*+:(?! text/plain[;\r\n])").search

Note = Callable[[InputNote], object]
type Opener = Callable[[], BinaryIO | None]


class Extractor:
    """Extracts the text of documents for one worker. Its methods raise UnreadableFile for a
    document that cannot be read."""

    def __init__(self, reading: Reading) -> None:
        self._encoding, self._skips = reading.encoding, reading.selection.skips_unreadable
        self._scratch, self._refuses_markup = reading.scratch, reading.refuses_markup
        self._process = ExtractionProcess(reading.beat)

    def close(self) -> None:
        """Stop the helper process that runs the parsers. It starts again when it is needed."""
        self._process.close()

    def check_markup(self, path: str, kind: str) -> None:
        """Raise UsageError if the job's pattern may be meant for the markup of this document."""
        if self._refuses_markup and kind not in ("", kinds.WET, kinds.SUBTITLES):
            raise UsageError(
                f"{path} is {kind}, whose text lacks the addresses of its links; add --no-extract "
                "to apply --word-pattern to files as they stand, or --extract to apply it to their "
                "text."
            )

    def cut(
        self, document: Document, source: Source, note: Note, random_access: Opener | None = None
    ) -> Iterator[Block | Source | None]:
        """Cut a file into its documents, so that their text can be extracted later, perhaps by
        other workers. Most files are one document, but a dump, such as Wikipedia's, has many pages.
        Yields items of three types:

        * a `Block` with the bytes of documents. Pass it to `split`, and each block from there to
          `text_of`;
        * a `Source` with the text, which is extracted at once if the document is too large for a
          block;
        * None for a page of a dump that was skipped.

        `random_access` is that of `OpenInput`. With it, a file over its limit is refused at once.
        """
        path, kind = document.path, document.kind
        if kind in kinds.WITHOUT_TEXT:
            file_types.check_supported(path, source.fill(1))
            note(count_note(kind, SKIPPED))
            note(InputNote(NO_TEXT, path, 1, detail=kind))
            return
        self.check_markup(path, kind)
        kinds.check_installed(path, kind)
        if KINDS[kind].bundle:
            yield from _bundle_dump(document, source, note)
        elif KINDS[kind].cut:
            yield from self._cut_dump(document, source, note)
        elif KINDS[kind].sections and len(source.fill(SECTION_BYTES + 1)) > SECTION_BYTES:
            yield Source(b"", _stream(document, self._section_texts(document, source), note))
        elif len(data := source.fill(RAW_BYTES_MAX + 1)) <= RAW_BYTES_MAX:
            yield _raw_block(document, data)
        elif kind == kinds.XML:
            from engine.mapreduce.inputs.extraction.xml_text import stream_text

            yield Source(b"", _stream(document, stream_text(source, self._encoding), note))
        elif random_access and _size(random_access()) > KINDS[kind].bytes_max:
            raise _refused(document, Refusal(KINDS[kind].too_large))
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
        """Yield one block of raw data for each document in a block that `cut` has yielded. Only the
        block of a dump can hold several documents (pages); any other block is yielded unchanged.
        Pages without text, such as redirects, are only counted as skipped."""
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

    def _section_texts(self, document: Document, source: Source) -> Iterator[bytes]:
        def extract(function: str, data: bytes, arguments: tuple[object, ...]) -> bytes:
            text = _retry(
                partial(self._process.extract, document.kind, [data], arguments, function)
            )
            assert isinstance(text, bytes), text
            return text

        yield from function_of(KINDS[document.kind].sections)(
            source, self._encoding, SECTION_BYTES, extract, self._scratch, document.path
        )

    def text_of(self, block: Block, note: Note) -> bytes:
        """Extract the text of the raw document in a block. If it has no text, report that to
        `note`, and return b""."""
        if block.offset:
            raise _refused(block.document, Refusal(*block.document.layout))
        if _needs_no_limits(block.document.kind, block.data):
            return self._text(block.document, [block.data], note, in_worker=True)
        return _retry(partial(self._text, block.document, [block.data], note))

    def _text(
        self, document: Document, pieces: Iterable[bytes], note: Note, *, in_worker: bool = False
    ) -> bytes:
        kind, arguments = document.kind, (self._encoding, *document.layout)
        text: bytes | PartialText
        try:
            if in_worker:
                text = function_of(KINDS[kind].extract)(b"".join(pieces), *arguments)
                text = with_invalid_bytes(text) if isinstance(text, bytes) else text
            elif KINDS[kind].extract:
                text = self._process.extract(kind, pieces, arguments)
            else:
                text = b"".join(pieces)
            if isinstance(text, PartialText) and not self._skips:
                raise Refusal(text.reason)
        except Refusal as error:
            raise _refused(document, error) from error
        except NoText:
            note(count_note(kind, SKIPPED))
            return b""
        if isinstance(text, PartialText):
            note(InputNote(PARTLY_READ, _shown(document), 1, detail=text.reason))
            assert isinstance(text.text, bytes), text  # the process has encoded it
            text = with_invalid_bytes(text.text)
        if text and not text.isspace():
            return text
        _note_empty(document, note)
        return b""


def _needs_no_limits(kind: str, data: bytes) -> bool:
    """Return whether the worker may extract a document itself. For a short mail in plain text, that
    takes less time than sending it to the helper process."""
    if kind == kinds.MAIL:
        return len(data) <= _SHORT_MAIL_BYTES and 0 not in data and not _other_type(data)
    return len(data) <= KINDS[kind].in_worker_bytes_max


def _size(file: BinaryIO | None) -> int:
    """Return the size of a file, or 0 without one. Its position stays as it is."""
    if file is None:
        return 0
    position, size = file.tell(), file.seek(0, os.SEEK_END)
    file.seek(position)
    return size


def _stream(document: Document, pieces: Iterable[bytes], note: Note) -> Iterator[bytes]:
    """Pass on the extracted text of a large document piece by piece. If there is no text at all,
    report that to `note`."""
    has_text = False
    try:
        for piece in filter(None, pieces):
            has_text = True
            yield piece
    except Refusal as error:
        raise _refused(document, error) from error
    if not has_text:
        _note_empty(document, note)


def _retry[Result](extract: Callable[[], Result]) -> Result:
    """Call `extract` and return its result. The call is repeated, at most twice, if the helper
    process that runs the parsers is killed meanwhile."""
    for _ in range(_RETRIES):
        with suppress(ProcessKilled):
            return extract()
    return extract()


def _note_empty(document: Document, note: Note) -> None:
    """Report a document without text: send one `InputNote` that counts it, and one that names it in
    the summary."""
    note(count_note(document.kind, EMPTY))
    note(InputNote(NO_TEXT, _shown(document), 1, detail=f"empty {document.kind}"))


def _bundle_dump(dump: Document, source: Source, note: Note) -> Iterator[Block]:
    """Cut a file with many pages, such as a dump of Wikipedia, into blocks of several whole pages
    each, and yield them. The field `line` of each block holds the number of its first page."""
    number = 1
    for bundle in function_of(KINDS[dump.kind].bundle)(source):
        yield Block(dump._replace(layout=bundle.context), bundle.data, 0, len(bundle.data), number)
        number += bundle.pages
    if number == 1:
        _note_empty(dump, note)


def _page_block(dump: Document, number: int, page: Page) -> Block:
    """Return a block with the raw data of one page of a file with many pages (a dump), for
    extracting its text later.

    If the page is already known to be unreadable, the block instead has no data, an `offset` of 1
    as a marker, and the reason in `document.layout`.
    """
    path, name = f"{dump.path}/{number}", page.name or f"{dump.name}/{number}"
    layout = (page.refusal,) if page.refusal else page.context
    shown = f"{dump.display_name}/{number}" if dump.display_name and not page.name else ""
    document = Document(path, name, shown, dump.format, "", dump.path, layout, page.kind)
    return Block(document, b"", 1, 0, 0) if page.refusal else _raw_block(document, page.data or b"")


def _raw_block(document: Document, data: bytes) -> Block:
    """Return a block with the raw data of a whole document. Its `size` is the length of the data
    times `Kind.weight`, which is higher for kinds of documents that are slow to extract."""
    return Block(document, data, 0, len(data) * KINDS[document.kind].weight, 0, 0)


def _shown(document: Document) -> str:
    """Return how messages name a document: by its path, or as "TITLE in DUMP" if it is a page of a
    dump."""
    return f"{document.name:.200} in {document.location}" if document.location else document.path


def _refused(document: Document, reason: Refusal) -> UnreadableFile:
    shown = _shown(document)
    flags = "--skip-unreadable" if document.location else file_types.FLAGS_THAT_LEAVE_OUT
    message = f"{shown} is {reason}; leave it out with {flags}."
    return UnreadableFile(message, str(reason), document.kind, shown)
