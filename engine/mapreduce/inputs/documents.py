"""Reads an input file as blocks of records: unpacks it, decodes each document in it, and cuts these
into blocks."""

from __future__ import annotations

import os
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from importlib import import_module
from itertools import chain

from engine.mapreduce.document_names import NO_TEXT, PARTLY_READ
from engine.mapreduce.inputs import file_types
from engine.mapreduce.inputs.blocks import Block, Document, Reading, RecordReader
from engine.mapreduce.inputs.decoding.decoder_threads import DecoderThreads
from engine.mapreduce.inputs.decoding.decompression import DamagedInput
from engine.mapreduce.inputs.decoding.invalid_text import first_invalid
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.decoding.unpacking import OpenInput, Unpacker
from engine.mapreduce.inputs.document_counts import (
    BINARY_FILE,
    DOCUMENTS,
    EMPTY,
    OTHER,
    PLAIN,
    SKIPPED,
    count_note,
    unreadable_notes,
)
from engine.mapreduce.inputs.file_types import (
    DamagedFile,
    UnreadableFile,
    is_packed,
    is_plain_file,
    is_plain_text,
)
from engine.mapreduce.inputs.input_files import HEAD_BYTES, InputFile, is_url
from engine.mapreduce.inputs.records.record_formats import (
    AUTO,
    BINARY,
    DATA_TEXTS,
    FORMATS,
    LINES,
    MEMORY_SUFFIXES,
    MEMORY_TEXTS,
    RAW,
    RECORD_BYTES_MAX,
    TEXT,
    TEXTS,
    WORDS,
    format_by_name,
    format_by_text,
    format_suffix,
)
from engine.mapreduce.inputs.text_preparation import START_BYTES, TextPreparation
from engine.mapreduce.messages import InputNote
from engine.mapreduce.store_url import is_store_url
from engine.static_typing import TYPE_CHECKING, BinaryIO

if TYPE_CHECKING:
    from engine.mapreduce.inputs.extraction.extractor import Extractor

BUNDLE, RAW_DOCUMENT, NOTES = "bundle", "raw document", "notes"
"""Format names of the special blocks that hold no records yet, and that `DocumentReader.expand`
processes:

* `BUNDLE`: a raw part of a tar archive, with several small members.
* `RAW_DOCUMENT`: a document whose text is not extracted yet.
* `NOTES`: `InputNote`s, stored in the document's `layout`. They travel as a block so that they are
  counted once, by the task that maps it, however often and wherever the file is decoded.
"""
BUNDLE_BYTES_MAX = 512 << 10
_UNREADABLE = (UnreadableFile, DamagedFile, DamagedInput)


