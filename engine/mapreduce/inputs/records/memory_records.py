"""Reads the files in which `run` has saved a list or a table; see `mapreduce.memory_inputs`.

A file is one block. Its name has the input, the number of its first record, and the format.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, BinaryIO

from engine.errors import JobFailed, UsageError
from engine.mapreduce.inputs.blocks import Block, Document, OnUnreadable, RecordReader
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.records.parquet_records import batch_of, readable_rows
from engine.mapreduce.outputs.pair_files import decode_pairs
from engine.mapreduce.outputs.parquet_values import ON_CUT


class _PartReader(RecordReader):
    counts_lines = False

    def split_ends(self, path: str, file: BinaryIO, size: int, step: int) -> Sequence[int] | None:
        """Return one range."""
        return [size]

    def read_range(
        self, document: Document, file: BinaryIO, start: int, end: int, block_bytes: int
    ) -> Iterator[Block]:
        """Yield all records, also for a sample from the middle of the file."""
        return self.read_stream(document, Source(file.read()), block_bytes)

    def read_stream(self, document: Document, source: Source, block_bytes: int) -> Iterator[Block]:
        """Yield all records."""
        (name, first, _), data = document.name.split("."), b"".join(source)
        yield Block(document._replace(name=name), data, int(first), len(data), 0)

    def position(self, block: Block, index: int) -> int:
        """Return the index in the block."""
        return index

    def place(self, block: Block, position: int) -> str:
        """Return the index in the whole input."""
        return f"index {block.offset + position}"

    def _check_pairs(self, block: Block, records: list[Any]) -> None:
        needs_pairs = self.reading.records == "pairs" and not self.reading.batches
        for record in records if needs_pairs else ():
            if not isinstance(record, tuple | list) or len(record) != 2:
                raise UsageError(
                    f'The job has records = "pairs", but {block.document.name} has the record '
                    f'{record!r:.80}; give it (key, value) tuples, or set records = "auto".'
                )


class ListReader(_PartReader):
    """Reader of a list, whose items are the values of pairs."""

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the items."""
        try:
            records = [record for _, record in decode_pairs(block.data)]
        except TypeError as error:
            raise JobFailed(f"{block.document.name} cannot be read: {error}.") from error
        self._check_pairs(block, records)
        return records


class TableReader(_PartReader):
    """Reader of a table, of which each file has one batch in Arrow's IPC format."""

    def batch(self, block: Block) -> Any:
        """Return the batch, with only the `parquet_columns` if the job names any."""
        batch = batch_of(block)
        if not (wanted := self.reading.parquet_columns):
            return batch
        known = batch.schema.names
        names = dict.fromkeys(one if one in known else one.partition(".")[0] for one in wanted)
        return batch.select([name for name in names if name in known])

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the rows as dicts."""

        def refuse(kind: Any) -> None:
            raise UsageError(
                f"{block.document.name} has a column of {kind}, whose nanoseconds the values of "
                "Python would lose; cast it to microseconds, or read it with map_batch."
            )

        token = ON_CUT.set(None if self.reading.batches else refuse)
        try:
            records = readable_rows(self.batch(block), on_unreadable)
        finally:
            ON_CUT.reset(token)
        self._check_pairs(block, records)
        return records
