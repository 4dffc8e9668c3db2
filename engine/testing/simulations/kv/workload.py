"""Workload of the simulated store: clients and watchers that run the production client core.

A `SimulatedClient` is a process with a few concurrent request streams (lanes), each of which sends
one request at a time. Some requests have no timeout; others time out, and their outcome may stay
unknown. A `SimulatedWatcher` follows a range of keys from replica to replica. Both pass every
result to the invariant checker.
"""

from __future__ import annotations

from random import Random
from typing import Any

from engine.errors import EngineError, NotFoundError, OutcomeUnknown
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.core import ClientCore
from engine.kv.client.operations import CompareFailed, PreparedRequest
from engine.kv.client.pending_requests import PendingRequest
from engine.kv.client.watches.watch import Event as WatchEvent
from engine.kv.client.watches.watch import WatchState
from engine.kv.commands import OK, prefix_end
from engine.kv.messages import READ
from engine.kv.state.event_history import Compacted
from engine.record import Record
from engine.sansio import SECOND, Nanos
from engine.testing.simulations.kv.invariants import LEASED_PREFIX, ExpectedLease
from engine.testing.simulations.kv.model import ABSENT
from engine.testing.simulations.kv.simulated_replica import CheckedCluster
from engine.testing.simulator.counters import count_if
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.runner import InvariantViolation

LEASES_MAX = 2
"""Maximum number of leases of a client."""
CHANGES = ("put", "append", "log", "cas", "cas", "revision", "version", "version", "txn")
WRITES = (*CHANGES, "delete", "delete")
VERSIONED_KEY = b"versioned"
"""Key that is never deleted: a deletion would reset its version, and then a repeated versioned put
could succeed twice."""
LEASED_RANGE = (LEASED_PREFIX, prefix_end(LEASED_PREFIX))
TXN = "txn "
EXPECT_ABSENT_PROBABILITY = 0.5
"""Share of compare-and-set requests that expect the key to be missing. That is the only state that
a key can return to, since each value is written only once."""
RETAINED_REVISIONS = 20
"""Upper limit on the number of recent revisions that a client's request for compaction keeps."""


class PlannedRequest(Record):
    """A request that a simulated client is about to send, with the data that is needed to check its
    result.

    `key` is "" if the linearizability search ignores the request. `tokens` are the unique texts
    that a write stores. `subject` is what else the request is about, such as a lease or a range of
    keys.
    """

    kind: str
    request: PreparedRequest
    key: str = ""
    argument: Any = None
    tokens: tuple[bytes, ...] = ()
    subject: Any = None


