"""Temporary files through which the worker that decompresses a large input passes chunks of it to
other workers.

One worker writes a file, and another reads and deletes it. It is never synced. A file is a series
of frames, each of which has three parts:

* a header of 3 x 8 bytes: the size of the index, the size of the data, and the CRC32C of both;
* the index, a msgpack list of `Block`s, in which the length of the data replaces the data;
* the data of these blocks.

The index of the last frame is instead a map with the chunk's `input_bytes` and `is_last`.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kernels.checksum import crc32c
from engine.mapreduce.inputs.blocks import Block, Document
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES
from engine.storage.files import unlink_if_exists, write_all

PREFIX = "chunk-"
"""Prefix of the names of the temporary files through which one worker passes decompressed input to
another."""
_HEADER = struct.Struct("<QQQ")


def write_blocks(fd: int, blocks: Iterable[Block]) -> None:
    """Write blocks of records to the temporary file `fd`, from which another worker reads them with
    `take_blocks`. Consecutive small blocks are written together, under one header and checksum."""
    index: list[tuple[Any, ...]] = []
    parts: list[bytes] = []
    size = 0
    for document, data, *place in blocks:
        if index and size + len(data) > PIECE_BYTES:
            _write_frame(fd, index, b"".join(parts))
            index, parts, size = [], [], 0
        index.append((document, len(data), *place))
        parts.append(data)
        size += len(data)
    if index:
        _write_frame(fd, index, b"".join(parts))


def write_end(fd: int, input_bytes: int, is_last: bool) -> None:
    """Finish a file that `write_blocks` has written, with a final entry that marks it as complete.

    `input_bytes` says how many bytes of the input file its blocks come from. `is_last` is True if
    the input file ends with these blocks.
    """
    _write_frame(fd, {"input_bytes": input_bytes, "is_last": is_last}, b"")


def _write_frame(fd: int, index: Any, data: bytes) -> None:
    packed = msgpack.packb(index, unicode_errors="surrogatepass")
    write_all(fd, _HEADER.pack(len(packed), len(data), crc32c(data, crc32c(packed))) + packed)
    write_all(fd, data)


def take_blocks(path: str) -> Iterator[Block | tuple[int, bool]]:
    """Read and delete a file that `write_blocks` and `write_end` have written. Yield its blocks of
    records, and finally the arguments of `write_end` as a tuple (input_bytes, is_last).

    If the file is missing or damaged, the iteration ends early, without that tuple.
    """
    try:
        file = open(path, "rb", buffering=0)
    except FileNotFoundError:
        return
    with file:
        unlink_if_exists(path)
        left = os.fstat(file.fileno()).st_size
        while (left := left - _HEADER.size) >= 0:
            index_bytes, data_bytes, checksum = _HEADER.unpack(file.read(_HEADER.size))
            if (left := left - index_bytes - data_bytes) < 0:
                return
            packed, data = file.read(index_bytes), file.read(data_bytes)
            if not packed or crc32c(data, crc32c(packed)) != checksum:
                return
            index = msgpack.unpackb(packed, use_list=False, unicode_errors="surrogatepass")
            if isinstance(index, dict):
                yield index["input_bytes"], index["is_last"]
                return
            end = 0
            for document, size, *place in index:
                yield Block(Document(*document), data[end : (end := end + size)], *place)


def remove_all(scratch: str) -> None:
    """Delete from the directory `scratch` all files through which workers pass decompressed input
    to each other, such as those that a killed job has left."""
    for name in os.listdir(scratch):
        if name.startswith(PREFIX):
            unlink_if_exists(os.path.join(scratch, name))
