"""EFFECTS and containers in the state machine, its snapshots and its reads."""

from __future__ import annotations

import random
from collections import deque
from typing import Any

import pytest
from kv.effects import container_id, effects, numbered_rows, write_rows, write_string
from kv.machine_requests import read

from engine.errors import DamagedData
from engine.kv import commands as c
from engine.kv.admin.force_new_cluster import rebuild_store
from engine.kv.class_data import BINDING_CHUNK, OBJECT_CHUNK
from engine.kv.containers import HASH, KIND_SHIFT, LIST, SET, SORTED_SET, STRING, pack_rows
from engine.kv.format_level import EFFECTS_LEVEL, QUEUES_LEVEL, encode_level
from engine.kv.state import key_table, snapshot_codec
from engine.kv.state.leases import MILLISECOND
from engine.kv.state.limits import by_position
from engine.kv.state.row_table import DROP_ROWS_MAX, SWEEP_ROWS_MAX
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.usage import usage_of
from engine.redis.databases import key_prefix
from engine.storage.entries import COMMAND, Entry

SESSION = c.new_session(0, b"a client")
ROWS = {b"": b"first", b"f": b""}


@pytest.fixture
def machine() -> KvStateMachine:
    """Return a machine whose only key is the hash `h`, of revision 1."""
    made = KvStateMachine(1)
    made.apply(encode_level(EFFECTS_LEVEL))
    assert apply(made, effects(write_rows(b"h", 1, ROWS))) == (c.OK, 1)
    return made


def entry_of(command: Any, time: int = 0, session: bytes = b"", sequence: int = 1) -> bytes:
    return c.pack_entry(1, time, [(1, c.pack_frame(1, c.request(session, sequence, command)))])


def apply(machine: KvStateMachine, command: Any, *header: Any, **named: Any) -> Any:
    """Apply a command and check the invariants. Returns its answer, or None if it is dropped."""
    (frame,) = machine.apply(entry_of(command, *header, **named))
    machine.check()
    return c.unpack_answers(frame)[1][0] if frame else None


def rows_of(machine: KvStateMachine, key: bytes) -> dict[bytes, bytes]:
    *_, rows, values = read(machine, (c.MEMBERS, key, b"", 0))[0]
    return dict(zip(rows, values, strict=True))


def content(machine: KvStateMachine) -> Any:
    tables = machine.key_table.records, machine.row_table.records
    return [{key: table[key] for key in table} for table in tables], dict(machine.leases.rows)


def hash_of(machine: KvStateMachine) -> int:
    return deque(machine.state_hash(), 1)[0]


def restored(chunks: Any) -> KvStateMachine:
    machine = KvStateMachine(1)
    machine.restore(filter(None, chunks))
    machine.check()
    return machine


def configure(machine: KvStateMachine, **limits: int) -> None:
    assert apply(machine, c.configure(by_position(limits)))[0] == c.OK


# --- conditions -----------------------------------------------------------------------------------


def test_writes_share_a_revision_if_all_conditions_hold(machine: KvStateMachine) -> None:
    machine.outbox = []
    command = effects(
        write_rows(b"h", 1, {b"f": None, b"g": b"2", b"missing": None}),
        write_string(b"s", b"v"),
        guards={b"h": 1, b"s": 0},
        counts=((b"", b"", 1),),
        messages=((b"channel", b"text"),),
    )
    assert apply(machine, command) == (c.OK, 2)
    assert [machine.key_table.mod(key) for key in (b"h", b"s")] == [2, 2]
    assert rows_of(machine, b"h") == {b"": b"first", b"g": b"2"}
    assert machine.outbox == [(b"channel", b"text")]


