"""Maintenance requests of operators: take and fetch snapshots, hash all keys, and restart."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Protocol

from engine import __version__
from engine.kv import messages
from engine.replica.client_messages import AdminReply, PrepareRestart, Restart
from engine.sansio import Link

if TYPE_CHECKING:
    from engine.kv.server.replicated_store import ReplicatedStore
    from engine.kv.server.restart import RestartHandler
    from engine.replica.request_handler import Replica

CHUNK_BYTES = 1 << 18
NOT_RESTARTABLE = "it was not started by `engine kv serve`"


class Owner(Protocol):
    """Part of the request handler that `Maintenance` uses."""

    replica: Replica
    store: ReplicatedStore


class Maintenance:
    """Handles maintenance requests; call `pop_answers` once in each loop iteration.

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
        """Last entry and revision of that snapshot, and the number of aborted snapshots before
        it."""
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
        """Return whether there is a step to do without waiting for anything."""
        return bool(self._hash_requests)

    def handle_request(self, link: Link, request: object) -> None:
        """Handle a message of an operator."""
        self.is_idle = False
        if type(request) is messages.FetchSnapshot:
            replica = self._handler.replica
            data = replica.read_snapshot_chunk(request.last, request.offset, CHUNK_BYTES)
            self._ready.append((link, messages.SnapshotChunk(request.number, data)))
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
                self._snapshot_requests[link] = request.number

    def on_disconnect(self, link: Link) -> None:
        """Drop the requests of a client that has disconnected."""
        self._snapshot_requests.pop(link, None)
        self._current_requests.pop(link, None)
        self._hash_requests.pop(link, None)
        self._last_responses.pop(link, None)
        if not self._hash_requests:
            self._hash_steps = None
        if self.restarts is not None:
            self.restarts.on_disconnect(link)

    def figures(self) -> dict[str, int]:
        """Return the figures of the status that an upgrade needs."""
        restarts = {} if self.restarts is None else self.restarts.figures()
        return {messages.VERSION_PREFIX + __version__: 1, **restarts}

    def pop_answers(self) -> list[tuple[Link, object]]:
        """Continue the work in progress and return the responses that are ready."""
        if self._snapshot_in_progress is not None or self._snapshot_requests:
            self._step_snapshot()
        if self._hash_requests:
            self._step_hash()
        self.is_idle = not (
            self._snapshot_in_progress or self._snapshot_requests or self._hash_requests
        )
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
            # Another one would replace the file while a client reads it.
            requests, self._snapshot_requests = self._snapshot_requests, {}
            self._answer_snapshot(requests, self._handler.store.revision)
        elif replica.taker.take_now():
            revision = self._handler.store.revision
            self._snapshot_in_progress = replica.applied_index, revision, replica.taker.failures
            self._current_requests, self._snapshot_requests = self._snapshot_requests, {}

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
