"""Reads bzip2 one block at a time, so that several threads can decode one file.

A bzip2 stream consists of a header, blocks and an end marker. Each block, and the end marker,
starts with a magic number and a CRC, at any bit position. The format does not store the length of a
block. So the file is cut into *segments* at all magic numbers, and each block is decoded as a
stream of its own. The bits of a magic number can also occur by chance inside a block. A segment
that cannot be decoded is therefore joined with the next one, and tried again.

The library `indexed_bzip2` is only given such single blocks. Given a whole file, it would ignore
the streams after padding, print warnings, and use a fixed number of threads.
"""

from __future__ import annotations

import bz2
import re
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from functools import cache
from importlib import import_module
from io import BytesIO
from itertools import chain
from typing import Any

from engine.kernels.bzip2_bits import BLOCK_MAGIC, END_MAGIC, find_magic, shift_left
from engine.mapreduce.inputs.decoding.decoder_threads import DecoderThreads
from engine.mapreduce.inputs.decoding.source import PADDING, PIECE_BYTES, DamagedInput, Source
from engine.record import Record

_MAGIC_BITS, _CRC_BITS = 48, 32
_HEAD_BITS = _MAGIC_BITS + _CRC_BITS
_HEADER_BYTES = 4
_is_header = re.compile(rb"BZh[1-9]").fullmatch
_SEGMENT_BYTES_MAX = 3 << 20
"""Upper bound of the size of one compressed block, which has at most 900,000 symbols of 20 bits."""
_FALSE_MAGICS_MAX = 8
"""How often the 48-bit magic number that begins a bzip2 block may occur by chance inside one block,
before the block counts as damaged. That happens once in about 17 TB."""
_HELD_BYTES_MAX = 4 << 20
"""Limit of the decompressed data of one block that is kept in memory. A larger block is checked
first, and decoded again when it is read.

Most blocks decompress to less than 1 MB, but one with runs of equal bytes can reach 46 MB.
"""
_BLOCK_MEMORY = 56 << 20
"""Memory that is reserved for decoding one block in a thread. It covers the data that is kept, and
the decoder's tables and output buffer."""
_LIBRARY_BYTES_MIN = 4096
"""Blocks shorter than this are decoded with `bz2`, which finishes them in less time than
`indexed_bzip2` needs to start."""
_INVALID, _INCOMPLETE = "the bzip2 data is not valid", "the bzip2 data ends too early"


