"""Fast path for puts, compared with the general path for all requests.

A state machine without the kernel executes every put in `KvStateMachine._apply_frame`. The final
states and all responses must be equal to the byte.
"""

from __future__ import annotations

import random
from typing import Any

import msgpack
import pytest
from support import ci_or_full

from engine.kernels.key_table import OrderedHashTable
from engine.kernels.kv_put import ReplacedRecords, discard_events, execute_puts
from engine.kv.commands import (
    EFFECTS,
    PUT_TTL,
    append,
    delete,
    lease_grant,
    new_session,
    pack_entry,
    pack_frame,
    put,
    request,
)
from engine.kv.format_level import EXPIRY_LEVEL
from engine.kv.state import state_machine as machines
from engine.kv.state import store_state
from engine.kv.state.leases import ALL_SHARDS_LEASE, DATABASE_MARK, TTL_MS_MAX
from engine.kv.state.limits import Limits
from engine.kv.state.state_machine import KvStateMachine


def _executes_nothing(frames: list[bytes], first: int, *rest: Any) -> tuple[int, int, int, int]:
    return first, rest[6], 0, 0


def _entries(rng: random.Random) -> list[bytes]:
    """Return random entries, mostly with plain puts, and with all kinds of similar requests."""
    sessions = [new_session(0, rng.randbytes(8)) for _ in range(6)]
    sequences = dict.fromkeys(sessions, 0)
    entries = []
    for time in range(60):
        frames = []
        for _ in range(rng.randrange(12)):
            session = rng.choice(sessions)
            sequences[session] += rng.choice((0, 1, 1, 1, 1, 300, 70_000))
            key = b"k" * rng.choice((1, 1, 2, 3, 40, 41)) + b"%d" % rng.randrange(3)
            value = rng.randbytes(rng.choice((0, 1, 30, 100, 255, 300)))
            command = rng.choice(
                (
                    *[put(key, value)] * 8,
                    put(key, value, rng.choice((-1, 1, 99))),
                    append(key, value),
                    delete(key),
                    lease_grant(5),
                )
            )
            number = rng.choice((0, 127, 128, 255, 256, 65_535, 65_536, 1 << 32, (1 << 63) - 1))
            requests = [request(session, sequences[session], command)]
            if rng.random() < 0.1:
                requests.append(request(session, sequences[session] + 1, put(key, b"second")))
            frame = pack_frame(number, *requests)
            if rng.random() < 0.1:
                frame = _damaged(frame, rng)
            frames.append((0, frame))
        entries.append(pack_entry(1, time * 2_000_000, frames))
    return entries


def _wide_entries(rng: random.Random) -> list[bytes]:
    """Return frames of many plain or similar puts; some sessions and keys occur twice."""
    sessions = [new_session(0, rng.randbytes(8)) for _ in range(60)]
    sequences = dict.fromkeys(sessions, 0)
    entries = []
    for time in range(40):
        frames = []
        for _ in range(rng.randrange(4)):
            requests = []
            for session in rng.sample(sessions, rng.choice((1, 2, 5, 14, 15, 16, 40))):
                sequences[session] += rng.choice((1, 1, 1, 300))
                key = b"key %d" % rng.randrange(rng.choice((4, 40)))
                value = rng.randbytes(rng.choice((0, 9, 200, 255)))
                requests.append(request(session, sequences[session], put(key, value)))
            if rng.random() < 0.3:
                session = rng.choice(sessions)
                sequences[session] += rng.choice((0, 1, 1))
                command = rng.choice((put(b"key 1", b"!"), delete(b"key 1"), put(b"k", b"", 7)))
                late = request(session, max(1, sequences[session]), command)
                requests.insert(rng.randrange(len(requests) + 1), late)
            frames.append((0, pack_frame(time, *requests)))
        entries.append(pack_entry(1, time * 2_000_000, frames))
    return entries


def _damaged(frame: bytes, rng: random.Random) -> bytes:
    at = rng.randrange(len(frame))
    how = rng.randrange(3)
    if how == 0:
        return frame[:at]
    if how == 1:
        return frame + rng.randbytes(1)
    return frame[:at] + rng.randbytes(1) + frame[at + 1 :]


