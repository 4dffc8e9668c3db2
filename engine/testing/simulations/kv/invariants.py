"""Invariants of the simulated store, checked against a reference state.

The checker builds its reference when an entry is applied for the first time: the fingerprint of the
state after each entry, every change by its revision, and the value of each key at each revision.

1. Replicas that applied the same entries have the same state.
2. A response has an existing revision, not older than the one acknowledged before the request.
3. A read returns the values of its keys at its revision. A key whose lease has ended may be
   missing.
4. A write is applied once, at the acknowledged revision.
5. A write that was reported as failed is never applied.
6. Watchers receive every change once, in order.
7. A lease lasts for its TTL after the last keep-alive request, and then expires.
8. The operations on each key are linearizable (`engine.verify`).
9. Once all faults have ended, every client gets its responses.
10. A repeated request gets its first answer again, even if that was a failure.
11. A key with a TTL expires on time and never returns (`expiry_checker`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kernels.checksum import crc32c
from engine.kv.client.watches.watch import Event
from engine.kv.commands import (
    COMPARE_FAILED,
    NOT_FOUND,
    OK,
    SESSION_EXPIRED,
    STALE,
    unpack_answers,
    unpack_entry,
)
from engine.kv.state.event_history import DELETE, matches
from engine.kv.state.key_table import unpack_head, visible_fields
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Nanos
from engine.testing.simulations.kv.expiry_checker import EXPIRING_PREFIX, ExpiryChecker
from engine.testing.simulations.kv.model import KeyModel
from engine.testing.simulations.redis.model import KEY_PREFIX
from engine.testing.simulator.cluster import Cluster, Process
from engine.testing.simulator.counters import count_if
from engine.testing.simulator.runner import InvariantViolation
from engine.verify.history import History
from engine.verify.linearizable import (
    LINEARIZABLE,
    NOT_LINEARIZABLE,
    UNDECIDED,
    Limits,
    Model,
    check,
)

LEASED_PREFIX = b"lease/"
"""Prefix of keys that are only deleted when their lease ends."""
SEARCH_STEPS_MAX = 20_000
"""Maximum number of partial results (configurations) that the linearizability search stores for one
key."""
KeyRecord = tuple[bytes, int, int, int, int]
"""(value, create revision, mod revision, version, lease)."""


def fingerprint(state_machine: KvStateMachine) -> tuple[int, ...]:
    """Return a cheap fingerprint that distinguishes two states."""
    sessions, history, leases = state_machine.sessions, state_machine.history, state_machine.leases
    first = leases.next_to_expire()
    return (
        state_machine.digest,
        state_machine.revision,
        state_machine.time,
        len(state_machine.key_table.records),
        state_machine.key_table.size,
        len(sessions.rows),
        sessions.bytes,
        sessions.horizon,
        crc32c(b"".join(sessions.sweep_order)),
        history.compacted,
        len(history),
        history.bytes,
        len(leases.by_id),
        leases.greatest_id,
        0 if first is None else first.deadline,
    )


def token_of(value: bytes) -> bytes:
    """Return the unique text at the end of a value, which identifies the write that stored it."""
    return value[value.rfind(b"<") :]


def check_linearizability(
    history: History, counters: Counter[str], model: Model | None = None, invariant: str = "8"
) -> None:
    """Raise InvariantViolation if the history of any key is not linearizable under `model`.
    `invariant` is the label that the message begins with."""
    for result in check(history.operations(), model or KeyModel(), Limits(None, SEARCH_STEPS_MAX)):
        count_if(counters, "linearizable", result.verdict == LINEARIZABLE)
        count_if(counters, "search limit reached", result.verdict == UNDECIDED)
        if result.verdict == NOT_LINEARIZABLE:
            raise InvariantViolation(
                f"{invariant}: the history of {result.key!r} is not linearizable"
            )


class ExpectedLease:
    """Lease as seen by the client that requested it."""

    def __init__(self, ttl: Nanos, requested_at: Nanos) -> None:
        self.ttl, self.renewed_at = ttl, requested_at
        self.revoked = False
        self.ended_at: Nanos | None = None


class WriteChecker:
    """Checks that each write is applied once, and never after it was reported as failed (invariants
    4 and 5). It also records leases. The checkers of the plain and the sharded store extend it."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.leases: dict[int, ExpectedLease] = {}
        self.fastest_clock_rate = (1, 1)
        """Fastest clock rate, as (seconds shown, seconds passed)."""
        self._write_revisions: dict[bytes, int] = {}
        self._failed_writes: set[bytes] = set()

    def _on_token_written(self, token: bytes, revision: int) -> None:
        """Record an applied write. Check that it was neither applied before nor reported as failed
        (invariants 4 and 5)."""
        if token in self._write_revisions:
            raise InvariantViolation(
                f"4: {token!r} is written at {self._write_revisions[token]}, and at {revision}"
            )
        if token in self._failed_writes:
            raise InvariantViolation(
                f"5: {token!r} was reported as failed, but applied at {revision}"
            )
        self._write_revisions[token] = revision

    def check_succeeded(self, client: str, token: bytes, revision: int) -> None:
        """Check that an acknowledged write was applied at the revision in its response (invariant
        4)."""
        written_at = self._write_revisions.get(token)
        if written_at != revision:
            raise InvariantViolation(
                f"4: {client} received success for {token!r} at {revision}: {written_at}"
            )

    def check_failed(self, client: str, token: bytes) -> None:
        """Check that a write that was reported as failed has not been applied (invariant 5), and
        remember it."""
        if token in self._write_revisions:
            raise InvariantViolation(
                f"5: {client} received a failure for {token!r}, which was applied"
            )
        self._failed_writes.add(token)