class DocumentReader:
    """Reads the input files of one job as blocks of records.

    `several` is True if the job has more than one input file. `memory` is a worker's memory budget,
    which limits the threads that decompress.
    """

    def __init__(self, reading: Reading, several: bool = False, memory: int = 0) -> None:
        self.reading, self.several = reading, several
        self.threads = DecoderThreads(memory, reading.beat)
        self._readers: dict[str, RecordReader] = {}
        self._strips = reading.strip_gutenberg and not reading.field
        self._is_raw = reading.records != AUTO and FORMATS[reading.records].content == RAW
        is_plain = reading.records in (LINES, WORDS) and not reading.encoding and not self._strips
        self._plain_format = reading.records if is_plain else ""
        self._skips = reading.selection.skips_unreadable
        self.counts_documents = reading.records in TEXTS and not reading.field
        self._kind_of: Callable[..., str] | None = None
        if reading.extracts and not reading.field:
            from engine.mapreduce.inputs.extraction.kinds import kind_of

            self._kind_of = kind_of
        self.texts = TextPreparation(reading, self.reader)

    def reader(self, name: str) -> RecordReader:
        """Return the `RecordReader` for the record format `name`, such as "csv"."""
        if name not in self._readers:
            module, _, cls = FORMATS[name].reader.partition(":")
            reader = getattr(import_module(f"{__package__}.records.{module}"), cls)(self.reading)
            if FORMATS[name].has_fields:
                from engine.mapreduce.inputs.records.partitions import PartitionedReader

                reader = PartitionedReader(reader)
            self._readers[name] = reader
        return self._readers[name]

    def has_field(self, block: Block) -> bool:
        """Return whether the job reads one field of each record of a block."""
        return bool(self.reading.field) or block.document.format == MEMORY_TEXTS

    def format_of(self, name: str, head: bytes) -> str:
        """Return the record format, such as "csv", in which the job reads a document with this
        name, whose text begins with `head`."""
        if name.endswith(MEMORY_SUFFIXES):
            return name.rpartition(".")[2]
        if self.reading.has_step_files and name.endswith(".pairs"):
            return "pairs"
        if self.reading.records != AUTO:
            return self.reading.records
        found = format_by_name(name)
        is_known = not self.reading.field or FORMATS[found].has_fields
        if is_known:
            return found
        if format_suffix(name) == ".json":
            return "jsonl"
        return format_by_text(head, self.reading.field, self.reading.csv)

    # --- plain files ---

    def cut(
        self, entry: InputFile, step: int, *, shares_chunks: bool = False
    ) -> Sequence[int] | None:
        """Cut a large file into byte ranges of about `step` bytes, and return their end offsets.
        Returns None if the file is to be read sequentially from its beginning, as a compressed or
        remote file is.

        `shares_chunks` is True if a worker that reads a file sequentially can pass the decoded data
        to other workers. None is then also returned if that is faster than reading ranges.
        """
        if is_url(entry.source):
            return None
        # An unreadable file becomes a stream, whose first task then skips it and reports why.
        skipped_errors = (PermissionError, *_UNREADABLE) if self._skips else ()
        with suppress(*skipped_errors), open(entry.source or entry.path, "rb") as file:
            if name := self.plain_format(entry, file):
                reader = self.reader(name)
                if not (shares_chunks and reader.prefers_stream(file, entry.size)):
                    return reader.split_ends(entry.path, file, entry.size, step)
        return None

    def plain_format(self, entry: InputFile, file: BinaryIO) -> str:
        """Return the record format of a local file that can be read directly, at any offset.
        Returns "" if the file may have to be decompressed, converted or extracted first."""
        head = os.pread(file.fileno(), HEAD_BYTES, 0)
        name = self.format_of(entry.source or entry.path, head)
        content = FORMATS[name].content
        if content == RAW or is_store_url(entry.path):
            return name
        if content == BINARY:
            if is_packed(entry.path, head):
                return ""
            if name == "parquet":
                file_types.check_parquet_supported(entry.path, head)
            return name
        tail = os.pread(file.fileno(), HEAD_BYTES, max(0, entry.size - HEAD_BYTES))
        if self._strips or b"\0" in tail:
            return ""
        if not is_plain_file(entry.path, head) or _is_pairs(entry.path, head):
            return ""
        if self._kind_of and self._kind_of(entry.path, head):
            return ""
        source = self.reader(name).read_from(file, 0, 0)
        document = self.texts.as_data(Document(entry.path, "", "", name), entry.path, source)
        if self._uses_returns(name := document.format, source):
            return ""
        if self.reading.encoding not in ("", "utf-8"):
            from engine.mapreduce.inputs.decoding.text_encodings import is_utf8_text, overrides_utf8

            whole = self.reader(name).read_from(file, 0, entry.size)
            return name if not overrides_utf8(self.reading.encoding) and is_utf8_text(whole) else ""
        # A job that ends at an unreadable file anyway only needs a quick look.
        self.texts.check_start(document, source, START_BYTES if self._skips else START_BYTES // 16)
        return name

    def read_range(
        self, entry: InputFile, display_name: str, start: int, end: int, block_bytes: int
    ) -> Iterator[Block]:
        """Yield blocks with the records that begin in bytes [start, end) of an uncompressed local
        file."""
        location = entry.source or entry.path
        with open(location, "rb") as file:
            head = os.pread(file.fileno(), HEAD_BYTES, 0)
            names = (entry.path, os.path.basename(entry.path), display_name)
            document = Document(*names, self.format_of(location, head), "utf-8", location)
            whole = self.reader(document.format).read_from(file, 0, 0)
            document = self.texts.as_data(document, entry.path, whole)
            reader = self.reader(document.format)
            yield from reader.read_range(document, file, start, end, block_bytes)

    # --- any file ---

    def read(
        self,
        entry: InputFile,
        display_name: str,
        open_file: Callable[[], OpenInput],
        size: int,
        *,
        bundles: bool = False,
    ) -> Generator[Block]:
        """Yield all records of a file, in blocks of about `size` bytes.

        `open_file` may be called twice. With `bundles`, small members of tar archives are not yet
        unpacked, and the text of documents is not yet extracted, so that another worker can do
        that. The blocks must then be passed through `expand`. Raises UsageError for files without
        plain text, JobFailed for damaged ones, and OSError.
        """
        path, _, location, is_spooled = entry
        names, notes = (path, path.rpartition("/")[2], display_name), _Notes()
        is_raw = self._is_raw or path.endswith(MEMORY_SUFFIXES)
        is_raw = is_raw or (is_spooled and is_store_url(path))
        unpacker = self._unpacker(notes, min(size, BUNDLE_BYTES_MAX) if bundles else 0)

        def files() -> Iterator[OpenInput]:
            try:
                opened = open_file()
            except PermissionError as error:
                if self._skips:
                    raise UnreadableFile(str(error), "no permission") from error
                raise
            yield from [opened] if is_raw else unpacker.unpack(opened)

        def read_input(found: OpenInput) -> Iterable[Block]:
            typed_name = location if is_spooled else path
            return self._read_document(found, names, typed_name, open_file, size, notes, is_raw)

        blocks = self._read_files(files(), unpacker, notes, names, size, read_input)
        return blocks if bundles else self.expand(blocks, size)

    def expand(self, blocks: Iterable[Block], size: int) -> Generator[Block]:
        """Turn the blocks from `read(..., bundles=True)` into blocks of records.

        Bundles of tar members are unpacked, the text of raw documents is extracted, and the
        `InputNote`s in a `NOTES` block are passed to `Reading.note`.
        """
        for block in blocks:
            name = block.document.format
            if name in FORMATS:
                yield block
            elif name == NOTES:
                for note in block.document.layout:
                    self.reading.note(InputNote(*note))
            elif name == RAW_DOCUMENT:
                for raw in self._extractor.split(block, self.reading.note):
                    yield from self._extract(raw, size)
            else:
                yield from self.expand(self._read_bundle(block, size), size)

    def _read_bundle(self, block: Block, size: int) -> Iterator[Block]:
        unpacker = self._unpacker(notes := _Notes())
        path, member, depth, unpacker.member = block.document.layout
        files = unpacker.unpack_bundle(
            OpenInput(path, member, Source(block.data), None, b"", depth)
        )
        return self._read_files(files, unpacker, notes, block.document[:3], size, None)

    def _read_files(
        self,
        files: Iterator[OpenInput],
        unpacker: Unpacker,
        notes: _Notes,
        names: tuple[str, str, str],
        size: int,
        read_input: Callable[[OpenInput], Iterable[Block]] | None,
    ) -> Generator[Block]:
        """Yield the blocks of records of each of the unpacked `files`. Observations about a file
        (`InputNote`s) follow its records, in a special block of the format `NOTES`."""
        has_begun = read_input is None
        try:
            for found in files:
                if found.bundle_depth:
                    data = found.source.whole()
                    layout = (found.path, found.member, found.bundle_depth, unpacker.member)
                    yield Block(Document(*names, BUNDLE, "", "", layout), data, 0, len(data), 0)
                    continue
                if found.member or read_input is None:
                    blocks = self._read_member(found, names, size, notes)
                else:
                    blocks = read_input(found)
                yield from self._skipping(found, blocks, notes) if self._skips else blocks
                has_begun = True
                if notes:
                    yield notes.take()
        except _UNREADABLE as error:
            if self._skips or (_is_program(error) and not self._is_named(names[0])):
                notes += self._notes_of(names[0], error, has_begun=has_begun)
            elif isinstance(error, DamagedInput):
                raise unpacker.damaged(names[0], error) from error
            elif isinstance(error, UnreadableFile):
                raise self._with_advice(error) from error
            else:
                raise
        if notes:
            yield notes.take()

    # --- files that cannot be read ---

    def _is_named(self, path: str) -> bool:
        """Return whether the user has named this input file directly, and not only its folder or a
        pattern."""
        return self.reading.named_inputs is None or path in self.reading.named_inputs

    def _skipping(
        self, found: OpenInput, blocks: Iterable[Block], notes: _Notes
    ) -> Iterator[Block]:
        """Yield the blocks of a document. If reading it fails, stop, and add the reason to
        `notes`."""
        has_begun = False
        try:
            for block in blocks:
                yield block
                has_begun = True
        except _UNREADABLE as error:
            notes += self._notes_of(found.path, error, has_begun=has_begun)

    def _skip_member(self, notes: _Notes, path: str, error: Exception) -> None:
        """Record in `notes` that an unreadable member of an archive is skipped, or raise its error
        if the job may not skip it."""
        if not self._skips and not _is_program(error):
            raise error
        notes += self._notes_of(path, error)

    def _notes_of(self, path: str, error: Exception, *, has_begun: bool = False) -> list[InputNote]:
        """Return the `InputNote`s which report that a file was skipped, or only partly read,
        because of `error`."""
        if _is_program(error):
            return _binary_notes(path)
        reason, kind = "damaged", ""
        if isinstance(error, UnreadableFile):
            path, reason, kind = error.name or path, error.reason, error.kind
        if has_begun:
            return [InputNote(PARTLY_READ, path, 1, detail=reason)]
        return [*unreadable_notes(path, reason, kind or OTHER)]

    def _with_advice(self, error: UnreadableFile) -> UnreadableFile:
        """Return the error for an unreadable file, extended by the flags or settings with which
        this job could read or skip the file."""
        if error.name:  # it has them already
            return UnreadableFile(str(error))
        text = str(error).removesuffix(".")
        if error.kind and self.reading.records in TEXTS and not self.reading.field:
            own = 'records = "documents"'
            how = "--extract or `engine count`" if self.reading.has_text_options else own
            text = text.removesuffix(file_types.AS_TEXT) + f"read its text with {how}"
        return UnreadableFile(f"{text}, or leave it out with {file_types.FLAGS_THAT_LEAVE_OUT}.")

    # --- documents ---

    def _unpacker(self, notes: _Notes | None = None, bundle_bytes: int = 0) -> Unpacker:
        reading, notes = self.reading, _Notes() if notes is None else notes
        settings = (reading.scratch, reading.beat, bundle_bytes, reading.selection, notes.append)
        skip = partial(self._skip_member, notes)
        return Unpacker(
            *settings, keeps_documents=bool(self._kind_of), skip=skip, threads=self.threads
        )

    def _read_member(
        self, found: OpenInput, archive: tuple[str, str, str], size: int, notes: _Notes
    ) -> Iterable[Block]:
        shown = f"{archive[2] or archive[1]}/{found.member}" if self.several else ""
        names = (found.path, found.member, shown)
        if block := self.as_block(names, found.source.whole(), size):
            return [block]
        return self._read_document(found, names, found.member, None, size, notes)

    def as_block(self, names: tuple[str, str, str], data: bytes, size: int) -> Block | None:
        """Return `data`, the whole content of a small file, as a single block of records. Returns
        None if it is empty, has more than `size` bytes, or may need more work than plain UTF-8
        text, such as decompression or conversion.

        This fast path halves the cost of a small file. `names` are the `path`, `name` and
        `display_name` of its `Document`.
        """
        name = self._plain_format
        if not name or not 0 < len(data) <= size or 0 in data or not is_plain_file(names[0], data):
            return None
        if names[0].endswith(MEMORY_SUFFIXES):
            return None
        if _is_pairs(names[0], data) or (b"\n" not in data and b"\r" in data):
            return None
        if self._kind_of and self._kind_of(names[0], data, True):  # also if it may have a page
            return None
        if self.texts.data_kind and self.texts.data_kind(names[0], data):
            return None
        if self._skips and first_invalid(data) >= 0:
            return None
        document = tuple.__new__(Document, (*names, name, "utf-8", "", (), PLAIN))
        return tuple.__new__(Block, (document, data, 0, len(data), 1, 0))

    def _read_document(
        self,
        found: OpenInput,
        names: tuple[str, str, str],
        typed_name: str,
        open_again: Callable[[], OpenInput] | None,
        size: int,
        notes: _Notes,
        is_raw: bool = False,
    ) -> Iterator[Block]:
        source, encoding = found.source, "utf-8"
        head = source.fill(HEAD_BYTES)
        name = self.format_of(typed_name, head)
        if FORMATS[name].content == TEXT and not is_raw:
            path = found.inner_path or found.path
            kind = ""
            if self._kind_of:
                kind = found.kind or self._kind_of(path, head, found.has_page)
                if not kind and is_url(path) and not found.member:
                    self._check_not_of_saved_page(path, head)
            if kind in ("", BINARY_FILE) and self._is_left_out_as_binary(found, path, head):
                notes += _binary_notes(found.path)
                return
            if kind and kind != BINARY_FILE:
                yield from self._cut_raw(found, names, kind, size, notes)
                return
            if not head and self.counts_documents:
                notes.append(count_note(PLAIN, EMPTY))
                if self._kind_of:
                    notes.append(InputNote(NO_TEXT, found.path, 1, detail="it has 0 bytes"))
            if self.reading.encoding or not is_plain_text(head) or b"\0" in found.tail:
                source, encoding = self._decode(found, head[:HEAD_BYTES], open_again)
                name = self.format_of(typed_name, source.fill(HEAD_BYTES))
            elif _is_pairs(found.path, head):
                advice = 'read it with a job that has records = "pairs"'
                raise file_types.unsupported(found.path, "a file of pairs", advice)
            document = self.texts.as_data(Document(*names, name, encoding), path, source)
            yield from self._read_text(document, source, size, notes.append)
            return
        if name == "parquet":
            file_types.check_parquet_supported(found.path, head)
        document, reader = Document(*names, name, encoding, "", (), PLAIN), self.reader(name)
        if reader.needs_file:
            yield from self._read_file(reader, document, found, size)
        else:
            yield from reader.read_stream(document, source, size)

    def _check_not_of_saved_page(self, url: str, head: bytes) -> None:
        """Refuse a remote file that would be skipped if a web page lay beside its folder. A worker
        cannot list that place."""
        if self._kind_of and self._kind_of(url, head, True) and not self._is_named(url):
            raise UnreadableFile(
                f"{url} may be a script that a browser has saved with a page; name it to count it",
                "perhaps part of a saved page",
            )

    def _is_left_out_as_binary(self, found: OpenInput, path: str, head: bytes) -> bool:
        """Return whether a file is skipped because it has no text. A file that the user has named
        is skipped only if it is a picture or the like, as the shell's `*` finds them."""
        if not file_types.is_binary(head) and not head.startswith(file_types.MAIL_INDEX):
            return False
        from engine.mapreduce.inputs.decoding.text_encodings import detect_encoding

        file_types.check_supported(found.path, head)
        if detect_encoding(head, self.reading.encoding).startswith(("utf-16", "utf-32")):
            return False
        if found.member or not self._is_named(found.path) or not file_types.is_binary(head):
            return True
        from mimetypes import MimeTypes

        media_type = MimeTypes().guess_file_type(path)[0] or ""
        return media_type.startswith(("image/", "audio/", "video/", "font/"))

    def _read_text(
        self, document: Document, source: Source, size: int, note: Callable[[InputNote], object]
    ) -> Iterator[Block]:
        self.texts.check_start(document, source, START_BYTES)
        if self._uses_returns(document.format, source):
            source = Source(b"", (piece.replace(b"\r", b"\n") for piece in source))
        if self._strips and document.kind not in DATA_TEXTS:
            from engine.mapreduce.inputs.gutenberg import strip_licence

            def add_kind(one: InputNote) -> None:
                note(count_note(document.kind, one.path) if one.kind == DOCUMENTS else one)

            source = Source(b"", strip_licence(source, document.path, add_kind))
        return self.reader(document.format).read_stream(document, source, size)

    def _read_file(
        self, reader: RecordReader, document: Document, found: OpenInput, size: int
    ) -> Iterator[Block]:
        with ExitStack() as stack:
            yield from reader.read_file(document, self._unpacker().seekable(found, stack), size)

    def _uses_returns(self, name: str, source: Source) -> bool:
        needs_lines = FORMATS[name].has_lines or self._strips or self.reading.ngram[0] > 1
        return needs_lines and self.reader(name).uses_returns(source)

    def _decode(
        self, found: OpenInput, head: bytes, open_again: Callable[[], OpenInput] | None
    ) -> tuple[Source, str]:
        """Detect the encoding of a text. Return a source that yields the text as UTF-8, and the
        name of the detected encoding."""
        from engine.mapreduce.inputs.decoding import text_encodings

        file_types.check_supported(found.path, head)
        encoding = text_encodings.detect_encoding(head, self.reading.encoding)
        if not encoding:
            encoding = "utf-8" if self._is_utf8(found, open_again) else self.reading.encoding
        text_encodings.check_not_mixed(found.path, head, found.tail, encoding)
        if encoding == "utf-8":
            return found.source, encoding
        return Source(b"", text_encodings.transcode(found.source, encoding)), encoding

    def _is_utf8(self, found: OpenInput, open_again: Callable[[], OpenInput] | None) -> bool:
        """Return whether a file is in UTF-8. For an archive's member, only the first 64 MiB are
        checked, because it cannot be opened a second time."""
        from engine.mapreduce.inputs.decoding.text_encodings import is_utf8_text

        size = 1 << 20
        while True:
            data = found.source.fill(size)[:size]
            is_whole = len(data) < size
            if not is_utf8_text([data], is_whole=is_whole):
                return False
            if is_whole or size >= RECORD_BYTES_MAX:
                return True
            if open_again is not None:
                files = self._unpacker().unpack(open_again())
                return is_utf8_text(chain.from_iterable(again.source for again in files))
            size *= 8

    # --- extraction ---

    @cached_property
    def _extractor(self) -> Extractor:
        from engine.mapreduce.inputs.extraction.extractor import Extractor

        return Extractor(self.reading)

    def check_listed(self, inputs: Iterable[InputFile]) -> None:
        """Raise UnreadableFile if the name of an input already shows that the job would end at
        it."""
        if self.reading.refuses_markup and self._kind_of:
            from engine.mapreduce.inputs.extraction.kinds import listed_kinds

            for path, kind in listed_kinds(inputs):
                self._extractor.check_markup(path, kind)
        if self.counts_documents and not self._skips:
            from engine.mapreduce.inputs.early_refusals import check_listed

            check_listed(inputs, self._with_advice, extracts=bool(self._kind_of))

    def close(self) -> None:
        """Stop the helper process that extracts text from documents. It starts again when it is
        needed."""
        if "_extractor" in vars(self):
            self._extractor.close()

    def _cut_raw(
        self, file: OpenInput, names: tuple[str, str, str], kind: str, size: int, notes: _Notes
    ) -> Iterator[Block]:
        raw = Document(*names, RAW_DOCUMENT, "", "", (), kind)
        for found in self._extractor.cut(raw, file.source, notes.append, file.random_access):
            if isinstance(found, Source):
                yield from self._read_text(self._as_text(raw), found, size, notes.append)
            else:
                yield found or notes.take()

    def _extract(self, block: Block, size: int) -> Iterable[Block]:
        raw, note = block.document, self.reading.note
        try:
            text = self._extractor.text_of(block, note)
            if self._skips:
                self.texts.check_start(self._as_text(raw), Source(text), len(text) + 1)
        except UnreadableFile as error:
            if not self._skips:
                raise
            return self.expand([_Notes(self._notes_of(raw.path, error)).take()], size)
        return self._read_text(self._as_text(raw), Source(text), size, note) if text else ()

    def _as_text(self, raw: Document) -> Document:
        return Document(*raw[:3], self.reading.records, "utf-8", "", (), raw.kind)


class _Notes(list[InputNote]):
    """The observations about a document (`InputNote`s) that are held back until all its records are
    yielded. So they come at the same point of the data each time that a file is decoded, and only
    one task counts them."""

    def take(self) -> Block:
        """Return the collected `InputNote`s wrapped in a `Block`, so that they can be passed on
        together with the blocks of records, and clear the list."""
        block = Block(Document("", "", "", NOTES, "", "", tuple(self)), b"", 0, 0, 0)
        self.clear()
        return block


def _is_program(error: Exception) -> bool:
    return isinstance(error, UnreadableFile) and error.reason == file_types.PROGRAM


def _binary_notes(path: str) -> list[InputNote]:
    return [count_note(BINARY_FILE, SKIPPED), InputNote(NO_TEXT, path, 1, detail=BINARY_FILE)]


def _is_pairs(path: str, head: bytes) -> bool:
    """Return whether a file was written by `--format pairs`, judging by its suffix and its first
    byte. Such a file must not be read as text."""
    return head[:1] == b"\x92" and FORMATS[format_by_name(path)].content == BINARY
