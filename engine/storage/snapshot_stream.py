"""Encoder that produces a snapshot file (see `engine.storage.snapshots`) as a stream of bytes,
without using the disk."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from engine.kernels.checksum import crc32c, new_digest
from engine.storage.snapshots import CHUNK, DIGEST_BYTES, TRAILER


def encode_file(header: bytes, config: bytes, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot file: the header with the configuration, each chunk, and the
    trailer. `header` comes from `snapshots.pack_header`."""
    digest, length = new_digest(), TRAILER.size
    for part in _parts(header, config, chunks):
        digest.update(part)
        length += len(part)
        yield part
    trailer = TRAILER.pack(0, 0, length, b"")[:-DIGEST_BYTES]
    digest.update(trailer)
    yield trailer + digest.digest()


def _parts(header: bytes, config: bytes, chunks: Iterable[bytes]) -> Iterator[bytes]:
    yield header + config
    crc = int.from_bytes(header[-4:], "little")
    for chunk in filter(None, chunks):
        crc = crc32c(chunk, crc)
        yield CHUNK.pack(len(chunk), crc) + chunk
