"""`parquet_pages` against Python's integers, for whole and for incomplete pages."""

import random

import pytest

from engine.kernels.parquet_pages import decode_indexes, decode_numbers


@pytest.mark.parametrize(("order", "widths"), [("big", range(1, 17)), ("little", (4, 8))])
def test_plain_values(order, widths):
    for width in widths:
        items = [random.Random(seed).randbytes(width) for seed in range(20)]
        decode_numbers(b"".join(items), width, order == "big", out := bytearray(20 * 16))
        numbers = (int.from_bytes(item, order, signed=True) for item in items)
        assert out == b"".join(number.to_bytes(16, "little", signed=True) for number in numbers)
        with pytest.raises(ValueError, match="too few values"):
            decode_numbers(b"".join(items)[1:], width, order == "big", out)


def test_indexes_of_the_example_in_the_specification():
    dictionary = bytes(range(8 * 16))
    page = bytes([3, 0b11, 0b10001000, 0b11000110, 0b11111010, 2 << 1, 7])
    decode_indexes(page, dictionary, out := bytearray(10 * 16))
    assert out == dictionary + dictionary[-16:] * 2
    for end in range(len(page)):
        with pytest.raises(ValueError, match="page"):
            decode_indexes(page[:end], dictionary, out)
    with pytest.raises(ValueError, match="outside the dictionary"):
        decode_indexes(page, dictionary[:-1], out)
