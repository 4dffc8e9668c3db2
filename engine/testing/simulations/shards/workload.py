"""Workload of the simulated sharded store: clients and watchers that run the production client."""

from __future__ import annotations

from random import Random
from typing import Any

from engine.errors import EngineError, NotFoundError, OutcomeUnknown
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.client.routing_core import RoutingCore
from engine.kv.client.watches.store_watch import StoreWatch
from engine.kv.client.watches.watch import Event as WatchEvent
from engine.kv.commands import OK
from engine.kv.sharding import shard_of
from engine.record import Record
from engine.sansio import SECOND, Nanos
from engine.testing.simulations.kv.invariants import LEASED_PREFIX
from engine.testing.simulations.kv.model import ABSENT
from engine.testing.simulations.shards.simulated_group import ShardHost
from engine.testing.simulator.counters import count_if
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.runner import InvariantViolation
from engine.verify.history import History

TWINS = b"{twins}.a", b"{twins}.b"
"""Keys that transactions write together."""
OPERATIONS = ("get", "get", "put", "append", "append", "cas", "delete", "twins", "lease", "range")


class ShardRequest(Record):
    """Request that a client is going to send; `key` is "" if the linearizability search ignores
    it."""

    kind: str
    request: PreparedRequest
    key: str = ""
    argument: Any = None
    tokens: tuple[bytes, ...] = ()
    lease: int = 0


class ClientHost(ShardHost):
    """Base class of the sharded simulation. It declares the history in which clients record their
    operations."""

    history: History
    faults_ended: bool


