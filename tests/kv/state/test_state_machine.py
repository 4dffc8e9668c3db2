"""State machine of the store: encoded formats, arbitrary input, limits and snapshots."""

from __future__ import annotations

import os
import random
import struct
import subprocess
import sys
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from kv.machine_requests import apply, read
from kv.random_requests import MS, RequestGenerator, configure, restored, state_of, unpacked
from kv.reference_store import ReferenceStore
from support import ci_or_full

from engine.errors import DamagedData
from engine.kernels.checksum import crc32c
from engine.kernels.request_frames import slot_of
from engine.kv import commands as c
from engine.kv.server.request_handler import ANSWER_BYTES_MAX
from engine.kv.state.key_table import STEP_KEYS, KeyTable, SnapshotIterator, pack_record
from engine.kv.state.limits import LIMITS_MAX
from engine.kv.state.reads import READ_HANDLERS
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.writes import TXN_WRITE_HANDLERS, WRITE_HANDLERS
from engine.kv.validation import READS, TXN_OPERATIONS, WRITES, well_formed_write

SESSION = c.new_session(0, b"a client")


# --- formats --------------------------------------------------------------------------------------


def test_an_entry_by_its_bytes() -> None:
    frame = c.pack_frame(9, c.request(b"", 1, c.put(b"k", b"v")))
    body = bytes.fromhex(
        "01 00 01 00  01 00 00 00  05 00 00 00 00 00 00 00    07 00 00 00  0e 00 00 00"
        "92 09  96  c4 00  01  02  c4 01 6b  c4 01 76  00"
    )
    assert c.pack_entry(1, 5, [(7, frame)]) == body
    assert c.unpack_entry(body) == c.Entry(1, 5, (7,), [frame])
    machine = KvStateMachine(1)
    assert machine.apply(body) == [bytes.fromhex("92 09 93 00 01 01")]
    assert (machine.time, machine.revision) == (5, 1)
    assert machine.digest == crc32c(bytes.fromhex("92 09 93 00 01 01"), crc32c(body))
    assert machine.digest == 0x07DE0A91


def test_a_snapshot_by_its_bytes() -> None:
    machine = KvStateMachine(1)
    apply(machine, c.lease_grant(5), c.put(b"k", b"v"), c.put(b"l", b"w", 1), time=1)
    frame = c.pack_frame(1, c.request(SESSION, 3, c.delete(b"l")))
    machine.apply(c.pack_entry(1, 9, [(1, frame)]))
    k = "c419 0100000000000000 0100000000000000 0100000000000000 76"
    w = "c421 0200000000000000 0200000000000000 0100000000000080 0100000000000000 77"
    assert [chunk.hex() for chunk in machine.snapshot_chunks()] == [
        chunk.replace(" ", "")
        for chunk in (
            "01 99 01 01 03 09 cea8ab1fa0 00 00 01"
            "9a cd1000 ce00100000 ce00180000 ce00030d40 ce00030d40 cd4000 cd4000 ce02000000"
            "cf0000000200000000 cf0000034630b8a000",
            "02 91 93 01 05 ce004c4b41",
            "03 92 91 c410" + SESSION.hex() + "91 c414 0300000000000000 0900000000000000 93000301",
            f"04 93 9401 01 c4016b {k} 9402 01 c4016c {w} 9403 02 c4016c c400",
            f"05 92 91 c4016b 91 {k}",
            "06 94 01 01 03 01",
        )
    ]


def test_slots_are_those_of_redis_cluster() -> None:
    assert slot_of(b"123456789") == 0x31C3
    assert slot_of(b"foo") == 12182
    assert slot_of(b"{user1000}.following") == slot_of(b"user1000")
    assert slot_of(b"foo{}{bar}") != slot_of(b"bar")
    assert slot_of(b"foo{{bar}}zap") == slot_of(b"{bar")
    assert slot_of(b"foo{bar}{zap}") == slot_of(b"bar")


def test_prefixes() -> None:
    assert c.prefix_end(b"ab") == b"ac"
    assert c.prefix_end(b"a\xff\xff") == b"b"
    assert c.prefix_end(b"\xff") == b""
    assert c.prefix_end(b"") == b""


