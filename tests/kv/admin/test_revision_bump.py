"""Restored clusters: they reuse no revision or lease id of the old cluster or of an earlier
restore."""

from __future__ import annotations

from itertools import pairwise

import pytest
from kv.machine_requests import apply

from engine.errors import RefusedError
from engine.kv import commands as c
from engine.kv.admin.revision_bump import CLOCK_MIN, bump_revisions
from engine.kv.commands import new_session
from engine.kv.state.event_history import Compacted
from engine.kv.state.leases import CLIENT_LEASE_ID_MAX
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import SECOND, Nanos

CLOCK: Nanos = CLOCK_MIN + 1000 * SECOND
SESSION = new_session(5, bytes(8))
TTL = 60_000


def make_backup() -> tuple[KvStateMachine, list[bytes]]:
    machine = KvStateMachine()
    apply(machine, c.lease_grant(TTL), c.put(b"leased", b"v", 1), time=10)
    apply(machine, c.append(b"text", b"once"), time=SECOND, session=SESSION)
    return machine, [chunk for chunk in machine.snapshot_chunks() if chunk]


def restore(pieces: list[bytes], clock: Nanos) -> KvStateMachine:
    machine = KvStateMachine()
    machine.restore(bump_revisions(pieces, clock))
    return machine


def allocate(machine: KvStateMachine) -> tuple[int, int]:
    """Make a change and grant a lease; return the revision and the lease id."""
    at = machine.time + SECOND
    (put,) = apply(machine, c.put(b"k", b"v"), time=at)
    (lease,) = apply(machine, c.lease_grant(TTL), time=at)
    return put[1], lease[2]


def test_restored_cluster_repeats_no_revision_or_lease() -> None:
    """Compare the old cluster, two restores of one file, and a restore of a restored cluster."""
    old, chunks = make_backup()
    machines = [old, restore(chunks, CLOCK), restore(chunks, CLOCK + SECOND)]
    second_backup = [chunk for chunk in machines[1].snapshot_chunks() if chunk]
    machines.append(restore(second_backup, CLOCK + 2 * SECOND))
    numbers = [[allocate(state_machine) for _ in range(1000)] for state_machine in machines]
    for before, after in pairwise(numbers):
        assert max(before)[0] < min(after)[0]
        assert max(lease for _, lease in before) < min(lease for _, lease in after)
    assert max(numbers[-1])[0] < 1 << 53, "revisions fit into a JSON number"


def test_a_lease_number_that_a_client_chose_is_not_repeated() -> None:
    old = KvStateMachine()
    apply(old, c.lease_grant(TTL, CLIENT_LEASE_ID_MAX), time=10)
    chunks = [chunk for chunk in old.snapshot_chunks() if chunk]
    leases = [allocate(state_machine)[1] for state_machine in (old, restore(chunks, CLOCK))]
    assert leases[0] == CLIENT_LEASE_ID_MAX + 1 < leases[1]


def test_request_of_old_cluster_is_rejected_after_restore() -> None:
    """The session is in the backup, or was created later: in both cases nothing is appended."""
    old, chunks = make_backup()
    new = restore(chunks, CLOCK)
    later = new_session(old.time + SECOND, bytes(8))
    for session, sequence in ((SESSION, 1), (SESSION, 2), (later, 1)):
        (answer,) = apply(
            new, c.append(b"text", b"again"), time=new.time, session=session, sequence=sequence
        )
        assert answer == (c.SESSION_EXPIRED,)
    assert new.key_table.value(b"text") == b"once"
    fresh = new_session(new.time, bytes(8))
    (answer,) = apply(new, c.append(b"text", b"+"), time=new.time, session=fresh)
    assert answer[0] == c.OK


def test_watch_from_old_revision_is_compacted_after_restore() -> None:
    old, chunks = make_backup()
    new = restore(chunks, CLOCK)
    for revision in (0, old.revision, old.revision + 1_000_000):
        with pytest.raises(Compacted):
            new.events(revision, b"", b"", 10, 1000)
    began = new.revision
    allocate(new)
    assert [event[2] for event in new.events(began, b"", b"", 10, 1000)[0]] == [b"k"]


def test_leases_keep_the_time_that_is_left() -> None:
    old, chunks = make_backup()
    new = restore(chunks, CLOCK)
    left = [machine.leases.by_id[1].remaining(machine.time) for machine in (old, new)]
    assert left[0] == left[1] == TTL - 999
    apply(new, c.delete(b"none"), time=new.time + TTL * 1_000_000)
    assert new.key_table.value(b"leased") is None
    assert new.key_table.value(b"text") == b"once"


def test_keys_are_as_they_were() -> None:
    old, chunks = make_backup()
    assert [*restore(chunks, CLOCK).state_hash()][-1] == [*old.state_hash()][-1]


def test_a_clock_that_is_behind_is_refused() -> None:
    """Otherwise revisions could be repeated."""
    _, chunks = make_backup()
    second_backup = [chunk for chunk in restore(chunks, CLOCK).snapshot_chunks() if chunk]
    for found, clock in ((chunks, SECOND), (second_backup, CLOCK - SECOND)):
        with pytest.raises(RefusedError, match="set the clock first"):
            restore(found, clock)