class ShardClient:
    """Client process, which sends one request after the other."""

    def __init__(self, cluster: ClientHost, number: int, servers: list[str]) -> None:
        rng = cluster.queue.rng
        self.cluster, self.rng = cluster, rng
        self.name, self.number = f"client {number}", b"%d" % number
        self.core = RoutingCore(rng.sample(servers, len(servers)), Random(rng.getrandbits(64)))
        self.planned: ShardRequest | None = None
        self.pending: PendingRequest | None = None
        self.called_at: Nanos = 0
        self._lease: tuple[int, bytes] | None = None
        """ID of this client's lease, and a key of the shard in which it was granted; None if it has
        no lease."""
        self._last_seen: dict[bytes, bytes | None] = {}
        self._token_count = 0
        self.process = cluster.start(self.name, "client", self.core)
        self.process.after_iteration = self._collect_result
        cluster.queue.schedule_within(50 * MILLISECOND, self._send_next)

    # --- requests --------------------------------------------------------------------------------

    def _send_next(self) -> None:
        if not self.cluster.faults_ended and self.pending is None:
            timeout = self.rng.choice(self.cluster.plan["request_timeouts"])
            self.submit(self._choose_request(), timeout)

    def submit(self, planned: ShardRequest, timeout: Nanos | None = None) -> None:
        now, request = self.cluster.queue.now, planned.request
        self.planned, self.called_at = planned, now
        self.cluster.queue.log(self.name, "requests", planned.kind, request.command)
        if planned.key:
            kind, argument = planned.kind, planned.argument
            self.cluster.history.call(now, self.name, kind, planned.key, argument)
        self.pending = self.core.submit(
            request.mode,
            request.command,
            timeout,
            now,
            deduplicate=request.deduplicate,
            key=request.key,
        )
        self.process.wake()

    def _new_token(self) -> bytes:
        self._token_count += 1
        return b"<%s.%d>" % (self.number, self._token_count)

    def _choose_request(self) -> ShardRequest:
        key = b"key %d" % self.rng.randrange(self.cluster.plan["keys"])
        kind = self.rng.choice(OPERATIONS)
        if kind == "twins":
            return self._choose_twins()
        if kind == "lease":
            return self._choose_lease()
        if kind == "range":
            return ShardRequest("range", operations.page(b"", b""))
        return self.make_request(kind, key)

    def make_request(self, kind: str, key: bytes) -> ShardRequest:
        """Create a request for one key, with a unique value if it is a write."""
        name = key.decode()
        if kind == "get":
            return ShardRequest("get", operations.get(key), name)
        if kind == "delete":
            return ShardRequest("delete", operations.delete(key), name)
        token = self._new_token()
        if kind == "put":
            return ShardRequest("put", operations.put(key, token), name, token, (token,))
        if kind == "append":
            return ShardRequest("append", operations.append(key, token), name, token, (token,))
        expected = self._last_seen.get(key) if self.rng.random() < 0.7 else None
        request = operations.cas(key, expected, token)
        return ShardRequest("cas", request, name, (expected, token), (token,))

    def _choose_twins(self) -> ShardRequest:
        """Return a transaction that reads both keys of `TWINS`, or one that writes the same value
        to both."""
        if self.rng.random() < 0.5:
            reads = [commands.get(key) for key in TWINS]
            return ShardRequest("read twins", operations.txn([], reads))
        token = self._new_token()
        writes = [commands.put(key, token) for key in TWINS]
        return ShardRequest("write twins", operations.txn([], writes), tokens=(token,))

    def _choose_lease(self) -> ShardRequest:
        if self._lease is None:
            key = LEASED_PREFIX + b"%s/%d" % (self.number, self.rng.randrange(100))
            ttl = self.rng.choice((200, 400, 800)) * MILLISECOND
            request = operations.in_shard_of(key, operations.lease_grant(ttl / SECOND))
            return ShardRequest("grant", request, argument=(ttl, key))
        lease, key = self._lease
        if self.rng.random() < 0.5:
            request = operations.in_shard_of(key, operations.lease_keep_alive(lease))
            return ShardRequest("alive", request, lease=lease)
        token = self._new_token()
        return ShardRequest("hang", operations.put(key, token, lease), tokens=(token,), lease=lease)

    # --- results ---------------------------------------------------------------------------------

    def abandon_pending(self) -> None:
        """Mark the outcome of the pending request as unknown."""
        if self.pending is not None and self.planned is not None and self.planned.key:
            self.cluster.history.abandon(self.name)

    def _collect_result(self) -> None:
        if self.pending is not None and self.pending.done:
            pending, self.pending = self.pending, None
            assert self.planned is not None
            self._finish(self.planned, pending)
            pause = self.cluster.queue.exponential_delay(self.cluster.plan["think"])
            self.cluster.queue.schedule(pause, self._send_next)

    def _finish(self, planned: ShardRequest, pending: PendingRequest) -> None:
        cluster, history = self.cluster, self.cluster.history
        count_if(cluster.counters, "retried", pending.send_count > 1)
        try:
            if pending.error is not None:
                raise pending.error
            result = planned.request.decode(pending.answer, pending.send_count)
        except OutcomeUnknown as error:
            cluster.queue.log(self.name, "unknown", planned.kind, error)
            cluster.counters["unknown"] += 1
            if planned.key:
                history.abandon(self.name)
        except EngineError as error:
            cluster.queue.log(self.name, "failed", planned.kind, error)
            cluster.counters["failed"] += 1
            for token in planned.tokens:
                cluster.invariants.check_failed(self.name, token)
            if planned.key:
                history.fail(self.name)
            if planned.lease and isinstance(error, NotFoundError):
                self._lease = None
        else:
            cluster.queue.log(self.name, "done", planned.kind, pending.answer)
            self._on_succeeded(planned, pending.answer, result)

    def _on_succeeded(self, planned: ShardRequest, answer: tuple[Any, ...], result: Any) -> None:
        cluster, invariants, kind = self.cluster, self.cluster.invariants, planned.kind
        cluster.counters["responses"] += 1
        succeeded = answer[0] == OK
        for token in planned.tokens:
            if succeeded:
                invariants.check_succeeded(self.name, token, answer[1])
            else:
                invariants.check_failed(self.name, token)
        if planned.key:
            self._record_result(planned, answer, result, succeeded)
        elif kind == "grant":
            ttl, key = planned.argument
            self._lease = result[0], key
            invariants.on_lease_granted(result[0], ttl, self.called_at)
        elif kind == "alive":
            invariants.on_lease_renewed(planned.lease, self.called_at)
        elif kind == "read twins":
            values = [part[2] if part[0] == OK else None for part in result.answers]
            if values[0] != values[1]:
                raise InvariantViolation(f"9: {self.name} reads {values} in one transaction")
        elif kind == "range":
            self.check_range(result)

    def check_range(self, page: operations.Page) -> None:
        """Check that each row of a range read matches a write that its shard has applied."""
        for row in page.found:
            record = self.cluster.invariants.shards[self._shard_of(row.key)]
            expected = (row.modified, row.key, False, row.value, row.created, row.version)
            if expected not in record.events:
                raise InvariantViolation(f"9: {self.name} reads {row}, which was never written")

    def _shard_of(self, key: bytes) -> int:
        return shard_of(key, len(self.cluster.invariants.shards))

    def _record_result(
        self, planned: ShardRequest, answer: tuple[Any, ...], result: Any, succeeded: bool
    ) -> None:
        """Record the result for the linearizability search and for later requests."""
        key, kind = planned.key.encode(), planned.kind
        observed: Any = answer[1] if succeeded else None
        if kind == "get":
            observed = None if result is None else (result.value, result.modified, result.version)
            self._last_seen[key] = (observed or ABSENT)[0]
        elif kind == "delete":
            observed, self._last_seen[key] = result, None
        elif succeeded and kind in ("put", "cas"):
            self._last_seen[key] = planned.tokens[0]
        self.cluster.history.finish(self.cluster.queue.now, self.name, observed)


class ShardWatcher:
    """Process that watches all keys from the beginning."""

    def __init__(self, cluster: ClientHost, number: int, servers: list[str]) -> None:
        rng = cluster.queue.rng
        self.cluster, self.name = cluster, f"watcher {number}"
        self.core = RoutingCore(rng.sample(servers, len(servers)), Random(rng.getrandbits(64)))
        self.watch = StoreWatch(self.core, b"", b"", 0)
        self.positions = [0] * len(cluster.invariants.shards)
        """Number of events received from each shard."""
        self.process = cluster.start(self.name, "client", self.core)
        self.process.after_iteration = self._poll

    @property
    def is_behind(self) -> bool:
        """Return whether there are events that the watcher has not received yet."""
        counts = [len(record.events) for record in self.cluster.invariants.shards]
        return self.positions != counts

    def _poll(self) -> None:
        while self.watch.poll(self.core):
            self._check_event(self.watch.next_event())
        if self.core.pending:
            self.process.wake()

    def _check_event(self, event: WatchEvent) -> None:
        """Check that a received event is the next change that the store has made in the shard of
        the event's key."""
        self.cluster.counters["watched"] += 1
        shard = shard_of(event.key, len(self.positions))
        events, position = self.cluster.invariants.shards[shard].events, self.positions[shard]
        expected = events[position] if position < len(events) else None
        if event != expected:
            raise InvariantViolation(
                f"6: {self.name} received {event}, but the next event is {expected}"
            )
        self.positions[shard] += 1