def test_every_operation_has_a_handler() -> None:
    assert {*WRITES} == {*WRITE_HANDLERS, c.TXN}
    assert {*READS} == {*READ_HANDLERS}
    assert {*TXN_OPERATIONS} - {*READS} == {*TXN_WRITE_HANDLERS}
    assert {*TXN_OPERATIONS} <= {*c.operations_with("key"), *c.operations_with("start")}
    assert {*c.operations_with("key").values(), *c.operations_with("start").values()} == {1}
    assert not {*WRITES} & {True, False}


# --- arbitrary input ------------------------------------------------------------------------------


def random_entries(seed: int, entries: int) -> list[bytes]:
    """Return the bodies of random entries."""
    reference = ReferenceStore()
    generator = RequestGenerator(random.Random(seed), reference)
    configure(KvStateMachine(), reference)
    bodies = []
    for _ in range(entries):
        time, frames = generator.entry()
        packed = [msgpack.packb(frame) for frame in frames]
        reference.apply(time, frames, [*map(len, packed)])
        bodies.append(c.pack_entry(1, time, [(1, frame) for frame in packed]))
    return bodies


def mutate(rng: random.Random, data: bytes) -> bytes:
    found = bytearray(data)
    for _ in range(rng.choice([1, 1, 2, 5])):
        at = rng.randrange(len(found) + 1)
        kind = rng.randrange(4)
        if kind == 0:
            found[at : at + 1] = rng.randbytes(1)
        elif kind == 1:
            del found[at : at + rng.randrange(1, 4)]
        elif kind == 2:
            found[at:at] = rng.randbytes(rng.randrange(1, 4))
        else:
            found[at:at] = rng.choice([b"\xc0", b"\xc3", b"\x01", b"\x90", b"\x80", b"\xdf\xff"])
    return bytes(found)


def durable_state(machine: KvStateMachine) -> dict[str, Any]:
    """Return the part of the state that only a request can change; sessions are swept for every
    entry."""
    found = state_of(machine)
    return {name: found[name] for name in ("keys", "order", "leases", "history", "limits")}


@settings(max_examples=ci_or_full(200, 5000))
@given(st.binary(max_size=80).filter(lambda data: not data.startswith((b"\3class", b"\3level"))))
def test_arbitrary_bytes_change_nothing(data: bytes) -> None:
    machine = KvStateMachine()
    assert type(machine.apply(data)) is list
    assert type(machine.read(data)) is bytes
    assert machine.apply(c.pack_entry(1, 0, [(1, data)])) in ([b""], [machine.apply(b"")])
    assert machine.revision == 0


@pytest.mark.parametrize("seed", range(ci_or_full(4, 100)))
def test_mutated_frames_are_rejected_or_applied_whole(seed: int) -> None:
    """A frame is rejected if and only if validation fails, and then nothing changes."""
    rng = random.Random(seed)
    machine = KvStateMachine()
    for body in random_entries(seed, 60):
        entry = c.unpack_entry(body)
        assert entry is not None
        for frame in entry.frames:
            damaged = mutate(rng, frame)
            try:
                message = msgpack.unpackb(damaged, use_list=False, max_ext_len=0)
                expected = well_formed_write(message)
            except ValueError, TypeError:
                expected = False
            before = durable_state(machine)
            answer = machine.apply(c.pack_entry(1, machine.time, [(1, damaged)]))[0]
            assert bool(answer) == expected, damaged
            assert expected or durable_state(machine) == before
            assert type(machine.read(damaged)) is bytes
        machine.apply(mutate(rng, body))
        machine.apply(body)


