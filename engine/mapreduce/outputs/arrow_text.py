"""Formats Arrow tables as CSV and JSON lines, with exactly the bytes that `output_rows` writes for
the same rows.

Where pyarrow's compiled functions give the same text for a type, they are used. Other types are
formatted in Python.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import pyarrow as pa
from pyarrow import compute, types

from engine.mapreduce.outputs.output_rows import cell_text, json_bytes
from engine.mapreduce.outputs.parquet_values import values_of

_TEXT = pa.large_string()
_DAYS = range(-719_162, 2_932_897)
"""The dates of the years 1 to 9999, as days since 1970. Python has no other dates."""
_PLAIN_SCALES = range(7)
"""Numbers of digits after the point with which a decimal is always written without an exponent."""
_JSON_ESCAPED = bytes(range(32)) + b'"\\'
_scalar = partial(pa.scalar, type=_TEXT)


def cell_texts(array: Any, text_of: Callable[[Any], str] = cell_text) -> Any:
    """Convert an Arrow array to an array with the text of each CSV cell, not yet quoted. Nulls stay
    null."""
    if text_of is cell_text and _has_same_text(array):
        return array.cast(_TEXT)
    return _written_by(text_of, array)


def csv_lines(columns: Sequence[Any], special: str) -> bytes:
    """Join columns of cell texts into lines of CSV. A cell that contains one of the characters in
    `special` is quoted."""
    parts = []
    for column in columns:
        cells = column.fill_null("")
        if len(columns) == 1 or _has_any(cells, special.encode()):
            pattern = f"[{special}]"
            if len(columns) == 1:
                pattern += "|^$"  # an empty cell is quoted too, since readers skip an empty line
            quoted = _join('"', compute.replace_substring(cells, '"', '""'), '"')
            cells = compute.if_else(compute.match_substring_regex(cells, pattern), quoted, cells)
        parts += [cells, ","]
    return _bytes_of(_join(*parts[:-1], "\n"))


def json_lines(batch: Any) -> bytes:
    """Format an Arrow batch as JSON lines, with one object for each row."""
    parts: list[Any] = []
    for name, array in zip(batch.schema.names, batch.columns, strict=True):
        start = f"{',' if parts else '{'}{json_bytes(name).decode()}:"
        parts += [start, _json_texts(array).fill_null("null")]
    return _bytes_of(_join(*parts, "}\n"))


def _json_texts(array: Any) -> Any:
    if _has_same_text(array):
        texts = array.cast(_TEXT)
        if types.is_integer(array.type) or types.is_boolean(array.type):
            return texts
        if not _has_any(texts, _JSON_ESCAPED):
            return _join('"', texts, '"')
    return _written_by(json_bytes, array)


def _has_same_text(array: Any) -> bool:
    """Return whether pyarrow's cast of this array to strings gives the same text as the Python
    function `cell_text`."""
    if types.is_date32(kind := array.type):
        ends = compute.min_max(array.view(pa.int32())).as_py().values()
        return all(day is None or day in _DAYS for day in ends)
    if kind in (pa.string(), _TEXT):
        array.validate(full=True)  # the reader of Parquet does not check UTF-8
        return True
    is_plain_decimal = types.is_decimal128(kind) and kind.scale in _PLAIN_SCALES
    return bool(is_plain_decimal or types.is_integer(kind) or types.is_boolean(kind))


def _written_by(text_of: Callable[[Any], str | bytes], array: Any) -> Any:
    values = values_of(array, for_text=True)
    return pa.array([None if value is None else text_of(value) for value in values], _TEXT)


def _join(*parts: Any) -> Any:
    arguments = (_scalar(part) if isinstance(part, str) else part for part in (*parts, ""))
    return compute.binary_join_element_wise(*arguments)


def _has_any(texts: Any, characters: bytes) -> bool:
    return any(map(_bytes_of(texts).__contains__, characters))


def _bytes_of(texts: Any) -> bytes:
    if not len(texts):
        return b""
    _, offsets, data = texts.buffers()
    ends = memoryview(offsets)[8 * texts.offset : 8 * (texts.offset + len(texts) + 1)].cast("q")
    return bytes(memoryview(data or b"")[ends[0] : ends[-1]])
