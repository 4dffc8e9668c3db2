"""Reader of a text file that a command takes as input: a path or stdin, compressed or not, in any
encoding of Unicode."""

from __future__ import annotations

import io
import os
import re
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from tempfile import SpooledTemporaryFile, gettempdir
from typing import IO, Any, BinaryIO, cast

from engine.bounded_input import over_limit
from engine.closeable import Closeable
from engine.errors import JobFailed, RefusedError, UsageError
from engine.mapreduce.inputs.decoding.decompression import DamagedInput
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.decoding.text_encodings import detect_encoding
from engine.mapreduce.inputs.decoding.unpacking import OpenInput, Unpacker
from engine.mapreduce.inputs.disk_reserve import DiskReserve
from engine.mapreduce.inputs.file_types import check_supported
from engine.mapreduce.inputs.input_files import HEAD_BYTES
from engine_cmd.flags import standard_input

CHARACTERS_MAX = 128 << 20
"""Maximum number of characters in one line, or in a file that is read whole. The store's largest
value fits, however it is escaped."""
_IN_MEMORY_BYTES = 1 << 20
_SPARE_BYTES = 33 << 20
"""Memory that must stay available while a very long line is read, since a ZeroMQ thread aborts the
process if it runs out.

It is tested by allocating a block of this size. The block must be this large, or `malloc` would
keep it for this thread after it is freed.
"""
_BLOCK_CHARACTERS = 1 << 16
_UNDECODED = re.compile("[\udc80-\udcff]")


class _SourceFile(io.RawIOBase):
    """Adapter that lets a `Source`, a stream of decompressed input, be read like a binary file."""

    def __init__(self, source: Source) -> None:
        self._source = source

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any, /) -> int:
        data = self._source.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)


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
        for block in self._blocks():
            yield from block.removesuffix("\n").split("\n")

    def read(self) -> str:
        """Return the whole text."""
        data, size = bytearray(), 0  # not a list, as in `_complete_long_line`
        for block in self._blocks():
            data += block.encode()
            if (size := size + len(block)) > CHARACTERS_MAX:
                raise self._too_long(self.name)
        return data.decode()

    def _blocks(self) -> Iterator[str]:
        """Yield the text from the beginning, in blocks of whole lines."""
        unpacker = Unpacker(None, lambda: None)
        opened = OpenInput(self.name, "", Source(b"", self._pieces()), self._whole_file)
        try:
            for found in unpacker.unpack(opened):
                if found.member:
                    raise UsageError(f"{self.name} is an archive; unpack it and give one file.")
                head = found.source.fill(HEAD_BYTES)[:HEAD_BYTES]
                check_supported(self.name, head)
                data = io.BufferedReader(_SourceFile(found.source))
                yield from self._decode(data, detect_encoding(head, ""))
        except DamagedInput as error:
            raise unpacker.damaged(self.name, error) from error
        except OSError as error:
            raise self._unreadable(error) from None

    def _decode(self, data: IO[bytes], encoding: str) -> Iterator[str]:
        text, number = io.TextIOWrapper(data, encoding, "surrogateescape"), 1
        try:
            while block := text.read(_BLOCK_CHARACTERS):
                if not block.endswith("\n"):
                    block += text.readline(_BLOCK_CHARACTERS)
                if not block.endswith("\n"):
                    block = self._complete_long_line(block, text, number)
                if not block.isascii():
                    if found := _UNDECODED.search(block):
                        number += block.count("\n", 0, found.start())
                        raise UsageError(
                            f"{self.name}, line {number}: not valid {encoding.upper()}; save the "
                            "file as UTF-8."
                        )
                    if "\ufeff" in block:  # files that were joined have several marks
                        block = re.sub("(?m)^\ufeff+", "", block)
                number += block.count("\n")
                yield block
        except UnicodeDecodeError:
            raise UsageError(
                f"{self.name} begins as {encoding.upper()}, but is cut off or continues in another "
                "encoding; save the file as UTF-8."
            ) from None

    def _complete_long_line(self, block: str, text: IO[str], number: int) -> str:
        """Read the rest of the unfinished last line of `block`, and return the completed block.
        `number` is the line number at which the block begins, for error messages."""
        # Between the reads of a full pipe, a list of parts would fragment the heap and double it.
        data = bytearray(block, "utf-8", "surrogatepass")
        size = len(block) - block.rfind("\n") - 1
        while not data.endswith(b"\n") and (part := text.readline(_BLOCK_CHARACTERS)):
            data += part.encode("utf-8", "surrogatepass")
            if size > _IN_MEMORY_BYTES:
                bytes(_SPARE_BYTES)  # raises MemoryError early
            if (size := size + len(part)) > CHARACTERS_MAX:
                number += block.count("\n")
                raise self._too_long(f"{self.name}, line {number}")
        return data.decode("utf-8", "surrogatepass")

    def _too_long(self, what: str) -> RefusedError:
        return RefusedError(f"{over_limit(what, None, CHARACTERS_MAX, 'characters')}.")

    def close(self) -> None:
        with suppress(OSError):  # a copy that could not be written cannot be flushed either
            self._files.close()