@pytest.mark.parametrize(
    "request_",
    [
        (b"", True, c.PUT, b"k", b"v", 0),
        (b"", 1, c.PUT, b"k", b"v", False),
        (b"", 1, 2.0, b"k", b"v", 0),
        (b"", 0, c.PUT, b"k", b"v", 0),
        (b"", 1 << 63, c.PUT, b"k", b"v", 0),
        (b"", 1, c.PUT, "k", b"v", 0),
        (b"", 1, c.PUT, b"k", None, 0),
        (b"", 1, c.PUT, b"k", b"v", -2),
        (b"", 1, c.PUT, b"k", b"v"),
        (b"", 1, c.PUT, b"k", b"v", 0, 0),
        (b"", 1, c.GET, b"k"),
        (b"", 1, 1, b"k"),
        (b"short", 1, c.DELETE, b"k"),
        ({}, 1, c.PUT, b"k", b"v", 0),
        ([], 1, c.PUT, b"k", b"v", 0),
        (b"", 1, c.TXN, [[b"k", c.VALUE, c.LESS, None]], [], []),
        (b"", 1, c.TXN, [[b"k", c.MOD, c.EQUAL, b"v"]], [], []),
        (b"", 1, c.TXN, [[b"k", 5, c.EQUAL, 1]], [], []),
        (b"", 1, c.TXN, [], [[c.TXN, [], [], []]], []),
        (b"", 1, c.TXN, [], [[c.LEASE_GRANT, 1, 0]], []),
        (b"", 1, c.CONFIGURE, [-1]),
    ],
)
def test_malformed_request_rejects_only_its_frame(request_: Any) -> None:
    machine = KvStateMachine()
    good = (SESSION, 1, *c.put(b"k", b"v"))
    frames = [c.pack_frame(1, good, request_), c.pack_frame(2, request_), c.pack_frame(3, good)]
    answers = machine.apply(c.pack_entry(1, 0, [(1, frame) for frame in frames]))
    assert answers == [b"", b"", c.pack_frame(3, (c.OK, 1, 1))]
    # Nor in the way that is taken when the session is known.
    if request_[0] == b"":
        known = c.pack_frame(4, (SESSION, *request_[1:]))
        assert machine.apply(c.pack_entry(1, 0, [(1, known)])) == [b""]


def test_too_many_requests_are_malformed() -> None:
    machine = KvStateMachine()
    for count, expected in (
        (0, False),
        (1, True),
        (c.FRAME_REQUESTS_MAX, True),
        (c.FRAME_REQUESTS_MAX + 1, False),
    ):
        frame = c.pack_frame(1, *[(b"", 1, *c.delete(b"k"))] * count)
        assert bool(machine.apply(c.pack_entry(1, 0, [(1, frame)]))[0]) == expected
        assert bool(machine.read(c.pack_frame(1, *[c.get(b"k")] * count))) == expected


def test_entry_with_wrong_group_or_time_is_ignored() -> None:
    machine = KvStateMachine(3)
    frame = c.pack_frame(1, (b"", 1, *c.put(b"k", b"v")))
    assert machine.apply(c.pack_entry(2, 5, [(1, frame)])) == []
    assert machine.apply(c.pack_entry(3, c.TIME_MAX + 1, [(1, frame)])) == []
    assert (machine.time, machine.revision) == (0, 0)
    assert machine.apply(b"") == []
    latest = apply(KvStateMachine(), c.lease_grant(10 * 365 * 86_400_000), time=c.TIME_MAX)
    assert latest[0][0] == c.OK


# --- limits ---------------------------------------------------------------------------------------


def test_a_range_is_read_in_parts() -> None:
    machine = KvStateMachine()
    for n in range(0, 12_000, 1000):
        apply(machine, *[c.put(b"%05d" % i, b"v") for i in range(n, n + 1000)])
    start, found = b"", []
    for more in (True, False):
        _, _, has_more, total, rows = read(machine, c.key_range(start, b""))[0]
        assert (has_more, total) == (more, 12_000 - len(found))
        found += [row[0] for row in rows]
        start = c.next_key(found[-1])
    assert found == sorted(machine.key_table.records)
    answers_ = read(machine, c.key_range(b"", b"", 7000), c.key_range(b"", b"", 7000))
    assert [len(answer[4]) for answer in answers_] == [7000, 3000]
    assert apply(machine, c.delete_all()) == [(c.TOO_MANY, "range")]
    assert apply(machine, c.delete_range(b"", b"05000")) == [(c.OK, 12_001, 5000)]
    assert read(machine, c.key_range(b"", b"", 0, c.COUNT_ONLY)) == [
        (c.OK, 12_001, False, 7000, ())
    ]


