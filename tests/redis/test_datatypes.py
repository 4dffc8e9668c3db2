"""Commands for keys, strings, hashes, sets and lists, in what a comparison with Redis cannot show:
their cost, scans under change, limits, and what they write."""

from __future__ import annotations

import itertools
import random

import pytest
from kv.machine_requests import apply

from engine.kv import commands, containers
from engine.kv.format_level import CURRENT_LEVEL
from engine.kv.state.state_machine import KvStateMachine
from engine.redis.datatypes import hashes, keys, keyspace, list_rows, lists, sets, strings
from engine.redis.datatypes.arguments import parse_float, parse_timeout
from engine.redis.datatypes.command import WouldBlockError
from engine.redis.datatypes.keyspace import ANY_SLOT, AbortError, Keyspace
from engine.redis.replies import CommandError

COMMANDS = {
    command.name: command
    for module in (keys, strings, hashes, sets, lists)
    for command in module.COMMANDS
}
NOW = 1_800_000_000_000


class Store:
    """A state machine on which each call is one transaction and one log entry."""

    def __init__(self):
        self.machine = KvStateMachine()
        self.machine.format_level = CURRENT_LEVEL
        self.now, self.next_id = NOW, containers.ID_MIN
        self.writes = []

    def __call__(self, line, *more, database=0):
        return self.run([line.encode().split() + list(more)], database)[0]

    def run(self, transaction, database=0):
        """Return the replies. An error is returned as its text, and WouldBlockError as it is."""
        space = Keyspace(self.machine, self.now, self.machine.time, self.next_id)
        space.begin(database, ANY_SLOT)
        savepoint, replies = space.savepoint(), []
        for args in transaction:
            try:
                replies.append(COMMANDS[args[0].decode().lower()].run(space, args))
            except CommandError as error:
                replies.append(str(error))
            except WouldBlockError as error:
                replies.append(error)
            except AbortError as error:
                space.roll_back(savepoint)
                replies = [str(error)]
                break
            space.end_command()
        assert space.database == database
        self.next_id, self.writes = space.next_id, space.writes()
        guards = (tuple(space.guards), tuple(space.guards.values()))
        effects = (commands.EFFECTS, guards, (), self.writes, (), (), 0)
        assert apply(self.machine, effects, time=self.machine.time)[0][0] == commands.OK
        return replies

    def rows_changed(self):
        return sum(len(write[5]) for write in self.writes)


@pytest.fixture
def store():
    store = Store()
    yield store
    store.machine.check()


@pytest.fixture
def rows_read(monkeypatch):
    """A list that gets the size of each read of rows."""
    sizes, count_read = [], Keyspace.count_read

    def counting(space, rows, size):
        sizes.append(rows)
        count_read(space, rows, size)

    monkeypatch.setattr(Keyspace, "count_read", counting)
    return sizes


def numbered(count, prefix=b""):
    return [b"%b%06d" % (prefix, number) for number in range(count)]


# --- cost -----------------------------------------------------------------------------------------


def test_the_work_of_a_command_does_not_grow_with_its_container(store, rows_read):
    def work(size):
        store("del l s h")
        store("rpush l first", *numbered(size), b"last")
        store("sadd s", *numbered(size))
        store("sadd few 000001 000002")
        store("hset h", *numbered(2 * size))
        done = []
        lines = (
            "lpos l first, lpos l last rank -1, linsert l after first x, lindex l 7, lset l -7 x, "
            "lrem l -1 last, lrem l 1 first, lpush l a, rpush l b, lpop l, brpop l 0, rpop l 2, "
            "lmove l l left right, ltrim l 1 -1, lrange l 3 5, ltrim l 0 -2, llen l, rename l m, "
            "del m, sadd s x, spop s, srandmember s 3, sinter s few, sdiff few s, "
            "sintercard 2 s few, hset h a b, hget h a, hdel h a, hrandfield h -3, expire h 9"
        )
        for line in lines.split(", "):
            rows_read.clear()
            store(line)
            done.append((line, sum(rows_read) <= 6, store.rows_changed()))
        return done

    small = work(2 * containers.PACKED_ROWS_MAX)
    assert work(3000) == small
    assert [line for line, is_cheap, changed in small if not is_cheap or changed > 2] == []


def test_a_list_is_trimmed_to_a_few_elements_without_touching_the_others(store):
    store("rpush l", *numbered(3000))
    store(f"pexpireat l {NOW + 5000}")
    store("ltrim l 10 12")
    assert store.rows_changed() == 0  # the three are packed
    assert store("lrange l 0 -1") == numbered(13)[10:]
    assert store("pexpiretime l") == NOW + 5000


