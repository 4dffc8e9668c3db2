"""Parts of the state machine for sharded stores: several snapshots at a time, snapshots that are
loaded chunk by chunk, and lease ids that no two shards choose."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest
from kv.machine_requests import apply
from kv.random_requests import (
    RequestGenerator,
    apply_to_both,
    configure,
    restored,
    small_limits,
    state_of,
)
from kv.reference_store import ReferenceStore
from support import ci_or_full

from engine.errors import DamagedData
from engine.kv import commands as c
from engine.kv.state.leases import ALL_SHARDS_LEASE, LeaseTable
from engine.kv.state.snapshot_codec import END, HEAD, SnapshotLoader
from engine.kv.state.state_machine import KvStateMachine


@pytest.fixture(autouse=True)
def _small_limits() -> Iterator[None]:
    with small_limits():
        yield


def random_machine(rng: random.Random, entries: int) -> tuple[KvStateMachine, RequestGenerator]:
    """Return a state machine after random entries, and the generator of further ones."""
    machine, reference = KvStateMachine(), ReferenceStore()
    generator = RequestGenerator(rng, reference)
    configure(machine, reference)
    for _ in range(entries):
        apply_to_both(machine, reference, *generator.entry())
    return machine, generator


# --- snapshots ------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(ci_or_full(40, 4000)))
def test_exports_and_a_snapshot_are_independent(seed: int) -> None:
    """Each of them contains the state at its start, however many others are read meanwhile."""
    rng = random.Random(seed)
    machine, generator = random_machine(rng, 10)
    active: list[tuple[Any, Iterator[bytes], list[bytes]]] = []
    checked = has_snapshot = 0
    while checked < 6:
        apply_to_both(machine, generator.reference, *generator.entry())
        if len(active) < 4:
            expected = state_of(machine), machine.digest
            is_snapshot = not has_snapshot
            has_snapshot += 1
            chunks = machine.snapshot_chunks() if is_snapshot else machine.export_chunks()
            active.append((expected, chunks, []))
        expected, chunks, taken = rng.choice(active)
        for _ in range(rng.randrange(6)):
            chunk = next(chunks, None)
            if chunk is None:
                copy = restored(machine, taken)
                assert (state_of(copy), copy.digest) == expected
                active.remove((expected, chunks, taken))
                checked += 1
                break
            taken.append(chunk)


def test_closed_export_preserves_nothing() -> None:
    machine, _ = random_machine(random.Random(1), 30)
    for count in (0, 1, 5):
        chunks = machine.export_chunks()
        for _ in range(count):
            next(chunks)
        assert len(machine.key_table.snapshots) == 1
        del chunks
        assert not machine.key_table.snapshots


@pytest.mark.parametrize("seed", range(ci_or_full(20, 2000)))
def test_loading_continues_from_a_snapshot_of_a_part(seed: int) -> None:
    """A replica restarts after each chunk, from a snapshot of what was loaded before."""
    machine, _ = random_machine(random.Random(seed), 30)
    part = KvStateMachine()
    loader = SnapshotLoader(part)
    for chunk in filter(None, list(machine.export_chunks())):
        assert not loader.complete
        loader.load(chunk)
        part = restored(part, list(part.export_chunks()))
        loader = SnapshotLoader(part, loader.last_kind)
    assert loader.complete
    assert (state_of(part), part.digest) == (state_of(machine), machine.digest)


def test_loader_replaces_an_earlier_state() -> None:
    machine, _ = random_machine(random.Random(1), 30)
    other, _ = random_machine(random.Random(2), 30)
    loader = SnapshotLoader(other)
    for chunk in filter(None, machine.export_chunks()):
        loader.load(chunk)
    assert state_of(other) == state_of(machine)


def test_chunks_in_another_order_are_damaged() -> None:
    by_kind: dict[int, bytes] = {}
    for seed in range(5):
        machine, _ = random_machine(random.Random(seed), 30)
        by_kind |= {chunk[0]: chunk for chunk in machine.export_chunks() if chunk}
    assert sorted(by_kind) == list(range(HEAD, END + 1))
    for last_kind in range(END + 1):
        for kind, chunk in by_kind.items():
            is_next = kind == HEAD if last_kind == 0 else kind >= max(last_kind, HEAD + 1)
            if not is_next:
                with pytest.raises(DamagedData, match=f"of kind {kind} follows one of kind"):
                    SnapshotLoader(KvStateMachine(), last_kind).load(chunk)
    for chunk in (b"", b"\x00\xc0", b"\x07\xc0", b"\xff", b"\x01", b"\x01\xc1", b"\x01\x93\x01"):
        with pytest.raises(DamagedData):
            SnapshotLoader(KvStateMachine()).load(chunk)


# --- lease ids ------------------------------------------------------------------------------------


def leases_of_shard(shard: int, shard_count: int) -> LeaseTable:
    leases = LeaseTable()
    leases.id_step, leases.id_residue = shard_count, shard
    return leases


@pytest.mark.parametrize("shard_count", [1, 2, 7, 64])
def test_shards_choose_different_lease_ids(shard_count: int) -> None:
    rng, used = random.Random(shard_count), set()
    tables = [leases_of_shard(shard, shard_count) for shard in range(shard_count)]
    for _ in range(300):
        shard = rng.randrange(shard_count)
        lease = tables[shard].grant(0, 5, 0).id
        assert lease % shard_count == shard
        assert lease > 0
        assert lease not in used
        used.add(lease)


def test_store_continues_after_the_ids_that_clients_choose() -> None:
    leases = leases_of_shard(2, 5)
    assert [leases.grant(0, 5, 0).id for _ in range(2)] == [2, 7]
    leases.grant(100, 5, 0)
    assert leases.grant(0, 5, 0).id == 102
    leases.grant(50, 5, 0)
    assert leases.grant(0, 5, 0).id == 107


def test_leases_of_all_shards_do_not_use_up_the_ids_of_one() -> None:
    """Clients choose them at random in the upper half of the ids."""
    leases = leases_of_shard(2, 5)
    leases.grant(ALL_SHARDS_LEASE + 3, 5, 0)
    assert leases.grant(0, 5, 0).id == 2
    unsharded = LeaseTable()
    unsharded.grant(ALL_SHARDS_LEASE + 3, 5, 0)
    assert unsharded.grant(0, 5, 0).id == ALL_SHARDS_LEASE + 4


def test_lease_ids_continue_after_a_snapshot() -> None:
    machine = KvStateMachine()
    machine.leases.id_step, machine.leases.id_residue = 5, 2
    apply(machine, *[c.lease_grant(5)] * 3)
    copy = KvStateMachine()
    copy.leases.id_step, copy.leases.id_residue = 5, 2
    copy.restore(filter(None, machine.export_chunks()))
    assert copy.leases.grant(0, 5, 0).id == 17
