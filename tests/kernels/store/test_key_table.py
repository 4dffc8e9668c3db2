"""Ordered hash table of the store, compared with a dict and a sorted list."""

from __future__ import annotations

import gc
import random
import subprocess
import sys
import tracemalloc
from bisect import bisect_left
from collections.abc import Callable
from typing import Any

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support import ci_or_full

from engine.kernels.key_table import OrderedHashTable, siphash
from engine.kv.sharding import shard_of

Part = tuple[list[bytes], list[bytes], bool]


class ReferenceTable:
    """Reference implementation, independent of time and memory."""

    def __init__(self) -> None:
        self.rows: dict[bytes, bytes] = {}

    def keys(self) -> list[bytes]:
        return sorted(self.rows)

    def part(self, start: bytes, keys_max: int, bytes_max: int) -> Part:
        keys = [key for key in self.keys() if key >= start]
        taken, size = 0, 0
        while taken < min(len(keys), keys_max) and size < bytes_max:
            size += len(keys[taken]) + len(self.rows[keys[taken]])
            taken += 1
        return keys[:taken], [self.rows[key] for key in keys[:taken]], taken < len(keys)


def check_equal(table: OrderedHashTable, slow: ReferenceTable) -> None:
    """Compare all results that do not depend on a key."""
    assert len(table) == len(slow.rows)
    assert table.total_bytes == sum(len(key) + len(record) for key, record in slow.rows.items())
    assert table.keys() == list(table) == slow.keys()
    assert dict(table) == slow.rows


