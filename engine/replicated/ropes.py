"""Ropes: byte strings that are built from shared parts. Their length, CRC32C and sort order can be
computed without joining the parts.

The plain encoding of a value repeats a shared object once for each path that leads to it, which can
add up to petabytes. A rope stores that object only once. Its checksum is still that of the plain
encoding. So the checksum does not depend on which equal values are the same object.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

import msgpack  # type: ignore[import-untyped]

from engine.kernels.checksum import crc32c

LEAF_BYTES = 1024
"""A concatenation of up to this many bytes is copied into one `bytes` object, instead of becoming a
rope."""
_ONE = 1 << 31
"""The polynomial 1, in the reflected bit order that CRC32C uses."""
_MASK = (1 << 32) - 1
_LOW_BITS, _DIGITS = int.from_bytes(b"\1" * 63), int.from_bytes(b"0" * 63)


class Rope:
    """Byte string that is stored as a list of parts, each either bytes or another rope. `size` and
    `crc` are those of the whole string."""

    __slots__ = ("_shift", "crc", "parts", "size")

    def __init__(self, parts: list[Piece]) -> None:
        self.parts = parts
        size, crc, shift = 0, 0, _ONE
        for part in parts:
            if isinstance(part, bytes):
                size += len(part)
                crc, shift = crc32c(part, crc), crc32c(part, shift) ^ crc32c(part)
            else:
                size += part.size
                crc, shift = part.crc_after(crc), _multiply(shift, part._shift)
        self.size: int = size
        self.crc: int = crc
        self._shift: int = shift
        """Factor by which a CRC is multiplied to advance it over this rope: x to the power of the
        rope's length in bits, modulo the CRC's polynomial."""

    def crc_after(self, before: int) -> int:
        """Continue the checksum `before` over this rope. The result equals `crc32c(bytes(self),
        before)`, but the bytes are not read."""
        return _multiply(before, self._shift) ^ self.crc

    def __bytes__(self) -> bytes:
        leaves, pending = [], self.parts[::-1]
        while pending:
            if isinstance(part := pending.pop(), bytes):
                leaves.append(part)
            else:
                pending += reversed(part.parts)
        return b"".join(leaves)


Piece = bytes | Rope


def concatenate(pieces: Iterable[Piece]) -> Piece:
    """Concatenate byte strings and ropes. The result is plain bytes if it is short, and otherwise a
    rope."""
    parts: list[Piece] = []
    leaves: list[bytes] = []
    for piece in pieces:
        if isinstance(piece, bytes):
            leaves.append(piece)
        else:
            parts += b"".join(leaves), piece
            leaves = []
    last = b"".join(leaves)
    return Rope([*parts, last]) if parts or len(last) > LEAF_BYTES else last


def size_of(piece: Piece) -> int:
    return len(piece) if isinstance(piece, bytes) else piece.size


def crc_of(piece: Piece, before: int = 0) -> int:
    return crc32c(piece, before) if isinstance(piece, bytes) else piece.crc_after(before)


def compare(first: Piece, second: Piece) -> int:
    """Compare two byte strings or ropes by their bytes, and return -1, 0 or 1. Ropes with the same
    size and checksum are taken to be equal without reading them."""
    left, right = [first], [second]
    while left and right:
        a, b = left.pop(), right.pop()
        if isinstance(a, bytes) and isinstance(b, bytes):
            common = min(len(a), len(b))
            if a[:common] != b[:common]:
                return -1 if a < b else 1
            left += filter(None, [a[common:]])
            right += filter(None, [b[common:]])
        elif isinstance(a, bytes) or isinstance(b, bytes) or (a.size, a.crc) != (b.size, b.crc):
            left += filter(None, [a] if isinstance(a, bytes) else reversed(a.parts))
            right += filter(None, [b] if isinstance(b, bytes) else reversed(b.parts))
    if left:  # the second is a prefix of the first
        return 1
    return -1 if right else 0


def _multiply(a: int, b: int) -> int:
    """Multiply two polynomials over GF(2), modulo the CRC's polynomial. Each bit is first spread
    into a byte of its own, so that ordinary integer multiplication causes no carries between bits.
    """
    wide_a, wide_b = int.from_bytes(f"{a:b}".encode()), int.from_bytes(f"{b:b}".encode())
    digits = (wide_a & _LOW_BITS) * (wide_b & _LOW_BITS) & _LOW_BITS | _DIGITS
    product = int(digits.to_bytes(63), 2) << 1
    return product >> 32 ^ crc32c((product & _MASK).to_bytes(4, "little"), _MASK) ^ _MASK


@cache
def depth_limit() -> int:
    """Return the deepest nesting that msgpack encodes; it depends on its version."""
    from bisect import bisect_left

    def is_refused(depth: int) -> bool:
        nested: object = None
        for _ in range(depth):
            nested = [nested]
        try:
            msgpack.packb(nested)
        except ValueError, RecursionError:
            return True
        return False

    return bisect_left(range(1 << 11), True, key=is_refused)
