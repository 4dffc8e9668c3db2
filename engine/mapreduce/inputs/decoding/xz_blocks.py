"""Reads xz one block at a time, so that several threads can decode one file.

A stream is a header, blocks, an index of their sizes, and a footer. The data of a block is a series
of LZMA2 chunks that state their sizes, so its end is found without decoding or seeking. Each block
is decoded as a stream of its own, and the index is compared with the blocks that were found.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from zlib import crc32

from engine.mapreduce.inputs.decoding.decoder_threads import NOT_AHEAD, DecoderThreads
from engine.mapreduce.inputs.decoding.source import DamagedInput, Source

_MAGIC, _FOOTER_MAGIC = b"\xfd7zXZ\0", b"YZ"
_HEADER_BYTES = 12
_FLAGS = slice(6, 8)
"""Position of the flags in the header of an xz stream. They say which kind of checksum its blocks
have."""
_HAS_SIZES = 0xC0
"""The bits in the flags of a block's header which say that the header states the block's compressed
or uncompressed size."""
_END_OF_CHUNKS, _STORED_MAX, _COMPRESSED_MIN, _WITH_PROPERTIES_MIN = 0, 2, 0x80, 0xC0
"""Boundaries for the control byte that begins an LZMA2 chunk: 0 ends the block, 1 and 2 mark stored
data, and from 0x80 on the data is compressed. From 0xC0 on, the chunk also has new properties."""
_PIECE_MEMORY = 128
"""Estimated memory overhead of one `bytes` object, beyond its data."""
_INCOMPLETE = "the xz data ends too early"


class _Block:
    """One block of an xz file, which is read from `source` on demand. `header` is the header of the
    stream that contains it."""

    def __init__(self, source: Source, header: bytes) -> None:
        self._source, self._header = source, header
        self._decoded_bytes = 0
        self.record = b""
        """The block's entry in the stream's index. It is set when all pieces have been read."""
        self.pieces = self._read()
        """Iterator over the bytes of a complete xz stream that contains only this block."""
        self.memory, self.stored_bytes = NOT_AHEAD, 0

    def read_ahead(self, limit: int) -> None:
        """Read the whole compressed block into memory, so that a thread can decode it, and set
        `memory` to the number of bytes that the decoding needs. If that number would exceed
        `limit`, stop reading early, and leave `memory` unchanged."""
        held: list[bytes] = []
        rest, size = self.pieces, 0
        try:
            for piece in rest:
                held.append(piece)
                size += len(piece) + 2 * _PIECE_MEMORY
                # The decoder's dictionary may have a copy of all its output.
                if (memory := size + 2 * self._decoded_bytes) > limit:
                    break
            else:
                self.memory, self.stored_bytes = memory, size
        except Exception as error:
            rest = _failing(error)
        self.pieces = chain(held, rest)

    def _read(self) -> Iterator[bytes]:
        yield self._header
        first = _take(self._source, 1)
        yield first + _take(self._source, 4 * first[0] + 3)
        size = 4 * first[0] + 4
        for chunk in self._read_chunks():
            size += len(chunk)
            yield chunk
        check = self._header[_FLAGS][1] & 0x0F
        check_bytes = 4 << (check - 1) // 3 if check else 0
        self.record = _varint(size + check_bytes) + _varint(self._decoded_bytes)
        ending = _take(self._source, -size % 4 + check_bytes)
        yield ending + _stream_end(self._header, 1, self.record)

    def _read_chunks(self) -> Iterator[bytes]:
        source = self._source
        while (kind := _take(source, 1)[0]) != _END_OF_CHUNKS:
            if _STORED_MAX < kind < _COMPRESSED_MIN:
                raise DamagedInput("the xz data is not valid")
            if kind <= _STORED_MAX:
                sizes = _take(source, 2)
                decoded = stored = int.from_bytes(sizes) + 1
            else:
                sizes = _take(source, 5 if kind >= _WITH_PROPERTIES_MIN else 4)
                decoded = ((kind & 0x1F) << 16) + int.from_bytes(sizes[:2]) + 1
                stored = int.from_bytes(sizes[2:4]) + 1
            self._decoded_bytes += decoded
            # Of a chunk that is cut off, the beginning can still be decoded.
            yield bytes([kind]) + sizes + source.read(stored)
        yield bytes([_END_OF_CHUNKS])


def read_xz(
    source: Source,
    decode: Callable[[Source], Iterator[bytes]],
    threads: DecoderThreads,
    beat: Callable[[], None],
) -> Iterator[bytes]:
    """Yield the decompressed data of the xz streams at the beginning of `source`. Raises
    DamagedInput.

    Each block is wrapped in a stream of its own, and passed to `decode`, which must yield its data.
    """
    blocks = threads.decode(_cut(source, threads), lambda block: decode(Source(b"", block.pieces)))
    for _, pieces in blocks:
        for piece in pieces:
            beat()
            yield piece


def _cut(source: Source, threads: DecoderThreads) -> Iterator[_Block]:
    """Yield the blocks of consecutive xz streams, and verify the index of each stream. A block may
    still have to read its data from `source` (its `memory` is then `NOT_AHEAD`). The caller must
    decode such a block before it requests the next."""
    is_first = True
    while source.skip_padding() and source.peek(len(_MAGIC)) == _MAGIC:
        header, count, records = _take(source, _HEADER_BYTES), 0, bytearray()
        if header != _MAGIC + header[_FLAGS] + _crc(header[_FLAGS]):
            raise DamagedInput("the header of an xz stream is not valid")
        while len(start := source.peek(2)) == 2 and start[0]:  # the index begins with a zero
            block = _Block(source, header)
            # A compressor that does not state the sizes usually writes a single block.
            if not is_first or start[1] & _HAS_SIZES:
                block.read_ahead(threads.item_bytes_max)
            yield block
            is_first, count = False, count + 1
            records += block.record
        expected = _stream_end(header, count, bytes(records))
        if _take(source, len(expected)) != expected:
            raise DamagedInput("the index of an xz stream does not match its blocks")


def _stream_end(header: bytes, count: int, records: bytes) -> bytes:
    """Return the index and the footer with which an xz stream must end. `header` is the stream's
    header, `count` the number of its blocks, and `records` their encoded entries for the index.

    The format allows only one encoding, so the result can be compared with the file.
    """
    index = b"\0" + _varint(count) + records
    index += bytes(-len(index) % 4)
    fields = (len(index) // 4).to_bytes(4, "little") + header[_FLAGS]
    return index + _crc(index) + _crc(fields) + fields + _FOOTER_MAGIC


def _crc(data: bytes) -> bytes:
    return crc32(data).to_bytes(4, "little")


def _varint(number: int) -> bytes:
    data = bytearray()
    while number >= 0x80:
        data.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*data, number])


def _take(source: Source, size: int) -> bytes:
    if len(data := source.read(size)) < size:
        raise DamagedInput(_INCOMPLETE)
    return data


def _failing(error: Exception) -> Iterator[bytes]:
    """Return an iterator that raises `error` when its first item is requested."""
    yield from ()
    raise error
