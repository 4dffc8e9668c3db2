"""Text for the kernels of the word count: cut between any words, so a line may have any length.

An n-gram belongs to the block with its last word. So a block begins with a *context*: the words
before it that may begin an n-gram.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator

from engine.mapreduce.inputs.blocks import Block, Document, RecordReader
from engine.mapreduce.inputs.decoding.source import Source
from engine.static_typing import BinaryIO

_CONTEXT_BYTES = 4096
"""Bytes before a range that are searched first for its context."""
_separator = re.compile(rb"[^A-Za-z\x80-\xff]")


class WordReader(RecordReader):
    """Reader of the format `WORDS`."""

    counts_lines = False

    def record_end(self, document: Document, data: bytes, size: int) -> int:
        """Return the position after the first ASCII character that is not a letter."""
        found = _separator.search(data, size - 1)
        return found.end() if found else 0

    def too_long(self, offset: int) -> str:
        """Return the message for a word above the limit."""
        return f"the word around byte {offset} is longer than 64 MiB; is this a text file?"

    def read_range(
        self, document: Document, file: BinaryIO, start: int, end: int, block_bytes: int
    ) -> Iterator[Block]:
        """Yield the words that begin in a range, which is moved to the next separators."""
        blocks = super().read_range(document, file, start, end, block_bytes)
        return blocks if self.reading.ngram[0] == 1 else self._with_context(blocks, file)

    def read_stream(self, document: Document, source: Source, block_bytes: int) -> Iterator[Block]:
        """Yield all words of a document."""
        blocks = super().read_stream(document, source, block_bytes)
        return blocks if self.reading.ngram[0] == 1 else self._with_context(blocks, None)

    def _with_context(self, blocks: Iterator[Block], file: BinaryIO | None) -> Iterator[Block]:
        from engine.kernels.ngrams import ngram_context

        before = b""
        for block in blocks:
            if file is not None and not before:
                before = self._read_before(block, file)
            if before:
                context = ngram_context(before, *self.reading.ngram)[0]
                block = block._replace(data=context + block.data, context=len(context))
            before = block.data
            yield block

    def _read_before(self, block: Block, file: BinaryIO) -> bytes:
        """Return a text that has the same context as all that is before a block in its file."""
        from engine.kernels.ngrams import ngram_context

        end, window = block.offset, _CONTEXT_BYTES
        while True:
            self.reading.beat()
            start = max(0, end - window)
            text = os.pread(file.fileno(), end - start, start)
            if not start:
                return text
            text = text[self.record_end(block.document, text, 1) - 1 :]
            if ngram_context(text, *self.reading.ngram)[1]:
                return text
            window *= 4