class Lane:
    """One of the concurrent request streams of a simulated client. It has at most one request
    pending."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.planned: PlannedRequest | None = None
        self.pending: PendingRequest | None = None
        self.called_at: Nanos = 0
        self.had_leader = False
        """True if a leader had been elected before the request was sent. A timeout before the first
        election is expected even without faults."""
        self.min_revision = 0


class SimulatedClient:
    """Simulated client process that sends random requests, and passes each result to the invariant
    checker."""

    def __init__(self, cluster: CheckedCluster, number: int) -> None:
        rng = cluster.queue.rng
        self.cluster, self.rng = cluster, rng
        self.name, self.number = f"client {number}", b"%d" % number
        names = list(cluster.member_ids)
        servers = [*names[number % len(names) :], *names[: number % len(names)]]
        self.core = ClientCore(servers, Random(rng.getrandbits(64)))
        self.lanes = [Lane(f"{number}.{lane}") for lane in range(cluster.plan["lanes"])]
        self.leases: list[int] = []
        self.last_seen: dict[bytes, tuple[bytes | None, int, int]] = {}
        """Last observed value, revision and version of each key."""
        self._token_count = 0
        self.process = cluster.start(self.name, "client", self.core)
        self.process.after_iteration = self._collect_results
        for lane in self.lanes:
            cluster.queue.schedule_within(200 * MILLISECOND, self._send_next, lane)

    @property
    def idle(self) -> bool:
        return all(lane.pending is None for lane in self.lanes)

    # --- requests --------------------------------------------------------------------------------

    def _send_next(self, lane: Lane) -> None:
        if not self.cluster.faults_ended and lane.pending is None:
            timeout = self.rng.choice(self.cluster.plan["request_timeouts"])
            self.submit(lane, self._choose_request(), timeout)

    def submit(self, lane: Lane, planned: PlannedRequest, timeout: Nanos | None = None) -> None:
        now = self.cluster.queue.now
        request = planned.request
        lane.planned, lane.called_at = planned, now
        lane.min_revision = self.cluster.store_checker.acknowledged_revision
        lane.had_leader = self.cluster.counters["leaders elected"] > 0
        self.cluster.queue.log(self.name, "requests", lane.name, planned.kind, request.command)
        if planned.key:
            self.cluster.history.call(now, lane.name, planned.kind, planned.key, planned.argument)
        if planned.subject == TXN:  # checked as an append of its own, which is weaker
            self.cluster.history.call(now, TXN + lane.name, "append", "both", planned.tokens[1])
        lane.pending = self.core.submit(
            request.mode, request.command, timeout, now, deduplicate=request.deduplicate
        )
        if planned.kind == "revoke":
            self.cluster.store_checker.leases[planned.subject].revoked = True
        self.process.wake()

    def new_token(self) -> bytes:
        self._token_count += 1
        return b"<%s.%d>" % (self.number, self._token_count)

    def _choose_request(self) -> PlannedRequest:
        rng, plan = self.rng, self.cluster.plan
        key = b"key %d" % rng.randrange(plan["keys"])
        if rng.random() < plan["reads"]:
            return self._choose_read(key)
        if rng.random() < plan["leases"]:
            return self._choose_lease()
        if rng.random() < plan["locks"]:
            return self._choose_lock()
        kind = rng.choice(WRITES)
        return self.make_write(kind, key)

    def _choose_lock(self) -> PlannedRequest:
        """Return a request that deletes the lock key if this client holds it, or else one that
        creates the key if it is missing."""
        if (self.last_seen.get(b"lock", ABSENT)[0] or b"").startswith(b"<%s." % self.number):
            return PlannedRequest("delete", operations.delete(b"lock"), "lock")
        token = self.new_token()
        request = operations.cas(b"lock", None, token)
        return PlannedRequest("cas", request, "lock", (None, token), (token,))

    def make_write(self, kind: str, key: bytes) -> PlannedRequest:
        """Create a write of this kind with a unique value."""
        key = {"version": VERSIONED_KEY, "log": b"log"}.get(kind, key)
        token, name = self.new_token(), key.decode()
        value, revision, version = self.last_seen.get(key, ABSENT)
        if kind in ("cas", "revision") and self.rng.random() < EXPECT_ABSENT_PROBABILITY:
            value, revision, version = ABSENT
        if kind == "put":
            return PlannedRequest("put", operations.put(key, token), name, token, (token,))
        if kind in ("append", "log"):
            return PlannedRequest("append", operations.append(key, token), name, token, (token,))
        if kind == "cas":
            request = operations.cas(key, value, token)
            return PlannedRequest("cas", request, name, (value, token), (token,))
        if kind == "revision":
            request = operations.cas_revision(key, revision, token)
            return PlannedRequest("cas_revision", request, name, (revision, token), (token,))
        if kind == "version":
            request = operations.put_version(key, token, version)
            return PlannedRequest("version", request, name, (version, token), (token,))
        if kind == "delete":
            return PlannedRequest("delete", operations.delete(key), name)
        other = self.new_token()
        request = operations.txn(
            [commands.compare(key, commands.VALUE, commands.EQUAL, value)],
            [commands.put(key, token), commands.append(b"both", other), commands.get(b"log")],
            [commands.get(key), commands.get(b"log")],
        )
        return PlannedRequest("cas", request, name, (value, token), (token, other), TXN)

    def _choose_read(self, key: bytes) -> PlannedRequest:
        kind = self.rng.choice(("get", "get", "get", "version", "log", "range", "local", "info"))
        if kind in ("get", "version"):
            key = VERSIONED_KEY if kind == "version" else key
            return PlannedRequest("get", operations.get(key), key.decode())
        if kind == "log":
            return PlannedRequest("get", operations.get(b"log"), "log")
        if kind == "local":
            return PlannedRequest("local", operations.get(key, local=True), subject=key)
        if kind == "range":
            start, end = self.rng.choice(((b"", b""), (b"k", b"l"), LEASED_RANGE))
            return PlannedRequest("range", operations.page(start, end), subject=(start, end))
        if self.rng.random() < 0.5:
            return PlannedRequest("info", operations.info())
        newest = self.cluster.store_checker.acknowledged_revision
        revision = max(0, newest - self.rng.randrange(RETAINED_REVISIONS))
        return PlannedRequest("compact", operations.compact(revision))

    def _choose_lease(self) -> PlannedRequest:
        rng = self.rng
        if not self.leases or (len(self.leases) < LEASES_MAX and rng.random() < 0.3):
            ttl = rng.choice((200, 400, 800)) * MILLISECOND
            return PlannedRequest("grant", operations.lease_grant(ttl / SECOND), subject=ttl)
        lease = rng.choice(self.leases)
        kind = rng.choice(("put", "put", "alive", "alive", "left", "revoke"))
        if kind == "put":
            token = self.new_token()
            key = LEASED_PREFIX + b"%d/%d" % (lease, rng.randrange(3))
            request = operations.put(key, token, lease)
            return PlannedRequest("hang", request, tokens=(token,), subject=lease)
        if kind == "alive":
            return PlannedRequest("alive", operations.lease_keep_alive(lease), subject=lease)
        if kind == "left":
            return PlannedRequest("left", operations.lease_time_to_live(lease), subject=lease)
        self.leases.remove(lease)
        return PlannedRequest("revoke", operations.lease_revoke(lease), subject=lease)

    def abandon_pending(self) -> None:
        """Mark the outcomes of all pending requests as unknown."""
        for lane in self.lanes:
            if lane.pending is not None and lane.planned is not None:
                self._abandon(lane, lane.planned)

    def _abandon(self, lane: Lane, planned: PlannedRequest) -> None:
        if planned.key:
            self.cluster.history.abandon(lane.name)
        if planned.subject == TXN:
            self.cluster.history.abandon(TXN + lane.name)

    # --- results ---------------------------------------------------------------------------------

    def _collect_results(self) -> None:
        for lane in self.lanes:
            if lane.pending is not None and lane.pending.done:
                self._finish(lane, lane.pending)
                lane.pending = None
                pause = self.cluster.queue.exponential_delay(self.cluster.plan["think"])
                self.cluster.queue.schedule(pause, self._send_next, lane)

    def _finish(self, lane: Lane, pending: PendingRequest) -> None:
        planned = lane.planned
        assert planned is not None
        cluster = self.cluster
        count_if(cluster.counters, "retried", pending.send_count > 1)
        try:
            if pending.error is not None:
                raise pending.error
            result = planned.request.decode(pending.answer, pending.send_count)
        except OutcomeUnknown as error:
            self._log_result(lane, "unknown", error)
            cluster.counters["unknown"] += 1
            count_if(cluster.counters, "unknown with leader", lane.had_leader)
            self._abandon(lane, planned)
        except CompareFailed as error:  # of a version; other compares report it in their result
            self._log_result(lane, "not as expected", error)
            self._on_succeeded(lane, planned, pending.answer, None)
        except EngineError as error:
            self._log_result(lane, "failed", error)
            self._on_failed(lane, planned, error)
        else:
            self._log_result(lane, "done", pending.answer)
            self._on_succeeded(lane, planned, pending.answer, result)

    def _log_result(self, lane: Lane, outcome: str, details: object) -> None:
        self.cluster.queue.log(self.name, "result", lane.name, outcome, details)

    def _on_failed(self, lane: Lane, planned: PlannedRequest, error: EngineError) -> None:
        self.cluster.counters["failed"] += 1
        for token in planned.tokens:
            self.cluster.store_checker.check_failed(lane.name, token)
        if planned.key:
            self.cluster.history.fail(lane.name)
        if planned.subject == TXN:
            self.cluster.history.fail(TXN + lane.name)
        if planned.kind in ("hang", "alive", "left") and isinstance(error, NotFoundError):
            self.cluster.store_checker.on_lease_not_found(planned.subject)
            if planned.subject in self.leases:
                self.leases.remove(planned.subject)

    def _on_succeeded(
        self, lane: Lane, planned: PlannedRequest, response: tuple[Any, ...], result: Any
    ) -> None:
        cluster, checker = self.cluster, self.cluster.store_checker
        cluster.completed += 1
        cluster.counters["responses"] += 1
        checker.check_revision(
            lane.name, response, lane.min_revision, local=planned.kind == "local"
        )
        succeeded = response[0] == OK and (planned.subject != TXN or result.succeeded)
        for token in planned.tokens:
            if succeeded:
                checker.check_succeeded(lane.name, token, response[1])
            else:
                checker.check_failed(lane.name, token)
        if planned.key:
            self._record_result(lane, planned, response, result, succeeded)
        elif planned.kind == "local":
            checker.check_get(lane.name, planned.subject, response)
        elif planned.kind == "range":
            start, end = planned.subject
            checker.check_range(lane.name, start, end, response)
        elif planned.kind == "grant":
            self.leases.append(result[0])
            checker.leases[result[0]] = ExpectedLease(planned.subject, lane.called_at)
        elif planned.kind == "alive":
            checker.on_lease_renewed(planned.subject, lane.called_at)

    def _record_result(
        self,
        lane: Lane,
        planned: PlannedRequest,
        response: tuple[Any, ...],
        result: Any,
        succeeded: bool,
    ) -> None:
        """Record the result for the linearizability search and for later requests."""
        key, kind = planned.key.encode(), planned.kind
        observed: Any = response[1] if succeeded else None
        if kind == "get":
            self.cluster.store_checker.check_get(lane.name, key, response)
            observed = None if result is None else (result.value, result.modified, result.version)
            self.last_seen[key] = observed or ABSENT
        elif kind == "delete":
            observed = result
            self.last_seen[key] = ABSENT
        elif succeeded and kind in ("put", "cas", "cas_revision", "version"):
            value = planned.argument if kind == "put" else planned.argument[1]
            self.last_seen[key] = value, response[1], 0 if planned.subject == TXN else response[2]
        now, history = self.cluster.queue.now, self.cluster.history
        history.finish(now, lane.name, observed)
        if planned.subject == TXN and succeeded:
            history.finish(now, TXN + lane.name, observed)
        elif planned.subject == TXN:
            history.fail(TXN + lane.name)


class SimulatedWatcher:
    """Simulated client process that watches a range of keys, and checks that it receives every
    change once and in order."""

    def __init__(self, cluster: CheckedCluster, number: int) -> None:
        rng = cluster.queue.rng
        self.cluster = cluster
        self.name = f"watcher {number}"
        names = list(cluster.member_ids)
        self.core = ClientCore(rng.sample(names, len(names)), Random(rng.getrandbits(64)))
        everything = (b"", b"")
        self.range: tuple[bytes, bytes | None] = rng.choice(
            (everything, everything, (b"key", b"kez"), LEASED_RANGE, (b"log", None))
        )
        self.watch: WatchState | None = None
        self.position = 0
        self._pending: PendingRequest | None = None
        self._servers_seen: set[str] = set()
        self.process = cluster.start(self.name, "client", self.core)
        self.process.after_iteration = self._poll

    @property
    def is_behind(self) -> bool:
        """Return whether there are events that the watcher has not received yet."""
        checker = self.cluster.store_checker
        if self.watch is None:
            return True
        return checker.next_matching_event(self.position, *self.range) < len(checker.events)

    def _poll(self) -> None:
        if self.watch is None:
            self._start_watch()
        if self.watch is not None:
            try:
                while self.core.watch_registry.poll(self.watch):
                    self._check_event(self.watch.next_event())
            except Compacted as error:
                self._on_compacted(self.watch, error)
        if self.core.pending:
            self.process.wake()

    def _start_watch(self) -> None:
        """Start the watch at the current revision."""
        now = self.cluster.queue.now
        if self._pending is None:
            request = operations.info()
            self._pending = self.core.submit(READ, request.command, None, now, deduplicate=False)
            self.process.wake()
        elif self._pending.done:
            revision = self._pending.answer[1]
            self._pending = None
            self.watch = self.core.watch_registry.start(*self.range, revision)
            self.position = self.cluster.store_checker.event_index_after(revision)

    def _check_event(self, event: WatchEvent) -> None:
        """Check that a received event is the store's next change of a watched key."""
        checker, counters = self.cluster.store_checker, self.cluster.counters
        counters["watched"] += 1
        assert self.watch is not None
        server = self.watch.server
        if server and server not in self._servers_seen:
            count_if(counters, "watch moved", bool(self._servers_seen))
            self._servers_seen.add(server)
        index = checker.next_matching_event(self.position, *self.range)
        expected = checker.events[index] if index < len(checker.events) else None
        if event != expected:
            raise InvariantViolation(
                f"6: {self.name} received {event}, but the next event is {expected}"
            )
        self.position = index + 1

    def _on_compacted(self, watch: WatchState, error: Compacted) -> None:
        after, compacted = watch.request.after, self.cluster.store_checker.compacted_revision
        if not after < error.revision <= compacted:
            raise InvariantViolation(f"6: {self.name} was notified at {after}: {error}")
        self.cluster.counters["watch compacted"] += 1
        self.watch = None
        self.process.wake()
