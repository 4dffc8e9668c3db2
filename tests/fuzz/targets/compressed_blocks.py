"""bzip2 and xz: block by block, a file gives the same data as with the standard library.

The search for the magic numbers of bzip2 finds those that a search in a text of bits finds.
"""

from __future__ import annotations

import bz2
import lzma
from collections.abc import Iterator
from itertools import islice

from engine.errors import UsageError
from engine.kernels.bzip2_bits import BLOCK_MAGIC, END_MAGIC, find_magic, shift_left
from engine.mapreduce.inputs.decoding.decompression import decompress
from engine.mapreduce.inputs.decoding.source import DamagedInput, Source
from targets import cut

KERNELS = ("bzip2_bits",)
ROUNDS = 900
MAGICS = (BLOCK_MAGIC, END_MAGIC)
TOKENS = (b"BZh9", b"\xfd7zXZ\0", *((m << n).to_bytes(7) for m in MAGICS for n in range(8)))
TEXT = b"a rose is a rose, and aaaaaaaa is a run\n" * 5
_PIECES_MAX = 16


def seeds() -> Iterator[bytes]:
    yield bz2.compress(TEXT) + bz2.compress(b"") + bz2.compress(TEXT[:9], 1)
    yield lzma.compress(TEXT, preset=0) + lzma.compress(b"ab", check=lzma.CHECK_CRC32, preset=0)


def check(data: bytes) -> None:
    bits = "".join(f"{byte:08b}" for byte in data)
    for start in range(0, min(len(bits), 400), 13):
        found = [at for magic in MAGICS if (at := bits.find(f"{magic:048b}", start)) >= 0]
        assert find_magic(data, start) == min(found, default=-1)
    shifted = int.from_bytes(data) << len(data) % 8
    assert int.from_bytes(shift_left(data, len(data) % 8)) == shifted % (1 << len(bits))
    if data:
        _compare(data)


def _compare(data: bytes) -> None:
    name = "bzip2" if data.startswith(b"B") else "xz"
    try:
        pieces = decompress("a", Source(b"", iter(cut(data))), name, lambda: None)
        found = b"".join(islice(pieces, _PIECES_MAX))
    except DamagedInput, UsageError:
        found = None
    expected, rest = b"", data
    try:
        while rest := rest.lstrip(b"\0\n\r\t "):
            decoder = bz2.BZ2Decompressor() if name == "bzip2" else lzma.LZMADecompressor()
            expected += decoder.decompress(rest, 1 << 16)
            if not decoder.eof:
                assert found is None or not decoder.needs_input
                return
            rest = decoder.unused_data
    except OSError, lzma.LZMAError, MemoryError:
        assert found is None or name == "bzip2"  # whose limit for the size of blocks is ignored
    else:
        assert found is not None
        assert expected.startswith(found)