def _full_state(machine: KvStateMachine) -> tuple[Any, ...]:
    replaced = machine.replaced.after(0), machine.replaced.bytes
    return machine.digest, machine.info(), b"".join(machine.snapshot_chunks()), replaced


@pytest.mark.parametrize("wide", [False, True])
@pytest.mark.parametrize("seed", range(ci_or_full(12, 40)))
def test_puts_equal_the_state_machine(
    seed: int, wide: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    entries = _wide_entries(rng) if wide else _entries(rng)
    tight = Limits()._replace(
        key_bytes=40,
        value_bytes=255,
        request_bytes=rng.choice((5000, 20_000)) if wide else 300,
        state_bytes=rng.choice((800, 9000, 1 << 30)),
    )
    ours, slow = KvStateMachine(), KvStateMachine()
    ours.limits = slow.limits = tight
    taken = 0
    for at, body in enumerate(entries):
        if at == 20:  # changes during a snapshot preserve the old records
            snapshot, copy = ours.snapshot_chunks(), b"".join(slow.snapshot_chunks())
        monkeypatch.setattr(machines, "execute_puts", execute_puts)
        answers = ours.apply(body)
        monkeypatch.setattr(machines, "execute_puts", _executes_nothing)
        assert slow.apply(body) == answers
        taken += len(answers)
    assert taken > (30 if wide else 100)
    assert b"".join(snapshot) == copy
    assert _full_state(ours) == _full_state(slow)


def _expiring_entries(rng: random.Random) -> list[bytes]:
    """Return frames of puts with and without a ttl, and some other uses of their leases."""
    sessions = [new_session(0, rng.randbytes(8)) for _ in range(12)]
    keys = [b"", *[start + b"%d" % n for start in (b"k", DATABASE_MARK + b"01") for n in range(20)]]
    entries, sequence = [], 0
    for time in range(150):
        frames = []
        for _ in range(rng.randrange(4)):
            commands = []
            for _ in range(rng.choice((1, 2, 12))):
                key, value = rng.choice(keys), rng.randbytes(rng.choice((0, 9, 200)))
                ttl = rng.choice((1, 9, 9, 300, TTL_MS_MAX))
                commands.append(rng.choice((put(key, value), *[(PUT_TTL, key, value, ttl)] * 3)))
            if rng.random() < 0.2:
                absolute = ((key, 0, value, 50, 99, (), ()),)
                commands[0] = rng.choice(
                    (
                        put(key, value, rng.randrange(1, 2 + 5 * time)),
                        (PUT_TTL, key, value, rng.choice((0, TTL_MS_MAX + 1))),
                        (EFFECTS, ((), ()), (), absolute, (), (), 0),
                        lease_grant(50, ALL_SHARDS_LEASE - 9 if time > 130 else 0),
                    )
                )
            sequence += 1
            requests = [request(sessions[n], sequence, one) for n, one in enumerate(commands)]
            frames.append((0, pack_frame(time, *requests)))
        entries.append(pack_entry(1, time // 8 * 8_000_000, frames))
    return entries


@pytest.mark.parametrize("seed", range(ci_or_full(8, 200)))
def test_puts_with_a_ttl_equal_the_state_machine(seed: int, monkeypatch) -> None:
    rng = random.Random(seed)
    ours, slow = KvStateMachine(), KvStateMachine()
    limits = Limits()._replace(state_bytes=1 << 30 if seed % 4 else 4000, history_events=50)
    for machine in ours, slow:
        machine.limits, machine.format_level = limits, EXPIRY_LEVEL
        machine.leases.id_step, machine.leases.id_residue = (3, 2) if seed % 2 else (1, 0)
    executed = []

    def count_frames(frames, first, *rest):
        result = execute_puts(frames, first, *rest)
        executed.append(result[0] - first)
        return result

    monkeypatch.setattr(store_state, "EXPIRE_KEYS_MAX", 1)
    for at, body in enumerate(_expiring_entries(rng)):
        if at == 50:
            snapshot, copy = ours.export_chunks(), b"".join(slow.snapshot_chunks())
        elif at == 80:
            assert b"".join(snapshot) == copy
        monkeypatch.setattr(machines, "execute_puts", count_frames)
        answers = ours.apply(body)
        monkeypatch.setattr(machines, "execute_puts", _executes_nothing)
        assert (slow.apply(body), slow.next_deadline()) == (answers, ours.next_deadline())
        ours.check()
    assert sum(executed) > (50 if seed % 4 else 5)
    assert _full_state(ours) == _full_state(slow)
    for prefix in b"", DATABASE_MARK + b"01":
        assert ours.leases.leased_keys(prefix) == slow.leases.leased_keys(prefix)


def test_puts_to_a_large_table_equal_the_state_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel then prefetches the keys of all frames, also of damaged ones."""
    rng = random.Random(0)
    sessions = [new_session(0, rng.randbytes(8)) for _ in range(1000)]
    frames = [
        (0, pack_frame(1, *[request(one, n, put(rng.randbytes(8), b"")) for one in sessions]))
        for n in range(1, 70)
    ]
    entries = [pack_entry(1, 0, [frame]) for frame in frames[:-3]]
    entries += [pack_entry(1, 0, frames[-3:]), *_entries(rng), *_wide_entries(rng)]
    ours, slow = KvStateMachine(), KvStateMachine()
    answers = [ours.apply(body) for body in entries]
    assert len(ours.key_table.records) >= 69_000
    monkeypatch.setattr(machines, "execute_puts", _executes_nothing)
    assert [slow.apply(body) for body in entries] == answers
    assert _full_state(ours) == _full_state(slow)


@pytest.mark.parametrize("seed", range(ci_or_full(10, 30)))
def test_snapshots_are_of_their_start_while_the_kernel_and_other_writes_alternate(seed) -> None:
    rng, machine, session = random.Random(seed), KvStateMachine(), new_session(0, bytes(8))
    table, running, overwritten, finished = machine.key_table, [], 0, 0
    for sequence in range(1, 3000):
        key, value = b"%02d" % rng.randrange(60), rng.randbytes(rng.randrange(40))
        command = rng.choice((*[put(key, value)] * 4, delete(key), append(key, value)))
        machine.apply(pack_entry(1, 0, [(0, pack_frame(1, request(session, sequence, command)))]))
        if rng.random() < 0.01:
            running.append((table.start_snapshot(), [], list(dict(table.records).items())))
        for one in list(running):
            snapshot, found, expected = one
            overwritten += len(snapshot.overwritten)
            if rng.random() < 0.1 and (chunk := snapshot.read_chunk(100)):
                found += zip(*chunk, strict=True)
            if snapshot.ended:
                assert found == expected
                running.remove(one)
                finished += 1
    assert finished > 5
    assert overwritten > 1000


def test_most_puts_take_the_fast_path() -> None:
    """Most puts take the fast path; otherwise the test above compares nothing."""
    session = new_session(0, bytes(8))
    frames = [pack_frame(n, request(session, n, put(b"key", b"value"))) for n in range(2, 300)]
    answers: list[bytes] = []
    rows = {session: bytes(16)}
    done = execute_puts(
        frames, 0, answers, OrderedHashTable(), rows, [], None, (10, 10, 100), 5, 0, 0, 1 << 20,
        ReplacedRecords(),
    )  # fmt: skip
    assert done[:2] == (298, 303)
    assert len(answers) == 298


@pytest.mark.parametrize("count", [1, 2, 14, 15, 16, 1024, 1025])
def test_frame_may_hold_many_puts(count: int) -> None:
    sessions = [new_session(0, n.to_bytes(8, "big")) for n in range(count)]
    frame = pack_frame(
        7, *[request(one, 3, put(b"%d" % n, b"v")) for n, one in enumerate(sessions)]
    )
    answers: list[bytes] = []
    rows = {one: bytes(16) for one in sessions}
    rest = (OrderedHashTable(), rows, [], None, (10, 10, 1 << 20), 5, 0, 0, 1 << 20)
    done = execute_puts([frame], 0, answers, *rest, ReplacedRecords())
    if count > 1024:
        assert (done[0], answers) == (0, [])
        return
    assert done[:2] == (1, 5 + count)
    answer = msgpack.unpackb(answers[0], use_list=False)
    assert answer == (7, *[(0, 6 + n, 1) for n in range(count)])


def test_frame_is_executed_completely_or_not_at_all() -> None:
    """Frames that the kernel cannot execute are left to the general path as a whole."""
    one, other = (new_session(0, bytes([n]) * 8) for n in (1, 2))
    good = request(one, 3, put(b"key", b"value"))
    table = OrderedHashTable()
    rows = {one: bytes(16), other: bytes(16)}
    for bad in (
        request(other, 3, delete(b"key")),
        request(one, 4, put(b"key", b"again")),
        request(other, 3, put(b"key" * 9, b"")),
        request(new_session(0, b"unknown!"), 1, put(b"k", b"")),
    ):
        rest = (table, rows, [], None, (10, 10, 1000), 0, 0, 0, 1 << 20)
        answers: list[bytes] = []
        done = execute_puts([pack_frame(1, good, bad)], 0, answers, *rest, ReplacedRecords())
        assert done == (0, 0, 0, 0)
        assert (answers, dict(table), rows) == ([], {}, {one: bytes(16), other: bytes(16)})


def test_execution_stops_at_the_first_other_frame() -> None:
    session = new_session(0, bytes(8))
    good = [pack_frame(n, request(session, n, put(b"key", b"value"))) for n in (1, 2)]
    other = pack_frame(1, request(session, 3, delete(b"key")))
    answers: list[bytes] = []
    rest = (OrderedHashTable(), {session: bytes(16)}, [], None, (10, 10, 100), 0, 0, 0, 1 << 20)
    assert execute_puts([*good, other, *good], 0, answers, *rest, ReplacedRecords())[:2] == (2, 2)
    assert len(answers) == 2
    assert execute_puts([other], 0, answers, *rest, ReplacedRecords())[0] == 0
    assert execute_puts([b"", b"\x92"], 1, answers, *rest, ReplacedRecords())[0] == 1


def test_discarded_events_are_counted_and_cleared() -> None:
    filler = (0, 0, b"", b"")
    rng = random.Random(5)
    for _ in range(200):
        count = rng.randrange(30)
        events = [
            (n, 1, rng.randbytes(rng.randrange(9)), bytes(rng.randrange(99))) for n in range(count)
        ]
        first = rng.randrange(count + 1)
        end = rng.randrange(first, count + 1)
        left = events[:first] + [filler] * (end - first) + events[end:]
        size = sum(len(key) + len(record) for _, _, key, record in events[first:end])
        assert discard_events(events, first, end, filler) == size
        assert events == left
    with pytest.raises(IndexError, match="events 0 to 2 of 1"):
        discard_events([filler], 0, 2, filler)


@pytest.mark.parametrize("seed", range(20))
def test_replaced_records_equal_a_list(seed):
    rng, records, rows, revision, compacted = random.Random(seed), ReplacedRecords(), [], 0, 0
    for _ in range(1500):
        wanted, choice = rng.randrange(revision + 2), rng.random()
        if choice < 0.9:
            revision = max(revision + rng.randrange(2), compacted + 1)
            key, record = b"k" * rng.randrange(4), rng.randbytes(rng.choice((0, 1, 50, 3000)))
            rows.append((revision, key, record))
            records.add(*rows[-1])
        elif choice < 0.92:
            records.compact(wanted)
            rows, compacted = [row for row in rows if row[0] > wanted], max(compacted, wanted)
        else:
            count, size = rng.randrange(400), rng.randrange(400_000)
            records.trim(count, size)
            while len(rows) > count or sum(len(row[1] + row[2]) for row in rows) > size:
                compacted = rows[0][0]
                rows = [row for row in rows if row[0] > compacted]
        later = [row for row in rows if row[0] > wanted]
        assert (records.after(wanted), len(records)) == (later, len(rows))
        assert records.first_after(wanted, b"k") == next((r for r in later if r[1] == b"k"), None)
        assert records.compacted == compacted
    assert records.bytes == sum(len(row[1] + row[2]) for row in rows)
    with pytest.raises(TypeError):
        records.add(revision, "text", b"")
