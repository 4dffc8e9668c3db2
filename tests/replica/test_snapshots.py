"""Snapshots of a member: which one a start reads, when the next is due, and damaged ones."""

from __future__ import annotations

from collections import Counter

import pytest
from raft.staged_group import staged_group
from replica.test_server import leader, propose, wait
from storage.memory_directory import MemoryDirectory, MemoryFile

from engine.errors import DamagedData
from engine.raft.config import LAB_TIMEOUTS
from engine.raft.messages import StoreChunk
from engine.replica.config import ServerLimits
from engine.replica.server import recover
from engine.replica.snapshots import JOB_BYTES, SnapshotDownload, SnapshotTaker
from engine.replica.state_machine import SnapshotPostponed
from engine.sansio import SECOND
from engine.storage.segments import WalConfig
from engine.storage.snapshots import DIGEST_BYTES, SnapshotStore
from engine.storage.wal import WriteAheadLog

OLD, NEW = [b"old" * 400, b"end"], [b"new" * 9, b"more", b"end"]


def member_with_two_snapshots():
    folder = MemoryDirectory()
    log = WriteAheadLog.open(folder, WalConfig(segment_bytes=4096), lambda: 1)
    for last, chunks in (5, OLD), (9, NEW):
        writer = SnapshotStore(folder, 1).writer(last, 1, b"")
        for chunk in chunks:
            writer.write(chunk)
        newest = writer.finish()
    return folder, log, newest


def until_end(chunks):
    """Stop at the last chunk, as the store does, before the trailer is read."""
    return [*iter(chunks.__next__, b"end"), b"end"]


def test_start_reads_only_the_newest_snapshot_and_only_once(monkeypatch):
    folder, log, newest = member_with_two_snapshots()
    read, counts = MemoryFile.read, Counter()

    def counted(self, offset, size):
        data = read(self, offset, size)
        counts["bytes"] += len(data)
        return data

    monkeypatch.setattr(MemoryFile, "read", counted)
    _, retained, state = recover(1, log, SnapshotStore(folder, 1), until_end)
    assert ([one.last for one in retained], state) == ([9], NEW)
    headers = 2 * 40
    assert counts["bytes"] == newest.size + headers


