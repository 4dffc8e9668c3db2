"""Helpers for Arrow's types: replacing view types, finding a schema that holds several tables, and
casting tables to it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache, reduce
from typing import Any

import pyarrow as pa
from pyarrow import types

from engine.errors import JobFailed
from engine.mapreduce.outputs.output_rows import check_column_count

_VIEWS = {"string_view": pa.string(), "binary_view": pa.binary()}
_INTEGER_DIGITS = 20


def without_views(table: Any) -> Any:
    """Cast a table's `string_view` and `binary_view` columns to `string` and `binary`, since few
    functions of pyarrow take views.

    Dictionary columns of an extension type, as from `pandas.cut`, are decoded too, since Arrow's
    IPC format garbles them.
    """
    for index, kind in enumerate(table.schema.types):
        if types.is_dictionary(kind) and isinstance(kind.value_type, pa.BaseExtensionType):
            chunks = [chunk.dictionary_decode().storage for chunk in table.column(index).chunks]
            column = pa.chunked_array(chunks, kind.value_type.storage_type)
            table = table.set_column(index, table.field(index).name, column)
    for index, field in _fields_without_views(table.schema.serialize().to_pybytes()):
        table = table.set_column(index, field, table.column(index).cast(field.type))
    return table


def parse_schema(data: bytes) -> Any:
    """Parse a serialized Arrow schema. Caches use the serialized bytes as their keys, since some
    types cannot be hashed."""
    return pa.ipc.read_schema(pa.py_buffer(data))


@lru_cache(64)
def _fields_without_views(schema: bytes) -> list[tuple[int, Any]]:
    fields = enumerate(parse_schema(schema))
    return [(index, plain) for index, field in fields if (plain := _plain(field)) != field]


def _plain(field: Any) -> Any:
    kind = field.type
    if types.is_struct(kind):
        kind = pa.struct(map(_plain, kind))
    elif types.is_map(kind):
        kind = pa.map_(_plain(kind.key_field), _plain(kind.item_field), kind.keys_sorted)
    elif types.is_large_list(kind):
        kind = pa.large_list(_plain(kind.value_field))
    elif _is_list(kind):
        kind = pa.list_(_plain(kind.value_field), getattr(kind, "list_size", -1))
    elif types.is_dictionary(kind) and str(kind.value_type) in _VIEWS:
        kind = pa.dictionary(kind.index_type, _VIEWS[str(kind.value_type)], kind.ordered)
    return field.with_type(_VIEWS.get(str(kind), kind))


def _is_list(kind: Any) -> bool:
    return bool(types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind))


def is_text(kind: Any) -> bool:
    """Return whether an Arrow type is `string` or `large_string`."""
    return bool(types.is_string(kind) or types.is_large_string(kind))


# --- the common schema ---------------------------------------------------------------------------


def common_schema(schemas: Iterable[Any]) -> Any:
    """Return an Arrow schema that has all columns of these schemas, in the order of their first
    appearance. A column whose types differ gets a common type, such as float64 for ints and floats.
    Raises JobFailed if there are too many columns."""
    return pa.schema(reduce(_common_fields, schemas))


def _common_fields(first: Sequence[Any], second: Sequence[Any]) -> list[Any]:
    left, right = ({field.name: field for field in fields} for fields in (first, second))
    check_column_count(len(left | right))
    return [_common_field(left.get(name), right.get(name)) for name in left | right]


def _common_field(first: Any, second: Any) -> Any:
    if first is None or second is None:
        return (first or second).with_nullable(True)
    # Polars keeps the values of an enum in the metadata.
    if first == second and first.metadata == second.metadata:
        return first
    kind = _common_type(first.type, second.type)
    return pa.field(first.name, kind, first.nullable or second.nullable)


def _common_type(first: Any, second: Any) -> Any:
    both = (first, second)
    if first == second or any(map(types.is_null, both)):
        return second if types.is_null(first) else first
    if any(map(types.is_dictionary, both)):
        return _common_type(*(one.value_type if types.is_dictionary(one) else one for one in both))
    if all(map(types.is_struct, both)):
        return pa.struct(_common_fields(first, second))
    if all(map(_is_list, both)):
        return pa.list_(_common_field(first.value_field, second.value_field))
    if all(types.is_integer(k) or types.is_floating(k) or types.is_decimal(k) for k in both):
        if any(map(types.is_floating, both)):
            return pa.float64()
        is_too_wide = pa.uint64() in both and any(map(types.is_signed_integer, both))
        if is_too_wide or any(map(types.is_decimal, both)):
            return _common_decimal(both)
    if all(map(types.is_timestamp, both)) and first.tz != second.tz:
        return _common_type(*(pa.timestamp(one.unit, "UTC") for one in both))
    if is_text(first) != is_text(second):
        return pa.string()
    try:
        schemas = [pa.schema([("", one)]) for one in both]
        return pa.unify_schemas(schemas, promote_options="permissive").types[0]
    except pa.ArrowException:
        return pa.string()


def _common_decimal(kinds: Sequence[Any]) -> Any:
    sizes = [(getattr(k, "precision", _INTEGER_DIGITS), getattr(k, "scale", 0)) for k in kinds]
    scale = max(scale for _, scale in sizes)
    digits = scale + max(precision - scale for precision, scale in sizes)
    if digits > 76:
        return pa.string()
    return (pa.decimal128 if digits <= 38 else pa.decimal256)(digits, scale)


# --- casts ---------------------------------------------------------------------------------------


def conform(table: Any, schema: Any) -> Any:
    """Cast a table to `schema`, and add the columns that it lacks as nulls. Raises JobFailed if a
    value would change."""
    if table.schema == schema:
        return table
    found, columns = dict(zip(table.schema.names, table.columns, strict=True)), []
    for field in schema:
        chunks = found[field.name].chunks if field.name in found else [pa.nulls(len(table))]
        try:
            columns.append(pa.chunked_array([_cast(one, field.type) for one in chunks], field.type))
        except (pa.ArrowException, ValueError, OverflowError) as error:
            raise JobFailed(
                f"The column {field.name!r:.80} of the output needs the type {field.type}, which "
                f"does not hold the {chunks[0].type} of some batches ({error}); cast the column "
                "to one type in map_batch."
            ) from error
    return pa.Table.from_arrays(columns, schema=schema)


def _cast(array: Any, kind: Any) -> Any:
    if array.type == kind:
        return array
    if types.is_null(array.type):
        return pa.nulls(len(array), kind)
    if types.is_dictionary(array.type) and not types.is_dictionary(kind):
        return _cast(array.dictionary_decode(), kind)
    if is_text(kind):
        from engine.mapreduce.outputs.arrow_text import cell_texts

        return cell_texts(array).cast(kind)
    if types.is_struct(kind):
        found = {field.name: array.field(index) for index, field in enumerate(array.type)}
        parts = [_cast(found.get(one.name, pa.nulls(len(array))), one.type) for one in kind]
        return pa.StructArray.from_arrays(parts, fields=list(kind), mask=array.is_null())
    if types.is_list(kind):
        lists = pa.concat_arrays([array.cast(pa.list_(array.type.value_field))])  # no offset
        items = _cast(lists.values, kind.value_type)
        return pa.ListArray.from_arrays(lists.offsets, items, kind, mask=lists.is_null())
    if types.is_decimal(array.type) and types.is_floating(kind):  # pyarrow would round silently
        floats = array.cast(pa.string()).cast(kind)
        if floats.cast(pa.string()).cast(array.type) != array:
            raise ValueError("a number has too many digits")
        return floats
    return array.cast(kind)
