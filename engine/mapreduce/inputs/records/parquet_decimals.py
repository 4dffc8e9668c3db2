"""Reads plain columns of decimals from Parquet, for which pyarrow takes several times as long.

Anything unusual is left to pyarrow: nulls, nested columns, other encodings, and damage, which it
then reports. The numbers of fields and types are those of `parquet.thrift`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any
from zlib import crc32

import pyarrow as pa

from engine.kernels.decimal_pages import decode_indexes, decode_plain

DECODED_BYTES_MAX = 64 << 20
"""Memory for the decimals of a row group, which are decoded at once."""
ROWS_MIN = 1024
"""Rows of a group from which this reader is the faster one."""
_DECIMAL_BYTES = 16
_CODECS = {"UNCOMPRESSED": "", "SNAPPY": "snappy", "ZSTD": "zstd"}
_DATA_PAGE, _DICTIONARY_PAGE, _DATA_PAGE_V2 = 0, 2, 3
_PLAIN, _PLAIN_DICTIONARY, _RLE, _RLE_DICTIONARY = 0, 2, 3, 8
_ERRORS = (ValueError, LookupError, TypeError, OSError, RecursionError, pa.ArrowException)


def read_group(
    table: Any, location: str, number: int, columns: list[str] | None, batch_rows: int
) -> Iterator[Any]:
    """Yield the batches of `iter_batches` for a row group of the `ParquetFile` at `location`."""
    schema, decimals = table.schema_arrow, {}
    names = schema.names if columns is None else columns
    is_flat = any(map(pa.types.is_decimal128, schema.types)) and all(
        "." not in name and schema.get_field_index(name) >= 0 for name in names
    )
    if location and is_flat and len(set(names)) == len(names):
        schema = pa.schema(map(schema.field, names), schema.metadata)
        decimals = _read_decimals(table, location, number, schema)
    if not decimals:
        yield from table.iter_batches(batch_rows, [number], columns, use_threads=False)
        return
    others, row = [name for name in names if name not in decimals], 0
    for batch in table.iter_batches(batch_rows, [number], others, use_threads=False):
        rows = slice(row, row := row + batch.num_rows)
        arrays = [decimals[name][rows] if name in decimals else batch[name] for name in names]
        yield pa.RecordBatch.from_arrays(arrays, schema=schema)


def _read_decimals(table: Any, location: str, number: int, schema: Any) -> dict[str, Any]:
    """Return the arrays of those columns that this module can read."""
    group, found = table.metadata.row_group(number), dict[str, Any]()
    if (rows := group.num_rows) < ROWS_MIN:
        return found
    fields = [field for field in schema if pa.types.is_decimal128(field.type)]
    for field in fields[: DECODED_BYTES_MAX // (rows * _DECIMAL_BYTES)]:
        with suppress(*_ERRORS), open(location, "rb") as file:
            index = table.reader.column_paths.index([field.name])
            chunk = group.column(index)
            file.seek(min(filter(None, (chunk.dictionary_page_offset, chunk.data_page_offset))))
            data = file.read(max(0, min(chunk.total_compressed_size, 2 * DECODED_BYTES_MAX)))
            values = decode_chunk(
                data, _CODECS[chunk.compression], table.schema.column(index), rows
            )
            found[field.name] = pa.Array.from_buffers(field.type, rows, [None, values])
    return found


def decode_chunk(data: bytes, codec: str, column: Any, rows: int) -> Any:
    """Return the buffer of decimals for the pages of a column. Raises one of `_ERRORS`."""
    widths = {"INT32": 4, "INT64": 8, "FIXED_LEN_BYTE_ARRAY": column.length}
    layout = widths[column.physical_type], column.physical_type.startswith("FIXED")
    out = memoryview(values := pa.allocate_buffer(rows * _DECIMAL_BYTES)).cast("B")
    source, dictionary = _Thrift(memoryview(data)), out[:0]
    while out:
        kind, count, encoding, page = _read_page(source, codec, column.max_definition_level > 0)
        _expect(0 <= (size := count * _DECIMAL_BYTES) <= len(out))
        if kind == _DICTIONARY_PAGE:
            _expect(encoding in (_PLAIN, _PLAIN_DICTIONARY) and not dictionary)
            dictionary = memoryview(pa.allocate_buffer(size)).cast("B")
            decode_plain(page, *layout, dictionary)
            continue
        if encoding == _PLAIN:
            decode_plain(page, *layout, out[:size])
        else:
            _expect(encoding in (_PLAIN_DICTIONARY, _RLE_DICTIONARY))
            decode_indexes(page, dictionary, out[:size])
        out = out[size:]
    return values


def _read_page(source: _Thrift, codec: str, has_levels: bool) -> tuple[int, int, int, memoryview]:
    """Return the type of the next page, its number of values, their encoding and their bytes."""
    header = source.struct()
    kind, size, page = header[1], header[2], source.take(header[3])
    _expect(4 not in header or header[4] % (1 << 32) == crc32(page))
    details = header[{_DATA_PAGE: 5, _DICTIONARY_PAGE: 7, _DATA_PAGE_V2: 8}[kind]]
    count, body = details[1], _Thrift(page)
    if kind == _DATA_PAGE_V2:  # its levels are not compressed
        body.take(details[6])
        levels, size = body.take(details[5]), size - details[5] - details[6]
        _expect(not has_levels or _are_all_defined(levels, count))
        return (
            kind,
            count,
            details[4],
            _decompress(body.rest, codec * bool(details.get(7, 1)), size),
        )
    body = _Thrift(_decompress(page, codec, size))
    if kind == _DATA_PAGE and has_levels:
        levels = body.take(int.from_bytes(body.take(4), "little"))
        _expect(details[3] == _RLE and _are_all_defined(levels, count))
    return kind, count, details[2], body.rest


def _decompress(page: memoryview, codec: str, size: int) -> memoryview:
    _expect(0 <= size <= DECODED_BYTES_MAX)
    # Unlike zstd, Arrow's snappy would leave the end of a too large buffer unwritten.
    _expect(codec != "snappy" or _Thrift(page).varint() == size)
    return memoryview(pa.decompress(page, size, codec)).cast("B") if codec else page


def _are_all_defined(levels: memoryview, count: int) -> bool:
    """Return whether definition levels are one run of ones."""
    source = _Thrift(levels)
    return source.varint() == count << 1 and source.rest == b"\x01"


def _expect(condition: bool) -> None:
    if not condition:
        raise ValueError("the column is left to pyarrow")


class _Thrift:
    """Reader of the part of Thrift's compact protocol that the headers of pages use."""

    def __init__(self, data: memoryview) -> None:
        self.rest = data

    def take(self, size: int) -> memoryview:
        _expect(0 <= size <= len(self.rest))
        taken, self.rest = self.rest[:size], self.rest[size:]
        return taken

    def varint(self) -> int:
        number = 0
        for index, byte in enumerate(self.rest[:10]):
            number |= (byte & 0x7F) << 7 * index
            if byte < 0x80:
                self.rest = self.rest[index + 1 :]
                return number
        raise ValueError("a number has no end")

    def struct(self) -> dict[int, Any]:
        """Return the booleans, integers and structs of a struct by their numbers."""
        fields, number = dict[int, Any](), 0
        while head := self.take(1)[0]:
            _expect(head > 15)
            number, kind = number + (head >> 4), head & 15
            if kind in (1, 2):
                fields[number] = kind == 1
            elif kind in (5, 6):
                zigzag = self.varint()
                fields[number] = zigzag >> 1 ^ -(zigzag & 1)
            elif kind == 8:
                self.take(self.varint())
            else:
                _expect(kind == 12)
                fields[number] = self.struct()
        return fields