def test_answers_are_not_longer_than_a_value_and_a_mebibyte() -> None:
    machine = KvStateMachine()
    value = bytes(700_000)
    apply(machine, c.put(b"a", value))
    apply(machine, c.put(b"b", value))
    codes = [one[0] for one in read(machine, c.get(b"a"), c.get(b"b"), c.get(b"nothing"))]
    assert codes == [c.OK, c.TOO_LARGE, c.NOT_FOUND]
    _, _, more, total, rows = read(machine, c.key_range(b"", b""))[0]
    assert (more, total, len(rows)) == (True, 2, 1)
    answer = apply(machine, c.txn([], [c.get(b"a"), c.get(b"b"), c.put(b"c", b"")]))[0]
    assert [one[0] for one in answer[3]] == [c.OK, c.TOO_LARGE, c.OK]


def test_many_keys_of_leases_go_in_parts() -> None:
    machine = KvStateMachine()
    apply(machine, *[c.lease_grant(1000) for _ in range(3)], time=1)
    for lease, count in ((1, 300), (2, 10), (3, 625)):
        for at in range(0, count, 500):
            keys = [b"%d-%05d" % (lease, n * 7919 % count) for n in range(at, min(count, at + 500))]
            apply(machine, *[c.put(key, b"v", lease) for key in keys], time=1)
    due = machine.next_deadline()
    assert due == 1 + 1000 * MS
    machine.apply(c.pack_entry(1, due - 1, []))
    assert len(machine.key_table.records) == 935
    left = []
    for _ in range(4):
        requests = c.delete(b"3-00600"), c.lease_keep_alive(3), c.put(b"x", b"", 3)
        refused = apply(machine, *requests, time=due)
        assert [answer[0] for answer in refused[1:]] == [c.NOT_FOUND] * 2
        left.append(len(machine.key_table.records))
        machine = restored(machine, list(machine.snapshot_chunks()))
    assert left == [684, 434, 184, 0]
    assert machine.next_deadline() is None
    assert machine.revision == 935 + 1 + 6  # a deletion, and 1+1, 1, 1, 1 parts, of three leases


def test_a_revoked_lease_with_many_keys_goes_on_in_the_next_entry() -> None:
    machine = KvStateMachine()
    apply(machine, c.lease_grant(1000, 9))
    apply(machine, *[c.put(b"%05d" % n, b"v", 9) for n in range(400)])
    answers = apply(machine, c.lease_revoke(9), c.lease_revoke(9), c.lease_grant(5, 9))
    assert answers == [(c.OK, 401, 250), (c.NOT_FOUND, 401), (c.REFUSED, "lease")]
    assert machine.next_deadline() == 0
    machine.apply(c.pack_entry(1, 0, []))
    assert (machine.next_deadline(), machine.info().keys, machine.revision) == (None, 0, 402)


def test_expired_sessions_free_space() -> None:
    machine = KvStateMachine()
    apply(machine, c.configure([None] * 3 + [50] + [None] * 6))
    hour = machine.limits.session_timeout
    refused = 0
    for n in range(2000):
        time = n * hour // 10
        session = c.new_session(time, struct.pack("<Q", n))
        frame = c.pack_frame(1, (session, 1, *c.put(b"k", b"v")))
        answer = unpacked(machine.apply(c.pack_entry(1, time, [(1, frame)]))[0])
        refused += answer[1][0] != c.OK
        assert len(machine.sessions.rows) <= 50
    assert refused == 0
    again = unpacked(machine.apply(c.pack_entry(1, 0, [(1, frame)]))[0])
    assert again == answer
    machine.apply(c.pack_entry(1, time + hour + 1, []))
    late = unpacked(machine.apply(c.pack_entry(1, 0, [(1, frame)]))[0])
    assert late == (1, (c.SESSION_EXPIRED,))


