"""Quota, memory and disk space of simulated replicas, which compare their digests all the time."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
from shards.simulated_store import Probe, SimulatedStore, StoreClient

from engine.errors import NoSpaceError, RefusedError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.messages import WRITE, ClientRequest, ClientRequests, ClientResponse
from engine.kv.quota import QuotaFigures
from engine.kv.server import disk_watch
from engine.kv.server.admission import DEFAULT_QUOTA
from engine.kv.server.disk_watch import DATA_COPIES, DiskShare, DiskWatch
from engine.kv.server.memory_watch import (
    DATA_SHARE,
    REPORT_INTERVAL,
    REPORT_LIFETIME,
    RESERVED_BYTES,
    MemoryWatch,
)
from engine.kv.state.limits import Limits
from engine.kv.state.usage import Usage
from engine.runtime.process_memory import ProcessMemory
from engine.sansio import SECOND
from engine.shards.configurations import join_groups
from engine.shards.group.mover import LOADS_MAX, PART_BYTES

VALUE = bytes(1000)
QUOTA = 50_000
MIB = 1 << 20
both_stores = pytest.mark.parametrize("sharded", [False, True])


def leader_of(store: SimulatedStore, group: int = 1) -> Any:
    return store.groups[group].shard_leader()


def figures(store: SimulatedStore, group: int = 1) -> QuotaFigures:
    found: QuotaFigures = leader_of(store, group).handler.admission.figures()
    return found


def limit_memory(store: SimulatedStore, node: Any, capacity: int, quota: int = 0) -> None:
    """Give a replica the memory for this much data."""
    spare = int(capacity / DATA_SHARE)
    memory = ProcessMemory(0, min(8 * spare, RESERVED_BYTES + spare))
    node.handler.admission.memory = MemoryWatch(lambda: memory, quota)
    store.idle()


def limit_disks(store: SimulatedStore, *capacities: int) -> None:
    """Give the leader and then its followers the disk space for this much data."""
    nodes = sorted(store.groups[1].nodes(), key=lambda node: node is not leader_of(store))
    for node, capacity in zip(nodes, capacities, strict=True):
        share = DiskShare(disk_watch.RESERVED_BYTES + DATA_COPIES * capacity, 1)
        node.handler.admission.disk = DiskWatch(lambda share=share: share)
        limit_memory(store, node, 1 << 40)
    store.idle(REPORT_INTERVAL // SECOND + 1)


def fill(client: StoreClient, count: int = 100, value: bytes = VALUE) -> int:
    """Send puts at once, and return how many were carried out."""
    puts = [operations.put(f"k{n}", value) for n in range(count)]
    stored = 0
    for put, pending in [(put, client.submit(put)) for put in puts]:
        with suppress(RefusedError):
            client.result(put, pending)
            stored += 1
    return stored


@both_stores
def test_full_replica_refuses_only_what_needs_space(sharded: bool, capfd: Any) -> None:
    store = SimulatedStore(4, replicas=3, sharded=sharded)
    client = StoreClient(store)
    client.run(operations.configure({"state_bytes": QUOTA}))
    lease, _ = client.run(operations.lease_grant(100))
    client.run(operations.put("leased", VALUE, lease))
    assert 35 < fill(client) < 50
    with pytest.raises(RefusedError, match="the store is full"):
        client.run(operations.put("more", VALUE * 6))
    store.idle()
    assert figures(store).state == "full"
    assert "writes that need space are refused" in capfd.readouterr().err
    client.run(operations.put("leased", VALUE, lease))
    client.run(operations.lease_keep_alive(lease))
    client.run(operations.lease_revoke(lease))
    client.run(operations.delete_range("k1", "k5"))
    client.run(operations.put("more", VALUE * 6))
    assert Limits(*client.run(operations.limits()))[4::4] == (Limits().leases, QUOTA)
    client.run(operations.configure({"state_bytes": 4 * QUOTA}))
    assert fill(client) == 100
    assert figures(store).state == "ok"


def test_warning_comes_before_the_refusal(capfd: Any) -> None:
    store = SimulatedStore(1, sharded=False)
    client = StoreClient(store)
    client.run(operations.configure({"state_bytes": QUOTA}))
    for size, state in ((39_000, "ok"), (41_000, "warning"), (1000, "ok")):
        client.run(operations.put("k", bytes(size)))
        store.idle()
        assert figures(store).state == state
    warning, relief = [line for line in capfd.readouterr().err.splitlines() if "quota:" in line]
    assert "WARNING quota: 40.1 KiB of 48.8 KiB (82 %, nearly full)" in warning
    assert "INFO" in relief


@both_stores
def test_smallest_member_limits_its_group_while_it_runs(sharded: bool) -> None:
    store = SimulatedStore(4, replicas=3, sharded=sharded)
    client, group = StoreClient(store), store.groups[1]
    follower = next(node for node in group.nodes() if node is not leader_of(store))
    limit_memory(store, follower, 2 * QUOTA)
    assert 50 < fill(client, 200) < 100
    assert figures(store).quota_by_memory
    group.stop_node(follower, power=False, downtime=10 * REPORT_LIFETIME)
    store.idle(REPORT_LIFETIME // SECOND + 1)
    assert fill(client, 200) == 200


@both_stores
def test_smallest_disk_limits_its_group_unless_other_files_fill_a_minority(sharded: bool) -> None:
    store = SimulatedStore(4, replicas=3, sharded=sharded)
    client, value = StoreClient(store), 100 * VALUE
    limit_disks(store, 100 * MIB, 100 * MIB, 2 * MIB)
    assert 15 < fill(client, 30, value) <= 20
    assert "limited by the disk" in figures(store).describe()
    limit_disks(store, 100 * MIB, 0, 0)
    with pytest.raises(NoSpaceError, match="the disk limits the quota"):
        client.run(operations.put("more", value))
    client.run(operations.delete_range("k1", "k11"))
    limit_disks(store, 100 * MIB, 100 * MIB, 0)
    client.run(operations.put("more", 8 * value))
    assert figures(store).quota_bytes > 99 * MIB


@pytest.mark.parametrize("is_leader", [True, False])
def test_log_waits_for_a_snapshot_that_needs_the_space(is_leader: bool) -> None:
    store = SimulatedStore(1, replicas=3, sharded=False)
    client, nodes = StoreClient(store), store.groups[1].nodes()
    client.run(operations.put("k", VALUE))
    store.idle()
    slow = next(node for node in nodes if (node is leader_of(store)) == is_leader).server
    term, slow.taker.state_bytes = slow.raft.term, 1 << 63
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(slow.taker, "_write_next_chunk", lambda: None)
        assert slow.taker.take_now()
        puts = []
        for _ in range(6):
            put = operations.put("k", bytes(MIB // 2))
            puts.append((put, client.submit(put)))
            store.idle()
        assert slow.applier.applied_bytes < 2 * MIB
        assert is_leader or leader_of(store).server.applied_index > slow.applied_index
    slow.taker.chunk_due_at = 0
    for put, pending in puts:
        client.result(put, pending)
    store.idle(2)
    assert {(node.server.raft.term, node.handler.store.revision) for node in nodes} == {(term, 7)}


def test_capacity_ignores_small_changes_and_failed_measurements() -> None:
    def measure() -> DiskShare:
        if not space:
            raise InterruptedError
        return DiskShare(space * MIB, 1)

    watch, capacities = DiskWatch(measure), []
    for step, space in enumerate((108, 110, 106, 0, 58)):  # noqa: B007
        watch.check(0, step * disk_watch.MEASURE_INTERVAL)
        capacities.append(watch.own.capacity / MIB)
    assert capacities == [20, 20, 20, 20, 10]


def test_flag_applies_until_a_quota_is_set() -> None:
    store = SimulatedStore(1, sharded=False)
    client = StoreClient(store)
    limit_memory(store, leader_of(store), 1 << 30, QUOTA)
    assert fill(client) < 50
    client.run(operations.configure({"state_bytes": 4 * QUOTA}))
    assert fill(client) == 100
    client.run(operations.configure({"state_bytes": DEFAULT_QUOTA}))
    assert figures(store).quota_bytes == QUOTA


def test_change_of_limits_among_guarded_writes_is_kept() -> None:
    store = SimulatedStore(1, sharded=False)
    client, probe = StoreClient(store), Probe(store)
    client.run(operations.configure({"state_bytes": 500}))
    store.idle()
    change = operations.configure({"state_bytes": QUOTA}).command
    writes = [commands.put(b"a", VALUE), change, commands.put(b"b", VALUE)]
    frames = [commands.pack_frame(1, commands.request(b"", 1, write)) for write in writes]
    probe.send(store.leader_address(1), ClientRequests(WRITE, tuple(frames)))
    store.idle()
    responses = [one for one in probe.answers if type(one) is ClientResponse]
    codes = [commands.unpack_answers(frame)[1][0][0] for one in responses for frame in one.frames]
    assert codes == [commands.TOO_LARGE, commands.OK, commands.OK]
    assert figures(store).quota_bytes == QUOTA


def test_retry_of_a_stored_write_is_not_refused() -> None:
    store = SimulatedStore(1, sharded=False)
    probe, leader = Probe(store), store.leader_address(1)
    append = commands.request(commands.new_session(0, bytes(8)), 1, commands.append(b"k", VALUE))
    request = ClientRequest(WRITE, commands.pack_frame(1, append))
    probe.send(leader, request)
    store.idle()
    first = probe.answers[-1]
    limit_memory(store, leader_of(store), 1)
    assert probe.ask(leader, request) == [first]


@both_stores
def test_history_and_leases_stay_within_memory(sharded: bool) -> None:
    store = SimulatedStore(2, sharded=sharded)
    client, admission = StoreClient(store), leader_of(store).handler.admission
    limit_memory(store, leader_of(store), QUOTA)
    for _ in range(100):
        client.run(operations.put("k", VALUE))
    assert admission.budget().usage.history < 1.25 * QUOTA
    with suppress(RefusedError):
        for _ in range(200):
            client.run(operations.in_shard_of("k", operations.lease_grant(100)))
    assert QUOTA < admission.budget().usage.data < 1.1 * QUOTA


def test_shard_waits_until_its_new_group_has_room() -> None:
    """The parts that were proposed before the quota was reached still arrive."""
    store = SimulatedStore(2, 2)
    client = StoreClient(store)
    fill(client, 200, VALUE * 12)
    limit_memory(store, leader_of(store, 2), 1 << 30, QUOTA)
    store.change(join_groups, {2: store.groups[2].endpoints})
    store.idle(3)
    assert set(store.served_shards().values()) == {1}
    assert figures(store, 2).quota_used_bytes < (LOADS_MAX + 1) * PART_BYTES
    assert fill(client, 200, VALUE * 12) == 200
    limit_memory(store, leader_of(store, 2), 1 << 30)
    store.settle()
    assert client.run(operations.info()).keys == 200


def test_replica_stops_before_the_kernel_kills_it() -> None:
    """A cgroup causes no MemoryError by itself."""
    memory = ProcessMemory(0, 100 << 20)
    watch = MemoryWatch(lambda: memory)
    watch.check(Usage(50 << 20, 0, 0, 0), 0)
    memory = ProcessMemory(99 << 20, 1 << 20)
    watch.check(Usage(50 << 20, 0, 0, 0), SECOND)  # deletes can still make room
    with pytest.raises(MemoryError):
        watch.check(Usage(52 << 20, 0, 0, 0), SECOND)
    with pytest.raises(MemoryError):
        list(watch.guard_snapshot(iter([bytes(1 << 20)] * 2)))
