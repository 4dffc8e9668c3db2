"""Binary records: those of a fixed size, and the pairs that another job has written."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from io import BytesIO

from engine.errors import UsageError
from engine.mapreduce.inputs.blocks import Block, Document, OnUnreadable, RecordReader
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.records.record_formats import format_advice
from engine.mapreduce.outputs.pair_files import PAIR_START, decode_pairs
from engine.static_typing import Any, BinaryIO


class FixedReader(RecordReader):
    """Reader of `records = "fixed"`."""

    counts_lines = False

    def split_ends(self, path: str, file: BinaryIO, size: int, step: int) -> Sequence[int] | None:
        """Cut a file into ranges of about `step` bytes that hold whole records, and return their
        end offsets."""
        self._check_size(path, size)
        width = self.reading.record_bytes
        return super().split_ends(path, file, size, max(step - step % width, width))

    def read_stream(self, document: Document, source: Source, block_bytes: int) -> Iterator[Block]:
        """Yield all records of a document."""
        for block in super().read_stream(document, source, block_bytes):
            self._check_size(document.path, block.offset + block.size)
            yield block

    def _check_size(self, path: str, size: int) -> None:
        if size % (width := self.reading.record_bytes):
            raise UsageError(
                f"{path} has {size} bytes, which is not a multiple of the {width} bytes "
                "of a record; check that size, and that the file is complete and not compressed."
            )

    def record_end(self, document: Document, data: bytes, size: int) -> int:
        """Return `size` rounded up to a multiple of the record size, or 0 if `data` is shorter than
        that."""
        end = size + -size % self.reading.record_bytes
        return end if end <= len(data) else 0

    def first_record(self, document: Document, file: BinaryIO, start: int, end: int) -> int:
        """Return `start` rounded up to a multiple of the record size."""
        return start + -start % self.reading.record_bytes

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[bytes]:
        """Return the records of a block."""
        data, width = block.data, self.reading.record_bytes
        return [data[offset : offset + width] for offset in range(0, len(data), width)]

    def position(self, block: Block, index: int) -> int:
        """Return where a record begins in its block."""
        return index * self.reading.record_bytes


class PairReader(RecordReader):
    """Reader of `records = "pairs"`; see `engine.mapreduce.outputs.pair_files`."""

    counts_lines = False

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the pairs of a block."""
        errors = (ValueError, TypeError)
        try:
            if block.data.startswith(PAIR_START) and block.data.endswith(b"\n"):
                return decode_pairs(block.data)
        except errors:
            pass
        records: list[Any] = []
        for line in BytesIO(block.data):
            try:
                if not line.startswith(PAIR_START):
                    advice = format_advice(block.document.path, block.document.format)
                    raise ValueError(f"only --format pairs writes them{advice}")
                if not line.endswith(b"\n"):
                    raise ValueError("the file is incomplete")
                records += decode_pairs(line)
            except errors as error:
                on_unreadable(len(records), f"it is not a pair: {error}")
                records.append(line.removesuffix(b"\n"))
        return records
