"""Reads text for the compiled word count. Blocks are cut between any two words, so a line may have
any length.

An n-gram is counted in the block that has its last word. So each block begins with a *context*: a
copy of the preceding words with which such an n-gram may begin. If the job has a `WordRule`, the
context is already tokenized (see `engine.kernels.tokens`).
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from functools import cached_property, partial

from engine.errors import JobFailed
from engine.kernels.tokens import ITALICS_REACH, prose_cut
from engine.mapreduce.inputs.blocks import Block, Document, RecordReader
from engine.mapreduce.inputs.colour_codes import ESCAPE, colour_spans, without_colours
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.records.record_formats import RECORD_BYTES_MAX
from engine.static_typing import TYPE_CHECKING, BinaryIO

if TYPE_CHECKING:
    from engine.mapreduce.apps.word_finder import WordFinder

_CONTEXT_BYTES = 4096
"""How many bytes before a block are searched first for the preceding words that its n-grams
need."""
_RANGE_BLOCK_BYTES = 128 << 10
"""Size of the blocks in which a byte range is read. It is small, so that a block and its tokens
leave most of the CPU cache to the table of counts."""
_separator = re.compile(rb"[^A-Za-z\x80-\xff]")
_space, _line_end = re.compile(rb"[\0-\x1a\x1c- ]"), re.compile(rb"\n")
"""`_space` lacks the escape character, with which a colour code begins."""
_NO_SPACE = bytes(range(256)).translate(None, b" \t\r\n")


class WordReader(RecordReader):
    """Reader for the compiled word count. It cuts text into blocks between words, and does not
    parse records."""

    counts_lines = False

    def record_end(self, document: Document, data: bytes, size: int) -> int:
        """Return the first offset in `data` that is at least `size` and at which the text can be
        cut without splitting a word or a phrase in italics, or 0 if there is none."""
        rule = self.reading.word_rule
        if self._is_prose:
            return self._prose_cut(lambda count, at: data[at : at + count], size, len(data))
        if rule is None:
            end = _space if self.reading.drops_colours else _separator
        else:
            end = _line_end if rule.pattern else _space
        found = end.search(data, size - 1)
        return found.end() if found else 0

    def first_record(self, document: Document, file: BinaryIO, start: int, end: int) -> int:
        """Return the first offset from `start` on at which the text can be cut, or `end` if the
        search reaches `end` without finding one."""
        if not start or not self._is_prose:
            return super().first_record(document, file, start, end)
        return self._prose_cut(partial(os.pread, file.fileno()), start, end) or end

    def _prose_cut(self, read: Callable[[int, int], bytes], start: int, end: int) -> int:
        """Return the first offset from `start` on at which the rule "prose" can cut a text, or 0 if
        there is none before `end`. `read(size, offset)` reads the text."""
        reach = 2 * ITALICS_REACH
        while True:
            first = max(start - reach, 0)
            data = read(size := start - first + reach, first)
            is_final = len(data) < size
            if self.reading.drops_colours and ESCAPE in data:
                found = _cut_among_colours(data, start - first, is_first=not first)
            else:
                found = prose_cut(data, start - first)
                is_final |= start + reach >= end + ITALICS_REACH
            if found > 0:
                return first + found
            if reach > RECORD_BYTES_MAX or (is_final and not found):
                return 0
            reach *= 2

    @cached_property
    def _is_prose(self) -> bool:
        rule = self.reading.word_rule
        return rule is not None and rule.words == "prose" and not rule.pattern

    def too_long(self, offset: int) -> str:
        """Return the error message for a word near `offset` that is longer than 64 MiB."""
        what = "line" if self.reading.word_rule and self.reading.word_rule.pattern else "word"
        return f"the {what} around byte {offset} is longer than 64 MiB; is this a text file?"

    def read_range(
        self, document: Document, file: BinaryIO, start: int, end: int, block_bytes: int
    ) -> Iterator[Block]:
        """Yield blocks with the words that begin in bytes [start, end). Both ends are moved forward
        to the next boundary between words."""
        blocks = self._read_blocks(document, file, start, end, min(block_bytes, _RANGE_BLOCK_BYTES))
        return blocks if self.reading.ngram[0] == 1 else self._with_context(blocks, file)

    def _read_blocks(
        self, document: Document, file: BinaryIO, start: int, end: int, size: int
    ) -> Iterator[Block]:
        """Yield the blocks of a byte range. The end of each block is found first, so that its bytes
        can be read with one call and need no further copy."""
        start, file_size = (
            self.first_record(document, file, start, end),
            os.fstat(file.fileno()).st_size,
        )
        while start < min(end, file_size):
            wanted = min(start + size, end)
            stop = self.first_record(document, file, wanted, wanted + RECORD_BYTES_MAX + 1)
            if min(stop, file_size) > wanted + RECORD_BYTES_MAX:
                raise JobFailed(f"{document.path}: {self.too_long(wanted)}")
            data = os.pread(file.fileno(), min(stop, file_size) - start, start)
            self.reading.beat()
            line = 1 if start == 0 else 0  # 0: unknown
            yield Block(document, data, start, len(data), line, 0)
            start = stop

    def read_stream(self, document: Document, source: Source, block_bytes: int) -> Iterator[Block]:
        """Yield all words of a document."""
        blocks = super().read_stream(document, source, block_bytes)
        return blocks if self.reading.ngram[0] == 1 else self._with_context(blocks, None)

    def _with_context(self, blocks: Iterator[Block], file: BinaryIO | None) -> Iterator[Block]:
        last = None
        for block in blocks:
            if last is not None:
                context = self._context_after(last)
            elif file is not None:
                context = self._context(block, block.offset, partial(os.pread, file.fileno()), b"")
            else:
                context = b""
            yield (last := block._replace(data=context + block.data, context=len(context)))

    def _context_after(self, block: Block) -> bytes:
        def read(size: int, start: int) -> bytes:
            return block.data[block.context + start : block.context + start + size]

        size = len(block.data) - block.context
        return self._context(block, size, read, block.data[: block.context])

    def _context(
        self, block: Block, end: int, read: Callable[[int, int], bytes], before: bytes
    ) -> bytes:
        """Return the last few words before offset `end` of a text: those that are needed to count
        the n-grams which span that offset.

        `read(size, offset)` reads the text. If the text has too few words, the others are taken
        from `before`, the words that precede it.
        """
        window = _CONTEXT_BYTES
        while True:
            self.reading.beat()
            start = max(0, end - window)
            text = read(end - start, start)
            if not start:
                return self._context_of(block, before, text)[0]
            if self._is_prose:
                cut = self._prose_cut(read, start + 1, end) - start
            else:
                cut = self.record_end(block.document, text, 1)
            if 0 < cut <= len(text):
                context, is_complete = self._context_of(block, b"", text[cut - 1 :])
                if is_complete:
                    return context
            window *= 4

    def _context_of(self, block: Block, before: bytes, text: bytes) -> tuple[bytes, bool]:
        """Return the last few words of `before + text`: those that are needed to count the n-grams
        which continue after `text`. The second result is True if reading further back could not
        change these words."""
        if self.reading.drops_colours:
            text = without_colours(text)
        if self.reading.word_rule is None:
            from engine.kernels.ngrams import ngram_context

            return ngram_context(before + text, *self.reading.ngram)
        self._finder.path = block.document.path
        return self._finder.ngram_rule.context(before + self._finder.tokens(text))

    @cached_property
    def _finder(self) -> WordFinder:
        from engine.mapreduce.apps.word_finder import WordFinder

        finder = WordFinder(self.reading.word_rule)
        finder.note_skipped = self.reading.note_skipped
        return finder


def _cut_among_colours(data: bytes, start: int, *, is_first: bool) -> int:
    """Return `prose_cut` for a part of a text whose colour codes will be removed, or -1 if too
    little remains before `start`. `is_first` says that the part begins the text."""
    # Either end of the part may lie within a code, but no code has white space.
    left = 0 if is_first else len(data) - len(data.lstrip(_NO_SPACE))
    right = len(data.rstrip(_NO_SPACE))
    part = data[left:right] if ESCAPE in data[right:] else data[left:]
    codes, start = colour_spans(part), start - left
    plain_start = start - sum(min(end, start) - begin for begin, end in codes if begin < start)
    if not is_first and plain_start < ITALICS_REACH:
        return -1
    if any(begin < start <= end for begin, end in codes):
        plain_start += 1
    if not (found := prose_cut(without_colours(part), plain_start)):
        return 0
    for begin, end in codes:
        if begin < found:
            found += end - begin
    return left + found