@pytest.mark.parametrize(
    ("condition", "answer"),
    [
        ({"guards": {b"h": 0}}, c.COMPARE_FAILED),
        ({"guards": {b"h": 1, b"absent": 1}}, c.COMPARE_FAILED),
        ({"counts": ((b"a", b"z", 0),)}, c.COMPARE_FAILED),
        ({"answers": ((SESSION, 5, b"\x90"),)}, c.COMPARE_FAILED),
        ({"answers": ((SESSION, 4, b"\x90"),)}, c.COMPARE_FAILED),
        ({"growth": 1 << 40}, c.TOO_LARGE),
    ],
)
def test_nothing_is_done_if_a_condition_fails(
    machine: KvStateMachine, condition: Any, answer: int
) -> None:
    apply(machine, c.delete(b"absent"), session=SESSION, sequence=5)
    before, machine.outbox = content(machine), []
    writes = write_rows(b"h", 1, {b"f": None}), write_string(b"s", b"v", ttl=5)
    assert apply(machine, effects(*writes, messages=((b"c", b"m"),), **condition))[0] == answer
    assert (content(machine), machine.revision, machine.outbox) == (before, 1, [])


def test_retry_gets_the_answer_that_effects_have_recorded(machine: KvStateMachine) -> None:
    command = effects(write_string(b"s", b"v"), answers=((SESSION, 3, b"\x92\x00\x07"),))
    assert apply(machine, command) == (c.OK, 2)
    assert apply(machine, c.put(b"s", b"again"), session=SESSION, sequence=3) == (c.OK, 7)
    assert apply(machine, command)[0] == c.COMPARE_FAILED
    assert machine.revision == 2


def test_quota_counts_rows_and_lets_them_be_deleted(machine: KvStateMachine) -> None:
    size, usage, info = machine.size, usage_of([machine], []), machine.info()
    apply(machine, effects(write_rows(b"h", 1, {b"g": b"x" * 991})))
    assert (machine.size, machine.info().bytes) == (size + 1000, info.bytes + 1000)
    assert usage_of([machine], []).data > usage.data + 1000
    configure(machine, state_bytes=size + 500)
    assert apply(machine, c.put(b"s", b"")) == (c.TOO_LARGE, "space")
    assert apply(machine, effects(write_string(b"s", b""), growth=1)) == (c.TOO_LARGE, "space")
    assert apply(machine, effects(write_rows(b"h", 1, {b"g": None})))[0] == c.OK
    assert machine.size == size


@pytest.mark.parametrize(
    "command",
    [
        effects(write_string(b"s", b"1"), write_string(b"s", b"2")),
        effects((b"s", HASH, b"no ID", 0, 0, (b"f",), (b"v",))),
        effects((b"s", HASH, b"G" * 8, 0, 0, (b"f",), (b"v",))),
        effects((b"s", HASH, b"\xff" * 8, 0, 0, (b"f",), (b"v",))),
        effects((b"s", HASH, None, 0, 0, (), ())),
        effects((b"s", HASH, pack_rows(ROWS), 0, 0, (b"f",), (b"v",))),
        effects((b"s", HASH, pack_rows(ROWS)[:-1], 0, 0, (), ())),
        *[effects((b"s", HASH, pack_rows(rows), 0, 0, (), ())) for rows in ({}, {b"f": "text"})],
        effects((b"s", 6, container_id(2), 0, 0, (b"f",), (b"v",))),
        effects((b"s", HASH, container_id(2), 0, 0, (b"f",), ())),
        effects((b"s", HASH, container_id(2), 0, 0, ("text",), (b"v",))),
        effects((b"s", STRING, b"v", 0, 0, (b"f",), (b"v",))),
        effects(write_string(b"s", b"v", ttl=-2)),
        effects(write_string(b"s", b"v", ttl=1, at=-1)),
        effects(write_string(b"s", b"v")[:-1]),
        effects(guards={b"h": b"1"}),
        effects(counts=((b"", None, 1),)),
        effects(answers=((b"", 1, b""),)),
        effects(answers=((SESSION, 0, b""),)),
        effects(messages=((b"channel",),)),
        effects(growth=-1),
        c.txn((), (effects(),)),
    ],
)
def test_malformed_effects_are_dropped(machine: KvStateMachine, command: Any) -> None:
    before = content(machine)
    assert apply(machine, command) is None
    assert content(machine) == before


