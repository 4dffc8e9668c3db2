"""Keys and values of the usual Python types: they come back equal, and keys keep their order."""

from __future__ import annotations

import math
import sys
import tempfile
from bisect import bisect_right
from collections import Counter, defaultdict, namedtuple
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import IntEnum
from functools import partial
from random import Random
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support import ci_or_full

from engine.kernels.shuffle import GroupReader, GroupTable, decode_key, encode_key, exact_key
from engine.kernels.shuffle_values import (
    ParquetMap,
    ParquetStruct,
    forget_dataclasses,
    pack_exactly,
    unpack_exactly,
)
from engine.mapreduce.outputs.pair_files import decode_pairs, pair_encoder

EXAMPLES = settings(max_examples=ci_or_full(20, 2000), derandomize=True)


@dataclass(frozen=True, order=True, slots=True)
class Point:
    x: int
    name: str


@dataclass
class Order:
    items: list[Any]
    place: Point
    total: int = field(init=False)

    def __post_init__(self):
        self.total = len(self.items)


integers = st.integers() | st.integers(-(2**300), 2**300) | st.integers(-(2**65), 2**65)
floats = st.floats(allow_nan=False)
decimals = st.decimals(-(10**30), 10**30, allow_nan=False)
zones = st.sampled_from([UTC, timezone(timedelta(hours=5, minutes=30))])
ORDERED = {
    "bool": st.booleans(),
    "int": integers,
    "float": floats,
    "Decimal": decimals,
    "date": st.dates(),
    "datetime": st.datetimes(),
    "instant": st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1), timezones=zones),
    "time": st.times(),
    "timedelta": st.timedeltas(),
    "UUID": st.uuids(),
    "bytes": st.binary(max_size=4),
    "dataclass": st.builds(Point, st.integers(-2, 2), st.text("a\0é", max_size=2)),
    "tuple": st.tuples(st.integers(-1, 1), st.floats(-2, 2), st.dates()),
}
scalars = st.one_of(st.none(), st.text(max_size=4), *ORDERED.values())
values = st.recursive(
    scalars | st.sets(scalars, max_size=3) | st.frozensets(scalars, max_size=3),
    lambda inner: (
        st.lists(inner, max_size=3).map(tuple)
        | st.dictionaries(scalars, inner, max_size=2)
        | st.builds(Order, st.lists(inner, max_size=2), ORDERED["dataclass"])
    ),
    max_leaves=5,
)


def shuffled(pairs, partitions=1, ranges=None):
    """Return the groups of each partition, after a round trip through a file."""
    table = GroupTable(partitions, 1 << 20, "any")
    for key, value in pairs:
        table.add(key, value)
    with tempfile.TemporaryFile() as file:
        segments = table.write_section(file.fileno(), 0, 1, 0, 0, None, ranges)
        read = partial(GroupReader, job=1, memory=1 << 20, codec="any")
        return [list(read([(file.fileno(), *s[:2])], partition=n)) for n, s in enumerate(segments)]


@pytest.mark.parametrize("kind", ORDERED)
@EXAMPLES
@given(data=st.data())
def test_keys_come_back_equal_and_in_their_order(kind, data):
    keys = data.draw(st.lists(ORDERED[kind], min_size=2, max_size=8))
    (groups,) = shuffled((key, 1) for key in keys)
    assert [(key, len(ones)) for key, ones in groups] == sorted(Counter(keys).items())
    assert {type(key) for key, _ in groups} == {type(keys[0])}
    for key in keys:
        assert decode_key("any", exact_key((key, None, key))) == (key, None, key)


@EXAMPLES
@given(st.lists(integers | floats, max_size=10))
def test_ints_and_floats_are_in_numeric_order(numbers):
    assert sorted(numbers, key=lambda number: encode_key("any", number)) == sorted(numbers)


def test_equal_keys_are_one_group():
    noon = datetime(2026, 6, 1, 12, tzinfo=UTC)
    equal = [
        (0.0, -0.0),
        (math.nan, -math.nan),
        (Decimal("1.50"), Decimal("15e-1")),
        (Decimal("100"), Decimal("1e2")),
        (noon, noon.astimezone(timezone(timedelta(hours=2)))),
        ({8, 0, "a"}, frozenset(["a", 0, 8])),
        ((1, 2), [1, 2]),
        (1, IntEnum("Level", "low").low),
    ]
    (groups,) = shuffled((key, number) for number, keys in enumerate(equal) for key in keys)
    assert sorted(found for _, found in groups) == [[n, n] for n in range(len(equal))]


