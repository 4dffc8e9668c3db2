"""Decoders accept or refuse any bytes from peers, clients and disks, without other errors.

These are the receivers with state and the files that `targets/` does not cover.
Each decoder first gets its corpus, then mutations of it. For half of them the checksums are
recomputed; otherwise the code behind the checksums would never be reached.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import seeds
from mutation import corpus, fuzz
from support import ci_or_full

from engine.errors import DamagedData, EngineError, RefusedError
from engine.kernels.checksum import crc32c
from engine.kv.commands import pack_entry
from engine.kv.server.request_handler import KvRequestHandler
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Link
from engine.storage.filesystem import LocalDirectory
from engine.storage.snapshots import CHUNK, HEADER, SnapshotStore, read_header
from engine.storage.sorted_runs import open_run
from engine.wire import codec, envelope
from engine.wire.connection import Connection
from engine.wire.endpoint import Listener

for name in ("kv", "labs.locks", "labs.primary_backup", "labs.views", "mapreduce", "raft"):
    import_module(f"engine.{name}.messages")

ROUNDS = ci_or_full(8000, 1_000_000)
CLIENT = Link("client", 1)


def test_corpus_samples_are_accepted() -> None:
    """A valid header, so that mutants are nearly valid."""
    for what in seeds.ALL:
        assert corpus(what)
    for data in corpus("frames").values():
        found = envelope.unpack(data)
        codec.decode(found.kind, found.body)
    for data in corpus("bulk").values():
        front = _front()
        front.add_requests([(CLIENT, data)])
        assert front.malformed == 0


# --- the wire ------------------------------------------------------------------------------------


@pytest.fixture
def listener() -> Iterator[Listener]:
    roles = ("client", "worker", "replica")
    with Listener("ipc://*", cluster=0x0102, roles=roles, batched_kinds=(160,)) as made:
        yield made


def test_listener_survives_random_frames(listener: Listener) -> None:
    """Handshakes and messages, from known and unknown connections."""
    seen = 0

    def target(data: bytes) -> None:
        nonlocal seen
        listener._handle_frame(b"route", data)
        seen += len(listener.poll(10, 1000))
        if len(data) >= envelope.HEADER_BYTES:  # and from an established link
            for number in list(listener._peers)[-1:]:
                head = struct.pack("<QQ", listener.cluster, number)
                listener._handle_frame(b"route", data[:8] + head + data[24:])

    fuzz("frames", target, (), ROUNDS)
    assert listener.counts["malformed"] > ROUNDS / 4
    assert listener.counts["refused"] > 0
    assert listener.counts["received"] + seen > 0


class FakeSocket:
    """Replacement for `FrameSocket` with prepared messages."""

    def __init__(self) -> None:
        self.queue: list[bytes] = []
        self.malformed = 0

    def receive(self, frames: int, size: int) -> tuple[list[Any], list[bytes]]:
        return [], [self.queue.pop(0)] if self.queue else []

    def send(self, route: bytes | None, head: bytes, body: bytes) -> int:
        return 0


def test_connection_survives_random_frames() -> None:
    """Tests all states: before and after the handshake."""
    with Listener("ipc://*") as somewhere:
        made = Connection(somewhere.address, role="worker")
        socket = FakeSocket()
        made._frames = socket  # type: ignore[assignment]

        def target(data: bytes) -> None:
            made.link, made._link_number, made.cluster = None, 0, 0
            for state in (0, 0x0304):
                made._link_number = made._link_number or state
                socket.queue = [data, data[:8] + bytes(16) + data[24:]]
                while socket.queue:
                    made._receive_nowait()

        try:
            refused = fuzz("frames", target, (EngineError,), ROUNDS)
        finally:
            made.close()
    assert refused > ROUNDS / 4


# --- the store -----------------------------------------------------------------------------------


class Replica:
    """Stub of a replica that the request handler can respond through."""

    behind = False
    raft: Any = type("Raft", (), {"node_id": 1})

    def answer(self, *arguments: object) -> None:
        """Discard a response."""

    send_encoded = answer


def _front() -> KvRequestHandler:
    front = KvRequestHandler(KvStateMachine(1), lambda why: None)
    front.replica = Replica()  # type: ignore[assignment]
    return front


def test_batched_client_requests() -> None:
    front = _front()
    fuzz("bulk", lambda data: front.add_requests([(CLIENT, data)]), (), ROUNDS)
    assert front.malformed > ROUNDS / 10
    assert front._queued_requests


def test_store_requests() -> None:
    """Each frame is executed or gets an empty response, and does not affect the others."""
    machine = KvStateMachine(1)
    good = corpus("requests")["get"]
    time = malformed = 0

    def target(data: bytes) -> None:
        nonlocal time, malformed
        time += 1
        answers = machine.apply(pack_entry(1, time, [(0, data), (0, data)]))
        assert len(answers) == 2
        malformed += answers[0] == b""
        machine.read(data)
        assert machine.read(good)

    fuzz("requests", target, (), ROUNDS)
    assert ROUNDS / 4 < malformed < ROUNDS
    assert machine.revision > 0


def test_store_entries() -> None:
    """Only a faulty program could have appended other entries, and its peers must survive them."""
    machine = KvStateMachine(1)
    good = [pack_entry(1, 5, [(0, data)]) for data in corpus("requests").values()]

    def target(data: bytes) -> None:
        machine.apply(data)
        machine.apply(good[len(data) % len(good)][:20] + data)

    fuzz("requests", target, (), ROUNDS // 4)


def test_store_snapshots() -> None:
    """Snapshots with valid checksums and invalid chunks."""
    whole = list(corpus("pieces").values())

    def target(data: bytes) -> None:
        for at in range(len(whole)):
            try:
                KvStateMachine(1).restore(iter([*whole[:at], data, *whole[at + 1 :]]))
            except DamagedData:
                continue

    KvStateMachine(1).restore(iter(whole))
    fuzz("pieces", target, (), ROUNDS // 8)


# --- disks ---------------------------------------------------------------------------------------


def _sealed_snapshot(data: bytes) -> bytes:
    """Recompute the checksums of the header and the first chunk."""
    if len(data) < HEADER.size:
        return data
    size = struct.unpack_from("<I", data, HEADER.size - 8)[0] % 64
    head = data[: HEADER.size - 8] + struct.pack("<I", size)
    config = data[HEADER.size : HEADER.size + size]
    crc = crc32c(config, crc32c(head))
    made = head + struct.pack("<I", crc) + data[HEADER.size :]
    at = HEADER.size + size
    if len(made) >= at + CHUNK.size:
        length = struct.unpack_from("<I", made, at)[0] % 64
        body = made[at + CHUNK.size : at + CHUNK.size + length]
        piece = struct.pack("<II", length, crc32c(body, crc))
        made = made[:at] + piece + made[at + CHUNK.size :]
    return made


def test_snapshots(tmp_path: Path) -> None:
    folder = LocalDirectory(str(tmp_path))
    snapshots = SnapshotStore(folder, 1)
    path = tmp_path / snapshots.file_name(5, 3)

    def target(data: bytes) -> None:
        path.write_bytes(data)
        for one in snapshots.find():
            list(snapshots.read_chunks(one))
        file = folder.open(path.name)
        try:
            read_header(file, path.name, 1)
        finally:
            file.close()

    rounds = ROUNDS // 20
    refused = fuzz(
        "snapshots", target, (DamagedData, RefusedError), rounds, sealed=_sealed_snapshot
    )
    assert refused > 0


def _sealed_run(data: bytes) -> bytes:
    """Recompute the checksum of the index in the trailer."""
    trailer = struct.Struct("<QII8s")
    if len(data) < trailer.size:
        return data
    start, length, _, magic = trailer.unpack(data[-trailer.size :])
    end = len(data) - trailer.size
    if not 0 <= start <= end:
        start = max(0, end - length % 64)
    index = data[start:end]
    return data[:end] + trailer.pack(start, len(index), crc32c(index), magic)


def test_sorted_runs(tmp_path: Path) -> None:
    path = tmp_path / "run"

    def target(data: bytes) -> None:
        path.write_bytes(data)
        with open_run(str(path), job=seeds.JOB, partitions=2) as run:
            assert all(len(section.segments) == 2 for section in run.sections)

    rounds = ROUNDS // 20
    refused = fuzz("runs", target, (DamagedData,), rounds, sealed=_sealed_run)
    assert rounds / 2 < refused < rounds
