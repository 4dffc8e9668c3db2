"""Finds the blocks of a bzip2 file, which can begin at any bit, and aligns them to bytes
(`ext/archives/bzip2_bits.pyx`).

Bits are numbered from the most significant bit of the first byte.
"""

BLOCK_MAGIC: int
"""The 48-bit magic number with which each bzip2 block begins."""
END_MAGIC: int
"""The 48-bit magic number that follows the last block of a bzip2 stream."""

def find_magic(data: bytes, start: int) -> int:
    """Return the first bit offset from `start` on at which `BLOCK_MAGIC` or `END_MAGIC` begins in
    `data`, or -1."""

def shift_left(data: bytes, bits: int) -> bytes:
    """Return `data` shifted left by 0 to 7 bits. The result has the same length, and is filled with
    zero bits at its end."""
