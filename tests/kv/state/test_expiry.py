"""Expiry from format level 5 on, against a model in which every key vanishes at its deadline."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from kv.machine_requests import apply, read
from kv.random_requests import restored, small_limits
from support import ci_or_full

from engine.kv import commands as c
from engine.kv.format_level import EXPIRY_LEVEL, QUEUES_LEVEL, encode_level
from engine.kv.state import effects, live_range, state_machine
from engine.kv.state.expired_keys import ExpiredKeys
from engine.kv.state.leases import MILLISECOND
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import EXPIRE_KEYS_MAX, ReadClock, StoreState
from engine.kv.state.usage import LEASE_OVERHEAD

DAY = 86_400_000
KEYS = [b"key %02d" % number for number in range(40)]


def new_machine(level=EXPIRY_LEVEL):
    machine = KvStateMachine()
    machine.apply(encode_level(level))
    return machine


def put_with_ttl(key, ttl, value=b"v"):
    return c.PUT_TTL, key, value, ttl


def put_until(key, at, value=b"v", guards=((), ())):
    """Return the effects of SET with PXAT, after an outage that has delayed the key's lease."""
    return c.EFFECTS, guards, (), ((key, 0, value, DAY, at, (), ()),), (), (), 0


def lease_of(machine, key):
    return machine.key_table.head(key).lease


def limit(machine, **limits):
    machine.limits = machine.limits._replace(**limits)


# --- the lease of a put with a ttl ----------------------------------------------------------------


@pytest.mark.parametrize("change", [c.delete(b"a"), c.put(b"a", b"v"), c.delete_all()])
def test_lease_goes_with_its_key(change):
    machine = new_machine()
    limit(machine, leases=0, history_events=10)
    for _ in range(100):
        assert apply(machine, put_with_ttl(b"a", DAY))[0][3] == lease_of(machine, b"a")
        assert (machine.info().leases, machine.limited_leases) == (1, 0)
    apply(machine, change)
    assert read(machine, c.leases(10))[0][3] == ()
    assert (machine.info().leases, len(machine.row_table.records)) == (0, 0)
    assert machine.next_deadline() is None
    assert len(machine.leases.released) <= 10
    machine.check()


def test_put_with_ttl_needs_its_level():
    machine = new_machine(QUEUES_LEVEL)
    frame = c.pack_frame(1, c.request(b"", 1, put_with_ttl(b"a", DAY)))
    assert machine.apply(c.pack_entry(1, 0, [(0, frame)])) == [b""]


def test_quota_counts_only_the_first_lease_of_a_key():
    machine = new_machine()
    apply(machine, put_with_ttl(b"a", DAY), c.put(b"b", b"v"))
    limit(machine, state_bytes=machine.size + LEASE_OVERHEAD)
    answers = apply(machine, put_with_ttl(b"a", DAY), put_with_ttl(b"b", DAY), put_with_ttl(b"", 0))
    assert [answer[0] for answer in answers] == [c.OK, c.TOO_LARGE, c.INVALID]


@pytest.mark.parametrize("is_txn", [False, True])
def test_key_can_be_moved_with_its_lease(is_txn):
    machine = new_machine()
    apply(machine, put_with_ttl(b"a", 10))
    move = c.delete(b"a"), c.put(b"b", b"v", lease_of(machine, b"a"))
    if is_txn:
        apply(machine, c.txn((), move))
    else:
        apply(machine, move[0])
        machine = restored(machine, list(machine.snapshot_chunks()))
        apply(machine, move[1])
    machine.check()
    assert read(machine, c.get(b"b"))[0][0] == c.OK
    apply(machine, c.txn((), ()), time=10 * MILLISECOND)
    assert (machine.info().keys, machine.info().leases) == (0, 0)


def test_lease_of_a_replaced_key_can_be_renewed_and_revoked():
    machine = new_machine()
    apply(machine, put_with_ttl(b"a", 10), put_with_ttl(b"a", 10), put_with_ttl(b"a", DAY))
    assert read(machine, c.lease_get(1))[0][2:] == (10, 10, 0)
    answers = apply(machine, *map(c.lease_revoke, (1, 1)), c.lease_keep_alive(2), time=MILLISECOND)
    assert [answer[0] for answer in answers] == [c.OK, c.NOT_FOUND, c.OK]
    assert [row[0] for row in read(machine, c.leases(10))[0][3]] == [3, 2]
    assert apply(machine, c.lease_keep_alive(2), time=11 * MILLISECOND)[0][0] == c.NOT_FOUND
    assert lease_of(machine, b"a") == 3
    machine.check()