def test_text_keys_have_the_same_bytes_with_any_and_text():
    assert encode_key("any", "né") == encode_key("text", "né") == "né".encode()
    assert len({encode_key("any", key) for key in ("a", b"a", ("a",), "", None, (), (None,))}) == 7


@EXAMPLES
@given(values)
def test_values_come_back_equal(value):
    (((_, (found,)),),) = shuffled([("key", value)])
    assert (found, type(found)) == (value, type(value))
    assert decode_pairs(pair_encoder()("\n", [value]) + b"\n") == [("\n", [value])]


def test_values_keep_their_details():
    berlin = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
    given = [berlin, Decimal("1.50"), UUID(int=7), date.max, -(2**64), Order([[1], (2,)], None)]
    assert repr(shuffled(("key", value) for value in given)) == repr([[("key", given)]])


def test_subclasses_are_stored_as_their_base_types():
    value = [namedtuple("Two", "a b")(1, 2), Counter("aa"), IntEnum("Level", "low").low]
    assert repr(unpack_exactly(pack_exactly(value))) == "[(1, 2), {'a': 2}, 1]"


@pytest.mark.parametrize("size", [0, 15, 16, 255, 256, 70_000])
def test_dicts_of_any_size_come_back_equal(size):
    value = dict.fromkeys(range(size), "a")
    assert shuffled([("k", value)]) == [[("k", [value])]]


def test_maps_and_structs_of_parquet_keep_their_classes():
    value = {"m": ParquetMap({date.min: ParquetStruct(a=[1])})}
    ((_, (from_table,)),) = shuffled([("k", value)])[0]
    for found, items in ((from_table, (1,)), (unpack_exactly(pack_exactly(value)), [1])):
        assert found == {"m": {date.min: {"a": items}}}
        classes = type(found), type(found["m"]), type(found["m"][date.min])
        assert classes == (dict, ParquetMap, ParquetStruct)


def test_struct_that_contains_itself_is_refused():
    value = ParquetStruct()
    value["self"] = value
    with pytest.raises(TypeError, match="cannot be stored: it has more than 128 levels"):
        shuffled([("k", value)])


def test_struct_of_the_greatest_depth_is_kept():
    value = 1
    for _ in range(128):
        value = ParquetStruct(inner=value)
    assert shuffled([("k", value)]) == [[("k", [value])]]


def test_equal_sets_have_equal_bytes():
    assert list({0, 8}) != list({8, 0})
    assert pack_exactly({0, 8}) == pack_exactly({8, 0})


def test_dataclass_that_is_defined_again_is_used():
    for _ in range(2):

        @dataclass
        class Local:
            number: int

        forget_dataclasses()
        assert type(unpack_exactly(pack_exactly(Local(1)))) is Local
    with pytest.raises(TypeError, match=r"Lokal\(number\) is not defined"):
        unpack_exactly(pack_exactly(Local(1)).replace(b"Local(", b"Lokal("))


@EXAMPLES
@given(st.lists(st.text("abc", max_size=3)), st.lists(st.text("abc", max_size=2), max_size=4))
def test_ranges_choose_the_partitions(keys, firsts):
    ranges = tuple(sorted(first.encode() for first in firsts))
    for number, groups in enumerate(shuffled(((key, 1) for key in keys), 5, ranges)):
        wanted = {key for key in keys if bisect_right(ranges, key.encode()) == number}
        assert [key for key, _ in groups] == sorted(wanted)


@pytest.mark.parametrize("start", [b"", b"\0" * 7, b"long" * 15, b"longer" * 20])
def test_many_keys_with_one_beginning_are_sorted(start):
    random = Random(1)
    keys = [start + bytes(random.choices(b"\0\1\xff", k=random.randrange(12))) for _ in range(3000)]
    partitions = shuffled(((key, number) for number, key in enumerate(keys)), 300 if start else 1)
    wanted = defaultdict(list)
    for number, key in enumerate(keys):
        wanted[key].append(number)
    assert all(groups == sorted(groups) for groups in partitions)
    assert sorted(group for groups in partitions for group in groups) == sorted(wanted.items())
    assert shuffled((key, 1) for key in wanted) == [[(key, [1]) for key in sorted(wanted)]]


def test_combine_that_fails_keeps_all_pairs_and_references():
    def combine(key, values):
        yield key, values[1 // (key - 1)]

    value = "".join(["shared", "value"])
    before = sys.getrefcount(value)
    table = GroupTable(1, 1 << 20, "any")
    for number in range(9):
        table.add(number % 3, value)
    with pytest.raises(ZeroDivisionError):
        table.combine(combine)
    assert (table.keys, table.pairs, table.failed_key) == (3, 7, (1,))
    del table
    assert sys.getrefcount(value) == before
