"""Gives child processes the `sys.stdout` and `sys.stderr` of a program, even if these are no files.

In a notebook, or under `contextlib.redirect_stdout`, their output passes through the program.
"""

from __future__ import annotations

import codecs
import io
import os
import sys
from contextlib import suppress
from typing import Any


def is_file(stream: Any) -> bool:
    """Return whether a text stream writes to a descriptor, and does nothing else."""
    with suppress(OSError, ValueError):
        return isinstance(stream, io.TextIOWrapper) and stream.fileno() >= 0
    return False


class ChildStreams:
    """`descriptors` are for the children. Call `relay` when one of `readers` is readable."""

    def __init__(self) -> None:
        self.readers: dict[int, tuple[Any, codecs.IncrementalDecoder, int]] = {}
        self.descriptors = self._open(sys.stdout), self._open(sys.stderr)

    def _open(self, stream: Any) -> int:
        if stream is None:
            return -1  # its descriptor may be that of another file by now
        if is_file(stream):
            return int(stream.fileno())
        reader, writer = os.pipe()
        os.set_blocking(reader, False)
        encoding = getattr(sys.__stdout__, "encoding", "utf-8")
        self.readers[reader] = stream, codecs.getincrementaldecoder(encoding)("replace"), writer
        return writer

    def relay(self) -> None:
        """Write what the children have printed; never waits for them."""
        for reader, (stream, decoder, _) in self.readers.items():
            with suppress(BlockingIOError, ValueError):  # nothing yet, or a closed stream
                stream.write(decoder.decode(os.read(reader, 1 << 20)))

    def close(self) -> None:
        """Write the rest, and close the pipes."""
        self.relay()
        for reader, (_, _, writer) in self.readers.items():
            os.close(reader)
            os.close(writer)
