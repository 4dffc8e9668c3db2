"""Reader of a text file that a command takes as input: a path or stdin, compressed or not, in any
encoding of Unicode."""

from __future__ import annotations

import io
import os
from codecs import BOM_UTF8
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from tempfile import SpooledTemporaryFile, gettempdir
from typing import BinaryIO, cast

from engine.bounded_input import blocks_of_lines, over_limit
from engine.closeable import Closeable
from engine.errors import JobFailed, RefusedError, UsageError
from engine.mapreduce.inputs.decoding.decompression import DamagedInput
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.decoding.unpacking import OpenInput, Unpacker
from engine.mapreduce.inputs.disk_reserve import DiskReserve
from engine.mapreduce.inputs.file_types import check_supported
from engine.mapreduce.inputs.input_files import HEAD_BYTES
from engine.text_decoding import decode_text, undecodable
from engine_cmd.flags import standard_input

BYTES_MAX = 128 << 20
"""Maximum size of one line, or of a file that is read whole. The store's largest value fits,
however it is escaped."""
_IN_MEMORY_BYTES = 1 << 20


class TextFile(Closeable):
    """A text file that can be read several times, even if it is a pipe: a pipe is copied into a
    temporary file while it is read.

    `path` is `-` for stdin. Raises UsageError for unreadable input, RefusedError beyond a size
    limit, and EngineError for damaged compressed data.
    """

    def __init__(self, path: str) -> None:
        self.name = "stdin" if path == "-" else path
        self._files = ExitStack()
        try:
            file = standard_input() if path == "-" else self._files.enter_context(open(path, "rb"))
        except OSError as error:
            raise self._unreadable(error) from None
        self._file: BinaryIO = file
        self._pipe: io.BufferedReader | None = None
        """The pipe that is being read; None for a regular file, and once all of the pipe has been
        copied into `_file`."""
        self._reserve: DiskReserve | None = None
        if path == "-" or not os.path.isfile(path):
            self._pipe = file
            spool = SpooledTemporaryFile(_IN_MEMORY_BYTES)
            self._file = cast(BinaryIO, self._files.enter_context(spool))

    def _unreadable(self, error: OSError) -> UsageError:
        return UsageError(f"{self.name} cannot be read: {error.strerror}.")

    def _pieces(self) -> Iterator[bytes]:
        self._file.seek(0)
        yield from iter(partial(self._file.read, PIECE_BYTES), b"")
        while self._pipe is not None and (piece := self._pipe.read1(PIECE_BYTES)):
            self._copy(piece)
            yield piece
        self._pipe = None

    def _copy(self, piece: bytes) -> None:
        try:
            self._file.write(piece)
            self._file.flush()
            if (size := self._file.tell()) > _IN_MEMORY_BYTES:
                self._reserve = self._reserve or DiskReserve(gettempdir(), self.name, "TMPDIR")
                self._reserve.check(size)
        except JobFailed as error:
            raise UsageError(str(error)) from None
        except OSError as error:
            raise UsageError(
                f"{self.name} cannot be copied into a temporary file ({error.strerror}): set "
                "TMPDIR to a folder with enough space, or name a regular file."
            ) from None

    def _whole_file(self) -> BinaryIO:
        """Return a seekable file with the whole input, as reading a zip file requires. A pipe is
        first read to its end."""
        if self._pipe is not None:
            deque(self._pieces(), 0)
        return self._file

    def lines(self) -> Iterator[str]:
        """Yield the lines from the beginning, without line ends and byte-order marks."""
        count = 0
        for block in blocks_of_lines(self._unpacked(), BYTES_MAX, self.name, RefusedError):
            data = b"".join(block).removeprefix(BOM_UTF8)
            if not data.isascii():  # files that were joined have several marks
                data = data.replace(b"\n" + BOM_UTF8, b"\n")
            lines = data.splitlines()
            try:
                yield from map(bytes.decode, lines)
            except UnicodeDecodeError as error:
                raise undecodable(
                    self.name, count + lines.index(error.object) + 1, "utf-8"
                ) from None
            count += len(lines)

    def read(self) -> str:
        """Return the whole text."""
        data = bytearray()
        for piece in self._unpacked():
            data += piece
            if len(data) > BYTES_MAX:
                raise RefusedError(f"{over_limit(self.name, None, BYTES_MAX)}.")
        return decode_text(bytes(data), self.name)

    def _unpacked(self) -> Iterator[bytes]:
        """Yield the decompressed bytes from the beginning."""
        unpacker = Unpacker(None, lambda: None)
        opened = OpenInput(self.name, "", Source(b"", self._pieces()), self._whole_file)
        try:
            for found in unpacker.unpack(opened):
                if found.member:
                    raise UsageError(f"{self.name} is an archive; unpack it and give one file.")
                check_supported(self.name, found.source.peek(HEAD_BYTES))
                yield from found.source
        except DamagedInput as error:
            raise unpacker.damaged(self.name, error) from error
        except OSError as error:
            raise self._unreadable(error) from None

    def close(self) -> None:
        with suppress(OSError):  # a copy that could not be written cannot be flushed either
            self._files.close()
