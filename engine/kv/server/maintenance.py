"""Maintenance requests of operators: take and fetch snapshots, hash all keys, and restart."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING, Protocol

from engine import __version__
from engine.kv import messages
from engine.replica.client_messages import AdminReply, PrepareRestart, Restart
from engine.sansio import SECOND, Link, Nanos
from engine.transfer import WINDOW_BYTES

if TYPE_CHECKING:
    from engine.kv.server.replicated_store import ReplicatedStore
    from engine.kv.server.restart import RestartHandler
    from engine.replica.request_handler import Replica

CHUNK_BYTES = 1 << 18
STREAM_TIMEOUT: Nanos = 30 * SECOND
"""Time without a fetch request after which a snapshot that is streamed to a client is abandoned, so
that other snapshots can be taken."""
NOT_RESTARTABLE = "it was not started by `engine kv serve`"


class Owner(Protocol):
    """Part of the request handler that `Maintenance` uses."""

    replica: Replica
    store: ReplicatedStore


class SnapshotStream:
    """Snapshot that is encoded while one client fetches it, because the disk has no space for a
    file. Only the last `WINDOW_BYTES` are kept, so that the client can request lost chunks again.
    """

    def __init__(self, link: Link, last: int, parts: Iterator[bytes], now: Nanos) -> None:
        self.link, self.last, self.used_at = link, last, now
        self._parts, self._kept, self._offset = parts, bytearray(), 0
        self.has_ended = False

    def read(self, offset: int) -> bytes:
        """Return `CHUNK_BYTES` of the snapshot at `offset`, or fewer at its end. Return b"" for an
        offset that is too far from the earlier ones."""
        kept, start = self._kept, offset - self._offset
        if not 0 <= start <= len(kept) + WINDOW_BYTES:
            return b""
        while len(kept) < start + CHUNK_BYTES and (part := next(self._parts, b"")):
            kept += part
        data, self.has_ended = bytes(kept[start : start + CHUNK_BYTES]), start == len(kept)
        dropped = max(0, min(start, len(kept)) - WINDOW_BYTES)
        del kept[:dropped]
        self._offset += dropped
        return data


class Maintenance:
    """Handles operators' requests for snapshots, hashes and restarts; call `pop_answers` once in
    each loop iteration.

    Long work is done in steps, and once for all requests that were waiting when it began. Clients
    repeat a request under the same number while they wait.
    """

    def __init__(self, handler: Owner) -> None:
        self._handler = handler
        self._snapshot_requests: dict[Link, int] = {}
        """Request numbers of the clients that wait for the next snapshot."""
        self._current_requests: dict[Link, int] = {}
        """Request numbers of the clients that wait for the snapshot in progress."""
        self._snapshot_in_progress: tuple[int, int, int] | None = None
        """The requested snapshot that is being written, or None: the index of its last entry, its
        revision, and the count of failed snapshots at its start, which reveals a later failure."""
        self._space_failures = 0
        """Count of snapshots that had failed for lack of disk space when the oldest waiting request
        arrived. If the count rises, the snapshot is streamed instead."""
        self._stream: SnapshotStream | None = None
        self._fetches: deque[tuple[Link, messages.FetchSnapshot]] = deque()
        """Requests for chunks. Each iteration answers one, so that clients do not wait for many."""
        self._hash_requests: dict[Link, int] = {}
        self._hash_steps: Iterator[int] | None = None
        self._hash_result = (0, 0)
        self._last_responses: dict[Link, messages.SnapshotTaken | messages.Hash] = {}
        """Last response to each client; it is sent again if the client repeats its request."""
        self._ready: list[tuple[Link, object]] = []
        self.is_idle = True
        """True if `pop_answers` would do nothing."""
        self.restarts: RestartHandler | None = None
        """Set if the process can restart itself."""

    @property
    def busy(self) -> bool:
        """Return whether `pop_answers` has work to continue right now: a requested hash of all
        keys, or chunks of a snapshot."""
        return bool(self._hash_requests or self._fetches)

    def handle_request(self, link: Link, request: object) -> None:
        """Handle a message of an operator."""
        self.is_idle = False
        if type(request) is messages.FetchSnapshot:
            self._fetches.append((link, request))
        elif isinstance(request, (PrepareRestart, Restart)):
            if self.restarts is None:
                self._ready.append((link, AdminReply(request.number, NOT_RESTARTABLE, 0)))
            elif (reply := self.restarts.handle_request(link, request)) is not None:
                self._ready.append((link, reply))
        elif isinstance(request, (messages.TakeSnapshot, messages.GetHash)):
            last_response = self._last_responses.get(link)
            if last_response is not None and last_response.number == request.number:
                self._ready.append((link, last_response))
            elif type(request) is messages.GetHash:
                self._hash_requests.setdefault(link, request.number)
            elif self._current_requests.get(link) != request.number:
                if not self._snapshot_requests and not self._current_requests:
                    self._space_failures = self._handler.replica.taker.space_failures
                self._snapshot_requests[link] = request.number
                self._end_stream(link)

    def _read_chunk(self, link: Link, request: messages.FetchSnapshot) -> bytes:
        replica, stream = self._handler.replica, self._stream
        if not request.last:  # a probe
            return b""
        if stream is None or (stream.link, stream.last) != (link, request.last):
            return replica.read_snapshot_chunk(request.last, request.offset, CHUNK_BYTES)
        data, stream.used_at = stream.read(request.offset), replica.environment.now()
        if stream.has_ended:
            self._end_stream(link)
        return data

    def _end_stream(self, link: Link) -> None:
        if self._stream is not None and self._stream.link == link:
            self._stream = None
            self._handler.replica.taker.end_stream()

    def on_disconnect(self, link: Link) -> None:
        """Drop the requests of a client that has disconnected."""
        self._end_stream(link)
        self._snapshot_requests.pop(link, None)
        self._current_requests.pop(link, None)
        self._hash_requests.pop(link, None)
        self._last_responses.pop(link, None)
        if not self._hash_requests:
            self._hash_steps = None
        if self.restarts is not None:
            self.restarts.on_disconnect(link)

    def figures(self) -> dict[str, int]:
        """Return the status values that `engine kv upgrade` reads: the release, and the state of a
        restart."""
        restarts = {} if self.restarts is None else self.restarts.figures()
        return {messages.VERSION_PREFIX + __version__: 1, **restarts}

    def pop_answers(self) -> list[tuple[Link, object]]:
        """Continue the work in progress and return the responses that are ready."""
        if self._fetches:
            link, request = self._fetches.popleft()
            chunk = messages.SnapshotChunk(request.number, self._read_chunk(link, request))
            self._ready.append((link, chunk))
        stream = self._stream
        if stream and self._handler.replica.environment.now() > stream.used_at + STREAM_TIMEOUT:
            self._end_stream(stream.link)
        if self._snapshot_in_progress is not None or self._snapshot_requests:
            self._step_snapshot()
        if self._hash_requests:
            self._step_hash()
        has_snapshot = self._snapshot_in_progress or self._snapshot_requests or self._stream
        self.is_idle = not (has_snapshot or self.busy)
        ready, self._ready = self._ready, []
        return ready

    def _answer(self, link: Link, answer: messages.SnapshotTaken | messages.Hash) -> None:
        self._last_responses[link] = answer
        self._ready.append((link, answer))

    def _step_snapshot(self) -> None:
        replica = self._handler.replica
        snapshots = replica.raft.snapshots.retained
        newest_index = snapshots[0].last if snapshots else 0
        if self._snapshot_in_progress is not None:
            index, revision, aborted = self._snapshot_in_progress
            if newest_index < index and replica.taker.failures == aborted:
                return  # the snapshot is not complete
            requests, self._current_requests = self._current_requests, {}
            self._snapshot_in_progress = None
            if newest_index != index:  # the snapshot failed
                self._snapshot_requests = requests | self._snapshot_requests
                return
            self._answer_snapshot(requests, revision)
        elif snapshots and newest_index == replica.applied_index:
            # The newest snapshot is current. A new one would replace its file while a client reads
            # it.
            requests, self._snapshot_requests = self._snapshot_requests, {}
            self._answer_snapshot(requests, self._handler.store.revision)
        elif replica.taker.space_failures > self._space_failures:
            self._start_stream()
        elif replica.taker.take_now():
            revision = self._handler.store.revision
            self._snapshot_in_progress = replica.applied_index, revision, replica.taker.failures
            self._current_requests, self._snapshot_requests = self._snapshot_requests, {}

    def _start_stream(self) -> None:
        """Answer the oldest request for a snapshot with a `SnapshotStream`, which needs no disk
        space. The other requests keep waiting."""
        replica = self._handler.replica
        if (started := replica.taker.stream()) is not None:
            (last, term, parts), link = started, next(iter(self._snapshot_requests))
            self._stream = SnapshotStream(link, last, parts, replica.environment.now())
            number, revision = self._snapshot_requests.pop(link), self._handler.store.revision
            self._answer(link, messages.SnapshotTaken(number, last, term, 0, revision))

    def _answer_snapshot(self, requests: dict[Link, int], revision: int) -> None:
        """Answer requests with the newest snapshot, which is at this revision."""
        newest = self._handler.replica.raft.snapshots.retained[0]
        found = newest.last, newest.term, newest.size
        for link, number in requests.items():
            self._answer(link, messages.SnapshotTaken(number, *found, revision))

    def _step_hash(self) -> None:
        if self._hash_steps is None:
            store = self._handler.store
            self._hash_steps = store.state_hash()
            self._hash_result = store.revision, 0
        value = next(self._hash_steps, None)
        if value is not None:
            self._hash_result = self._hash_result[0], value
            return
        self._hash_steps = None
        link = next(iter(self._hash_requests))
        self._answer(link, messages.Hash(self._hash_requests.pop(link), *self._hash_result))