@pytest.mark.parametrize(
    "more", [numbered(2 * containers.PACKED_ROWS_MAX), [b"f", b"v" * containers.PACKED_BYTES_MAX]]
)
def test_a_small_container_has_no_rows_until_it_outgrows_its_key(store, more):
    for line in ("hset h a 1 b 2", "hset h c 3", "hdel h a", "expire h 9", "rename h g"):
        store(line)
    rows = store.machine.row_table.records
    assert rows.count(b"\x80", b"\xff") == 0
    store("hset g", *more)
    assert rows.count(b"\x80", b"\xff") == 2 + len(more) // 2
    added = dict(zip(more[::2], more[1::2], strict=True))
    assert (store("hgetall g"), store("ttl g")) == ({b"b": b"2", b"c": b"3"} | added, 9)


@pytest.mark.parametrize("size", [1, 100])
def test_growth_is_what_the_effects_add(store, size):
    store("hset old a 1")
    before, space = store.machine.size, Keyspace(store.machine, NOW, 0, store.next_id)
    transaction = [[b"hset", key, *numbered(2 * size)] for key in (b"old", b"new")]
    for args in transaction:
        hashes.hset(space, args)
    growth = space.growth()
    store.run(transaction)
    assert growth == store.machine.size - before


def test_unchanged_rows_of_packed_containers_count_as_written(store, monkeypatch):
    names = numbered(20)
    store.run([[b"hset", name, b"long", b"v" * 400] for name in names])
    monkeypatch.setattr(keyspace, "BYTES_MAX", 20 * 400)
    assert store.run([[b"hlen", name] for name in names]) == [1] * 20
    assert "writes too much" in store.run([[b"hset", name, b"a", b"1"] for name in names])[0]


@pytest.mark.parametrize("where", ["before right", "after left", "middle"])
def test_inserts_at_one_place_keep_their_order_and_short_rows_and_move_few(store, where):
    store("rpush l left right")
    expected, changed = [b"left", b"right"], 0
    for number, value in enumerate(numbered(500)):
        if where == "middle":
            side, pivot = "after", expected[number // 2].decode()
        else:
            side, pivot = where.split()
        expected.insert(expected.index(pivot.encode()) + (side == "after"), value)
        assert store(f"linsert l {side} {pivot}", value) == len(expected)
        changed += store.rows_changed()
    assert store("lrange l 0 -1") == expected
    rows = store.machine.row_table.records.keys(0)
    assert max(map(len, rows)) <= containers.ID_BYTES + list_rows.ROW_BYTES_MAX
    assert 500 < changed < 500 * 20


def test_keys_are_examined_without_reading_their_values(store, monkeypatch):
    store("set k v")
    monkeypatch.delattr(Keyspace, "value")
    lines = ["exists k", "type k", "expire k 9", "ttl k", "persist k", "setnx k w", "del k"]
    assert [store(line) for line in lines] == [1, "string", 1, 9, 1, 0, 1]


# --- what is written ------------------------------------------------------------------------------


def test_a_command_that_fails_or_changes_nothing_writes_nothing(store):
    for line in ("set k v", "rpush l a b", "sadd s a", "hset h f v", "hset h big 1e4932"):
        store(line)
    lines = (
        "sadd s a, srem s x, smove s t x, smove s s a, smove s k a, spop s 0, sinterstore t s u, "
        "sunionstore s s k, hsetnx h f w, hdel h x, hincrby h f 1, hincrby new f x, hset new f, "
        "hincrbyfloat new f inf, hincrbyfloat h big 1e4932, lpushx new a, lpop l 0, lrem l 0 x, "
        "ltrim l 0 -1, linsert l before x y, lset l 2 x, lmove l k left left, rpoplpush new l, "
        "blpop new 0, blmove new other left left 0, persist k, getex k persist, getex k ex 0, "
        "expire k 9 xx, del new, getdel new, getdel l, rename k k, renamenx k l, copy k l, "
        "copy new k replace, set l v get, set l v nx, msetnx new 1 l 2, mset new 1 other, "
        "incrbyfloat new inf, setrange new -1 x"
    )
    for line in lines.split(", "):
        store(line)
        assert store.writes == [], line


@pytest.mark.parametrize("line", ["rpush c a b", "sadd c a b", "hset c a 1 b 2"])
def test_a_copy_in_another_database_has_the_expiry_and_its_own_rows(store, line):
    read = {"rpush": "lrange {} 0 -1", "sadd": "smembers {}", "hset": "hgetall {}"}[line.split()[0]]
    store(line)
    store(f"pexpireat c {NOW + 5000}")
    store("set d old", database=3)
    expected = store(read.format("c"))
    assert (store("copy c d db 3"), store("copy c d db 3 replace"), store("del c")) == (0, 1, 1)
    assert store(read.format("d"), database=3) == expected
    assert (store("pexpiretime d", database=3), store("exists d")) == (NOW + 5000, 0)


def test_a_key_whose_time_has_come_exists_until_the_log_removes_it(store):
    store(f"set k v pxat {NOW + 5}")
    store.now += 60_000
    assert (store("pttl k"), store("copy k c"), store("get c")) == (1, 1, b"v")


def test_a_blocking_command_names_the_keys_that_it_waits_for(store):
    for line, waited, timeout in (
        ("blpop a b 1.5", [b"a", b"b"], 1500),
        ("blmove a b left right 0", [b"a"], 0),
        ("blmpop 0.0001 2 a b left count 2", [b"a", b"b"], 1),
    ):
        args = line.encode().split()
        assert (store(line).kind, store(line).keys) == (containers.LIST, waited)
        assert COMMANDS[line.split()[0]].find_timeout(args) == timeout
    assert COMMANDS["blpop"].find_timeout([b"blpop", b"a", b"-1"]) is None


# --- limits ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("srandmember s -1000000000000000000", "may read at most 2,000,000 members"),
        ("hrandfield h -1000000000000000000 withvalues", "may read at most 2,000,000 members"),
        ("hrandfield h -100000 withvalues", "bytes: work in parts"),
        ("setrange k 500000000 x", "the value is longer than the store allows"),
    ],
)
def test_a_limit_undoes_the_whole_transaction(store, line, error):
    store("sadd s a b c d")
    store("hset h f", b"v" * 10_000)
    store("rpush l a b")
    (reply,) = store.run([[b"rpop", b"l"], line.encode().split()])
    assert error in reply
    assert store.writes == []
    assert store("lrange l 0 -1") == [b"a", b"b"]


