"""Checks before a job starts that `parquet_columns` matches its inputs.

It is enough if each column exists in one input, because the tables of a join have different
columns, and so may old and new files of one table. Files are opened only until all columns are
found.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import closing
from itertools import chain
from typing import Any

from engine.errors import UsageError
from engine.mapreduce.inputs.blocks import Reading
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import InputFile
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.partition_paths import partitions_of
from engine.mapreduce.inputs.records.record_formats import MEMORY_SUFFIXES
from engine.mapreduce.inputs.task_input import BLOCK_BYTES, read_whole

_LISTED_CHARACTERS = 1000


def check_named_columns(app: str, inputs: InputList, documents: DocumentReader) -> None:
    """Raise UsageError if `parquet_columns` names a column that no input has.

    This opens input files, and so may also raise the errors of reading them.
    """
    reading = documents.reading
    _check_settings(app, reading)
    if reading.field:  # which decides alone what is read
        return
    documents = DocumentReader(reading, documents.several)
    parquet: Any = documents.reader("parquet")
    partitions: dict[str, Any] = {}
    missing = list(reading.parquet_columns)
    for path in chain((entry.path for entry in inputs), _open_all(inputs, documents)):
        if path.endswith(MEMORY_SUFFIXES):  # its records lack a misspelt column, which shows it
            return
        partitions |= partitions_of(path)
        missing = [one for one in missing if one not in partitions and one not in parquet.columns]
        if not missing:
            return
    if not parquet.columns:
        raise UsageError(
            f"{app}: parquet_columns is set, but no input is read as Parquet; "
            'set records = "parquet", or remove the setting.'
        )
    raise UsageError(
        f"{app}: parquet_columns names {_listed(missing)}, which no input has; "
        f"choose from {_listed(parquet.columns | partitions)}."
    )


def _check_settings(app: str, reading: Reading) -> None:
    names: Any = reading.parquet_columns
    if not isinstance(names, list | tuple) or not all(type(one) is str and one for one in names):
        raise UsageError(
            f'{app}: parquet_columns must be a list of names, such as ["id", "address.city"], '
            f"not {names!r:.80}."
        )


def _open_all(inputs: InputList, documents: DocumentReader) -> Iterator[str]:
    """Open each input file, and each member of an input archive, and yield its path. Opening a
    Parquet file makes its reader record the file's columns."""
    # The last file is likely to belong to the other table of a join.
    last: list[InputFile] = inputs.between(len(inputs) - 1, len(inputs)) if len(inputs) > 2 else []
    for entry in chain(last, inputs):
        blocks: Any = read_whole(documents, entry, "", BLOCK_BYTES)
        with closing(blocks):
            for block in blocks:
                if block.document.path == entry.path:
                    break
                yield block.document.path
        yield entry.path


def _listed(names: Iterable[str]) -> str:
    text = ", ".join(map(repr, names))
    return text[:_LISTED_CHARACTERS] + "…" if len(text) > _LISTED_CHARACTERS else text