@pytest.mark.parametrize("together", [False, True])
def test_session_expires_before_its_row_is_removed(together: bool) -> None:
    machine = KvStateMachine()
    names = [c.new_session(0, struct.pack("<Q", n)) for n in range(100)]

    def puts(time: int, sequence: int) -> list[Any]:
        requests = [(name, sequence, *c.put(b"k", b"v")) for name in names]
        parts = [requests] if together else [[request] for request in requests]
        frames = [c.pack_frame(1, *part) for part in parts]
        answers = machine.apply(c.pack_entry(1, time, [(1, frame) for frame in frames]))
        return [code for answer in answers for code, *_ in unpacked(answer)[1:]]

    hour = machine.limits.session_timeout
    assert puts(0, 1) == puts(hour, 2) == puts(2 * hour, 3) == [c.OK] * 100
    assert puts(3 * hour + 1, 4) == [c.SESSION_EXPIRED] * 100
    assert machine.revision == 300
    assert len(machine.sessions.rows) > 50


@pytest.mark.parametrize("together", [False, True])
def test_a_frame_that_is_too_large_is_answered(together: bool) -> None:
    machine = KvStateMachine()
    apply(machine, c.configure([None, None, 100] + [None] * 7))
    for sequence, size, code in ((1, 10, c.OK), (2, 200, c.TOO_LARGE), (3, 20, c.OK)):
        requests = [(SESSION, sequence, *c.put(b"k", bytes(size)))] * (1 + together)
        answer = machine.apply(c.pack_entry(1, 0, [(1, c.pack_frame(1, *requests))]))[0]
        assert {one[0] for one in unpacked(answer)[1:]} == {code}
        smaller = c.pack_frame(1, (SESSION, sequence, *c.put(b"k", b"")))
        assert unpacked(machine.apply(c.pack_entry(1, 0, [(1, smaller)]))[0])[1][0] == code
    assert machine.revision == 2


def test_largest_value_fits_in_a_response() -> None:
    """The response fits in one message with any limits."""
    machine = KvStateMachine()
    apply(machine, c.configure(LIMITS_MAX))
    key, most = bytes(LIMITS_MAX.key_bytes), LIMITS_MAX.value_bytes
    half = most // 2
    for part in (half, most - half):
        assert apply(machine, c.append(key, bytes(part)))[0][0] == c.OK
    assert apply(machine, c.append(key, b"x")) == [(c.TOO_LARGE, "value")]
    reads = [c.get(key), c.key_range(b"", b""), c.key_range(b"", b""), c.get(key)]
    answers = [machine.read(c.pack_frame(1, read)) for read in reads[:2]]
    answers.append(machine.read(c.pack_frame(1, *reads)))
    txn = c.pack_frame(1, (b"", 1, *c.txn([], reads)))
    answers += machine.apply(c.pack_entry(1, 0, [(1, txn)]))
    for answer in answers:
        assert most < len(answer) <= ANSWER_BYTES_MAX


# --- snapshots ------------------------------------------------------------------------------------


def filled_machine(many: int) -> KvStateMachine:
    machine = KvStateMachine()
    for at in range(0, many, 1000):
        apply(machine, *[c.put(b"%06d" % n, b"v" * 50) for n in range(at, at + 1000)])
    return machine


@pytest.mark.parametrize("seed", range(3))
def test_snapshot_is_consistent_during_writes(seed: int) -> None:
    machine, rng = filled_machine(10_000), random.Random(seed)
    expected, digest = dict(machine.key_table.records), machine.digest
    chunks = machine.snapshot_chunks()
    chunks_taken = []
    for chunk in chunks:
        chunks_taken.append(chunk)
        keys = [b"%06d" % rng.randrange(11_000) for _ in range(300)]
        commands = [rng.choice([c.put(key, b"new"), c.delete(key)]) for key in keys]
        apply(machine, *commands, c.delete_range(b"%06d" % rng.randrange(11_000), None))
    assert len(chunks_taken) > 6
    assert max(map(len, chunks_taken)) < 2 << 17
    other = restored(machine, chunks_taken)
    assert (dict(other.key_table.records), other.digest) == (expected, digest)
    assert machine.key_table.snapshots == []


