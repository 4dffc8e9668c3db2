"""Decodes the values of Parquet's pages to decimals of Arrow (`ext/inputs/decimal_pages.pyx`).

Both functions fill `out`, with 16 bytes for each value, and raise ValueError for a damaged page.
"""

def decode_plain(page: memoryview, width: int, big_endian: bool, out: memoryview) -> None:
    """Decode integers of `width` bytes with sign."""

def decode_indexes(page: memoryview, dictionary: memoryview, out: memoryview) -> None:
    """Decode the encoding RLE_DICTIONARY. `dictionary` is a result of `decode_plain`."""