class RandomOperations:
    """Applies the same random operations to both tables and compares the results."""

    def __init__(self, rng: random.Random, names: Callable[[], bytes], sizes: tuple[int, ...]):
        self.rng, self.names, self.sizes = rng, names, sizes
        self.table, self.slow = OrderedHashTable(), ReferenceTable()

    def key(self) -> bytes:
        if self.slow.rows and self.rng.random() < 0.5:
            return self.rng.choice(list(self.slow.rows))
        return self.names()

    def record(self) -> bytes:
        return self.rng.randbytes(self.rng.choice(self.sizes))

    def write(self) -> None:
        key, record = self.key(), self.record()
        self.table[key] = self.slow.rows[key] = record

    def remove(self) -> None:
        key = self.key()
        if key in self.slow.rows:
            del self.table[key], self.slow.rows[key]
        else:
            with pytest.raises(KeyError):
                del self.table[key]

    def extend(self) -> None:
        keys = sorted(self.names() for _ in range(self.rng.randrange(9)))
        if self.rng.random() < 0.3:
            self.rng.shuffle(keys)
        records = [self.record() for _ in keys]
        if self.rng.random() < 0.5:
            self.table.extend(keys, tuple(records))
        else:
            assert self.table.load_packed(b"x" + msgpack.packb([keys, records]), 1, -1) == []
        self.slow.rows.update(zip(keys, records, strict=True))

    def check_key(self) -> None:
        key, size = self.key(), self.rng.choice((0, 1, 24, 32, 1000))
        record = self.slow.rows.get(key)
        assert (key in self.table, self.table.get(key)) == (record is not None, record)
        assert self.table.record_size(key) == (-1 if record is None else len(record))
        assert self.table.read_prefix(key, size) == (None if record is None else record[:size])
        if record is None:
            with pytest.raises(KeyError):
                self.table[key]
        else:
            assert self.table[key] == record

    def check_order(self) -> None:
        key, keys, rng = self.key(), self.slow.keys(), self.rng
        assert self.table.bisect(key) == bisect_left(keys, key)
        first, last = rng.randrange(len(keys) + 3), rng.randrange(len(keys) + 3)
        assert self.table.keys(first, last) == keys[first:last]
        assert self.table.keys(first, last, True) == keys[first:last][::-1]
        at, end = bisect_left(keys, key), self.key()
        assert self.table.count(key, end) == max(0, bisect_left(keys, end) - at)
        assert self.table.key_before(key) == (keys[at - 1] if at else None)
        assert self.table.keys_from(key, first // 2, last) == keys[at + first // 2 :][:last]
        limits = rng.choice((0, 1, 2, 50, 9999)), rng.choice((0, 1, 100, 9999))
        assert self.table.scan(key, *limits) == self.slow.part(key, *limits)

    def run_step(self, removing: float) -> None:
        self.rng.choice(
            (self.check_key, self.check_order, self.check_key, self.extend, self.write)
        )()
        for _ in range(self.rng.randrange(12)):
            (self.remove if self.rng.random() < removing else self.write)()


def shapes(rng: random.Random) -> list[Callable[[], bytes]]:
    """Return functions that draw keys in different patterns."""
    deep = b"a prefix that all keys have in common/" * 3
    return [
        lambda: rng.randbytes(rng.randrange(3)),
        lambda: b"key-%012d" % rng.randrange(10**9),
        lambda: b"%d" % rng.randrange(3000),
        lambda: deep + b"%d" % rng.randrange(3000),
        lambda: bytes(rng.choice((0, 1, 7, 8, 9, 15, 16, 17, 300))) + rng.randbytes(1),
    ]


def test_large_table_is_loaded_and_can_shrink_again() -> None:
    rng, table, slow = random.Random(1), OrderedHashTable(), ReferenceTable()
    for part in range(20):
        keys = [b"%02d-%04d" % (part, number) for number in range(1000)]
        records = [rng.randbytes(3) for _ in keys]
        flagged = [key for key, record in zip(keys, records, strict=True) if record[2] >= 0x80]
        assert table.load_packed(msgpack.packb([keys, records]), 0, 2) == flagged
        slow.rows.update(zip(keys, records, strict=True))
    check_equal(table, slow)
    for key in rng.sample(slow.keys(), 19_990):
        del table[key], slow.rows[key]
    check_equal(table, slow)


def test_invalid_packed_rows_change_nothing() -> None:
    table, valid = OrderedHashTable(), msgpack.packb([[b"a", b"b"], [b"12", b"34"]])
    shapes = [[[b"a"], []], [[], [b"12"]], [["a"], [b"12"]], [[b"a"], [b"1"]], [[], [], []], 7]
    invalid = [*map(msgpack.packb, shapes), valid + b"\0", b"\x92\xdd\xff\xff\xff\xff"]
    for packed in invalid + [valid[:cut] for cut in range(len(valid))]:
        with pytest.raises(ValueError, match="record"):
            table.load_packed(packed, 0, 1)
    with pytest.raises(ValueError, match="record"):
        table.load_packed(valid, 99, 1)
    assert len(table) == 0


@pytest.mark.parametrize("seed", range(20))
def test_packed_steps_prefer_preserved_records(seed: int) -> None:
    rng, table, preserved = random.Random(seed), OrderedHashTable(), OrderedHashTable()
    expected = {}
    for number in range(rng.choice((0, 3, 300))):
        key, sizes = b"%d" % number * rng.choice((1, 200)), (0, 1, 255, 256, 65_535, 65_536)
        if rng.random() < 0.7:
            table[key] = expected[key] = rng.randbytes(rng.choice(sizes))
        if rng.random() < 0.2:
            expected[key] = rng.randbytes(rng.choice(sizes))
            preserved[key] = expected[key] + b"\0"
        elif rng.random() < 0.2:
            preserved[key] = b""
            expected.pop(key, None)
    found, start, limits = [], b"", (rng.choice((1, 15, 16, 999)), rng.choice((1, 1 << 20)))
    while step := table.pack_step(b"head", start, *limits, preserved, {}, 0):
        keys, records = msgpack.unpackb(step[0][4:])
        assert step[:2] == (b"head" + msgpack.packb([keys, records]), len(keys))
        assert len(keys) <= limits[0]
        assert sum(map(len, keys[:-1] + records[:-1])) < limits[1]
        found, start = found + list(zip(keys, records, strict=True)), step[2] + b"\0"
    assert (found, len(preserved)) == (sorted(expected.items()), 0)


SIZES = ((0, 1, 2), (24, 25, 40, 41, 57), (0, 200, 280, 300, 310, 600), (30, 5000, 300_000))


@pytest.mark.parametrize("shape", range(5))
@pytest.mark.parametrize("sizes", SIZES, ids=str)
@pytest.mark.parametrize("seed", range(ci_or_full(1, 40)))
def test_long_random_runs_equal_the_reference(
    seed: int, shape: int, sizes: tuple[int, ...]
) -> None:
    rng = random.Random(f"{seed} {shape} {sizes}")
    player = RandomOperations(rng, shapes(rng)[shape], sizes)
    turns = 60 if max(sizes) > 1000 else 400
    for turn in range(turns):
        player.run_step(0.75 if turn % 100 > 70 else 0.25)
        if turn % 20 == 0:
            check_equal(player.table, player.slow)
    check_equal(player.table, player.slow)


keys = st.binary(max_size=3) | st.sampled_from([b"x" * n for n in range(40)])
steps = st.lists(
    st.tuples(st.just("write"), keys, st.integers(0, 90))
    | st.tuples(st.just("remove"), keys, st.just(0))
    | st.tuples(st.just("part"), keys, st.integers(0, 60)),
    max_size=60,
)


@settings(max_examples=ci_or_full(150, 20_000))
@given(steps)
def test_any_operations_equal_the_reference(plan: list[tuple[str, bytes, int]]) -> None:
    table, slow = OrderedHashTable(), ReferenceTable()
    for what, key, size in plan:
        if what == "write":
            table[key] = slow.rows[key] = bytes(size)
        elif what == "part":
            assert table.scan(key, 9, size) == slow.part(key, 9, size)
        elif key in slow.rows:
            del table[key], slow.rows[key]
        assert table.bisect(key) == bisect_left(slow.keys(), key)
    check_equal(table, slow)


ORDERS: dict[str, Callable[[random.Random, list[bytes]], list[bytes]]] = {
    "up": lambda _, names: names,
    "down": lambda _, names: names[::-1],
    "any": lambda rng, names: rng.sample(names, len(names)),
    "from the middle": lambda _, names: names[len(names) // 2 :] + names[: len(names) // 2],
    "in turns": lambda _, names: names[::2] + names[1::2],
}


@pytest.mark.parametrize("coming", ORDERS)
@pytest.mark.parametrize("going", ORDERS)
def test_many_keys_are_added_and_removed(coming: str, going: str) -> None:
    """Enough keys come and go to split and merge segments and leaves."""
    rng, count = random.Random(f"{coming} {going}"), 6000
    names = [b"%07d" % (3 * n) for n in range(count)]
    table, slow = OrderedHashTable(), ReferenceTable()
    for key in ORDERS[coming](rng, names):
        table[key] = slow.rows[key] = key[3:]
    check_equal(table, slow)
    for n, key in enumerate(ORDERS[going](rng, names), 1):
        del table[key], slow.rows[key]
        if n % 1500 == 0 or count - n < 3:
            check_equal(table, slow)
            at = b"%07d" % rng.randrange(3 * count)
            assert table.bisect(at) == bisect_left(slow.keys(), at)
            assert (at in table) == (at in slow.rows)
    table[b"and"] = b"again"
    assert dict(table) == {b"and": b"again"}


def test_large_records() -> None:
    table = OrderedHashTable()
    long, large = b"k" * 65_536, random.Random(1).randbytes(12 << 20)
    table[long] = b"short"
    table[b""] = b""
    table[long[:-1]] = large
    table[long] = large
    table[long[:-1]] = large[:-5]
    assert table.keys() == [b"", long[:-1], long]
    assert (table[long], table[long[:-1]], table[b""]) == (large, large[:-5], b"")
    assert table.total_bytes == 2 * len(large) - 5 + 2 * 65_536 - 1
    with pytest.raises(OverflowError, match="16 MiB"):
        table[bytes(1 << 24)] = b""
    assert len(table) == 3


def test_invalid_keys_and_records_are_refused() -> None:
    table = OrderedHashTable()
    for wrong in ("text", None, 5, bytearray(b"k")):
        with pytest.raises(TypeError):
            table[wrong] = b""  # type: ignore[index]
        with pytest.raises(TypeError):
            table[b"k"] = wrong  # type: ignore[assignment]
        with pytest.raises(TypeError):
            table.extend([b"k", wrong], [b"r", b"r"])  # type: ignore[list-item]
        with pytest.raises(TypeError):
            table.get(wrong)  # type: ignore[arg-type]
        assert table.keys() == [b"k"]
        del table[b"k"]
    with pytest.raises(ValueError, match="zip"):
        table.extend([b"k"], [])


# --- shards --------------------------------------------------------------------------------------


@pytest.mark.parametrize("shape", range(5))
@pytest.mark.parametrize("count", [1, 2, 64, 1000, 16_384])
def test_table_is_split_by_shard(shape: int, count: int) -> None:
    rng = random.Random(f"{shape} {count}")
    draw, table, slow = shapes(rng)[shape], OrderedHashTable(), ReferenceTable()
    for number in range(500):
        key = draw() if number % 3 else b"{%d}" % (number % 9) + draw()
        table[key] = slow.rows[key] = rng.randbytes(rng.choice((0, 30, 700)))
    parts = table.split(count)
    assert len(parts) == count
    found = 0
    for shard, part in enumerate(parts):
        if len(part):
            expected = ReferenceTable()
            expected.rows = {k: v for k, v in slow.rows.items() if shard_of(k, count) == shard}
            check_equal(part, expected)
            found += len(part)
    assert found == len(slow.rows)
    check_equal(table, slow)


def test_parts_are_independent_of_the_table() -> None:
    table = OrderedHashTable()
    table.extend([b"%d" % n for n in range(50)], [b"old"] * 50)
    parts = table.split(2)
    for key in table:
        table[key] = b"new"
    for part in parts:
        assert set(dict(part).values()) == {b"old"}
        del part[part.keys()[0]]
        part[b"more"] = b"old"
    assert dict(table) == {b"%d" % n: b"new" for n in range(50)}
    assert [len(part) for part in OrderedHashTable().split(3)] == [0, 0, 0]


# --- memory --------------------------------------------------------------------------------------


def traced(work: Callable[[], object]) -> tuple[int, object]:
    """Return the memory that remains allocated after some work, and its result."""
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        made = work()
        return tracemalloc.get_traced_memory()[0] - before, made
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("order", ["up", "down", "any"])
@pytest.mark.parametrize("count", [10_000, 17_000])
def test_memory_per_key_is_bounded(order: str, count: int) -> None:
    """A key takes its own bytes, those of its record, 8 for their lengths, its slot, and its place
    in the sorted index."""
    rng, record = random.Random(5), bytes(280)
    names = ORDERS[order](rng, [b"key-%012d" % n for n in range(count)])

    def fill() -> OrderedHashTable:
        table = OrderedHashTable()
        for name in names:
            table[name] = record
        return table

    size, table = traced(fill)
    assert isinstance(table, OrderedHashTable)
    least = 16 + 280 + 8 + 8 + 8
    assert least < size / count < least + (12 if order == "down" else 8)
    assert table.total_bytes == count * 296


def test_removed_keys_free_their_memory() -> None:
    names = [b"%d" % n for n in range(20_000)]

    def work() -> OrderedHashTable:
        table = OrderedHashTable()
        for turn in range(3):
            table.extend(names, [b"r" * 40 * (turn + 1)] * len(names))
            for name in names[turn:]:
                del table[name]
        return table

    size, table = traced(work)
    assert isinstance(table, OrderedHashTable)
    assert table.keys() == [b"0", b"1"]
    assert size < 1900
    assert traced(lambda: work().keys(5))[0] < 500


def test_shorter_records_take_less() -> None:
    names = [b"%d" % n for n in range(100)]

    def work() -> OrderedHashTable:
        table = OrderedHashTable()
        for size in (100_000, 80_000, 70_000, *range(4000, 50, -10)):
            table.extend(names, [bytes(size)] * len(names))
        return table

    size, table = traced(work)
    assert isinstance(table, OrderedHashTable)
    assert dict(table) == dict.fromkeys(names, bytes(60))
    assert size < 100 * 160


def test_few_remaining_keys_take_little_memory() -> None:
    """Leaves and segments are merged, whichever keys are removed."""
    names = [b"%06d" % n for n in range(20_000)]

    def work() -> OrderedHashTable:
        table = OrderedHashTable()
        table.extend(names, [b""] * len(names))
        for n, name in enumerate(names):
            if n % 100:
                del table[name]
        return table

    size, table = traced(work)
    assert isinstance(table, OrderedHashTable)
    assert table.keys() == names[::100]
    assert size < 200 * (16 + 40)


def test_single_operations_are_fast() -> None:
    """Fast operations allocate little: a write creates at most one segment and one leaf, for any
    number of keys."""
    rng, table, worst = random.Random(8), OrderedHashTable(), 0
    names = [b"%d" % n for n in rng.sample(range(10**9), 30_000)]
    tracemalloc.start()
    try:
        for name in names:
            tracemalloc.reset_peak()
            before = tracemalloc.get_traced_memory()[0]
            table[name] = b"record"
            worst = max(worst, tracemalloc.get_traced_memory()[1] - before)
    finally:
        tracemalloc.stop()
    assert 4096 < worst < 25_000


def test_records_are_copies() -> None:
    table, key, record = OrderedHashTable(), b"a key %d" % 5, b"a record %d" % 5
    counts = sys.getrefcount(key), sys.getrefcount(record)
    table[key] = record
    table.extend([key], [record])
    assert (sys.getrefcount(key), sys.getrefcount(record)) == counts
    found = table[key], table.keys()[0], table.scan(b"", 9, 99)[1][0]
    table[key] = b"!" * len(record)
    del table[key]
    assert found == (record, key, record)
    assert found[0] is not record
    held = sys.getrefcount(found[0])
    assert held == 2  # of the tuple and the lookup


def test_failed_allocation_changes_nothing() -> None:
    """Any allocation of a write may fail, also when something is split or merged."""
    testing = pytest.importorskip("_testcapi", reason="only a CPython with its own tests has it")
    _play_without_memory(testing)
    tracemalloc.start()  # makes any allocation fail, including those of the table
    try:
        _play_without_memory(testing)
        gc.collect()  # empties the interpreter's free lists
        # Other threads, and finalizers of earlier tests' objects, allocate in other files.
        ours = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, __file__)])
    finally:
        tracemalloc.stop()
    left = sum(trace.size for trace in ours.traces)
    if "t" not in sys.abiflags:  # what free-threaded Python keeps depends on earlier tests
        assert left < 1000  # there are no leaks except for the interpreter's caches


