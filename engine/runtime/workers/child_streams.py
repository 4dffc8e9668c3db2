"""Forwarding of the output of child processes to the program's `sys.stdout` and `sys.stderr`.

In a notebook, or under `contextlib.redirect_stdout`, these streams are not files that a child could
inherit. The children then write to pipes, which the program copies to the streams.
"""

from __future__ import annotations

import codecs
import io
import os
import sys
from contextlib import suppress
from typing import Any


def is_file(stream: Any) -> bool:
    """Return whether a stream is an ordinary text file with a descriptor, and not a substitute such
    as a notebook's stdout."""
    with suppress(OSError, ValueError):
        return isinstance(stream, io.TextIOWrapper) and stream.fileno() >= 0
    return False


class ChildStreams:
    """The stdout and stderr to give to child processes, as the pair `descriptors`.

    Where the program's own stream is not a file, the children get a pipe. Call `relay` whenever one
    of the descriptors in `readers` is readable.
    """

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
        """Copy what the children have written to the pipes into the program's streams, without
        blocking."""
        for reader, (stream, decoder, _) in self.readers.items():
            with suppress(BlockingIOError, ValueError):  # nothing yet, or a closed stream
                stream.write(decoder.decode(os.read(reader, 1 << 20)))

    def close(self) -> None:
        """Relay the children's remaining output, and close the pipes."""
        self.relay()
        for reader, (_, _, writer) in self.readers.items():
            os.close(reader)
            os.close(writer)
