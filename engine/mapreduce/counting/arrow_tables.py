"""Converts batches of rows of a word table to Arrow and to Parquet, without making a Python object
for each row."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import pyarrow as pa

from engine.kernels.frequencies import Batch, Texts


def arrow_table(columns: Sequence[str], batches: Iterable[Batch]) -> Any:
    """Join batches of rows of a word table into one `pyarrow.Table`."""
    schema = _schema(columns, pa.string())
    return pa.Table.from_batches([_record_batch(batch, schema) for batch in batches], schema)


def parquet_bytes(columns: Sequence[str], batches: Iterable[Batch], compression: str) -> Any:
    """Return a Parquet file with a row group for each batch, as a buffer."""
    import pyarrow.parquet as pq

    schema = _schema(columns, pa.dictionary(pa.int32(), pa.string()))
    file = pa.BufferOutputStream()
    with pq.ParquetWriter(
        file,
        schema,
        compression=compression or "snappy",
        # A dictionary of words would double the time. Numbers come in runs, which compress well.
        use_dictionary=list(columns[: columns.index("word")]),
        write_statistics=False,  # they would double the time
        write_page_index=False,  # it has offsets, which `parquet_join` would have to move
        store_schema=False,  # so that groups are read as plain strings
    ) as writer:
        for batch in batches:
            writer.write_batch(_record_batch(batch, schema))
    return file.getvalue()


def _schema(columns: Sequence[str], group_type: Any) -> Any:
    types = [group_type] * columns.index("word") + [pa.string(), pa.int64(), pa.int64()]
    types += [pa.float64()] * (len(columns) - len(types))
    return pa.schema(pa.field(*pair, nullable=False) for pair in zip(columns, types, strict=True))


def _record_batch(batch: Batch, schema: Any) -> Any:
    def numbers(kind: Any, buffer: Any) -> Any:
        return pa.Array.from_buffers(kind, len(batch), [None, pa.py_buffer(buffer)])

    kinds = schema.types[-len(batch.numbers) :]
    arrays = [_strings(batch.words), *map(numbers, kinds, batch.numbers)]
    if batch.groups is not None:
        names, indexes = _strings(batch.groups), numbers(pa.int32(), batch.group_indexes)
        groups = pa.DictionaryArray.from_arrays(indexes, names, safe=False)
        arrays.insert(0, groups if groups.type == schema.types[0] else groups.dictionary_decode())
    return pa.RecordBatch.from_arrays(arrays, schema=schema)


def _strings(texts: Texts) -> Any:
    buffers = [None, pa.py_buffer(texts.offsets), pa.py_buffer(texts.data)]
    return pa.Array.from_buffers(pa.string(), len(texts), buffers)
