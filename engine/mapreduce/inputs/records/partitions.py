"""Partition columns: folders named like `day=1`, as Hive, Spark and pyarrow write them."""

from __future__ import annotations

import os
from collections.abc import Iterable
from itertools import takewhile
from operator import eq
from typing import Any

from engine.mapreduce.inputs.blocks import Block, OnUnreadable, Reading, RecordReader
from engine.mapreduce.inputs.input_files import InputFile
from engine.mapreduce.inputs.partition_paths import partitions_of
from engine.mapreduce.job import path_to_text


def start_folder(inputs: Iterable[InputFile]) -> str:
    """Return the working directory, if its path has a folder like `lr=0.1`, and otherwise "".

    Such a folder is no partition, since the place of a project must not change its results. But if
    an input lies in a sibling such as `lr=0.2`, the result ends above these two.
    """
    try:
        parts = path_to_text(os.getcwd()).split("/")
    except FileNotFoundError:
        return ""
    for entry in inputs if "=" in "".join(parts) else ():
        other = path_to_text(entry.path).split("/")
        if (at := _shared(parts, other)) < min(len(parts), len(other) - 1):
            name, sign, _ = parts[at].partition("=")
            if sign and other[at].startswith(name + sign):
                del parts[at:]
    return "/".join(parts) if "=" in "".join(parts) else ""


def _shared(parts: list[str], other: list[str]) -> int:
    """Return the number of equal components at the beginning of two paths."""
    return sum(takewhile(bool, map(eq, parts, other)))


def added_columns(reading: Reading, block: Block) -> dict[str, str | None]:
    """Return the partition columns that the records of a block get, with their values.

    If the job names its columns, these are the named ones. Otherwise they are all, except for those
    of the job's `start_folder`. A column that a Parquet file has itself is never added.
    """
    path, is_parquet = block.document.path, block.document.format == "parquet"
    if "=" not in path:
        return {}
    if reading.parquet_columns and (is_parquet or reading.batches):
        found = {n: one for n, one in partitions_of(path).items() if n in reading.parquet_columns}
    else:
        shared = _shared(path_to_text(path).split("/"), reading.start_folder.split("/"))
        found = partitions_of(path.split("/", shared)[-1])
    return {n: one for n, one in found.items() if not is_parquet or n not in block.document.layout}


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
        """Return the records of a block. Those that are dicts also get the partition columns."""
        records = self._reader.records(block, on_unreadable)
        for name, value in added_columns(self._reader.reading, block).items():
            for record in records:
                if isinstance(record, dict) and record.get(name) is None:
                    record[name] = value
        return records
