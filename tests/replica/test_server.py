"""Raft server: disk space, the apply loop, and snapshots in the background."""

from __future__ import annotations

from typing import Any

import pytest
from raft.staged_group import staged_group

from engine.kernels.checksum import crc32c
from engine.raft.config import LAB_TIMEOUTS, MILLISECOND
from engine.raft.messages import DiskSpace, Propose
from engine.replica.apply_loop import Applier
from engine.replica.disk_space import REFUSED_CHUNK_HEARTBEATS, WRITES_PER_MAINTENANCE, SpaceKeeper
from engine.replica.server import RaftServer
from engine.sansio import SECOND
from engine.testing.simulations.raft.simulated_node import SimulatedNode
from engine.testing.simulations.raft.simulation import RaftCluster
from engine.testing.simulator.mutation import Patch, apply_patches


def group(seed: int) -> RaftCluster:
    """Return a group of three members with a leader."""
    cluster = staged_group(seed, LAB_TIMEOUTS, uncommitted_max=1 << 20)
    while cluster.leader() is None or cluster.checker.commit_index == 0:
        assert cluster.queue.step()
    return cluster


def leader(cluster: RaftCluster) -> SimulatedNode:
    found = cluster.leader()
    assert found is not None
    return found


def propose(cluster: RaftCluster, count: int) -> None:
    """Propose commands of 300 bytes, one every two milliseconds."""
    for number in range(count):
        body = b"%04d" % number * 75
        if (node := cluster.leader()) is not None:
            node.deliver(Propose(10_000 + number, ((crc32c(body), body),)))
        wait(cluster, 2 * MILLISECOND)


def _full_before_maintenance(_: Any) -> Any:
    """Mutant: the disk counts as full as soon as the log has no free space, before maintenance."""

    def check(self: SpaceKeeper) -> list[DiskSpace]:
        self.check_due = False
        had_space, self.has_space = self.has_space, self._log.free_bytes() > self._reserve
        return [DiskSpace(self.has_space)] if self.has_space != had_space else []

    return check


def terms_led(seed: int) -> int:
    cluster = group(seed)
    propose(cluster, 60)
    return len(cluster.checker.leaders)


def test_disk_counts_as_full_only_after_maintenance() -> None:
    assert [terms_led(seed) for seed in range(5)] == [1] * 5
    with apply_patches((Patch(SpaceKeeper, "check", _full_before_maintenance),)):
        assert max(terms_led(seed) for seed in range(5)) > 1


@pytest.mark.parametrize("prepares", [True, False])
def test_leader_with_full_disk_transfers_leadership_and_recovers(prepares: bool) -> None:
    """The leader recovers even if the log preallocates no segments, which leaves others the
    space."""
    cluster = group(1)
    first = leader(cluster)
    first.disk.capacity = first.disk.used_bytes()
    propose(cluster, 60)
    assert leader(cluster) is not first
    assert first.raft.disk_full
    last_index = first.raft.log.last
    first.server.log.preallocate = prepares
    first.disk.capacity = None
    wait(cluster, SECOND)
    assert not first.raft.disk_full
    assert first.raft.log.last == leader(cluster).raft.log.last > last_index


@pytest.mark.parametrize("whose", ["leader", "follower"])
def test_batch_without_disk_space_is_refused_whole(whose: str) -> None:
    """Small writes still fit, so the disk does not count as full before the batch."""
    cluster = group(2)
    first = leader(cluster)
    nodes = cluster.nodes()
    full_node = first if whose == "leader" else next(node for node in nodes if node is not first)
    full_node.disk.capacity = full_node.disk.used_bytes()
    assert not full_node.raft.disk_full
    body = bytes(300)
    first.deliver(Propose(77, ((crc32c(body), body),) * 20))
    wait(cluster, SECOND)
    assert full_node in cluster.nodes()
    assert full_node.raft.disk_full
    last_index = full_node.raft.log.last
    if whose == "leader":
        assert leader(cluster) is not first
        propose(cluster, 10)
    else:
        assert leader(cluster) is first
        assert last_index < first.raft.log.last == first.raft.commit_index
    full_node.disk.capacity = None
    wait(cluster, SECOND)
    assert not full_node.raft.disk_full
    assert full_node.raft.log.last == leader(cluster).raft.log.last > last_index


def test_full_followers_take_the_entry_that_was_sent_before_the_leader_knew() -> None:
    cluster = group(2)
    wait(cluster, SECOND)
    first = leader(cluster)
    before = first.raft.commit_index
    for node in cluster.nodes():
        if node is not first:
            node.disk.capacity = node.disk.used_bytes()
            node.server.space.on_writes_refused(1 << 20)
    propose(cluster, 1)
    wait(cluster, SECOND)
    assert first.raft.commit_index == before + 1
    assert first.raft.role.lacks_disk_space()


def test_refused_snapshot_chunks_count_as_a_full_disk_for_a_while() -> None:
    """A later leader may have the entries, and would send none to a follower that stays full."""
    cluster = group(2)
    follower = next(node for node in cluster.nodes() if node is not leader(cluster))
    heartbeat = follower.raft.heartbeat
    follower.server.space.on_chunk_refused(heartbeat)
    wait(cluster, 3 * heartbeat)
    assert not follower.raft.disk_full, "the spare segments may have made room"
    follower.server.space.on_chunk_refused(heartbeat)
    wait(cluster, 3 * heartbeat)
    assert follower.raft.disk_full
    propose(cluster, 5)
    wait(cluster, REFUSED_CHUNK_HEARTBEATS * heartbeat + SECOND)
    assert not follower.raft.disk_full
    assert follower.raft.log.last == leader(cluster).raft.log.last