@pytest.mark.parametrize("level", [1, 2])
def test_effects_are_dropped_below_their_level(level: int) -> None:
    machine = KvStateMachine(1)
    machine.apply(encode_level(level))
    assert apply(machine, effects(write_rows(b"h", 1, ROWS))) is None
    assert (machine.revision, machine.format_level) == (0, level)
    assert len(read(machine, c.key_range(b"", b"", 0, c.WITH_LEVEL))[0]) == 5


# --- leases of keys -------------------------------------------------------------------------------


def test_own_lease_ends_with_its_key_or_its_expiry(machine: KvStateMachine) -> None:
    def change_expiry(ttl: int, at: int = 0) -> list[int | None]:
        apply(machine, effects((b"h", c.KEEP_VALUE, b"", ttl, at, (), ())))
        assert rows_of(machine, b"h") == ROWS
        return [machine.row_table.own_lease(lease) for lease in machine.leases.rows]

    assert change_expiry(1000) == [0]
    assert change_expiry(2000, 77) == change_expiry(c.KEEP_LEASE) == [77]
    assert read(machine, (c.MEMBERS, b"h", b"", 0))[0][7:9] == (2000, 77)
    assert change_expiry(0) == []
    change_expiry(1000, 78)
    apply(machine, c.delete(b"h"))
    assert content(machine) == ([{}, {}], {})


def test_granted_lease_outlives_a_key_that_effects_replace(machine: KvStateMachine) -> None:
    apply(machine, c.lease_grant(1000, 9))
    apply(machine, c.put(b"s", b"v", 9))
    apply(machine, effects(write_string(b"s", b"w", ttl=5)))
    assert list(machine.leases.rows) == [9, 10]


def test_limit_of_leases_refuses_only_further_ones(machine: KvStateMachine) -> None:
    configure(machine, leases=1)
    assert apply(machine, effects(write_string(b"a", b"", ttl=5)))[0] == c.OK
    assert apply(machine, effects(write_string(b"a", b"", ttl=9)))[0] == c.OK
    assert apply(machine, effects(write_string(b"b", b"", ttl=5))) == (c.TOO_MANY, "leases")
    assert apply(machine, c.lease_grant(1000)) == (c.TOO_MANY, "leases")


def test_leases_of_keys_do_not_count_from_level_4_on(machine: KvStateMachine) -> None:
    configure(machine, leases=1)
    machine.apply(encode_level(QUEUES_LEVEL))
    keys = b"a", b"b", key_prefix(3) + b"a"
    assert apply(machine, effects(*[write_string(key, b"", ttl=5) for key in keys]))[0] == c.OK
    for state in restored(machine.snapshot_chunks()), machine:
        assert [state.leases.leased_keys(key_prefix(number)) for number in range(4)] == [2, 0, 0, 1]
        assert apply(state, c.lease_grant(1000))[0] == c.OK
        assert apply(state, c.lease_grant(1000)) == (c.TOO_MANY, "leases")
        assert apply(state, effects(write_string(b"c", b"", ttl=5)))[0] == c.OK


# --- containers -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("command", "header"),
    [
        (c.put(b"h", b"v"), {}),
        (c.put(b"h", b"v"), {"session": SESSION, "sequence": 2}),  # the kernel's kind of put
        (c.cas_revision(b"h", 2, b"v"), {}),
        (c.delete(b"h"), {}),
        (c.delete_all(), {}),
        (c.txn((), (c.put(b"h", b"v"),)), {}),
        (c.lease_revoke(1), {}),
        (c.delete(b"other"), {"time": 5 * MILLISECOND}),
        (effects(write_string(b"h", b"v")), {}),
    ],
)
def test_rows_end_with_their_key(machine: KvStateMachine, command: Any, header: Any) -> None:
    ttl = 0 if "session" in header else 5
    apply(machine, effects(write_rows(b"h", 1, {}, ttl=ttl, at=ttl)), session=SESSION)
    assert apply(machine, command, **header)[0] == c.OK
    assert (len(machine.row_table.records), machine.leases.rows) == (0, {})
    (answer,) = read(machine, c.get(b"h"))
    assert answer[0] == c.NOT_FOUND or answer[2:] == (b"v", 1, 3, 3, 0)