def test_released_lease_ends_at_its_deadline():
    machine = new_machine()
    apply(machine, put_with_ttl(b"a", 10), c.delete(b"a"))
    assert apply(machine, c.put(b"a", b"v", 1), time=10 * MILLISECOND)[0][0] == c.NOT_FOUND


# --- many keys at once ----------------------------------------------------------------------------


def machine_with_expired_keys(count):
    machine = new_machine()
    for first in range(0, count, 1000):
        apply(machine, *[put_with_ttl(b"%06d" % n, 1) for n in range(first, first + 1000)])
    apply(machine, c.put(b"live", b"v"), time=MILLISECOND)
    assert machine.info().keys == count - EXPIRE_KEYS_MAX + 1
    return machine


def test_long_range_is_read_and_deleted_past_its_expired_keys():
    machine = machine_with_expired_keys(c.ROWS_MAX + 2000)
    clock = machine.read_clock = ReadClock()
    read(machine, c.key_range(b"", b""))
    assert clock.needs_entry, "one read has collected all keys"
    clock.needs_entry = False
    ((_, _, more, total, rows),) = read(machine, c.key_range(b"", b""))
    assert (more, total, rows[0][0], clock.needs_entry) == (False, 1, b"live", False)
    machine.read_clock = None
    assert apply(machine, c.delete_all())[0][2] == 1


def test_entries_delete_as_many_expired_keys_as_they_add():
    machine = new_machine()
    for time in range(10):
        puts = [put_with_ttl(b"%d %d" % (time, n), 1) for n in range(4 * EXPIRE_KEYS_MAX)]
        apply(machine, *puts, time=time * MILLISECOND)
        assert machine.info().keys == len(puts)


@pytest.mark.parametrize("query", [c.get(b"a"), c.key_range(b"", b""), (c.MEMBERS, b"a", b"", 0)])
@pytest.mark.parametrize("write", [put_with_ttl(b"a", 10), put_until(b"a", 10)])
def test_read_of_a_due_key_needs_an_entry(query, write):
    machine = new_machine()
    apply(machine, write, c.put(b"b", b"v"))
    for time, asked, is_due in (9, query, False), (10, c.get(b"b"), False), (10, query, True):
        clock = machine.read_clock = ReadClock(time * MILLISECOND, time)
        assert read(machine, asked)[0][0] != c.NOT_FOUND
        assert clock.needs_entry == is_due


# --- random requests ------------------------------------------------------------------------------


class Model:
    """Keys that vanish exactly at their deadlines, in milliseconds of either clock."""

    def __init__(self, rng):
        self.rng, self.time, self.unix_time = rng, 0, 1
        self.keys = {}
        """Value, version, deadline and Unix deadline of each key."""

    def forget_expired(self):
        self.keys = {
            key: row
            for key, row in self.keys.items()
            if row[2] > self.time and row[3] > self.unix_time
        }

    def write(self, key, value, deadline=DAY, at=DAY):
        version = self.keys[key][1] + 1 if key in self.keys else 1
        self.keys[key] = value, version, deadline, at
        return version

    def between(self, start, end):
        return sorted(key for key in self.keys if start <= key < end)

    def random_write(self):
        """Return a write, and its answer without the revision."""
        rng, key, value = self.rng, self.rng.choice(KEYS), self.rng.randbytes(2)
        old = self.keys.get(key)
        kind = rng.randrange(14)
        if kind < 5:
            ttl = rng.choice((1, 5, 5, 5))
            return put_with_ttl(key, ttl, value), (c.OK, self.write(key, value, self.time + ttl))
        if kind < 8:
            at = self.unix_time + rng.choice((1, 5))
            self.write(key, value, at=at)
            guards = ((), ()) if old else ((key,), (0,))
            return put_until(key, at, value, guards), (c.OK,)
        if kind == 8:
            return c.put(key, value), (c.OK, self.write(key, value))
        if kind == 9:
            joined = old[0] + value if old else value
            version = self.write(key, joined, *(old[2:] if old else ()))
            return c.append(key, value), (c.OK, version, len(joined))
        if kind == 10:
            self.keys.pop(key, None)
            return c.delete(key), (c.OK, int(bool(old)))
        if kind == 11:
            return c.txn([c.compare(key, c.VALUE, c.EQUAL, None)], ()), (c.OK, not old, ())
        if kind == 12:
            expected = old[0] if old else None
            return c.cas_value(key, expected, value), (c.OK, self.write(key, value))
        end = rng.choice(KEYS[: KEYS.index(key) + 4])
        deleted = [self.keys.pop(name) for name in self.between(key, end)]
        return (c.DELETE_RANGE, key, end), (c.OK, len(deleted))

    def check_reads(self, machine):
        for key in self.rng.sample(KEYS, 5):
            alone, beside = read(machine, c.get(key)), read(machine, c.get(key), c.get_info())
            assert alone[0] == beside[0]
            assert alone[0][2:3] == self.keys.get(key, ())[:1]
        start, end = sorted(self.rng.sample(KEYS, 2))
        count, flags = self.rng.randint(1, 9), self.rng.choice((0, c.REVERSE))
        ((_, _, more, total, rows),) = read(machine, c.key_range(start, end, count, flags))
        expected = sorted(self.between(start, end), reverse=bool(flags))
        assert (more, total) == (len(expected) > count, len(expected))
        assert [row[0] for row in rows] == expected[:count]
        assert effects.guards_hold(machine, ((), ()), [(start, end, total, machine.revision)])


