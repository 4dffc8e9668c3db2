"""Extracts the text that `--field` names from Parquet data. A field's path may lead through structs
and lists."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from engine.kernels.fields import arrow_field, join_fields
from engine.mapreduce.inputs.records.field_reader import (
    TEXT_TYPE,
    Extracted,
    field_path,
    is_index,
    pack,
)

_LISTS = ("list<", "large_list<", "fixed_size_list<", "list_view<", "large_list_view<")
_TYPES_MAX = 200
"""Maximum number of columns whose types are kept with a block for error messages."""


def columns_for(schema: Any, stored: Sequence[Sequence[str]], names: Sequence[str]) -> list[str]:
    """Return the dotted paths of the physical columns that must be read to get the fields `names`.
    `stored` has the paths of all physical columns of the file."""
    leaves = [path for field in schema for path in _leaves(field.type, (field.name,))]
    if len(leaves) != len(stored):
        leaves = [(path[0],) for path in stored]
    wanted = [_keys(name, schema) for name in names if name]
    # Digits are the name of a field or else an index, and all of a map or unknown type is read.
    wanted += [tuple(key for key in keys if not is_index(key)) for keys in wanted]
    pairs = zip(leaves, stored, strict=True)
    return [
        ".".join(path) for leaf, path in pairs if leaf in (keys[: len(leaf)] for keys in wanted)
    ]


def column_types(schema: Any) -> list[tuple[str, str]]:
    """Return (dotted path, type) for each column of a schema and each field nested in it, for error
    messages. Text columns come first."""
    found = [pair for field in schema for pair in _types(field.type, field.name)]
    return sorted(found, key=lambda pair: pair[1] != TEXT_TYPE)[:_TYPES_MAX]


def has_column(schema: Any, name: str) -> bool:
    """Return whether a schema has exactly one field `name`, with values that `column_text` can
    convert to text."""
    import pyarrow

    keys = _keys(name, schema)
    if not keys or schema.names.count(keys[0]) != 1:
        return False
    batch = pyarrow.record_batch([pyarrow.nulls(0, schema.field(keys[0]).type)], [keys[0]])
    column = _values_at(batch, keys)[0]
    return column is not None and _as_text(column) is not None


def column_text(batch: Any, name: str, separator: bytes, as_label: bool) -> Extracted:
    """Extract the text of the field `name` from every row of an Arrow batch."""
    column, rows = _values_at(batch, _keys(name, batch.schema))
    if column is None or (column := _as_text(column)) is None:
        return pack([None] * batch.num_rows, separator)
    validity, offsets, data = column.buffers()
    wide = str(column.type).startswith("large")
    values = arrow_field(offsets, wide, data, validity, column.offset, len(column), separator)
    if rows is None:
        return values
    owners = rows.buffers()[1][8 * rows.offset :] if len(rows) else b""
    return join_fields([(values, owners)], batch.num_rows, separator, as_label)


def _keys(name: str, schema: Any) -> tuple[str, ...]:
    return (name,) if name in schema.names else field_path(name)


def _values_at(batch: Any, keys: tuple[str, ...]) -> tuple[Any, Any]:
    """Follow the nested `keys` in an Arrow batch, and return (values, rows).

    `values` is the array at that path, or None if there is none. If the path leads through a list,
    `rows` has the row number of each value; otherwise it is None.
    """
    if not keys or keys[0] not in batch.schema.names:
        return None, None
    column, rows, left = batch.column(batch.schema.names.index(keys[0])), None, list(keys[1:])
    while True:
        column = getattr(column, "storage", column)
        kind = str(column.type)
        if kind.startswith(_LISTS):
            import pyarrow
            from pyarrow import compute

            if not kind.startswith(_LISTS[:2]):
                column = pyarrow.array(column.to_pylist(), pyarrow.list_(column.type.value_type))
            if left and is_index(left[0]):
                index = min(int(left.pop(0)), 1 << 30)
                column = compute.list_slice(column, index, index + 1, return_fixed_size_list=False)
            parents = compute.list_parent_indices(column).cast("int64")
            column, rows = column.flatten(), parents if rows is None else rows.take(parents)
        elif not left:
            return column, rows
        elif kind.startswith("struct<") and (at := column.type.get_field_index(left.pop(0))) >= 0:
            column = column.flatten()[at]
        else:
            return None, None


def _as_text(column: Any) -> Any:
    """Convert an Arrow array to a plain string or binary array. Returns None if its values cannot
    be cast to text, as structs cannot."""
    if str(column.type).startswith("dictionary<"):
        column = column.dictionary_decode()
    if _is_text(column.type):
        return column.cast("large_binary") if str(column.type).endswith("view") else column
    try:
        return column.cast("large_string")
    except NotImplementedError, ValueError:
        return None


def _is_text(kind: Any) -> bool:
    return str(kind).removeprefix("large_").startswith(("string", "binary"))


def _leaves(kind: Any, path: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    """Yield the path of keys to each physical Parquet column inside a possibly nested Arrow type,
    in the order of the file."""
    kind = getattr(kind, "storage_type", kind)
    if not kind.num_fields:
        yield path
    for field in map(kind.field, range(kind.num_fields)):
        if str(kind).startswith("map<"):
            yield from (path for _ in _leaves(field.type, ()))
        else:
            is_list = str(kind).startswith(_LISTS)
            yield from _leaves(field.type, path if is_list else (*path, field.name))


def _types(kind: Any, path: str) -> Iterator[tuple[str, str]]:
    inner = kind = getattr(kind, "storage_type", kind)
    while str(inner).startswith((*_LISTS, "dictionary<")):
        inner = inner.value_type
    name = TEXT_TYPE if _is_text(inner) else str(inner).partition("<")[0]
    is_list = str(kind).startswith(_LISTS) and name != TEXT_TYPE
    yield path, f"a list of {name}" if is_list else name
    for field in inner if name == "struct" else ():
        yield from _types(field.type, f"{path}.{field.name}")
