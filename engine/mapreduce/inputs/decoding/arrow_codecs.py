"""Decompression with the codecs of pyarrow: lz4, Brotli, and Hadoop's variants of Snappy and lz4.

A file in one of Hadoop's variants is a series of blocks. A block starts with its decompressed size,
followed by compressed chunks that each start with their own size. All sizes have four bytes, and
there are no checksums.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator

import pyarrow as pa

from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, DamagedInput, Source
from engine.mapreduce.inputs.file_types import HADOOP_CHUNK_MAX, HADOOP_LZ4, HADOOP_SNAPPY

_LZ4_HEADER = b"\x04\x22\x4d\x18\x60\x70\x73"
"""Header of an lz4 frame with independent blocks of up to 4 MiB and no checksums. Hadoop stores lz4
data without such a header, so this one is put before it to let pyarrow decode it."""


def decompress_with_arrow(source: Source, name: str, beat: Callable[[], None]) -> Iterator[bytes]:
    """Yield the decompressed data of a file whose compression is `name`, using pyarrow's codecs.
    Raises DamagedInput."""
    if name in (HADOOP_SNAPPY, HADOOP_LZ4):
        return _read_blocks(source, name, beat)
    return _read_stream(source, name, beat)


class _SourceFile(io.RawIOBase):
    """File-like wrapper that lets pyarrow read a `Source`. `is_reading` stays True if the source
    raises an exception. The caller can thus distinguish the source's errors from those of the
    decoder."""

    def __init__(self, source: Source) -> None:
        self._source, self.is_reading = source, False

    def readable(self) -> bool:
        return True

    def read(self, size: int = PIECE_BYTES, /) -> bytes:
        self.is_reading = True
        data = self._source.read(size)
        self.is_reading = False
        return data


def _read_stream(source: Source, codec: str, beat: Callable[[], None]) -> Iterator[bytes]:
    file = _SourceFile(source)
    try:
        with pa.CompressedInputStream(pa.PythonFile(file, "r"), codec) as stream:
            while piece := stream.read(PIECE_BYTES):
                beat()
                yield piece
    except OSError as error:
        if file.is_reading:
            raise
        raise DamagedInput(str(error).rstrip(". ")) from error


def _read_blocks(source: Source, name: str, beat: Callable[[], None]) -> Iterator[bytes]:
    def take(size: int) -> bytes:
        if len(data := source.read(size)) < size:
            raise DamagedInput(f"the {name} data ends too early")
        return data

    while source.available() or source.fill(1):
        left = int.from_bytes(take(4))
        while left > 0:
            if not 0 < (size := int.from_bytes(take(4))) <= HADOOP_CHUNK_MAX:
                raise DamagedInput(f"a chunk has {size:,} bytes, not 1 to {HADOOP_CHUNK_MAX:,}")
            decode = _decode_snappy if name == HADOOP_SNAPPY else _decode_lz4
            for piece in decode(take(size), beat):
                left -= len(piece)
                yield piece
        if left:
            raise DamagedInput("a block is longer than its header states")


def _decode_lz4(chunk: bytes, beat: Callable[[], None]) -> Iterator[bytes]:
    """Decompress one chunk of Hadoop's lz4. The chunk is wrapped in an lz4 frame first, because
    pyarrow can decode a bare chunk only if it is given the decompressed size."""
    frame = _LZ4_HEADER + len(chunk).to_bytes(4, "little") + chunk + bytes(4)
    return _read_stream(Source(frame), "lz4", beat)


def _decode_snappy(chunk: bytes, beat: Callable[[], None]) -> Iterator[bytes]:
    size = 0
    for number, byte in enumerate(chunk[:4]):  # the decoded size, seven bits at a time
        size |= (byte & 0x7F) << 7 * number
        if byte < 0x80:
            break
    if size > HADOOP_CHUNK_MAX:
        raise DamagedInput(f"a chunk decodes to {size:,} bytes, not up to {HADOOP_CHUNK_MAX:,}")
    try:
        piece: bytes = pa.decompress(chunk, size, "snappy", asbytes=True)
    except (OSError, pa.ArrowInvalid) as error:
        raise DamagedInput(str(error).rstrip(". ")) from error
    beat()
    yield piece