def run_random_requests(seed):
    """Compare a state machine with the model, and return what has happened how often."""
    rng = random.Random(seed)
    machine, model, seen = new_machine(), Model(rng), Counter()
    with small_limits(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(live_range, "SHORT_RANGE_KEYS", 4)
        patch.setattr(live_range, "COLLECT_LEASES_MAX", 2)
        patch.setattr(live_range, "_SPAN_KEYS", 2)
        for _ in range(100):
            step = rng.choice((0, 0, 0, 1, 5))
            model.time, model.unix_time = model.time + step, model.unix_time + step
            model.forget_expired()
            writes = [model.random_write() for _ in range(rng.choice((0, 1, 3, 30)))]
            requests = [(c.EXPIRE, model.unix_time), *[write for write, _ in writes]]
            answers = apply(machine, *requests, time=model.time * MILLISECOND)[1:]
            for (write, expected), answer in zip(writes, answers, strict=True):
                fields = answer[2:-1] if write[0] == c.PUT_TTL else answer[2:]  # without the lease
                assert (answer[0], *fields) == expected
            if rng.random() < 0.1:
                machine = restored(machine, list(machine.snapshot_chunks()))
            model.check_reads(machine)
            machine.check()
            seen["hidden"] += len(machine.key_table.records) > len(model.keys)
            seen["indexed"] += bool(machine.expired_keys.keys)
        while (deadline := machine.next_deadline()) is not None:
            apply(machine, c.txn((), ()), time=deadline)
    assert not machine.row_table.records
    return seen


def test_random_requests_match_the_model():
    seen = sum(map(run_random_requests, range(ci_or_full(10, 300))), Counter())
    assert min(seen["hidden"], seen["indexed"]) > 100, seen


@pytest.mark.parametrize(
    ("owner", "name", "replacement"),
    [
        (state_machine, "delete_expired_keys", lambda *_: None),
        (StoreState, "is_key_expired", lambda *_: False),
        (ExpiredKeys, "discard", lambda *_: None),
        (ExpiredKeys, "add_lease", lambda *_: None),
        (StoreState, "_has_unix_deadline_by", lambda *_: False),
    ],
)
def test_planted_bug_is_found(owner, name, replacement, monkeypatch):
    monkeypatch.setattr(owner, name, replacement)
    with pytest.raises(AssertionError):
        run_random_requests(0)


def test_revoked_keys_are_missing_before_they_are_deleted():
    machine = machine_with_expired_keys(3000)
    keys = [b"x%d" % number for number in range(2 * EXPIRE_KEYS_MAX)]
    apply(machine, c.lease_grant(DAY, 10**6), *[c.put(key, b"", 10**6) for key in keys])
    count = c.key_range(b"", b"", 0, c.COUNT_ONLY)
    assert read(machine, count)[0][3] == len(keys) + 1
    apply(machine, c.lease_revoke(10**6))
    assert machine.leases.key_count(10**6)
    assert read(machine, count)[0][3] == 1