def _play_without_memory(testing: Any) -> None:
    rng, table, slow = random.Random(3), OrderedHashTable(), ReferenceTable()
    names, failed = [b"%d" % n for n in range(1500)], 0
    rng.shuffle(names)
    for key in [*names, *names[:500]]:
        record = b"r" * (len(slow.rows) % 60)
        for allocation in range(12):
            there = dict(table) if allocation == 1 and rng.random() < 0.03 else None
            try:
                testing.set_nomemory(allocation, allocation + 1)
                table[key] = record
            except MemoryError:
                testing.remove_mem_hooks()
                failed += 1
                assert there is None or there == dict(table)
                continue
            testing.remove_mem_hooks()
            break
        slow.rows[key] = record
    check_equal(table, slow)
    assert failed > 1500
    for n, key in enumerate(names):  # removal needs no memory
        testing.set_nomemory(n % 3, 0)
        del table[key]
        testing.remove_mem_hooks()
    assert (len(table), table.total_bytes, table.keys()) == (0, 0, [])


# --- hashes --------------------------------------------------------------------------------------


def sip(secret: bytes, data: bytes) -> int:
    """SipHash-1-3, as described by its authors."""
    mask = (1 << 64) - 1
    one, two = (int.from_bytes(secret[n : n + 8], "little") for n in (0, 8))
    begin = b"somepseudorandomlygeneratedbytes"
    v = [k ^ int.from_bytes(begin[8 * n :][:8], "big") for n, k in enumerate((one, two) * 2)]

    def turned(x: int, n: int) -> int:
        return (x << n | x >> (64 - n)) & mask

    def rounds(count: int) -> None:
        for _ in range(count):
            for a, b, c, d, left, right in ((0, 1, 2, 3, 13, 16), (2, 1, 0, 3, 17, 21)):
                v[a] = (v[a] + v[b]) & mask
                v[c] = (v[c] + v[d]) & mask
                v[b] = turned(v[b], left) ^ v[a]
                v[d] = turned(v[d], right) ^ v[c]
                v[a] = turned(v[a], 32)

    padded = data + bytes(7 - len(data) % 8) + bytes((len(data) & 255,))
    for n in range(0, len(padded), 8):
        word = int.from_bytes(padded[n : n + 8], "little")
        v[3] ^= word
        rounds(1)
        v[0] ^= word
    v[2] ^= 255
    rounds(3)
    return v[0] ^ v[1] ^ v[2] ^ v[3]


