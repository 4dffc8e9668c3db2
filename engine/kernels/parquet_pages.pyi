"""Decodes the values in the pages of a Parquet file (`ext/inputs/parquet_pages.pyx`).

The decoders fill `out` with one item of 16 bytes for each value. An item is either an Arrow
decimal, or a string of up to 15 bytes with its length in the last byte. They raise ValueError for a
page that they cannot read.
"""

from typing import Any

class PageReader:
    """Sequential reader of the bytes of Parquet pages and their headers. Its methods raise
    ValueError if they would read past the end."""

    def __init__(self, view: memoryview) -> None: ...
    def take(self, size: int) -> memoryview: ...
    def rest(self) -> memoryview: ...
    def varint(self) -> int: ...
    def fields(self, depth: int = 0) -> dict[int, Any]:
        """Read one struct in Thrift's compact protocol, and return its fields by number. Booleans,
        integers, lists and nested structs are decoded."""

def decode_numbers(page: memoryview, width: int, big_endian: bool, out: memoryview) -> None:
    """Decode a page of signed integers of `width` bytes, in Parquet's encoding PLAIN, into 16-byte
    decimals in `out`."""

def decode_texts(page: memoryview, out: memoryview) -> None:
    """Decode a page of strings of up to 15 bytes, in Parquet's encoding PLAIN, into `out`. Each
    string takes 16 bytes there, the last of which is its length."""

def decode_indexes(page: memoryview, dictionary: memoryview, out: memoryview) -> None:
    """Decode a page in Parquet's encoding RLE_DICTIONARY: for each index in it, copy that 16-byte
    item of `dictionary` to `out`."""

def join_texts(items: memoryview, offsets: memoryview) -> int:
    """Turn the 16-byte string items in `items` into Arrow's layout: pack the strings together at
    the start of that buffer, and write their `offsets`. Return their total size."""