@pytest.mark.parametrize(
    ("old", "by", "total"),
    [
        ("0.1", "0.2", b"0.3"),
        ("1000", "0.1", b"1000.09999999999999998"),
        ("0x1.8p1", "-3", b"0"),
        ("0", "-1e-30", b"0"),
        ("18446744073709551616", "1", b"18446744073709551616"),
        ("0e999999999999999999", "5.", b"5"),
        ("1", "1e999999999999999999", "ERR value is not a valid float"),
        ("1", "1e-4951", "ERR value is not a valid float"),
        ("1e4932", "1e4932", "ERR increment would produce NaN or Infinity"),
    ],
)
def test_floats_are_added_with_a_mantissa_of_64_bits(store, old, by, total):
    store(f"set k {old}")
    assert store(f"incrbyfloat k {by}") == total


@pytest.mark.parametrize("text", ["", " 1", "1_0", "nan", "1e999", "1e-999", "0x1p9999", "0x", "."])
def test_text_that_is_no_double_for_redis_is_refused(text):
    with pytest.raises(CommandError, match="not a valid float"):
        parse_float(text.encode())


def test_a_timeout_that_overflows_is_refused():
    with pytest.raises(CommandError, match="timeout is negative"):
        parse_timeout(b"9" * 17)


# --- scans ----------------------------------------------------------------------------------------

MEMBERS = numbered(2000, b"a:long:prefix:that:all:members:share:")


def scan(store, between=lambda page: None, count=50):
    """Return all that a scan of the set `s` gives; `between` is called after each page."""
    cursor, seen = b"0", []
    for _ in range(200):
        cursor, page = store("sscan s", cursor, b"count", b"%d" % count)
        assert int(cursor) < 1 << 53
        seen += page
        if cursor == b"0":
            return seen
        between(page)
    raise AssertionError("the scan does not end")


def test_a_scan_gives_each_member_once_if_nothing_changes(store):
    store("sadd s", *MEMBERS)
    assert scan(store) == MEMBERS


@pytest.mark.parametrize("count", [50, 1500])
def test_a_scan_gives_each_member_once_if_the_client_removes_what_it_got(store, count):
    store("sadd s", *MEMBERS)
    assert scan(store, lambda page: store("srem s", *page), count) == MEMBERS


def test_a_scan_ends_and_misses_nothing_if_the_next_members_are_always_removed(store):
    store("sadd s", *MEMBERS)

    def remove_around(page):
        following = [member for member in store("smembers s") if member > page[-1]]
        store("srem s", *page[-40:], *following[:3])

    seen = scan(store, remove_around)
    assert set(store("smembers s")) <= set(seen)


@pytest.mark.parametrize("seed", range(5))
def test_a_scan_misses_nothing_while_others_add_and_remove(store, seed):
    rng, lasting, numbers = random.Random(seed), set(MEMBERS), itertools.count()
    store("sadd s", *MEMBERS)

    def change(_):
        removed = rng.sample(MEMBERS, rng.choice((1, 5, 100)))
        lasting.difference_update(removed)
        store("srem s", *removed)
        near = rng.choice(MEMBERS)
        store("sadd s", *[b"%b:%d" % (near, next(numbers)) for _ in range(rng.choice((1, 70)))])

    seen = scan(store, change)
    assert lasting
    assert lasting <= set(seen)


def test_a_small_hash_is_scanned_in_one_reply(store):
    store("hset h", *numbered(256))
    assert store("hscan h 0 count 1") == [b"0", numbered(256)]