def test_hashes_are_siphash() -> None:
    rng = random.Random(2)
    for size in [*range(40), 255, 256, 257, 1000]:
        secret, data = rng.randbytes(16), rng.randbytes(size)
        assert siphash(secret, data) == sip(secret, data)
    with pytest.raises(ValueError, match="16 bytes"):
        siphash(b"short", b"")


def test_hashes_equal_python_siphash() -> None:
    """Python uses the same function, with a secret of zeros if PYTHONHASHSEED is 0."""
    if sys.hash_info.algorithm != "siphash13":
        pytest.skip(f"this Python has {sys.hash_info.algorithm}")
    names = [b"x", b"key-000000000001", b"seventeen letters"]
    done = subprocess.run(
        [sys.executable, "-c", f"print([hash(name) % (1 << 64) for name in {names}])"],
        env={"PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.strip() == str([siphash(bytes(16), name) for name in names])


@pytest.mark.parametrize(("skipped", "count"), [(0, 0), (0, 5000), (300, 700), (4000, 1)])
def test_columns_and_searches_equal_those_of_a_list(skipped: int, count: int) -> None:
    rng, table = random.Random(1), OrderedHashTable()
    for number in range(2000):
        table[b"%d" % number] = rng.randbytes(rng.choice((0, 1, 8, 20)))
    keys = table.keys_from(b"2", skipped, count)
    records = [table[key] for key in keys]
    for offset, expected in (2, [key[2:3] for key in keys]), (-1, [one[:1] for one in records]):
        size = sum(map(len, expected))
        assert table.column(b"2", skipped, count, offset, 1, size) == (expected, size)
        assert table.column(b"2", skipped, count, offset, 1, size // 2)[1] >= min(
            size, size // 2 + 1
        )
    empty = [skipped + index for index, record in enumerate(records) if not record]
    assert table.find(b"2", skipped, count, b"") == empty
    numbers = [int.from_bytes(record[:8], "little") for record in records if len(record) >= 8]
    assert table.greatest_number(keys[0] if keys else b"z", count) == max(numbers, default=0)
