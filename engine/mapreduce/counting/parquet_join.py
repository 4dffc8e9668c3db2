"""Joins Parquet files of one schema without decoding their pages.

The pages are copied as they are. The footers are merged into one, in which the offsets are
adjusted. A footer is a struct in Thrift's compact protocol; the numbers of its fields are those of
`parquet.thrift`.
"""

from __future__ import annotations

from io import BytesIO
from typing import Any, BinaryIO

_MAGIC = b"PAR1"
_TRUE, _FALSE, _BYTE, _I16, _I32, _I64, _DOUBLE, _BINARY, _LIST, _SET, _MAP, _STRUCT = range(1, 13)
_FIXED_SIZES = {_TRUE: 1, _FALSE: 1, _BYTE: 1, _DOUBLE: 8}

_FILE_ROWS, _FILE_ROW_GROUPS = 3, 4
_GROUP_COLUMNS, _GROUP_ORDINAL = 1, 7
_COLUMN_METADATA = 3
_GROUP_OFFSETS = (5,)
_COLUMN_OFFSETS = (2, 4, 6)
_METADATA_OFFSETS = (9, 10, 11, 14)

Struct = dict[int, tuple[int, Any]]
"""A decoded Thrift struct: (type, value) by the number of each field. The value of a list is (type
of its items, items)."""


class ParquetJoin:
    """Concatenates Parquet files of one schema into `file`. Call `add` for each of them, and then
    `finish`."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._footer: Struct = {}
        self._row_groups: list[bytearray] = []
        """The metadata of each row group, kept encoded to save memory."""
        self._rows = 0
        file.write(_MAGIC)
        self._size = len(_MAGIC)

    def add(self, data: bytes) -> None:
        """Add the row groups of a whole file."""
        footer_start = len(data) - 8 - int.from_bytes(data[-8:-4], "little")
        self._footer = _read(BytesIO(data[footer_start:]), _STRUCT)
        self._rows += self._footer[_FILE_ROWS][1]
        shift = self._size - len(_MAGIC)
        for group in _items(self._footer, _FILE_ROW_GROUPS):
            group.pop(_GROUP_ORDINAL, None)  # only encrypted files need it
            _move(group, _GROUP_OFFSETS, shift)
            for column in _items(group, _GROUP_COLUMNS):
                _move(column, _COLUMN_OFFSETS, shift)
                _move(column[_COLUMN_METADATA][1], _METADATA_OFFSETS, shift)
            self._row_groups.append(bytearray())
            _write_struct(self._row_groups[-1], group)
        self._file.write(memoryview(data)[len(_MAGIC) : footer_start])
        self._size += footer_start - len(_MAGIC)

    def finish(self) -> None:
        """Write the footer. At least one file must have been added."""
        self._footer[_FILE_ROWS] = (_I64, self._rows)
        self._footer[_FILE_ROW_GROUPS] = (_LIST, (_STRUCT, self._row_groups))
        footer = bytearray()
        _write(footer, _STRUCT, self._footer)
        self._file.write(footer + len(footer).to_bytes(4, "little") + _MAGIC)


def _items(struct: Struct, field: int) -> list[Struct]:
    _, (_, items) = struct[field]
    return list(items)


def _move(struct: Struct, fields: tuple[int, ...], shift: int) -> None:
    """Add `shift` to the file offsets in these fields of a Thrift struct. An offset of 0 means "not
    set", and stays."""
    for field in fields:
        if field in struct and struct[field][1]:
            struct[field] = (_I64, struct[field][1] + shift)


# --- Thrift's compact protocol -------------------------------------------------------------------


def _read(source: BytesIO, kind: int) -> Any:
    if kind in (_I16, _I32, _I64):
        number = _read_varint(source)
        return -(number >> 1) - 1 if number & 1 else number >> 1
    if kind == _BINARY:
        return source.read(_read_varint(source))
    if kind in (_LIST, _SET):
        count, item_kind = divmod(source.read(1)[0], 16)
        if count == 15:
            count = _read_varint(source)
        return item_kind, [_read(source, item_kind) for _ in range(count)]
    if kind != _STRUCT:
        return source.read(_FIXED_SIZES[kind])
    struct: Struct = {}
    field = 0
    while header := source.read(1)[0]:
        step, kind = divmod(header, 16)
        field = field + step if step else _read(source, _I16)
        struct[field] = (kind, None if kind in (_TRUE, _FALSE) else _read(source, kind))
    return struct


def _read_varint(source: BytesIO) -> int:
    number = shift = 0
    while (byte := source.read(1)[0]) >= 128:
        number += (byte - 128) << shift
        shift += 7
    return number + (byte << shift)


def _write(target: bytearray, kind: int, value: Any) -> None:
    if kind in (_I16, _I32, _I64):
        _write_varint(target, 2 * value if value >= 0 else -2 * value - 1)
    elif kind == _BINARY:
        _write_varint(target, len(value))
        target += value
    elif kind in (_LIST, _SET):
        item_kind, items = value
        target.append(16 * min(len(items), 15) + item_kind)
        if len(items) >= 15:
            _write_varint(target, len(items))
        for item in items:
            _write(target, item_kind, item)
    elif isinstance(value, dict):
        _write_struct(target, value)
    else:  # it is encoded already
        target += value


def _write_struct(target: bytearray, struct: Struct) -> None:
    previous = 0
    for field, (kind, value) in struct.items():
        if 0 < field - previous <= 15:
            target.append(16 * (field - previous) + kind)
        else:
            target.append(kind)
            _write(target, _I16, field)
        if kind not in (_TRUE, _FALSE):
            _write(target, kind, value)
        previous = field
    target.append(0)


def _write_varint(target: bytearray, number: int) -> None:
    while number >= 128:
        number, low = divmod(number, 128)
        target.append(128 + low)
    target.append(number)