def test_container_is_not_taken_for_a_string(machine: KvStateMachine) -> None:
    apply(machine, c.put(b"s", b"v"))
    wrong, own_id = (c.WRONG_KIND, 2, HASH), container_id(1)
    assert read(machine, c.get(b"h")) == [wrong]
    assert read(machine, c.get(b"s"), c.get(b"h"))[1] == wrong
    for command in c.append(b"h", b"x"), c.cas_value(b"h", own_id, b"x"):
        assert apply(machine, command) == wrong
    assert apply(machine, c.txn((), (c.delete(b"s"), c.append(b"h", b"x")))) == wrong
    assert apply(machine, c.cas_value(b"h", None, b"x"))[0] == c.COMPARE_FAILED
    for value in b"", own_id, None:
        compare = c.compare(b"h", c.VALUE, c.EQUAL, value)
        assert apply(machine, c.txn((compare,), (), (c.get(b"h"),)))[2:] == (False, (wrong,))
    for flags in 0, c.KEYS_ONLY:
        rows = read(machine, c.key_range(b"h", None, 0, flags))[0][4]
        assert rows == ((b"h", b"", 1, 1, HASH << KIND_SHIFT | 1, 0),)
    assert read(machine, (c.MEMBERS, b"s", b"", 0)) == [(c.WRONG_KIND, 2, STRING)]


@pytest.mark.parametrize("order", [1, -1])
def test_renamed_container_keeps_its_rows(machine: KvStateMachine, order: int) -> None:
    apply(machine, effects(write_rows(b"new", 2, {b"old": b""}, SET)))
    writes = write_string(b"h", None), write_rows(b"new", 1, {b"g": b"3"})
    apply(machine, effects(*writes[::order]))
    assert rows_of(machine, b"new") == ROWS | {b"g": b"3"}
    assert len(machine.row_table.records) == 3


def test_large_container_is_removed_over_several_entries(machine: KvStateMachine) -> None:
    size = machine.size
    apply(machine, effects(write_rows(b"big", 2, numbered_rows(2 * SWEEP_ROWS_MAX), LIST)))
    apply(machine, c.delete(b"big"))
    assert len(machine.row_table.records) >= 2 * SWEEP_ROWS_MAX - DROP_ROWS_MAX
    for one in machine, restored(machine.snapshot_chunks()):
        for _ in range(2):
            assert one.next_deadline() == one.time
            apply(one, c.delete(b"other"))
        assert (one.next_deadline(), one.size, rows_of(one, b"h")) == (None, size, ROWS)


