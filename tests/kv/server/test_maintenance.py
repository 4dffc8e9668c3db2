"""Maintenance requests: clients repeat a request while they wait, and it must count only once."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from engine.kv.messages import FetchSnapshot, GetHash, Hash, SnapshotTaken, TakeSnapshot
from engine.kv.server.maintenance import STREAM_TIMEOUT, Maintenance
from engine.sansio import Link

CLIENT, OTHER_CLIENT = Link("admin", 1, 1), Link("admin", 2, 1)


class Replica:
    """Replica whose snapshots complete or fail when the test says so."""

    has_backlog = False

    def __init__(self) -> None:
        self.applied_index = self.failures = self.space_failures = self.begun = 0
        self.taker = self
        self.taking, self.time = False, 0
        self.environment = SimpleNamespace(now=lambda: self.time)
        self.raft = SimpleNamespace(snapshots=SimpleNamespace(retained=[]))

    def take_now(self) -> bool:
        if self.taking:
            return False
        self.taking = True
        self.begun = self.applied_index
        return True

    def stream(self) -> tuple[int, int, Iterator[bytes]] | None:
        return (self.applied_index, 1, iter([b"ab", b"cde"])) if self.take_now() else None

    def end_stream(self) -> None:
        self.taking = False

    def read_snapshot_chunk(self, last: int, offset: int, size: int) -> bytes:
        return b""

    def complete(self) -> None:
        self.taking = False
        self.raft.snapshots.retained.insert(0, SimpleNamespace(last=self.begun, term=1, size=10))

    def fail(self) -> None:
        self.taking = False
        self.failures += 1


class MaintenanceHarness:
    def __init__(self) -> None:
        self.replica, self.hash_count = Replica(), 0
        self.state_machine = SimpleNamespace(revision=0, state_hash=self._hash)
        handler: Any = SimpleNamespace(replica=self.replica, store=self.state_machine)
        self.maintenance = Maintenance(handler)

    def _hash(self) -> Iterator[int]:
        self.hash_count += 1
        yield from (1, 2, 3)

    def write(self) -> None:
        self.replica.applied_index += 1
        self.state_machine.revision += 1

    def run_steps(self, count: int = 9) -> list[tuple[Link, Any]]:
        return [answer for _ in range(count) for answer in self.maintenance.pop_answers()]


@pytest.fixture
def harness() -> MaintenanceHarness:
    harness = MaintenanceHarness()
    harness.write()
    return harness


def test_repeated_snapshot_request_takes_one_snapshot(harness: MaintenanceHarness) -> None:
    for _ in range(5):
        harness.maintenance.handle_request(CLIENT, TakeSnapshot(1))
        assert harness.run_steps() == []
        harness.write()
    harness.replica.complete()
    response = (CLIENT, SnapshotTaken(1, 1, 1, 10, 1))
    assert harness.run_steps() == [response]
    assert not harness.replica.taking
    harness.maintenance.handle_request(CLIENT, TakeSnapshot(1))  # a retry that crossed the answer
    assert harness.run_steps() == [response]
    assert not harness.replica.taking
    harness.maintenance.handle_request(CLIENT, TakeSnapshot(2))
    assert harness.run_steps() == []
    harness.replica.complete()
    assert harness.run_steps() == [(CLIENT, SnapshotTaken(2, 6, 1, 10, 6))]


def test_request_during_snapshot_gets_the_next_one(harness: MaintenanceHarness) -> None:
    harness.maintenance.handle_request(CLIENT, TakeSnapshot(1))
    harness.run_steps()
    harness.write()
    harness.maintenance.handle_request(OTHER_CLIENT, TakeSnapshot(7))
    harness.run_steps()
    harness.replica.complete()
    assert harness.run_steps() == [(CLIENT, SnapshotTaken(1, 1, 1, 10, 1))]
    harness.replica.complete()
    assert harness.run_steps() == [(OTHER_CLIENT, SnapshotTaken(7, 2, 1, 10, 2))]
    assert not harness.replica.taking


def test_snapshot_of_the_same_entry_is_used_again(harness: MaintenanceHarness) -> None:
    """Another one would replace the file that the first client reads."""
    harness.maintenance.handle_request(CLIENT, TakeSnapshot(1))
    harness.run_steps()
    harness.replica.complete()
    harness.run_steps()
    harness.maintenance.handle_request(OTHER_CLIENT, TakeSnapshot(7))
    assert harness.run_steps() == [(OTHER_CLIENT, SnapshotTaken(7, 1, 1, 10, 1))]
    assert not harness.replica.taking


def test_failed_snapshot_is_retried(harness: MaintenanceHarness) -> None:
    harness.maintenance.handle_request(CLIENT, TakeSnapshot(1))
    harness.run_steps()
    harness.replica.fail()
    harness.write()
    assert harness.run_steps() == []
    harness.replica.complete()
    assert harness.run_steps() == [(CLIENT, SnapshotTaken(1, 2, 1, 10, 2))]


def start_stream(harness: MaintenanceHarness) -> None:
    """Let two clients request a snapshot that the disk does not take."""
    harness.maintenance.handle_request(CLIENT, TakeSnapshot(1))
    harness.maintenance.handle_request(OTHER_CLIENT, TakeSnapshot(7))
    harness.run_steps()
    harness.replica.fail()
    harness.replica.space_failures += 1
    assert harness.run_steps() == [(CLIENT, SnapshotTaken(1, 1, 1, 0, 1))]


def test_snapshot_without_space_is_streamed_to_one_client(harness: MaintenanceHarness) -> None:
    def fetch(link: Link, offset: int) -> bytes:
        harness.maintenance.handle_request(link, FetchSnapshot(2, 1, offset))
        return harness.run_steps(1)[0][1].data

    start_stream(harness)
    assert fetch(OTHER_CLIENT, 0) == b""
    parts = [fetch(CLIENT, offset) for offset in (0, 0, 2, 0, 2, 5)]  # with repeated requests
    assert parts == [b"abcde", b"abcde", b"cde", b"abcde", b"cde", b""]
    assert fetch(OTHER_CLIENT, 0) == b"abcde"


@pytest.mark.parametrize("how", ["disconnected", "silent"])
def test_abandoned_stream_does_not_block_snapshots(harness: MaintenanceHarness, how: str) -> None:
    start_stream(harness)
    if how == "silent":
        harness.replica.time += STREAM_TIMEOUT + 1
    else:
        harness.maintenance.on_disconnect(CLIENT)
    assert harness.run_steps() == [(OTHER_CLIENT, SnapshotTaken(7, 1, 1, 0, 1))]


@pytest.mark.parametrize("begun", [False, True])
def test_snapshot_request_of_disconnected_client_is_dropped(
    harness: MaintenanceHarness, begun: bool
) -> None:
    harness.replica.taking = not begun
    harness.maintenance.handle_request(CLIENT, TakeSnapshot(1))
    harness.run_steps()
    harness.maintenance.on_disconnect(CLIENT)
    harness.replica.complete()
    assert harness.run_steps() == []
    assert not harness.replica.taking


def test_repeated_hash_request_is_computed_once(harness: MaintenanceHarness) -> None:
    for _ in range(3):
        harness.maintenance.handle_request(CLIENT, GetHash(1))
        assert harness.run_steps(1) == []
    assert harness.run_steps() == [(CLIENT, Hash(1, 1, 3))]
    harness.maintenance.handle_request(CLIENT, GetHash(1))
    assert harness.run_steps() == [(CLIENT, Hash(1, 1, 3))]
    assert harness.hash_count == 1


def test_hash_of_disconnected_client_is_not_reused(harness: MaintenanceHarness) -> None:
    harness.maintenance.handle_request(CLIENT, GetHash(1))
    harness.run_steps(1)
    harness.maintenance.on_disconnect(CLIENT)
    assert not harness.maintenance.busy
    harness.write()
    harness.maintenance.handle_request(OTHER_CLIENT, GetHash(2))
    assert harness.run_steps() == [(OTHER_CLIENT, Hash(2, 2, 3))]
    assert harness.hash_count == 2
