"""Adapter that lets the load generator send requests to an engine store, plain or sharded.

Requests go straight to the leader of their shard, in frames that `engine.kernels.load` builds.
While that leader is unknown, at the start and after any failure, they go through the normal client
library instead. So retries, redirects and errors are the same as for a user's program.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import zmq

from engine.bench.store_connections import LocalConnection, RemoteConnection
from engine.bench.store_target import Target
from engine.errors import EngineError, UsageError
from engine.kernels.load import Clients, StoreFrames
from engine.kv import commands
from engine.kv.client.connection import ConnectionSettings, StoreConnection
from engine.kv.client.core import EXPIRED, ClientCore
from engine.kv.client.group_directory import KnownStore
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.client.response_errors import unwrap
from engine.kv.client.store import Store, resolve_store
from engine.kv.messages import READ, WRITE
from engine.sansio import SECOND, Nanos, earliest, to_nanos
from engine.wire.endpoint import ReconnectingDialer

ANSWER_TIMEOUT: Nanos = SECOND
"""Time without an answer after which requests are sent through the client library instead of
straight to the leader."""
TOO_MANY_FILES = "Too many open files: use fewer --connections, or raise `ulimit -n`."


class StoreTarget(Target):
    """An engine store as the target of the load generator. The constructor takes the arguments of
    `Store`, and raises EngineError if the store does not answer."""

    def __init__(
        self,
        cluster: str | Sequence[str],
        *,
        timeout: float = 10.0,
        token: str | None = None,
        via: Mapping[str, str] | None = None,
    ) -> None:
        self._options: dict[str, Any] = {"timeout": timeout, "token": token, "via": via}
        with Store(cluster, **self._options) as store:
            store.info()
            configuration = store.configuration
        endpoints, self._token = resolve_store(cluster, token)
        self.shards = 0 if configuration is None else len(configuration.owners)
        super().__init__(f"your store of {self.shards} shards" if self.shards else "your store")
        self._cluster, self._via = cluster, dict(via or {})
        self._timeout = to_nanos(timeout)
        settings = ConnectionSettings(endpoints, self._token, via, KnownStore())
        self._library = library = StoreConnection(settings, configuration)
        shard_cores = map(library.core.shard_core, range(self.shards))
        self._cores: list[ClientCore] = [*shard_cores] or [library.core.plain]
        self._pending: list[tuple[int, int, PendingRequest]] = []
        """(client, shard, request) for each unanswered request that was sent through the client
        library."""
        self._step_at: Nanos | None = None
        self._descriptors: set[int] = set()
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._leaders: dict[int, str] = {}
        self._connections: dict[str, list[LocalConnection | RemoteConnection]] = {}
        self._opening: list[RemoteConnection] = []
        self._answers: list[bytes] = []

    @contextmanager
    def connected(self, connections: int, value: bytes) -> Iterator[None]:
        self.error, self._connection_count, self._value = None, connections, value
        idle = [core.idle_sessions for core in self._cores]
        self._frames = StoreFrames(
            value, max(connections, 1), self.shards, idle, lambda n: self._cores[n].new_session()
        )
        try:
            for shard, address in [*self._leaders.items()]:
                self._use_leader(shard, address)
            yield
        finally:
            self._disconnect()

    def exchange(
        self, clients: Clients, due: list[int], now: Nanos, wake_at: Nanos | None
    ) -> list[int]:
        messages, unrouted = self._frames.pack(clients, due, now)
        for client, route in unrouted:
            self._submit(clients, client, route >> 1, now)
        done: list[int] = []
        try:
            for connection, mode, frames in messages:
                connection.send(mode, frames)
            if self._opening:
                self._opening = [one for one in self._opening if one.continue_opening()]
            self._handle_input(now if self._answers else earliest(wake_at, self._step_at))
            is_well = self._frames.accept(self._answers, done)
        except OSError:
            is_well = False
        self._answers.clear()
        if not is_well or self._frames.is_overdue(now, ANSWER_TIMEOUT):
            self._fall_back(clients, now)
        if self._step_at is not None:
            self._step_library(clients, done, now)
        return done

    def remove(self, prefix: str, count: int) -> None:
        with Store(self._cluster, **self._options) as store:
            store.delete_prefix(prefix)

    def close(self) -> None:
        self._library.close()
        self._context.destroy()

    # --- the direct way ---------------------------------------------------------------------------

    def _use_leader(self, shard: int, address: str) -> None:
        """Record `address` as the leader of a shard.

        If the load has connections of its own (`Load.connections`), open them to that address, and
        send the shard's requests over them from now on instead of through the client library. If
        they cannot be opened, the library stays in use.
        """
        self._leaders[shard] = address
        if not self._connection_count:
            return
        connections = self._connections.setdefault(address, [])
        try:
            while len(connections) < self._connection_count:
                connections.append(self._connect(address))
        except (OSError, zmq.ZMQError) as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                self.error = self.error or UsageError(TOO_MANY_FILES)
            return
        self._frames.routes[2 * shard : 2 * shard + 2] = connections, connections

    def _connect(self, address: str) -> LocalConnection | RemoteConnection:
        way = self._via.get(address, address)
        if way.startswith("ipc://"):
            return LocalConnection(way, self.selector, self._answers)
        dialer = ReconnectingDialer(way, role="client", token=self._token, context=self._context)
        self._opening.append(RemoteConnection(dialer, self.selector, self._answers))
        return self._opening[-1]

    def _disconnect(self) -> None:
        self._frames.routes[:] = [None] * len(self._frames.routes)
        self._opening.clear()
        while self._connections:
            for connection in self._connections.popitem()[1]:
                connection.close()

    def _fall_back(self, clients: Clients, now: Nanos) -> None:
        """Close the direct connections to the leaders, and resend their unanswered requests through
        the client library, which finds the leaders again.

        A write keeps its session, so the store applies it only once.
        """
        self._disconnect()
        self._leaders.clear()
        for client, route, session in self._frames.take_unanswered():
            request = self._submit(clients, client, route >> 1, now)
            if session is not None:
                request.session_key, request.send_count = session, 1
            self.retried += 1

    # --- the library ------------------------------------------------------------------------------

    def _submit(self, clients: Clients, client: int, shard: int, now: Nanos) -> PendingRequest:
        mode, key = clients.request(client)
        command = commands.get(key) if mode == READ else commands.put(key, self._value)
        request = self._library.core.submit(
            mode, command, self._timeout, now, deduplicate=mode == WRITE
        )
        self._pending.append((client, shard, request))
        self._step_at = 0
        return request

    def _on_library_input(self) -> None:
        self._step_at = 0

    def _step_library(self, clients: Clients, done: list[int], now: Nanos) -> None:
        library = self._library
        self._step_at = library.step()
        while library.core.pending or library.environment.has_events():
            self._step_at = library.step()
        descriptors = library.environment.descriptors()
        for descriptor in descriptors - self._descriptors:
            self.selector.add(descriptor, self._on_library_input)
        self._descriptors = descriptors
        pending, self._pending = self._pending, []
        for client, shard, request in pending:
            if not request.done:
                self._pending.append((client, shard, request))
            elif request.answer == EXPIRED:
                self._submit(clients, client, shard, now)
            else:
                done.append(client)
                self._on_done(shard, request)

    def _on_done(self, shard: int, request: PendingRequest) -> None:
        try:
            if request.error is not None:
                raise request.error
            unwrap(request.answer, request.send_count, "Another program has deleted a key.")
        except EngineError as error:
            self.error = self.error or error
        else:
            if self._frames.routes[2 * shard] is None:
                self._use_leader(shard, self._cores[shard].leader_cache.server)
