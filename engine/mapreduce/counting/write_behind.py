"""Writing that overlaps with the sort: on another core, and on the disk."""

from __future__ import annotations

import io
from threading import Thread

from engine.kernels.frequencies import Batch
from engine.runtime.system import start_writeback
from engine.static_typing import Any, Callable, Iterable

_SUBMITTED_BYTES = 1 << 20


class EagerFile(io.FileIO):
    """A new file that the disk begins to store while it is written, which shortens its sync."""

    def __init__(self, path: str) -> None:
        super().__init__(path, "wb")
        self._submitted = 0

    def write(self, data: Any, /) -> int:
        count, start = super().write(data), self._submitted
        self._submitted = self.tell() // _SUBMITTED_BYTES * _SUBMITTED_BYTES
        if self._submitted > start:
            start_writeback(self.fileno(), start, self._submitted - start)
        return count


def write_behind(write: Callable[[Batch], object], batches: Iterable[Batch]) -> None:
    """Write each batch in a thread while the next one is read. Raises what `write` raises."""
    errors: list[BaseException] = []

    def attempt(batch: Batch) -> None:
        try:
            write(batch)
        except BaseException as error:
            errors.append(error)

    thread = None
    try:
        for batch in batches:
            if thread:
                thread.join()
            if errors:
                break
            (thread := Thread(target=attempt, args=(batch,))).start()
    finally:
        if thread and thread.is_alive():
            thread.join()
    if errors:
        raise errors[0]
