"""Ropes: byte strings that share their parts, with the length, the CRC32C and the order of the
whole.

The plain encoding of a value repeats a shared object for each path to it, which can be petabytes. A
rope has it once. Its checksum is still that of the plain encoding, so it does not depend on which
equal values are the same object, and all releases agree on it.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache

import msgpack  # type: ignore[import-untyped]

from engine.kernels.checksum import crc32c

LEAF_BYTES = 1024
"""Size up to which parts are copied instead of shared."""
_ONE = 1 << 31
"""The polynomial 1, with the reflected bits of a CRC32C."""
_MASK = (1 << 32) - 1
_LOW_BITS, _DIGITS = int.from_bytes(b"\1" * 63), int.from_bytes(b"0" * 63)


class Rope:
    """Concatenation of parts."""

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
        """x to the power of the number of bits, modulo the polynomial of the CRC."""

    def crc_after(self, before: int) -> int:
        """Return what `crc32c(bytes(self), before)` would."""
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
    """Return pieces as one, which is a rope unless it is short."""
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
    """Return -1, 0 or 1 as the bytes of two pieces are ordered. Ropes of the same size and checksum
    count as equal."""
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
    return bool(left) - bool(right)


def _multiply(a: int, b: int) -> int:
    """Multiply two polynomials modulo that of the CRC. With a byte for each bit, the product of two
    integers has no carries."""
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
        except (ValueError, RecursionError):
            return True
        return False

    return bisect_left(range(1 << 11), True, key=is_refused)
