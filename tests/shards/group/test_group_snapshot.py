"""Snapshots of a group: they contain served, frozen and partly copied shards, and damage is
detected."""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest
from kv.machine_requests import apply
from shards.memory_groups import RAFT_GROUP, MemoryNetwork, read_values, run_writes
from support import ci_or_full

from engine.errors import DamagedData
from engine.kv import commands as c
from engine.kv.state import key_table, snapshot_codec
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import SECOND
from engine.shards.configurations import assign_shard
from engine.shards.group.group_snapshot import encode_group, read_snapshot
from engine.shards.group.group_state import GroupState
from engine.shards.messages import GetTakeovers


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Write snapshots in many chunks."""
    monkeypatch.setattr(snapshot_codec, "CHUNK_BYTES", 60)
    monkeypatch.setattr(snapshot_codec, "_ROWS", 2)
    monkeypatch.setattr(key_table, "STEP_KEYS", 3)


def restored(chunks: Iterable[bytes]) -> GroupState:
    """Read a group from chunks; empty ones are never written."""
    state = read_snapshot(RAFT_GROUP, filter(None, chunks))
    assert isinstance(state, GroupState)
    return state


def encoded(state: GroupState) -> list[bytes]:
    return list(filter(None, encode_group(state)))


class Exchange:
    """Groups that exchange shards and stop at random moments, so that they have shards in all
    states."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self.shard_count = rng.choice((2, 5))
        self.network = MemoryNetwork(self.shard_count, 2, part_bytes=1)
        self.network.groups[1].clock_offset = 50 * SECOND
        self.network.join(1)
        self.network.settle()
        self.keys = [b"%d" % number for number in range(30)]
        self.session = c.new_session(0, b"a client")
        self.sequence = 0

    def change(self) -> None:
        """Write keys, or move shards by a few steps."""
        rng, network = self.rng, self.network
        if rng.random() < 0.1:
            network.join(1, 2)
        elif rng.random() < 0.2:
            owner = rng.choice(sorted(network.configurations[-1].groups))
            network.change(assign_shard, rng.randrange(self.shard_count), owner)
        for _ in range(rng.randrange(4)):
            if not network.step():
                network.advance()
        for shard, holder in network.holders().items():
            if rng.random() < 0.7:
                continue  # with more writes, the small parts of a copy would never contain them all
            group = network.groups[holder]
            self.sequence += 1
            command = rng.choice(
                (
                    c.put(rng.choice(self.keys), rng.randbytes(9)),
                    c.delete(rng.choice(self.keys)),
                    c.lease_grant(300),
                )
            )
            time = network.now + group.clock_offset
            request = {"session": self.session, "sequence": self.sequence}
            run_writes(group.state, shard, command, time=time, **request)


def test_snapshot_of_every_state_is_read_back() -> None:
    """Until there were frozen shards, and arriving ones after each kind of chunk."""
    missing = {"frozen", *range(snapshot_codec.END + 1)}
    for seed in range(200):
        exchange = Exchange(seed)
        for _ in range(30):
            exchange.change()
            for group in exchange.network.groups.values():
                chunks = encoded(group.state)
                copy = restored(chunks)
                assert encoded(copy) == chunks
                assert copy.next_deadline() == group.state.next_deadline()
                missing -= {"frozen"} if copy.frozen else set()
                missing -= {one.loader.last_kind for one in copy.arriving.values()}
        if not missing and seed >= ci_or_full(5, 500):
            return
    raise AssertionError(f"no group had shards in these states: {missing}")


@pytest.mark.parametrize("seed", range(ci_or_full(15, 3000)))
def test_snapshot_contains_the_state_at_its_start(seed: int) -> None:
    """The state changes, and shards move, while the snapshot is written."""
    exchange = Exchange(seed)
    for _ in range(exchange.rng.randrange(30)):
        exchange.change()
    state = exchange.network.groups[exchange.rng.choice((1, 2))].state
    expected, chunks, taken = encoded(state), encode_group(state), []
    for chunk in chunks:
        taken.append(chunk)
        if exchange.rng.random() < 0.3:
            exchange.change()
    assert encoded(restored(taken)) == expected


