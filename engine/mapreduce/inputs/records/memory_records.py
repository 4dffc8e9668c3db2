"""Reads the files in which `run` has saved an in-memory list or table; see
`mapreduce.memory_inputs`.

Each file is one block. Its name has the form `INPUT.FIRST.FORMAT`, where FIRST is the index of its
first record in the whole list or table.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, BinaryIO

from engine.errors import JobFailed, UsageError
from engine.mapreduce.inputs.blocks import Block, Document, OnUnreadable, Reading, RecordReader
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.document_counts import PLAIN
from engine.mapreduce.inputs.records.field_reader import BLANK_LINE, Extracted, FieldReader
from engine.mapreduce.inputs.records.parquet_records import batch_of, readable_rows
from engine.mapreduce.outputs.pair_files import decode_pairs


class _PartReader(RecordReader):
    counts_lines = False

    def split_ends(self, path: str, file: BinaryIO, size: int, step: int) -> Sequence[int] | None:
        """Return a single range for the whole file, since the file is one block."""
        return [size]

    def read_range(
        self, document: Document, file: BinaryIO, start: int, end: int, block_bytes: int
    ) -> Iterator[Block]:
        """Yield the whole file as one block, whatever `start` and `end` are. Map tasks always cover
        such a file as a whole; only the sampling of an input asks for less."""
        return self.read_stream(document, Source(file.read()), block_bytes)

    def read_stream(self, document: Document, source: Source, block_bytes: int) -> Iterator[Block]:
        """Yield the whole file as one block, whose offset is the index of its first record."""
        (name, first, _), data = document.name.split("."), b"".join(source)
        yield Block(document._replace(name=name), data, int(first), len(data), 0)

    def position(self, block: Block, index: int) -> int:
        """Return `index` unchanged: positions in these blocks count records, and not bytes."""
        return index

    def place(self, block: Block, position: int) -> str:
        """Describe a record for an error message by its index in the user's whole list or table."""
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
    """Reader of a file with part of the user's in-memory list. Each item is stored as the value of
    an encoded pair."""

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Decode a block, and return the items of the user's list that it holds."""
        try:
            records = [record for _, record in decode_pairs(block.data)]
        except TypeError as error:
            raise JobFailed(f"{block.document.name} cannot be read: {error}.") from error
        self._check_pairs(block, records)
        return records


class TextsReader(_PartReader, FieldReader):
    """Reader of a file with part of the user's list of texts, for `wordcount`, `index` and `grep`.

    Each text is the only field of a record. So the job treats it as it treats `--field` in a file,
    although it lacks that option.
    """

    record_kind = PLAIN

    def __init__(self, reading: Reading) -> None:
        if reading.field:
            raise UsageError("Texts in memory have no fields; pass a list of dicts or a table.")
        super().__init__(reading._replace(field="text"))

    def extract(self, block: Block, name: str, separator: bytes, as_label: bool) -> Extracted:
        """Return the texts of a block. Each is followed by a blank line, which is as good as any
        `separator`."""
        end = int.from_bytes(block.data[:8])
        sizes = array("Q", block.data[end:])
        ends = array("Q", accumulate(map(len(BLANK_LINE).__add__, sizes)))
        return block.data[8:end], memoryview(ends), 0, sizes.count(0)


def encode_texts(texts: list[str]) -> bytes:
    """Return the file for a `TextsReader`: the offset of the texts' sizes, the texts, and their
    sizes. Raises TypeError or ValueError if an item is not valid text."""
    encoded = list(map(str.encode, texts))
    text, sizes = BLANK_LINE.join([*encoded, b""]), array("Q", map(len, encoded))
    return b"".join([(8 + len(text)).to_bytes(8), text, sizes])


class TableReader(_PartReader):
    """Reader of a file with part of the user's in-memory table, stored as one batch in Arrow's IPC
    format."""

    def batch(self, block: Block) -> Any:
        """Return the Arrow batch in a block. If the job sets `parquet_columns`, only these columns
        are kept."""
        batch = batch_of(block)
        if not (wanted := self.reading.parquet_columns):
            return batch
        known = batch.schema.names
        names = dict.fromkeys(one if one in known else one.partition(".")[0] for one in wanted)
        return batch.select([name for name in names if name in known])

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the rows as dicts."""
        records = readable_rows(self.batch(block), on_unreadable)
        self._check_pairs(block, records)
        return records
