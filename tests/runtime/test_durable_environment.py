"""Environment with a log: order of syncs and events, and errors of the disk."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support import eventually

from engine.kernels.checksum import crc32c
from engine.runtime.durable_environment import DurableEnvironment
from engine.runtime.environment import SocketEnvironment
from engine.sansio import Event, Job, JobFinished, Link, Send, Synced, Write
from engine.storage.entries import COMMAND, Append, Entry, HardState, SnapshotMarker
from engine.storage.filesystem import LocalDirectory, LocalFile
from engine.storage.segments import WalConfig
from engine.storage.wal import WriteAheadLog


def open_environment(path: Path) -> tuple[WriteAheadLog, LocalDirectory]:
    folder = LocalDirectory(str(path))
    return WriteAheadLog.open(folder, WalConfig(16384), lambda: 7), folder


def entry(body: bytes) -> Entry:
    return Entry(1, COMMAND, crc32c(body), body)


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[DurableEnvironment]:
    log, folder = open_environment(tmp_path)
    with closing(DurableEnvironment(log, folder, lambda work: work + 1)) as made:
        yield made


def poll_until(environment: DurableEnvironment, kind: type, count: int = 1) -> list[Any]:
    found: list[Event] = []

    def enough() -> bool:
        found.extend(event for event in environment.poll(10, 1000) if type(event) is kind)
        return len(found) >= count

    eventually(enough, description=kind.__name__)
    return found


def test_write_groups_are_synced_in_order(environment: DurableEnvironment, tmp_path: Path) -> None:
    assert environment.write([Write(SnapshotMarker(1, 0, 0, b"")), Write(HardState(1, 1, 0))]) == 1
    for number in range(2, 40):
        assert environment.write([Write(Append(1, number - 1, (entry(b"%d" % number),)))]) == number
    environment.send(())
    tickets: list[int] = []

    def all_of_them() -> bool:
        tickets.extend(e.ticket for e in environment.poll(10, 1000) if type(e) is Synced)
        return bool(tickets) and tickets[-1] == 39

    eventually(all_of_them, description="ticket 39")
    assert tickets == sorted(set(tickets))
    environment.close()
    log, folder = open_environment(tmp_path)
    with closing(folder), closing(log):
        found = log.recovered[1]
        assert (found.term, len(found.terms)) == (1, 38)


def test_synced_events_precede_messages(environment: DurableEnvironment) -> None:
    environment.write([Write(SnapshotMarker(1, 0, 0, b""))])
    environment.send(())
    environment.start(Job(-1, 4))
    eventually(lambda: environment._background_thread._done, description="the job")
    (ticket,) = poll_until(environment, Synced)
    assert ticket == Synced(1)
    assert environment.poll(10, 1000) == []


def test_job_results_are_returned_as_events(environment: DurableEnvironment) -> None:
    environment.start(Job(3, 4))
    assert poll_until(environment, JobFinished) == [JobFinished(3, 5)]


def test_wait_ends_when_sync_finishes(environment: DurableEnvironment) -> None:
    environment.write([Write(SnapshotMarker(1, 0, 0, b""))])
    environment.wait(None)
    assert poll_until(environment, Synced) == [Synced(1)]


def test_each_sync_is_counted_and_the_longest_is_kept(environment: DurableEnvironment) -> None:
    for _ in range(3):
        environment.write([Write(SnapshotMarker(1, 0, 0, b""))])
        environment.send([])
        poll_until(environment, Synced)
    longest, _ = environment.take_fsync_durations()
    histogram = environment.fsync_durations
    assert sum(histogram.counts) == 3
    assert longest < histogram.total <= 3 * longest
    assert environment.take_fsync_durations() == (0, 0)


def test_sends_leave_before_sync_starts(
    environment: DurableEnvironment, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Messages that do not depend on a write are sent before its sync starts."""
    done: list[str] = []
    monkeypatch.setattr(SocketEnvironment, "send", lambda self, sends: done.append("sent"))
    submit, write = environment._fsync_thread.submit, LocalFile.write
    monkeypatch.setattr(
        LocalFile, "write", lambda self, *what: (done.append("written"), write(self, *what))
    )
    syncer = SimpleNamespace(
        submit=lambda *what: (done.append("begun"), submit(*what)),
        durable=environment._fsync_thread.durable, close=environment._fsync_thread.close,
        take_durations=environment._fsync_thread.take_durations,
    )  # fmt: skip
    monkeypatch.setattr(environment, "_fsync_thread", syncer)
    assert environment.write([Write(SnapshotMarker(1, 0, 0, b""))]) == 1
    assert done == []
    environment.send([Send(Link("client"), "a message")])
    assert done == ["sent", "written", "begun"]
    environment.send([Send(Link("client"), "a message")])
    assert done == ["sent", "written", "begun", "sent"]
    assert poll_until(environment, Synced) == [Synced(1)]


def test_failed_sync_is_raised_every_time(environment: DurableEnvironment) -> None:
    """A descriptor that cannot be synced simulates a disk error."""
    read, write = os.pipe()
    try:
        environment._fsync_thread.submit(1, (read,), -1)
        with pytest.raises(OSError, match="argument") as caught:
            poll_until(environment, Synced)
        assert caught.value.errno == errno.EINVAL
        with pytest.raises(OSError, match="argument"):
            environment.poll(10, 1000)
    finally:
        os.close(read)
        os.close(write)


def test_close_syncs_written_records(tmp_path: Path) -> None:
    log, folder = open_environment(tmp_path)
    environment = DurableEnvironment(log, folder, str)
    environment.write([Write(SnapshotMarker(1, 0, 0, b"")), Write(HardState(1, 5, 2))])
    environment.send(())
    environment.close()
    assert environment._fsync_thread is not None
    log, folder = open_environment(tmp_path)
    with closing(folder), closing(log):
        assert (log.recovered[1].term, log.recovered[1].vote) == (5, 2)
