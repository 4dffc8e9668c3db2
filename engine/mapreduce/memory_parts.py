"""Encodes a list or a table that was passed to `run` as input files for the job.

The data is divided into several files, called parts, so that it makes several tasks. The files
depend only on the data. `inputs.records.memory_records` reads them.

A built-in job gets texts as files `*.engine-texts`, or else lines, JSON lines or Parquet. Any other
job gets files `*.engine-list`, which have pairs with the key None, or `*.engine-table`, each an
Arrow IPC stream of one batch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from io import BytesIO
from typing import Any

from engine.errors import UsageError
from engine.extras import install_advice
from engine.kernels.shuffle_values import is_instance
from engine.mapreduce.apps.text_job import NOT_SET, TextJob
from engine.mapreduce.inputs.records.memory_records import encode_texts
from engine.mapreduce.inputs.records.record_formats import (
    MEMORY_LIST,
    MEMORY_SUFFIXES,
    MEMORY_TABLE,
    MEMORY_TEXTS,
)
from engine.mapreduce.job import Job, class_settings, has_method
from engine.mapreduce.outputs.pair_files import pair_encoder

PARTS = 32
"""Number of files into which even a small input is divided, so that a few slow records are still
spread over all workers."""
PART_BYTES = 2 << 20

Parts = Iterator[tuple[int, bytes]]
"""For each file into which an input is divided: the index of its first record, and its bytes."""


def parts_of(
    data: Any, name: str, readers: list[type[Job]], options: Mapping[str, str]
) -> Iterator[tuple[str, bytes]]:
    """Encode a list or a table as one or more files, and yield the name and the content of each.

    `readers` are the job classes that will read them, and `options` those of the run. Raises
    UsageError for data that cannot be encoded.
    """
    modules = [base.__module__ for job in readers for base in job.__mro__]
    is_built_in = any(module.startswith(f"{__package__}.apps.") for module in modules)
    in_batches = [job for job in readers if has_method(job, "map_batch") and job.map is Job.map]
    if type(data) is list and 0 < len(in_batches) < len(readers):
        raise UsageError(f"Steps with map and with map_batch read {name}; pass it as a table.")
    if type(data) is not list or in_batches:  # all batches of a list get one schema
        suffix = "parquet" if is_built_in else MEMORY_TABLE
        parts = _table_parts(_as_table(data, name, readers), is_built_in)
    elif not is_built_in:
        suffix, parts = MEMORY_LIST, _list_parts(data, name, partial(pair_encoder(), None))
    elif data and isinstance(data[0], dict):
        from engine.mapreduce.outputs.output_rows import json_bytes

        suffix, parts = "jsonl", _list_parts(data, name, json_bytes)
    elif any(_takes_texts(job, options) for job in readers):
        suffix, parts = MEMORY_TEXTS, _text_parts(data, name)
    else:
        sorts = any(job.native == "sort" for job in readers)
        suffix, parts = "txt", _list_parts(data, name, partial(_line_of, must_be_one=sorts))
    if f".{suffix}" in MEMORY_SUFFIXES:
        yield from ((f"{name}.{first:012}.{suffix}", content) for first, content in parts)
    else:  # one file, since its name is that of the document
        yield f"{name}.{suffix}", b"".join(content for _, content in parts)


def _takes_texts(job: type[Job], options: Mapping[str, str]) -> bool:
    """Return whether a job is `wordcount`, `index` or `grep` without the option `field`."""
    settings = {**job.options, **class_settings(job), **options}
    return issubclass(job, TextJob) and settings.get("field", NOT_SET) == NOT_SET


def _text_parts(texts: list[Any], name: str) -> Parts:
    try:
        step = len(texts) * PART_BYTES // (sum(map(len, texts)) + 1) or 1
        for first in range(0, len(texts) or 1, step):
            yield first, encode_texts(texts[first : first + step])
    except TypeError, ValueError:
        list(_list_parts(texts, name, _line_of))  # raises an error that names the record
        raise


def _line_of(text: Any, *, must_be_one: bool = False) -> bytes:
    if not isinstance(text, str):
        raise TypeError("a built-in job takes texts, or dicts and the option `field`")
    line = text.removesuffix("\n")
    if must_be_one and "\n" in line:
        raise ValueError("sort takes lines, and this text has several")
    return line.encode()


def _list_parts(items: list[Any], name: str, encode: Callable[[Any], bytes]) -> Parts:
    first, part, most = 0, bytearray(), -(-len(items) // PARTS)
    for index, item in enumerate(items):
        if index - first == most or len(part) >= PART_BYTES:
            yield first, bytes(part)
            first, part = index, bytearray()
        try:
            part += encode(item) + b"\n"
        except (TypeError, ValueError, RecursionError) as error:
            raise UsageError(
                f"The record {item!r:.80} at index {index} of {name} cannot be sent to workers "
                f"({error}); convert it first."
            ) from error
    yield first, bytes(part)


def _as_table(data: Any, name: str, readers: list[type[Job]]) -> Any:
    try:
        import pyarrow as pa
    except ImportError as error:
        raise UsageError(f"A table as input needs pyarrow; {install_advice('parquet')}") from error
    from engine.mapreduce.columns import to_arrow
    from engine.mapreduce.inputs.records.arrow_batches import table_of_list
    from engine.mapreduce.outputs.arrow_types import without_views

    try:
        if type(data) is list:
            declared = [job.batch_columns for job in readers]
            wanted = set[str]().union(*declared) if all(declared) else set()
            table = table_of_list(data, readers[0].records, wanted)
        else:
            if is_instance(data, "pandas", "DataFrame") and not any(data.index.names):
                data = data if data.index.dtype.kind in "iu" else data.reset_index()
            table = pa.table(to_arrow(data))
        return without_views(table.replace_schema_metadata())
    except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
        reason = "; ".join(map(str, error.args))
        raise UsageError(
            f"{name} does not fit a table of Arrow ({reason:.300}); give each column one type and "
            "a name of its own, or pass a list of dicts to a job with map."
        ) from error


def _table_parts(table: Any, as_parquet: bool) -> Parts:
    import pyarrow as pa

    from engine.mapreduce.outputs.parquet_values import ipc_bytes

    if as_parquet:
        from pyarrow import parquet

        parquet.write_table(table, file := BytesIO(), row_group_size=1 << 16)
        yield 0, file.getvalue()
    elif not len(table):
        columns = [pa.nulls(0, one.type) for one in table.schema]
        yield 0, ipc_bytes(pa.record_batch(columns, schema=table.schema))
    else:
        # Each part repeats the dictionaries, such as the categories of pandas.
        most = (table.nbytes + PART_BYTES) * 2 // (table.slice(0, 1).nbytes + 1)
        rows = -(-len(table) // min(max(PARTS, table.nbytes // PART_BYTES), most))
        for first in range(0, len(table), rows):
            for batch in table.slice(first, rows).combine_chunks().to_batches():
                yield first, ipc_bytes(batch)
                first += len(batch)
