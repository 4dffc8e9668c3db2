"""The download of a backup from the replica's request handler, on slow and lossy links."""

from __future__ import annotations

import random
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from slow_link import SlowLink, on_slow_links

from engine.errors import ConnectionFailed
from engine.kv.admin.snapshot_fetch import SnapshotFetch
from engine.kv.messages import SnapshotTaken
from engine.kv.server.maintenance import CHUNK_BYTES, Maintenance, SnapshotStream
from engine.sansio import SECOND, Link, LinkChanged, Received, peer

CLIENT, LAST = Link("admin", 1), 7
DATA = random.Random(0).randbytes(20_000_000)


def parts() -> Iterator[bytes]:
    yield DATA[:90]
    for start in range(90, len(DATA), 131_000):
        yield DATA[start : start + 131_000]


class PartStream(SnapshotStream):
    """Stream of the previous release, which answers only from its current part."""

    _part = b""

    def read(self, offset: int) -> bytes:
        if offset == self._offset + len(self._part):
            self._part, self._offset = next(self._parts, b""), offset
        return self._part[offset - self._offset :] if offset >= self._offset else b""


class Backup:
    def __init__(self, mbit: int, round_trip: int, stream: type[SnapshotStream] | None) -> None:
        self.up, self.down = SlowLink(mbit, round_trip), SlowLink(mbit, round_trip)
        self.now, self.written, self.file = 0, bytearray(), DATA
        replica = SimpleNamespace(
            read_snapshot_chunk=lambda _, offset, size: self.file[offset : offset + size],
            environment=SimpleNamespace(now=lambda: self.now),
            taker=SimpleNamespace(end_stream=lambda: None),
        )
        handler: Any = SimpleNamespace(replica=replica)
        self.server = Maintenance(handler)
        if stream is not None:
            self.server._stream, self.file = stream(CLIENT, LAST, parts(), 0), b""
        taken = SnapshotTaken(1, LAST, 1, len(self.file), 1)
        self.call = SnapshotFetch("a", set(), taken, self.written.extend, 5 * SECOND)

    def run(self) -> None:
        events: list[Any] = [LinkChanged(peer("a"), True)]
        while True:
            self.call.step(self.now, events)
            ready = self.call.ready()
            if ready.wake_at is None:
                return
            for send in ready.sends:
                self.up.send(self.now, send.message, 0)
            self.now = min(ready.wake_at, self.up.next_arrival, self.down.next_arrival)
            for request in self.up.receive(self.now):
                self.server.handle_request(CLIENT, request)
            while self.server.busy:
                for _, chunk in self.server.pop_answers():
                    self.down.send(self.now, chunk, len(chunk.data))
            events = [Received(peer("a"), chunk) for chunk in self.down.receive(self.now)]


@on_slow_links
@pytest.mark.parametrize("stream", [None, SnapshotStream])
def test_backup_is_sent_once_and_fills_the_link(mbit, round_trip, stream):
    backup = Backup(mbit, round_trip, stream)
    backup.run()
    assert backup.written == DATA
    assert backup.down.sent_bytes < 1.01 * len(DATA)
    assert backup.now < 1.3 * backup.down.time_for(len(DATA))


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("stream", [None, SnapshotStream, PartStream])
def test_only_lost_chunks_are_sent_again(seed, stream):
    backup, rng, lost = Backup(100, SECOND // 12, stream), random.Random(seed), []

    def is_lost(chunk):
        lost.append(len(chunk.data) if rng.random() < 0.2 else None)
        return lost[-1] is not None

    backup.up.is_lost, backup.down.is_lost = lambda _: rng.random() < 0.2, is_lost
    backup.run()
    assert backup.written == DATA
    assert backup.down.sent_bytes < 1.01 * len(DATA) + sum(filter(None, lost))


def test_download_ends_when_the_snapshot_is_deleted():
    backup = Backup(100, SECOND // 12, None)
    backup.file = DATA[: 9 * CHUNK_BYTES]
    backup.run()
    assert backup.written == backup.file


def test_download_fails_if_only_probes_are_answered():
    backup = Backup(100, 0, None)
    backup.down.is_lost = lambda chunk: bool(chunk.data and backup.written)
    backup.run()
    assert type(backup.call.outcome.error) is ConnectionFailed