def test_snapshot_step_is_bounded_during_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bound also holds when all keys that a step examines were created after the snapshot
    started."""
    machine, steps = filled_machine(1000), 0
    step = SnapshotIterator.read_packed

    def counted(self: SnapshotIterator, *arguments: Any) -> Any:
        nonlocal steps
        steps += self._key_table is machine.key_table
        return step(self, *arguments)

    monkeypatch.setattr(SnapshotIterator, "read_packed", counted)
    expected, digest, chunks_taken = dict(machine.key_table.records), machine.digest, []
    chunks = machine.snapshot_chunks()
    for at in range(1000, 3 * STEP_KEYS + 1000, 100):
        apply(machine, *[c.put(b"000500/%d" % n, b"new") for n in range(at, at + 100)])
    for chunk in chunks:
        chunks_taken.append(chunk)
        assert steps <= 1
        steps = 0
    assert b"" in chunks_taken
    other = restored(machine, chunks_taken)
    assert (dict(other.key_table.records), other.digest) == (expected, digest)


def test_one_snapshot_at_a_time() -> None:
    machine = filled_machine(10_000)
    first = machine.snapshot_chunks()
    next(first)
    second = machine.snapshot_chunks()
    with pytest.raises(RuntimeError, match="was cancelled"):
        list(first)
    assert len(machine.key_table.snapshots) == 1
    second.close()  # type: ignore[attr-defined]
    assert machine.key_table.snapshots == []
    third = machine.snapshot_chunks()
    assert len(machine.key_table.snapshots) == 1
    del third
    assert machine.key_table.snapshots == []


def test_damaged_snapshot_chunks_are_rejected() -> None:
    machine = filled_machine(5000)
    chunks = list(machine.snapshot_chunks())
    at = next(n for n, chunk in enumerate(chunks) if chunk[0] == 5)
    for damaged in (chunks[:-1], chunks[1:], chunks[:at] + chunks[at + 1 :], []):
        with pytest.raises(DamagedData):
            restored(machine, damaged)
    with pytest.raises(DamagedData, match="group 1"):
        KvStateMachine(2).restore(chunks)
    newer = bytes([1]) + msgpack.packb((99, *msgpack.unpackb(chunks[0][1:])[1:]))
    with pytest.raises(DamagedData, match="version 99"):
        KvStateMachine(1).restore([newer, *chunks[1:]])


def test_the_hash_is_of_keys_and_records() -> None:
    answer, other = filled_machine(2000), filled_machine(2000)
    apply(other, c.lease_grant(5))
    assert [*answer.state_hash()][-1] == [*other.state_hash()][-1]
    apply(other, c.put(b"000000", b"other"))
    assert [*answer.state_hash()][-1] != [*other.state_hash()][-1]


def test_a_store_by_itself() -> None:
    store = KeyTable()
    for key in (b"b", b"a"):
        store.write(key, pack_record(1, 2, 3, 4, b"v"))
    assert store.head(b"a") == (1, 2, 3, 4, 0)
    assert (store.value(b"a"), store.value_bytes(b"a"), store.size) == (b"v", 1, 2 * 34)
    assert (store.head(b"c"), store.value(b"c"), store.value_bytes(b"c")) == ((0,) * 5, None, 0)


# --- determinism ----------------------------------------------------------------------------------

DIGEST = """
from engine.kv.state.state_machine import KvStateMachine
from kv.state.test_state_machine import random_entries
machine = KvStateMachine()
for body in random_entries(5, 400):
    machine.apply(body)
chunks = [*machine.snapshot_chunks()]
print(machine.digest, machine.revision, [*machine.state_hash()][-1], len(chunks))
"""


def test_result_is_independent_of_python_hash_seed() -> None:
    found = set()
    for seed in ("0", "1", "77"):
        env = {**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": os.pathsep.join(sys.path)}
        ran = subprocess.run(
            [sys.executable, "-c", DIGEST], env=env, capture_output=True, text=True, check=True
        )
        found.add(ran.stdout)
    assert len(found) == 1, found
    assert int(found.pop().split()[1]) > 100
