"""Flushes the files that a job has left open in a worker, before its work counts as done.

A program writes such buffers when it exits. A worker is killed instead, or exits without cleanup.
"""

from __future__ import annotations

import gc
import io
from contextlib import suppress

from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:  # built-in jobs start faster without this import
    from engine.runtime.workers.descriptors import Descriptor


class _JobFiles:
    """The files that this process opens for writing after this object is created."""

    def __init__(self) -> None:
        from weakref import WeakSet

        self._inherited = _written_descriptors()
        self._streams: WeakSet[io.IOBase] = WeakSet()
        self._searched: tuple[set[Descriptor], int] = (set(), 0)
        """The descriptors and the number of open streams after the last search."""

    def flush(self) -> None:
        descriptors = _written_descriptors() - self._inherited
        # The number of streams shows a file that was closed and opened again.
        if descriptors and (descriptors, len(self._open_streams())) != self._searched:
            self._search({descriptor.number for descriptor in descriptors})
            self._searched = descriptors, len(self._open_streams())
        for stream in self._open_streams():
            stream.flush()

    def _search(self, numbers: set[int]) -> None:
        """Find the streams with these descriptors, among the objects since the last `gc.freeze`.

        So the search does not touch the memory that a copy shares with its program.
        """
        objects = gc.get_objects()
        kinds = {kind for kind in set(map(type, objects)) if _is_stream_type(kind)}
        for stream in (value for value in objects if type(value) in kinds):
            with suppress(Exception):  # it is closed or in memory; each library has its own error
                if stream.fileno() in numbers:
                    self._streams.add(stream)

    def _open_streams(self) -> list[io.IOBase]:
        streams = []
        for stream in self._streams:
            with suppress(ValueError):  # its buffer was detached
                if not stream.closed:
                    streams.append(stream)
        return streams


def _is_stream_type(kind: type) -> bool:
    return io.IOBase.__base__ in kind.__mro__  # compiled streams only have the compiled base


def _written_descriptors() -> set[Descriptor]:
    from engine.mapreduce.loading.written_files import is_engine_file
    from engine.runtime.workers.descriptors import list_descriptors

    written = (file for file in list_descriptors() if file.is_written_file)
    return {file for file in written if not is_engine_file(file.path)}


_files: _JobFiles | None = None


def watch_job_files() -> None:
    """Count the files that this worker opens from now on as those of its job."""
    global _files
    _files = _JobFiles()


def flush_job_files() -> None:
    """Write the buffers of the job's files; does nothing outside of a worker. Raises OSError."""
    if _files is not None:
        _files.flush()