class _Segment(Record):
    """A range of bits of a bzip2 file, normally from one magic number to the next."""

    data: bytes
    """The bytes that contain the segment's bits. The first and the last byte may also hold bits of
    the neighboring segments."""
    first_bit: int
    bits: int

    def number(self, start: int, bits: int) -> int:
        """Return the `bits` bits at bit offset `start` of the segment, as an unsigned integer."""
        start += self.first_bit
        end = start + bits
        return int.from_bytes(self.data[start // 8 : (end + 7) // 8]) >> -end % 8 & (1 << bits) - 1

    def bytes_from(self, start: int) -> bytes:
        """Return the segment's bytes from bit offset `start` on, which is rounded up to a byte
        boundary of the file."""
        return self.data[(self.first_bit + start + 7) // 8 :]

    def joined(self, following: _Segment) -> _Segment:
        """Return one segment made of this one and the segment that follows it in the file."""
        data = self.data + following.bytes_from(0)
        return _Segment(data, self.first_bit, self.bits + following.bits)

    @property
    def is_block(self) -> bool:
        return self.bits >= _HEAD_BITS and self.number(0, _MAGIC_BITS) == BLOCK_MAGIC

    @property
    def crc(self) -> int:
        return self.number(_MAGIC_BITS, _CRC_BITS)

    @property
    def memory(self) -> int:
        return _BLOCK_MEMORY if self.is_block else 0

    @property
    def stored_bytes(self) -> int:
        return len(self.data)

    def as_stream(self) -> bytes:
        """Wrap this compressed block in a header and an end marker, so that it can be decoded as a
        bzip2 stream of its own."""
        whole, odd = divmod(self.bits, 8)
        end = (self.number(8 * whole, odd) << _MAGIC_BITS | END_MAGIC) << _CRC_BITS | self.crc
        body = memoryview(shift_left(self.data, self.first_bit))[:whole]
        return b"".join([b"BZh9", body, (end << -odd % 8).to_bytes((odd + _HEAD_BITS + 7) // 8)])


_Decoded = Iterator[tuple[_Segment, Iterator[bytes]]]


def read_bzip2(
    source: Source, threads: DecoderThreads, beat: Callable[[], None]
) -> Iterator[bytes]:
    """Yield the decompressed data of one or more concatenated bzip2 streams.

    Raises DamagedInput at a damaged block, before any data of that block is yielded.
    """

    def decode(segment: _Segment) -> Iterator[bytes]:
        return _checked_pieces(segment, in_thread=segment.memory <= threads.item_bytes_max)

    segments = threads.decode(_cut(source), decode)
    between = b""
    for segment, _ in segments:
        between = (between + segment.bytes_from(0)).lstrip(PADDING)
        while _is_header(between):
            between = (yield from _read_stream(segments, beat)).lstrip(PADDING)
        if len(between) >= _HEADER_BYTES:
            is_cut = _is_header(between[:_HEADER_BYTES]) and next(segments, None) is None
            raise DamagedInput(_INCOMPLETE if is_cut else _INVALID)
    if between:
        raise DamagedInput(_INCOMPLETE if b"BZh".startswith(between) else _INVALID)


def _read_stream(segments: _Decoded, beat: Callable[[], None]) -> Generator[bytes, None, bytes]:
    """Yield the decompressed data of one bzip2 stream, whose header was already read. `segments` is
    the rest of the file, cut at each magic number.

    Return the bytes between the stream's end marker and the next magic number, such as the header
    of the next stream.
    """
    crc = 0
    while True:
        segment, pieces = _next_of(segments)
        while segment.bits < _HEAD_BITS:
            segment = segment.joined(_next_of(segments)[0])
            pieces = _checked_pieces(segment)
        if not segment.is_block:
            break
        for piece in _read_block(segment, pieces, segments):
            beat()
            yield piece
        crc = (crc << 1 & 0xFFFFFFFF | crc >> 31) ^ segment.crc
    if segment.number(0, _MAGIC_BITS) != END_MAGIC:
        raise DamagedInput(_INVALID)
    if segment.crc != crc:
        raise DamagedInput("the checksum of a bzip2 stream is wrong")
    return segment.bytes_from(_HEAD_BITS)


def _read_block(segment: _Segment, pieces: Iterator[bytes], segments: _Decoded) -> Iterator[bytes]:
    """Return the decompressed data of one bzip2 block. `segment` is the part of the file from the
    block's magic number to the next one, and `pieces` is the result of `_checked_pieces` for it.

    If decoding fails, that next magic number may be a chance occurrence inside the block. The
    segment is then extended by the following `segments`, one at a time, and tried again. Raises
    DamagedInput if that does not help.
    """
    for joins in range(_FALSE_MAGICS_MAX + 1):
        with suppress(DamagedInput):
            if first := next(pieces, b""):
                return chain([first], pieces)
            return _decode_with_bz2(segment.as_stream())
        if (following := next(segments, None)) is None:
            raise DamagedInput(_INVALID if joins else _INCOMPLETE)
        segment = segment.joined(following[0])
        if len(segment.data) > _SEGMENT_BYTES_MAX:
            break
        pieces = _checked_pieces(segment)
    raise DamagedInput(_INVALID)


def _next_of(segments: _Decoded) -> tuple[_Segment, Iterator[bytes]]:
    if (found := next(segments, None)) is None:
        raise DamagedInput(_INCOMPLETE)
    return found


def _cut(source: Source) -> Iterator[_Segment]:
    """Cut a bzip2 file before each magic number (the bits that begin a block or an end marker), and
    yield the parts. A part also ends when it has grown longer than any block can be."""

    def segment_until(end: int) -> _Segment:
        return _Segment(data[start // 8 : (end + 7) // 8], start % 8, end - start)

    data, start, searched = b"", 0, 1
    for piece in source:
        data, start, searched = data[start // 8 :] + piece, start % 8, searched - start // 8 * 8
        while (end := find_magic(data, searched)) >= 0:
            yield segment_until(end)
            start, searched = end, end + 1
        searched = max(searched, 8 * len(data) - _MAGIC_BITS + 1)
        if searched - start > 8 * _SEGMENT_BYTES_MAX:
            yield segment_until(searched - 1)
            start = searched - 1
    yield segment_until(8 * len(data))


# --- one block -----------------------------------------------------------------------------------


def _checked_pieces(block: _Segment, *, in_thread: bool = False) -> Iterator[bytes]:
    """Decompress a whole block to verify its checksum, and only then yield its data. Nothing is
    yielded if the data is too large to keep in memory.

    Raises DamagedInput. If `indexed_bzip2` rejects the block, `bz2` is tried too, since it knows
    all old variants of the format.
    """
    stream, pieces = block.as_stream(), None
    if len(stream) >= _LIBRARY_BYTES_MIN and (library := _find_library()):
        with suppress(RuntimeError, ValueError, IndexError, ArithmeticError):
            pieces = _hold(_decode_with_library(library, stream, in_thread))
    yield from _hold(_decode_with_bz2(stream)) if pieces is None else pieces


def _hold(pieces: Iterator[bytes]) -> list[bytes]:
    """Consume all pieces, and return them as a list. The list is empty if they have more than
    `_HELD_BYTES_MAX` bytes in all."""
    held, size = [], 0
    for piece in pieces:
        if (size := size + len(piece)) <= _HELD_BYTES_MAX:
            held.append(piece)
    return held if size <= _HELD_BYTES_MAX else []


@cache
def _find_library() -> Any:
    """Return the module `indexed_bzip2`, which decodes several times as fast as `bz2`, or None if
    it cannot be used, as on a Spark executor without it."""
    if not sys._is_gil_enabled():
        return None  # its import would enable the GIL, with a warning
    try:
        library = import_module("indexed_bzip2")
    except ImportError:
        return None
    return library if hasattr(library, "_IndexedBzip2FileParallel") else None  # it is private


def _decode_with_library(library: Any, stream: bytes, in_thread: bool) -> Iterator[bytes]:
    # Only the parallel reader releases the GIL, but it keeps all data of a block. The public class
    # would give it new threads for each block, which takes half as long again.
    open_file = library._IndexedBzip2FileParallel if in_thread else library.IndexedBzip2FileRaw
    buffer = memoryview(bytearray(PIECE_BYTES))
    with closing(open_file(BytesIO(stream), 1)) as file:
        while size := file.readinto(buffer):
            yield bytes(buffer[:size])


def _decode_with_bz2(stream: bytes) -> Iterator[bytes]:
    decoder = bz2.BZ2Decompressor()
    while not decoder.eof:
        try:
            piece = decoder.decompress(stream, PIECE_BYTES)
        except OSError as error:
            raise DamagedInput(_INVALID) from error
        if piece:
            yield piece
        elif not decoder.eof:
            raise DamagedInput(_INCOMPLETE)
        stream = b""