def test_start_never_loads_a_damaged_snapshot():
    folder, log, newest = member_with_two_snapshots()
    data = folder.files[newest.name].data
    whole = bytes(data)
    for bit in range(8 * len(whole)):
        data[bit // 8] ^= 1 << bit % 8
        is_in_digest = bit // 8 >= len(whole) - DIGEST_BYTES
        state = recover(1, log, SnapshotStore(folder, 1), until_end)[2]
        assert state == (NEW if is_in_digest else OLD), bit
        data[:] = whole
    for damaged in [whole[:cut] for cut in range(len(whole))] + [whole + b"\0"]:
        data[:] = damaged
        assert recover(1, log, SnapshotStore(folder, 1), until_end)[2] == OLD


def test_intact_snapshot_that_cannot_be_decoded_stops_the_start():
    folder, log, _ = member_with_two_snapshots()

    def refuse(chunks):
        raise DamagedData("snapshot", 0, "version 99 is not supported")

    with pytest.raises(DamagedData, match="version 99"):
        recover(1, log, SnapshotStore(folder, 1), refuse)


@pytest.mark.parametrize(
    ("snapshot_size", "bytes_max", "distance"),
    [(10, 1 << 40, 1000), (50_000, 1 << 40, 50_000), (50_000, 7000, 7000), (50_000, 0, 1000)],
)
def test_distance_between_snapshots_grows_with_the_state(snapshot_size, bytes_max, distance):
    cluster = staged_group(6, LAB_TIMEOUTS, uncommitted_max=1 << 20, snapshot_every=20)
    wait(cluster, 3 * SECOND)
    propose(cluster, 30)
    server = leader(cluster).server
    retained = server.raft.snapshots.retained
    retained[0] = retained[0]._replace(size=snapshot_size)
    limits = server.limits._replace(
        snapshot_every=0, snapshot_bytes=1000, snapshot_bytes_max=bytes_max
    )
    server.taker._limits = limits
    for server.applier.applied_bytes in distance - 1, distance:
        assert server.taker.has_applied_enough() == (server.applier.applied_bytes == distance)


@pytest.mark.parametrize(
    ("snapshot_bytes", "snapshot_size", "entries"),
    [(64 << 20, 10, 65_536), (64 << 20, 1 << 30, 1 << 20), (1 << 20, 10, 65_536), (0, 10, None)],
)
def test_many_small_entries_bring_a_snapshot(snapshot_bytes, snapshot_size, entries):
    cluster = staged_group(6, LAB_TIMEOUTS, uncommitted_max=1 << 20, snapshot_every=20)
    wait(cluster, 3 * SECOND)
    propose(cluster, 30)
    server = leader(cluster).server
    retained = server.raft.snapshots.retained
    retained[0] = retained[0]._replace(size=snapshot_size)
    server.taker._limits = ServerLimits(0, snapshot_bytes, snapshot_bytes_max=1 << 40)
    for count in (entries - 1, entries) if entries else (1 << 30,):
        server.applier.applied_index = retained[0].last + count
        assert server.taker.has_applied_enough() == (count == entries)


def test_large_snapshot_is_written_in_few_jobs_of_limited_size(monkeypatch):
    cluster = staged_group(6, LAB_TIMEOUTS, uncommitted_max=1 << 20)
    wait(cluster, 3 * SECOND)
    server, jobs = leader(cluster).server, []
    chunks = [bytes([number]) * (JOB_BYTES // 8) for number in range(26)]
    start_job = server.taker._start_job
    monkeypatch.setattr(server.taker, "_start_job", lambda job: (jobs.append(job), start_job(job)))
    monkeypatch.setattr(server.state, "snapshot_chunks", lambda: iter(chunks))
    server.taker._begin(pause=1)
    wait(cluster, 3 * SECOND)
    assert [len(job.chunks) for job in jobs[:-1]] == [1, 1, 1, 1, 1, 8, 8, 5]
    assert list(server.snapshots.read_chunks(server.snapshots.find()[0])) == chunks


def test_stall_during_a_job_does_not_prolong_the_pause_after_it(monkeypatch):
    cluster = staged_group(6, LAB_TIMEOUTS, uncommitted_max=1 << 20)
    wait(cluster, 3 * SECOND)
    server = leader(cluster).server
    monkeypatch.setattr(server.state, "snapshot_chunks", lambda: iter([bytes(JOB_BYTES)] * 2))
    server.taker._begin(pause=1)
    server.taker._chunk_started_at -= 60 * SECOND
    wait(cluster, 3 * SECOND)
    assert len(server.snapshots.find()) == 1


@pytest.mark.parametrize("reason", ["postponed", "replaced"])
def test_abandoned_snapshot_leaves_no_file_and_no_descriptor(monkeypatch, reason):
    cluster = staged_group(6, LAB_TIMEOUTS, uncommitted_max=1 << 20)
    wait(cluster, 3 * SECOND)
    server, folder = leader(cluster).server, MemoryDirectory()

    def chunks():
        if reason == "postponed":
            raise SnapshotPostponed
        return iter([b"one", b"two"])

    monkeypatch.setattr(server.state, "snapshot_chunks", chunks)
    monkeypatch.setattr(server.applier, "snapshots", SnapshotStore(folder, 1))
    server.taker.take_now()
    server.taker.on_state_replaced()
    wait(cluster, SECOND)
    assert "create" in dict(folder.operations)
    assert (folder.names(), folder.open_files) == ([], set())


def chunk_of_snapshot(last, size=None):
    """Return the first `size` bytes of a snapshot, or all of it, as a leader sends them."""
    folder = MemoryDirectory()
    snapshot = SnapshotStore(folder, 1).writer(last, 1, b"").finish()
    return StoreChunk(last, 1, snapshot.size, 0, bytes(folder.files[snapshot.name].data[:size]))


def test_follower_that_only_receives_snapshots_keeps_two_and_no_descriptor():
    folder = MemoryDirectory()
    snapshots = SnapshotStore(folder, 1)
    download = SnapshotDownload(snapshots)
    for last in range(10, 60, 10):
        download.store(chunk_of_snapshot(last - 1, size=20))
        download.store(chunk_of_snapshot(last))
        download.finish()
    assert folder.names() == [snapshots.file_name(last, 1) for last in (40, 50)]
    assert not folder.open_files


def test_own_snapshot_removes_a_partly_received_one_that_it_covers():
    cluster = staged_group(6, LAB_TIMEOUTS, uncommitted_max=1 << 20, snapshot_every=20)
    wait(cluster, 3 * SECOND)
    node = leader(cluster)
    node.server.work(chunk_of_snapshot(30, size=20))
    for is_covered in (False, True):
        propose(cluster, 22)
        wait(cluster, SECOND)
        assert (node.server.snapshots.find()[0].last >= 30) == is_covered
        assert any(".receiving" in name for name in node.disk.names()) != is_covered
    with pytest.raises(DamagedData, match="a later one has replaced it"):
        node.server._download.finish()


def follower_catches_up(offset):
    """Return whether a follower catches up although the leader's snapshot has a flipped bit."""
    cluster = staged_group(6, LAB_TIMEOUTS, uncommitted_max=1 << 20, snapshot_every=20)
    wait(cluster, 3 * SECOND)
    first = leader(cluster)
    follower = next(node for node in cluster.nodes() if node is not first)
    others = [node.name for node in cluster.nodes() if node is not follower]
    cluster.block_links([follower.name], others)
    cluster.block_links(others, [follower.name])
    propose(cluster, 90)
    wait(cluster, SECOND)
    newest = first.server.snapshots.find()[0]
    assert newest.last < first.server.applied_index
    file = first.disk.open(newest.name)
    file.write(offset % newest.size, [bytes([file.read(offset % newest.size, 1)[0] ^ 1])])
    file.close()
    cluster.heal()
    wait(cluster, 10 * SECOND)
    assert leader(cluster) is first
    return follower.server.applied_index == first.server.applied_index


@pytest.mark.parametrize("offset", [20, -50, -1], ids=["header", "chunk", "digest"])
def test_leader_replaces_a_damaged_snapshot_that_a_follower_needs(offset, monkeypatch):
    assert follower_catches_up(offset)
    monkeypatch.setattr(SnapshotTaker, "check_sent", lambda self, last: None)
    assert not follower_catches_up(offset)
