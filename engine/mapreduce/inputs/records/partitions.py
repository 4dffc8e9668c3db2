"""Partition columns: folders named like `day=1`, as Hive, Spark and pyarrow write them."""

from __future__ import annotations

from typing import Any

from engine.mapreduce.inputs.blocks import Block, OnUnreadable, RecordReader
from engine.mapreduce.job import path_to_text

NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"


def partitions_of(path: str) -> dict[str, str | None]:
    """Return the partition columns in a path, such as {"day": "1"} for `logs/day=1/a.csv`. If a
    name occurs twice, the inner folder wins."""
    if "=" not in path:
        return {}
    from urllib.parse import unquote

    folders = (folder.partition("=") for folder in path_to_text(path).split("/")[:-1])
    return {
        unquote(name): None if value == NULL_PARTITION else unquote(value)
        for name, sign, value in folders
        if name and sign
    }


class PartitionedReader:
    """Wrapper around a `RecordReader` that adds partition columns, from folders such as `day=1`, to
    each record.

    If the record already has a value for such a column, that value is kept, since it has the proper
    type.
    """

    def __init__(self, reader: RecordReader) -> None:
        self._reader = reader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reader, name)

    def records(self, block: Block, on_unreadable: OnUnreadable) -> list[Any]:
        """Return the records of a block. Those that are dicts also get the partition columns that
        the job has asked for."""
        records, reading = self._reader.records(block, on_unreadable), self._reader.reading
        named = reading.parquet_columns if block.document.format == "parquet" else ()
        for name, value in partitions_of(block.document.path).items():
            if reading.partition_columns or name in named:
                for record in records:
                    if isinstance(record, dict) and record.get(name) is None:
                        record[name] = value
        return records
