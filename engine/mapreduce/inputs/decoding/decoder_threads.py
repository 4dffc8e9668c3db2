"""`DecoderThreads`: decodes the next blocks of a compressed file while the caller reads earlier
ones.

The threads do no I/O. The caller's thread reads the file sequentially, so the file need not be
seekable. Data and errors arrive in the same order with any number of threads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from concurrent.futures import ThreadPoolExecutor
    from queue import SimpleQueue
    from typing import Protocol

    class Item(Protocol):
        """A part of a compressed file that can be decoded by itself."""

        @property
        def memory(self) -> int:
            """Return how many bytes of memory decoding this item takes until its output is read, or
            0 if it has nothing to decode."""

        @property
        def stored_bytes(self) -> int:
            """Return how many bytes of the compressed file this item holds."""

    _Results = SimpleQueue[bytes | Exception | None]
    """Queue from a decoding thread to the caller. It carries the decompressed pieces of one block,
    and then an exception, or None for success."""

NOT_AHEAD = 1 << 62
"""Value of `Item.memory` for a block that must not be decoded ahead in a thread. The caller has to
decode it before the next block can be read from the file."""
MEMORY_SHARE = 3
"""Each decoding thread may use a worker's memory budget, divided by this number. The planner leaves
that much memory free."""
_ITEMS_PER_THREAD = 2
_ITEMS_MAX = 256
"""Maximum number of parts of a compressed file that are read ahead of the caller, including those
that have nothing to decode."""
_BEAT_SECONDS = 0.2


class DecoderThreads:
    """Thread pool that decompresses the blocks of a bzip2 or xz file ahead of the reader. `memory`
    is the worker's memory budget in bytes. The threads start on first use."""

    def __init__(self, memory: int = 0, beat: Callable[[], None] = lambda: None) -> None:
        self.count = 1
        """Number of threads to use, which the owner may change at any time. With 1, no thread is
        used, and the caller decodes each block itself."""
        self.bytes_ahead = 0
        """Bytes of the compressed file that were read ahead, for blocks after the one that the
        caller is reading."""
        self._thread_bytes = memory // MEMORY_SHARE
        self._beat = beat
        self._pool: ThreadPoolExecutor | None = None
        self._pool_size = 0

    @property
    def item_bytes_max(self) -> int:
        """Return the most memory that decoding one compressed block in a thread may need. It is
        half of the budget of all threads together, so that two blocks always fit, or 0 if no
        threads are used."""
        return self.count * self._thread_bytes // 2 if self.count > 1 else 0

    def decode[AnyItem: Item](
        self, items: Iterator[AnyItem], decode_item: Callable[[AnyItem], Iterator[bytes]]
    ) -> Iterator[tuple[AnyItem, Iterator[bytes]]]:
        """Yield each item in order, with an iterator over its output from `decode_item`. Threads
        decode the following items meanwhile.

        The caller must read one item's output before it requests the next item.
        """
        ahead: deque[tuple[AnyItem, Iterator[bytes]]] = deque()
        memories: deque[int] = deque()
        stored_bytes = 0

        def take() -> tuple[AnyItem, Iterator[bytes]]:
            nonlocal stored_bytes
            self.bytes_ahead = stored_bytes = stored_bytes - ahead[0][0].stored_bytes
            memories.popleft()
            return ahead.popleft()

        try:
            for item in items:
                memory, stored_bytes = item.memory, stored_bytes + item.stored_bytes
                while ahead and not self._has_room([*memories, memory]):
                    yield take()
                is_too_large, pieces = memory > self.item_bytes_max, decode_item(item)
                ahead.append((item, pieces if is_too_large or not memory else self._start(pieces)))
                memories.append(memory)
                while ahead and (is_too_large or not memories[0]):
                    yield take()
        except Exception:  # an error of `items` comes after the data that precedes it
            while ahead:
                yield take()
            raise
        while ahead:
            yield take()

    def _has_room(self, memories: list[int]) -> bool:
        return (
            sum(memories) <= self.count * self._thread_bytes
            and len(memories) - memories.count(0) <= self.count * _ITEMS_PER_THREAD
            and len(memories) <= _ITEMS_MAX
        )

    def _start(self, pieces: Iterator[bytes]) -> Iterator[bytes]:
        """Run the iterator `pieces` in a thread, and return an iterator over its results as they
        arrive."""
        from concurrent.futures import ThreadPoolExecutor
        from queue import SimpleQueue

        if self._pool is None or self._pool_size != self.count:
            self._stop_pool()
            self._pool, self._pool_size = ThreadPoolExecutor(self.count, "decoder"), self.count
        results: _Results = SimpleQueue()
        self._pool.submit(_produce, pieces, results)
        return self._receive(results)

    def _receive(self, results: _Results) -> Iterator[bytes]:
        from queue import Empty

        while True:
            try:
                result = results.get(timeout=_BEAT_SECONDS)
            except Empty:
                self._beat()
                continue
            if result is None:
                return
            if isinstance(result, Exception):
                raise result
            yield result

    def close(self) -> None:
        """Let the threads exit once their current blocks are done. This does not wait for them, so
        it is also safe in a forked process."""
        self.bytes_ahead = 0
        self._stop_pool()

    def _stop_pool(self) -> None:
        if self._pool is not None:
            self._pool.shutdown(wait=False)
            self._pool = None


def _produce(pieces: Iterator[bytes], results: _Results) -> None:
    try:
        for piece in pieces:
            results.put(piece)
    except Exception as error:
        results.put(error)
    else:
        results.put(None)