@pytest.mark.parametrize("seed", range(ci_or_full(15, 3000)))
def test_moves_continue_from_snapshots(seed: int) -> None:
    """All replicas of a group restart now and then, also in the middle of a copy."""
    exchange, rng = Exchange(seed), random.Random(seed)
    network = exchange.network
    for _ in range(40):
        exchange.change()
        if rng.random() < 0.3:
            group = network.groups[rng.choice((1, 2))]
            group.elect(group.leader + 1, commits=rng.random() < 0.5)
            group.state = restored(encoded(group.state))
    expected = {
        shard: read_values(network.groups[holder].state, shard)
        for shard, holder in network.holders().items()
    }
    network.settle()
    for shard, holder in network.holders().items():
        values = read_values(network.groups[holder].state, shard)
        assert values is not None
        assert values == expected.get(shard, values)


def test_abandoned_snapshot_preserves_nothing() -> None:
    """Otherwise the old records of all later changes would stay in memory."""
    exchange = Exchange(1)
    for _ in range(20):
        exchange.change()
    state = exchange.network.groups[1].state
    for count in (0, 1, 4):
        chunks = encode_group(state)
        for _ in range(count):
            next(chunks)
        del chunks
        assert not any(served.machine.key_table.snapshots for served in state.serving.values())


def test_snapshot_of_a_whole_store_is_read() -> None:
    store = KvStateMachine(RAFT_GROUP)
    apply(store, c.put(b"k", b"v"), time=5)
    found = read_snapshot(RAFT_GROUP, filter(None, store.snapshot_chunks()))
    assert isinstance(found, KvStateMachine)
    assert (found.revision, found.digest) == (1, store.digest)


# --- damage ---------------------------------------------------------------------------------------


@pytest.fixture
def chunks() -> list[bytes]:
    """Return a snapshot with served shards, a frozen one, and one of which a part was copied."""
    network = MemoryNetwork(4, 2, part_bytes=1)
    network.join(1, 2)
    network.settle()
    for number in range(20):
        network.write(b"%d" % number, b"v")
    state, (mine, other) = network.groups[1].state, (3, 0)
    assert (network.holders()[mine], network.holders()[other]) == (2, 1)
    network.is_lost = lambda message: isinstance(message.content, GetTakeovers)
    network.change(assign_shard, other, 2)
    network.run_until(lambda: other in network.groups[2].state.serving)
    network.change(assign_shard, mine, 1)
    network.run_until(lambda: mine in state.arriving and state.arriving[mine].position == 2)
    assert (len(state.serving), set(state.frozen)) == (1, {other})
    return encoded(state)


def test_incomplete_snapshot_is_damaged(chunks: list[bytes]) -> None:
    restored(chunks)
    for position in range(len(chunks)):
        with pytest.raises(DamagedData):
            restored(chunks[:position])


def test_missing_chunk_is_damaged(chunks: list[bytes]) -> None:
    for position in range(len(chunks)):
        with pytest.raises(DamagedData):
            restored(chunks[:position] + chunks[position + 1 :])


def test_truncated_chunk_is_damaged(chunks: list[bytes]) -> None:
    for position, chunk in enumerate(chunks):
        for size in range(1, len(chunk)):
            with pytest.raises(DamagedData):
                restored([*chunks[:position], chunk[:size], *chunks[position + 1 :]])


def test_snapshot_of_another_group_or_version_is_refused(chunks: list[bytes]) -> None:
    with pytest.raises(DamagedData, match="not supported"):
        read_snapshot(RAFT_GROUP + 1, iter(chunks))
    with pytest.raises(DamagedData, match="unknown chunk"):
        read_snapshot(RAFT_GROUP, iter([b"\x63", *chunks[1:]]))


def test_changed_bytes_raise_no_other_error(chunks: list[bytes]) -> None:
    rng = random.Random(1)
    for _ in range(ci_or_full(1000, 100_000)):
        position = rng.randrange(len(chunks))
        chunk = bytearray(chunks[position])
        chunk[rng.randrange(len(chunk))] = rng.randrange(256)
        try:
            restored([*chunks[:position], bytes(chunk), *chunks[position + 1 :]])
        except DamagedData:
            continue