def test_pages_of_members_share_the_limits_of_a_frame(machine: KvStateMachine) -> None:
    large = numbered_rows(3, b"x" * (c.READ_BYTES_MAX // 2))
    apply(machine, effects(write_rows(b"large", 2, large)))
    apply(machine, effects(write_rows(b"z", 3, {b"ma": b"1", b"s1a": b""}, SORTED_SET)))
    first, second = read(machine, *[(c.MEMBERS, b"large", b"", 0)] * 2)
    assert (first[-3:-1], second) == ((True, (b"000000",)), (c.TOO_LARGE, "answer"))
    pages = (b"h", b"", 1), (b"h", b"\0", 1), (b"h", b"g", 0), (b"z", b"", 0), (b"z", b"t", 0)
    assert [answer[-3:-1] for answer in read(machine, *[(c.MEMBERS, *one) for one in pages])] == [
        (True, (b"",)),
        (False, (b"f",)),
        (False, ()),
        (False, (b"ma",)),
        (False, ()),
    ]


# --- snapshots ------------------------------------------------------------------------------------


def test_packed_container_is_read_in_pages_and_in_order(machine: KvStateMachine) -> None:
    packed = pack_rows({b"mb": b"2", b"s1": b"", b"ma": b"1", b"mc": b"3"})
    assert apply(machine, effects((b"h", SORTED_SET, packed, 0, 0, (), ())))[0] == c.OK
    assert not machine.row_table.records
    pages = [(c.MEMBERS, b"h", b"", 2), (c.MEMBERS, b"h", b"mb\0", 2)]
    assert [page[-3:] for page in read(restored(machine.snapshot_chunks()), *pages)] == [
        (True, (b"ma", b"mb"), (b"1", b"2")),
        (False, (b"mc",), (b"3",)),
    ]
    assert read(machine, c.get(b"h"))[0][0] == c.WRONG_KIND


def test_hash_and_digest_cover_rows(machine: KvStateMachine) -> None:
    other = restored(machine.snapshot_chunks())
    assert hash_of(other) == hash_of(machine)
    for one, value in (machine, b"1"), (other, b"2"):
        apply(one, effects(write_rows(b"h", 1, {b"f": value})))
    assert hash_of(other) != hash_of(machine)
    assert other.digest != machine.digest


@pytest.mark.parametrize("seed", range(5))
def test_snapshot_is_of_its_start_while_rows_change(
    machine: KvStateMachine, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(key_table, "STEP_KEYS", 3)
    rng = random.Random(seed)

    def change() -> None:
        number, values = rng.randrange(2, 6), (b"", b"", b"v", None)
        rows = {b"%d" % rng.randrange(90): rng.choice(values) for _ in range(40)} | {b"": b""}
        write = write_rows(b"%d" % number, machine.revision + 9, rows, ttl=rng.choice((0, 99)))
        if old := machine.key_table.value(write[0]):
            write = write[:2] + (old,) + write[3:]  # noqa: RUF005
        apply(machine, c.delete(write[0]) if rng.random() < 0.2 else effects(write))

    for _ in range(20):
        change()
    before, checksum, chunks = content(machine), hash_of(machine), []
    hashes = machine.state_hash()
    for chunk in machine.snapshot_chunks():
        chunks.append(chunk)
        if len(chunks) < 60:  # these changes add rows faster than the steps read them
            change()
    assert content(restored(chunks)) == before
    assert deque(hashes, 1)[0] == checksum


def test_new_containers_do_not_prolong_a_snapshot(machine: KvStateMachine) -> None:
    for number, _ in enumerate(machine.snapshot_chunks(), 2):
        assert number < 9
        rows = numbered_rows(2 * key_table.STEP_KEYS)
        machine.apply(entry_of(effects(write_rows(b"new %d" % number, number, rows))))


def test_snapshot_without_its_rows_is_damaged(machine: KvStateMachine) -> None:
    chunks = list(machine.snapshot_chunks())
    assert not any(chunk.startswith((BINDING_CHUNK, OBJECT_CHUNK)) for chunk in chunks)
    with pytest.raises(DamagedData, match="should contain"):
        restored(chunk for chunk in chunks if chunk[0] != snapshot_codec.ROWS)


def test_installed_snapshot_replaces_all_rows(machine: KvStateMachine) -> None:
    old = list(machine.snapshot_chunks())
    before = content(machine)
    apply(machine, effects(write_rows(b"other", 2, ROWS, ttl=5)))
    machine.replace_state(restored(old))
    assert content(machine) == before


def test_large_answers_of_sessions_take_several_chunks(machine: KvStateMachine) -> None:
    answer = b"x" * snapshot_codec.CHUNK_BYTES
    answers = tuple((c.new_session(0, b"%8d" % number), 1, answer) for number in range(4))
    apply(machine, effects(answers=answers))
    chunks = list(machine.snapshot_chunks())
    assert max(map(len, chunks)) < 2 * len(answer)
    assert restored(chunks).sessions.rows == machine.sessions.rows


def test_new_cluster_keeps_rows_and_expiry(machine: KvStateMachine) -> None:
    chunks = machine.snapshot_chunks()
    body = entry_of(effects(write_rows(b"later", 2, ROWS, ttl=9000, at=77)))
    entry = Entry(**dict.fromkeys(Entry._fields, 1) | {"kind": COMMAND, "body": body})
    new = restored(rebuild_store(chunks, [entry]))
    assert new.revision > 2
    assert (new.format_level, rows_of(new, b"h"), rows_of(new, b"later")) == (3, ROWS, ROWS)
    assert read(new, (c.MEMBERS, b"later", b"", 0))[0][7:9] == (9000, 77)
