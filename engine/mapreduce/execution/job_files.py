"""Flushes the files that a job has left open in a worker, before its work counts as done.

An ordinary program flushes its open files when it exits. A worker is killed or exits without
cleanup, so their buffered data would be lost.
"""

from __future__ import annotations

import gc
import io
from contextlib import suppress

from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:  # built-in jobs start faster without this import
    from engine.runtime.workers.descriptors import Descriptor


class _JobFiles:
    """Finds and flushes the files that this process has opened for writing since this object was
    created."""

    def __init__(self) -> None:
        from weakref import WeakSet

        self._inherited = _written_descriptors()
        self._streams: WeakSet[io.IOBase] = WeakSet()
        self._searched: tuple[set[Descriptor], int] = (set(), 0)
        """The open descriptors and the number of open file objects after the last search. While
        both stay the same, no new search is needed."""

    def flush(self) -> None:
        descriptors = _written_descriptors() - self._inherited
        # The number of streams shows a file that was closed and opened again.
        if descriptors and (descriptors, len(self._open_streams())) != self._searched:
            self._search({descriptor.number for descriptor in descriptors})
            self._searched = descriptors, len(self._open_streams())
        for stream in self._open_streams():
            stream.flush()

    def _search(self, numbers: set[int]) -> None:
        """Find the Python file objects that have these descriptors, by scanning the objects of the
        garbage collector.

        Objects from before the last `gc.freeze` are not scanned, so a forked worker does not touch
        the memory that it shares with its parent.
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
    """Start to track files: those that this worker opens for writing from now on belong to the job,
    and `flush_job_files` flushes them."""
    global _files
    _files = _JobFiles()


def flush_job_files() -> None:
    """Write the buffers of the job's files; does nothing outside of a worker. Raises OSError."""
    if _files is not None:
        _files.flush()
