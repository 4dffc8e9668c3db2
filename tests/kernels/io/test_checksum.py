"""CRC32C, compared with its definition, one bit at a time."""

import hashlib
import mmap
import random
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.kernels.checksum import crc32c, new_digest


def slow(data: bytes, crc: int = 0) -> int:
    """Return the checksum as RFC 3720 defines it: the remainder by the polynomial, bits
    reversed."""
    crc ^= 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


@pytest.mark.parametrize(
    ("data", "crc"),
    [
        (b"", 0),
        (b"123456789", 0xE3069283),
        (bytes(32), 0x8A9136AA),
        (b"\xff" * 32, 0x62A8AB43),
        (bytes(range(32)), 0x46DD794E),
        (bytes(range(31, -1, -1)), 0x113FDB5C),
    ],
)
def test_published_values(data: bytes, crc: int) -> None:
    """Values of RFC 3720, appendix B.4."""
    assert crc32c(data) == crc


@given(st.binary(max_size=300), st.integers(0, 2**32 - 1), st.integers(0, 9))
def test_equals_the_definition(data: bytes, crc: int, skip: int) -> None:
    view = memoryview(data)[skip:]
    assert crc32c(view, crc) == slow(bytes(view), crc)


@given(st.binary(max_size=100), st.binary(max_size=100))
def test_checksum_continues_from_previous_value(first: bytes, second: bytes) -> None:
    assert crc32c(second, crc32c(first)) == crc32c(first + second)


def test_large_and_shared_buffers() -> None:
    data = bytes(range(256)) * 512
    pieces = 0
    for start in range(0, len(data), 1000):
        pieces = crc32c(data[start : start + 1000], pieces)
    with mmap.mmap(-1, len(data)) as shared:
        shared[:] = data
        assert crc32c(shared) == crc32c(bytearray(data)) == crc32c(data) == pieces


def test_non_bytes_are_refused() -> None:
    with pytest.raises(TypeError):
        crc32c("text")  # type: ignore[arg-type]
    with pytest.raises((BufferError, ValueError)):
        crc32c(memoryview(b"abcd")[::2])


@pytest.mark.parametrize("size", [3071, 3072, 3073, 6144, 10_007])
def test_lengths_around_those_of_three_lanes(size: int) -> None:
    data = Random(size).randbytes(size)
    assert crc32c(data, 7) == slow(data, 7)


def test_digest_equals_that_of_hashlib_however_the_bytes_are_divided() -> None:
    rng = random.Random(1)
    for size in [*range(400), 100_000]:
        data, digest, at = rng.randbytes(size), new_digest(), 0
        while True:
            assert digest.digest() == hashlib.blake2b(data[:at], digest_size=32).digest()
            if at >= size:
                break
            step = rng.choice((0, 1, 127, 128, 129, 256, 40_000))
            digest.update(memoryview(data)[at : at + step])
            at += step