def test_space_for_smaller_batch_is_not_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """Space for the refused batch is free again, but a larger batch arrives in the same
    iteration."""
    server = leader(group(3)).server
    body = bytes(300)
    proposal = Propose(77, ((crc32c(body), body),) * 20)
    server.space.on_writes_refused(100)
    server.space.check_due = True
    monkeypatch.setattr(server.log, "free_bytes", lambda: server.limits.reserve + 1)
    monkeypatch.setattr(server.log, "reserve", lambda size: size <= 100)
    assert RaftServer.filter_events(server, [proposal]) == [DiskSpace(False), proposal]
    assert not server.space.has_space


def test_full_disk_refuses_entries_of_same_iteration(monkeypatch: pytest.MonkeyPatch) -> None:
    server = leader(group(3)).server
    body = bytes(300)
    proposal = Propose(77, ((crc32c(body), body),))
    server.space.check_due = server.space._maintenance_exhausted = True
    monkeypatch.setattr(server.log, "free_bytes", lambda: server.limits.reserve)
    monkeypatch.setattr(server.log, "reserve", lambda size: False)
    assert RaftServer.filter_events(server, [proposal]) == [DiskSpace(False), proposal]


def wait(cluster: RaftCluster, nanoseconds: int) -> None:
    deadline = cluster.queue.now + nanoseconds
    while cluster.queue.now < deadline:
        assert cluster.queue.step()


def test_backlog_is_applied_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a restart there may be many entries; between two steps the member handles messages."""
    cluster = group(5)
    propose(cluster, 60)
    name = next(node.name for node in cluster.nodes() if node is not leader(cluster))
    steps: list[int] = []
    run_once = RaftServer.run_once

    def counted(self: RaftServer) -> Any:
        before = self.applied_index
        wake_at = run_once(self)
        if self.environment is cluster.node(name) and self.applied_index > before:
            steps.append(self.applied_index - before)
        return wake_at

    monkeypatch.setattr(RaftServer, "run_once", counted)
    node = cluster.node(name)
    assert node is not None
    cluster.stop_node(node, power=False)
    wait(cluster, 3 * SECOND)
    node = cluster.node(name)
    assert node is not None
    assert node.server.applied_index == leader(cluster).server.applied_index == sum(steps)
    assert max(steps) <= 1 + node.server.limits.apply_bytes // 300


def test_snapshot_is_read_in_background(monkeypatch: pytest.MonkeyPatch) -> None:
    """A job reads the snapshot, and the state does not change before the job ends."""
    cluster = staged_group(6, LAB_TIMEOUTS, uncommitted_max=1 << 20, snapshot_every=20)
    while cluster.leader() is None:
        assert cluster.queue.step()
    first = leader(cluster)
    follower = next(node for node in cluster.nodes() if node is not first)
    others = [node.name for node in cluster.nodes() if node is not follower]
    cluster.block_links([follower.name], others)
    cluster.block_links(others, [follower.name])
    propose(cluster, 90)
    states: list[int] = []
    read = Applier.read_snapshot

    def reading(self: Applier, work: Any) -> Any:
        states.append(self.applied_index)
        return read(self, work)

    monkeypatch.setattr(Applier, "read_snapshot", reading)
    before = follower.server.applied_index
    cluster.heal()
    wait(cluster, 3 * SECOND)
    assert states == [before]
    assert follower.server.applied_index == leader(cluster).server.applied_index > 90


def test_paused_snapshot_ends_when_the_state_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """The rest of its parts no longer exists once the leader's snapshot is loaded."""
    cluster = staged_group(6, LAB_TIMEOUTS, uncommitted_max=1 << 20, snapshot_every=20)
    while cluster.leader() is None:
        assert cluster.queue.step()
    propose(cluster, 5)
    wait(cluster, SECOND)
    follower = next(node for node in cluster.nodes() if node is not leader(cluster))
    server, others = follower.server, [n.name for n in cluster.nodes() if n is not follower]
    cluster.block_links([follower.name], others)
    cluster.block_links(others, [follower.name])
    chunks = iter([bytes(100), b"outdated"])
    with monkeypatch.context() as patch:
        patch.setattr("engine.replica.snapshots.SMALL_SNAPSHOT_BYTES", 0)
        patch.setattr(server.state, "snapshot_chunks", lambda: chunks)
        server.taker._begin(pause=1 << 40)
        propose(cluster, 90)
    cluster.heal()
    wait(cluster, 3 * SECOND)
    assert server.applied_index > 90
    assert server.taker.chunk_due_at is not None
    server.taker.chunk_due_at = 0  # the pause ends
    wait(cluster, SECOND)
    assert (server.taker.failures, list(chunks)) == (1, [b"outdated"])


def test_maintenance_starts_no_job_without_work(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = staged_group(1, LAB_TIMEOUTS, uncommitted_max=1 << 20, segment_bytes=1 << 18)
    wait(cluster, 3 * SECOND)
    node, jobs = leader(cluster), []
    monkeypatch.setattr(node, "start", jobs.append)
    first = node.raft.commit_index
    propose(cluster, 100)
    assert node.raft.commit_index > first + 2 * WRITES_PER_MAINTENANCE
    assert jobs == []
