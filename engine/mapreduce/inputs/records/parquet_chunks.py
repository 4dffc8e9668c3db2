"""Fast reader for two kinds of Parquet columns that pyarrow decodes slowly: decimals, and short
strings with few distinct values.

Anything unusual is left to pyarrow: nulls, nested columns, other encodings, and damaged data, which
pyarrow then reports. The numbers of fields and types are those of `parquet.thrift`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, BinaryIO
from zlib import crc32

import pyarrow as pa

from engine.kernels.parquet_pages import (
    PageReader,
    decode_indexes,
    decode_numbers,
    decode_texts,
    join_texts,
)

DECODED_BYTES_MAX = 64 << 20
"""Memory limit for the columns that this module decodes from one row group. Each column is decoded
as a whole."""
ROWS_MIN = 1024
"""Row groups with fewer rows are left to pyarrow, which is faster for them."""
_ITEM_BYTES = 16
_TEXT_BYTES_MAX = 2
"""A string column is decoded here only if it takes at most this many bytes per row in the file,
which indicates a small dictionary."""
_CODECS = {"UNCOMPRESSED": "", "SNAPPY": "snappy", "ZSTD": "zstd"}
_DATA_PAGE, _DICTIONARY_PAGE, _DATA_PAGE_V2 = 0, 2, 3
_PLAIN, _PLAIN_DICTIONARY, _RLE, _RLE_DICTIONARY = 0, 2, 3, 8
_FIXED = "FIXED_LEN_BYTE_ARRAY"
_Page = tuple[int, int, int, memoryview]
_ERRORS = (ValueError, LookupError, TypeError, OSError, pa.ArrowException)


def read_group(
    table: Any, location: str, number: int, columns: list[str] | None, batch_rows: int
) -> Iterator[Any]:
    """Yield row group `number` of the `ParquetFile` `table` in Arrow batches, as `iter_batches`
    would.

    Suitable columns are decoded by this module, directly from the file at `location`. pyarrow
    decodes the others.
    """
    schema, found = table.schema_arrow, {}
    names = schema.names if columns is None else columns
    is_flat = all("." not in name and schema.get_field_index(name) >= 0 for name in names)
    if is_flat and len(set(names)) == len(names):
        schema = pa.schema(map(schema.field, names), schema.metadata)
        found = _read_columns(table, location, number, schema)
    if not found:
        yield from table.iter_batches(batch_rows, [number], columns, use_threads=False)
        return
    others, row = [name for name in names if name not in found], 0
    for batch in table.iter_batches(batch_rows, [number], others, use_threads=False):
        rows = slice(row, row := row + batch.num_rows)
        arrays = [found[name][rows] if name in found else batch[name] for name in names]
        yield pa.RecordBatch.from_arrays(arrays, schema=schema)


def _read_columns(table: Any, location: str, number: int, schema: Any) -> dict[str, Any]:
    """Decode those columns of a row group that this module can handle, and return them as Arrow
    arrays by name."""
    group, found = table.metadata.row_group(number), dict[str, Any]()
    if (rows := group.num_rows) < ROWS_MIN:
        return found
    indexes = {path[0]: index for index, path in enumerate(table.reader.column_paths)}
    with open(location, "rb") as file:
        for field in schema:
            if (len(found) + 1) * rows * _ITEM_BYTES > DECODED_BYTES_MAX:
                break
            if pa.types.is_decimal128(field.type) or pa.types.is_string(field.type):
                with suppress(*_ERRORS):
                    index = indexes[field.name]
                    chunk, column = group.column(index), table.schema.column(index)
                    found[field.name] = _read_array(file, chunk, column, field.type, rows)
    return found


def _read_array(file: BinaryIO, chunk: Any, column: Any, kind: Any, rows: int) -> Any:
    """Decode one column of one row group into an Arrow array. Raises one of `_ERRORS` if pyarrow
    must do it instead."""
    decode: Callable[..., None] = decode_texts
    if is_text := pa.types.is_string(kind):
        _expect(chunk.total_uncompressed_size <= _TEXT_BYTES_MAX * rows)
    else:
        width = {"INT32": 4, "INT64": 8, _FIXED: column.length}[column.physical_type]
        decode = partial(decode_numbers, width=width, big_endian=column.physical_type == _FIXED)
    _expect(chunk.num_values == rows and 0 < chunk.total_compressed_size <= DECODED_BYTES_MAX)
    codec, has_levels = _CODECS[chunk.compression], column.max_definition_level > 0
    file.seek(min(filter(None, (chunk.dictionary_page_offset, chunk.data_page_offset))))
    source = PageReader(memoryview(file.read(chunk.total_compressed_size)))
    items = _decode_pages(partial(_read_page, source, codec, has_levels), decode, rows)
    if not is_text:
        return pa.Array.from_buffers(kind, rows, [None, items])
    offsets = pa.allocate_buffer(4 * (rows + 1))
    size = join_texts(memoryview(items).cast("B"), memoryview(offsets).cast("I"))
    return pa.Array.from_buffers(kind, rows, [None, offsets, pa.py_buffer(bytes(items[:size]))])


def _decode_pages(read_page: Callable[[], _Page], decode: Callable[..., None], rows: int) -> Any:
    out = memoryview(items := pa.allocate_buffer(rows * _ITEM_BYTES)).cast("B")
    dictionary = out[:0]
    while out:
        kind, count, encoding, page = read_page()
        _expect(0 <= (size := count * _ITEM_BYTES) <= len(out))
        if kind == _DICTIONARY_PAGE:
            _expect(encoding in (_PLAIN, _PLAIN_DICTIONARY) and not dictionary)
            dictionary = memoryview(pa.allocate_buffer(size)).cast("B")
            decode(page, out=dictionary)
            continue
        if encoding == _PLAIN:
            decode(page, out=out[:size])
        else:
            _expect(encoding in (_PLAIN_DICTIONARY, _RLE_DICTIONARY))
            decode_indexes(page, dictionary, out[:size])
        out = out[size:]
    return items


def _read_page(source: PageReader, codec: str, has_levels: bool) -> _Page:
    """Read the next page of a Parquet column, and return (type of the page, number of values, their
    encoding, their decompressed bytes)."""
    header = source.fields()
    kind, size, page = header[1], header[2], source.take(header[3])
    _expect(4 not in header or header[4] % (1 << 32) == crc32(page))
    details = header[{_DATA_PAGE: 5, _DICTIONARY_PAGE: 7, _DATA_PAGE_V2: 8}[kind]]
    count, body = details[1], PageReader(page)
    if kind == _DATA_PAGE_V2:  # its levels are not compressed
        body.take(details[6])
        levels, size = body.take(details[5]), size - details[5] - details[6]
        _expect(not has_levels or _are_all_defined(levels, count))
        is_compressed = details.get(7, True)
        values = _decompress(body.rest(), codec if is_compressed else "", size)
        return kind, count, details[4], values
    body = PageReader(_decompress(page, codec, size))
    if kind == _DATA_PAGE and has_levels:
        levels = body.take(int.from_bytes(body.take(4), "little"))
        _expect(details[3] == _RLE and _are_all_defined(levels, count))
    return kind, count, details[2], body.rest()


def _decompress(page: memoryview, codec: str, size: int) -> memoryview:
    _expect(0 <= size <= DECODED_BYTES_MAX)
    # Unlike zstd, Arrow's snappy would leave the end of a too large buffer unwritten.
    _expect(codec != "snappy" or PageReader(page).varint() == size)
    return memoryview(pa.decompress(page, size, codec)).cast("B") if codec else page


def _are_all_defined(levels: memoryview, count: int) -> bool:
    """Return whether the definition levels of a page say that none of its `count` values is null.
    Only the usual encoding of that, a single RLE run, gives True."""
    source = PageReader(levels)
    return source.varint() == count << 1 and bytes(source.rest()) == b"\x01"


def _expect(condition: bool) -> None:
    if not condition:
        raise ValueError("the column is left to pyarrow")