class StoreInvariantChecker(WriteChecker):
    """Invariant checker of one cluster."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.fingerprints = [fingerprint(KvStateMachine())]
        """Fingerprints of the state by entry index."""
        self.events: list[Event] = []
        self.expiry = ExpiryChecker(cluster)
        self.revision = self.compacted_revision = 0
        self.acknowledged_revision = 0
        """Latest revision in a response to any client, except responses to local reads."""
        self._key_history: dict[bytes, tuple[list[int], list[KeyRecord | None]]] = {}
        self._answers: dict[tuple[bytes, int], tuple[Any, ...]] = {}
        """First answer to each request, by session and sequence number."""

    # --- replicas --------------------------------------------------------------------------------

    def on_applied(self, node: Process, index: int, state_machine: KvStateMachine) -> None:
        """Check that a replica's state after an entry equals that of the other replicas (invariant
        1). The first replica to apply the entry sets the reference."""
        actual = fingerprint(state_machine)
        if index < len(self.fingerprints):
            self._check_fingerprint(node, index, actual)
            return
        assert index == len(self.fingerprints), (index, len(self.fingerprints))
        self.fingerprints.append(actual)
        counters = self.cluster.counters
        count_if(counters, "compacted", state_machine.history.compacted > self.compacted_revision)
        self.compacted_revision = state_machine.history.compacted
        self.expiry.on_time(state_machine.time)
        self._record_changes(state_machine)

    def on_answered(self, body: bytes, answer_frames: list[bytes]) -> None:
        """Check that each retried request in the log entry `body` gets the same answer as the first
        time (invariant 10). `answer_frames` are the encoded answers to the entry's requests."""
        entry = unpack_entry(body)
        for frame, answer_frame in zip(entry.frames if entry else (), answer_frames, strict=True):
            if not answer_frame:  # the store was not yet at the format level of the operation
                continue
            requests = msgpack.unpackb(frame, use_list=False)[1:]
            for request, answer in zip(requests, unpack_answers(answer_frame)[1], strict=True):
                if request[0] and answer[0] not in (STALE, SESSION_EXPIRED):
                    first = self._answers.setdefault(request[:2], answer)
                    if answer != first:
                        raise InvariantViolation(f"10: {request} gets {first}, and then {answer}")

    def on_snapshot_loaded(self, node: Process, index: int, state_machine: KvStateMachine) -> None:
        """Check that the state from a snapshot equals that of the other replicas at the same entry
        (invariant 1)."""
        self.cluster.counters["loaded"] += 1
        self._check_fingerprint(node, index, fingerprint(state_machine))

    def _check_fingerprint(self, node: Process, index: int, actual: tuple[int, ...]) -> None:
        if self.fingerprints[index] != actual:
            raise InvariantViolation(
                f"1: {node.name} has {actual} at entry {index}, others {self.fingerprints[index]}"
            )

    def _record_changes(self, state_machine: KvStateMachine) -> None:
        """Copy the changes of keys that this checker has not seen yet from a replica's state
        machine. Reads and watches are later compared with them."""
        new_events = []
        for event in reversed(state_machine.history.events):
            if event[0] <= self.revision:
                break
            new_events.append(event)
        for revision, kind, key, record in reversed(new_events):
            revisions, records = self._key_history.setdefault(key, ([0], [None]))
            if kind == DELETE:
                self._on_key_deleted(key, records[-1])
                records.append(None)
                self.events.append(Event(revision, key, True, b"", 0, 0))
            else:
                fields, head = visible_fields(record), unpack_head(record)
                value = fields[0]
                records.append(fields)
                self.events.append(Event(revision, key, False, value, head.create, head.version))
                if not key.startswith(KEY_PREFIX):
                    self._on_token_written(token_of(value), revision)
                    self.expiry.on_written(value, state_machine.time)
            revisions.append(revision)
        self.revision = state_machine.revision
        if new_events and new_events[0][0] != self.revision:
            raise InvariantViolation(f"6: revision {self.revision} ends with {new_events[0]}")

    def key_at(self, key: bytes, revision: int) -> KeyRecord | None:
        """Return the value and metadata that a key had at a revision, or None if it did not exist
        then."""
        revisions, records = self._key_history.get(key, ([0], [None]))
        return records[bisect_right(revisions, revision) - 1]

    def range_at(self, start: bytes, end: bytes | None, revision: int) -> list[tuple[Any, ...]]:
        keys = sorted(key for key in self._key_history if matches(key, start, end))
        records = [(key, self.key_at(key, revision)) for key in keys]
        return [(key, *record) for key, record in records if record is not None]

    # --- clients ---------------------------------------------------------------------------------

    def check_revision(
        self, client: str, response: tuple[Any, ...], min_revision: int, *, local: bool
    ) -> None:
        """Check that the revision in a response has already been applied (invariant 2). It must
        also be at least `min_revision`, except for a `local` read, which may be stale."""
        if response[0] not in (OK, COMPARE_FAILED, NOT_FOUND):
            return
        revision = response[1]
        if revision > self.revision:
            raise InvariantViolation(
                f"2: {client} received revision {revision}, which is not applied yet"
            )
        if local:
            return
        if revision < min_revision:
            raise InvariantViolation(
                f"2: {client} received revision {revision}, after {min_revision} was acknowledged"
            )
        self.acknowledged_revision = max(self.acknowledged_revision, revision)

    def check_get(self, client: str, key: bytes, response: tuple[Any, ...]) -> None:
        """Check that a read of one key returned the key's record at the revision of the response
        (invariant 3)."""
        expected = self.key_at(key, response[1])
        actual = None if response[0] == NOT_FOUND else tuple(response[2:])
        if actual is None and expected is not None and expected[4]:
            self._on_key_hidden(key, expected)
        elif actual != expected:
            raise InvariantViolation(
                f"3: {client} gets {actual} for {key!r} at {response[1]}, and it was {expected}"
            )

    def check_range(
        self, client: str, start: bytes, end: bytes | None, response: tuple[Any, ...]
    ) -> None:
        """Check that a range read returned exactly the keys that existed at the revision of the
        response (invariant 3)."""
        expected = self.range_at(start, end, response[1])
        actual = [tuple(record) for record in response[4]]
        for row in [row for row in expected if row[5] and row not in actual]:
            self._on_key_hidden(row[0], row[1:])
            expected.remove(row)
        if actual != expected:
            raise InvariantViolation(
                f"3: {client} gets {actual} at {response[1]}, and there was {expected}"
            )

    # --- watchers --------------------------------------------------------------------------------

    def event_index_after(self, revision: int) -> int:
        """Return the position of the first change after `revision` in `events`, the list of all
        changes of keys."""
        return bisect_right(self.events, revision, key=lambda event: event.revision)

    def next_matching_event(self, index: int, start: bytes, end: bytes | None) -> int:
        """Search `events`, the list of all changes of keys, from `index` on for a key in the range
        from `start` to `end`. Return the position of the first such change, or the length of the
        list if there is none."""
        while index < len(self.events) and not matches(self.events[index].key, start, end):
            index += 1
        return index

    # --- leases ----------------------------------------------------------------------------------

    def on_lease_renewed(self, lease: int, requested_at: Nanos) -> None:
        """Record a successful grant or keep-alive. If the lease has ended since, check that it
        lasted for its TTL from the time of that request (invariant 7)."""
        self._check_lease(lease, self.leases[lease], requested_at)
        self.leases[lease].renewed_at = max(self.leases[lease].renewed_at, requested_at)

    def on_lease_not_found(self, lease: int) -> None:
        """Handle a response that a lease does not exist, and check that it did not expire early
        (invariant 7)."""
        self._end_lease(lease)

    def _on_key_deleted(self, key: bytes, record: KeyRecord | None) -> None:
        if key.startswith(LEASED_PREFIX) and record is not None and record[4]:
            self._end_lease(record[4])
        elif key.startswith(EXPIRING_PREFIX) and record is not None:
            self.expiry.check_missing(record[0], self.fastest_clock_rate)

    def _on_key_hidden(self, key: bytes, record: KeyRecord) -> None:
        """Handle a read that missed a key with a lease before the key was deleted, and check that
        the lease did not end early."""
        self.cluster.counters["expired key hidden"] += 1
        self._on_key_deleted(key, record)

    def _end_lease(self, number: int) -> None:
        lease = self.leases.get(number)
        if lease is None:
            return  # the client never received the lease's ID
        if lease.ended_at is None:
            lease.ended_at = self.cluster.queue.now
            count_if(self.cluster.counters, "lease expired", not lease.revoked)
        self._check_lease(number, lease, lease.renewed_at)

    def _check_lease(self, number: int, lease: ExpectedLease, requested_at: Nanos) -> None:
        """Check that a lease that was not revoked has lasted for its TTL after `requested_at`, as
        measured by the fastest clock in the cluster."""
        shown, passed = self.fastest_clock_rate
        earliest_end = requested_at + lease.ttl * passed // shown
        is_early = lease.ended_at is not None and lease.ended_at < earliest_end
        if is_early and not lease.revoked:
            raise InvariantViolation(
                f"7: lease {number} of {lease.ttl} ns, requested at {requested_at}, ends at "
                f"{lease.ended_at}"
            )

    def leased_keys(self) -> list[bytes]:
        """Return the keys that still exist because of a lease."""
        return [
            k
            for k, (_, records) in self._key_history.items()
            if k.startswith((LEASED_PREFIX, EXPIRING_PREFIX)) and records[-1]
        ]
