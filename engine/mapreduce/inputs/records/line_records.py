"""Records that are lines or whole texts.

Lines end with \\n or \\r\\n, which is not part of the record. Byte-order marks are removed, also
at the beginning of later lines, where concatenated files have them. Invalid bytes arrive here only
with `--replace-invalid`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from engine.errors import JobFailed
from engine.mapreduce.inputs.blocks import (
    BYTE_ORDER_MARK,
    Block,
    Document,
    OnUnreadable,
    RecordReader,
)
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.records.record_formats import RECORD_BYTES_MAX
from engine.static_typing import BinaryIO
from engine.storage.files import read_at


def split_lines(text: str) -> list[str]:
    """Return the lines of a text."""
    if "\r" in text:
        text = text.replace("\r\n", "\n")
    if BYTE_ORDER_MARK in text:
        text = re.sub(f"(?m)^{BYTE_ORDER_MARK}+", "", text)
    return text.removesuffix("\n").split("\n") if text else []


class LineReader(RecordReader):
    """Reader of `records = "lines"`."""

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[str]:
        """Return the lines of a block."""
        return split_lines(block.data.decode("utf-8", "replace"))


class FileReader(RecordReader):
    """Reader of `records = "files"`, in which each document is one record and one block, even an
    empty document."""

    counts_lines = False

    def split_ends(self, path: str, file: BinaryIO, size: int, step: int) -> Sequence[int]:
        """Return a single range for the whole file, since a file is one record and cannot be
        cut."""
        return [size]

    def read_range(
        self, document: Document, file: BinaryIO, start: int, end: int, block_bytes: int
    ) -> Iterator[Block]:
        """Yield the whole file."""
        data = read_at(file.fileno(), end, 0, lambda _: self.reading.beat())
        yield Block(document, data, 0, len(data), 0)

    def read_stream(self, document: Document, source: Source, block_bytes: int) -> Iterator[Block]:
        """Yield the whole document as one block. Raises JobFailed as soon as its decompressed size
        exceeds half of the free memory."""
        pieces: list[bytes] = []
        size = limit = 0
        for piece in source:
            pieces.append(piece)
            if (size := size + len(piece)) > RECORD_BYTES_MAX:
                from engine.runtime.system import available_memory

                limit = limit or (size + available_memory()) // 2  # it is held as bytes and as text
                if size > limit:
                    raise JobFailed(
                        f"{document.path} has more than {limit:,} bytes, which is half of the free "
                        'memory and the limit of records = "files"; read it as lines.'
                    )
        data = b"".join(pieces)
        pieces.clear()
        yield Block(document, data, 0, len(data), 0)

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[str]:
        """Return a list with one record: the whole text of the document."""
        return [block.data.decode("utf-8", "replace").lstrip(BYTE_ORDER_MARK)]
