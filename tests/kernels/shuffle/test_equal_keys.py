"""Equal numbers of different types as keys, compared with a dict."""

from decimal import Decimal
from fractions import Fraction
from tempfile import TemporaryFile

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from support import ci_or_full

from engine.kernels.shuffle import (
    GroupReader,
    GroupTable,
    LargeGroup,
    decode_key,
    exact_key,
    merge_to_section,
    sort_key,
)
from engine.mapreduce import Max, Sum, Top

IDENTITY = {"job": 1, "partition": 0, "memory": 0}
NEAR = ["7", "-7", "0", "0.1", "-0.1", "7.5", "1e22", "1e23", "123456789012.345", "1e-400"]
NEAR += ["0.1000000000000000001", "0.0999999999999999999", "7.0000000000000000001"]
NEAR += ["6.9999999999999999999", "9007199254740992.5", "-9007199254740992.5"]
NUMBERS = st.builds(
    lambda text, convert: convert(Decimal(text)),
    st.sampled_from(NEAR),
    st.sampled_from([int, float, Decimal]),
)
KEYS = NUMBERS | st.tuples(NUMBERS, st.sampled_from("ab"))


def meaning(key):
    """Return a value that is equal and ordered as the key should be."""
    if type(key) is tuple:
        return (0, meaning(key[0]), key[1])
    return (1, Fraction(repr(key)) if type(key) is float and key % 1 else Fraction(key))


def segments_of(file, pairs, cuts, aggregation=None):
    table, segments = GroupTable(1, 1 << 30, "any", aggregation), []
    for index, pair in enumerate(pairs, 1):
        table.feed(lambda _, pair: [pair], "", [pair], atomic=index % 2)
        if index in cuts or index == len(pairs):
            ((start, size, _),) = table.write_section(file.fileno(), file.seek(0, 2), 1, 0, 0)
            segments.append((file.fileno(), start, size))
    return segments


@pytest.mark.parametrize("aggregation", [None, Sum()])
@given(st.lists(KEYS, min_size=1, max_size=30), st.sets(st.integers(1, 30), max_size=4))
@example([7.0, 7, Decimal(7), (7, "b"), (7.0, "a"), (7, "a")], {1})
@settings(max_examples=ci_or_full(150, 5000))
def test_equal_keys_are_one_group_named_by_the_first(aggregation, keys, cuts):
    wanted = {}
    for index, key in enumerate(keys):
        wanted.setdefault(meaning(key), (key, []))[1].append(index)
    fold = sum if aggregation else list
    expected = [(type(key), meaning(key), fold(one)) for _, (key, one) in sorted(wanted.items())]
    with TemporaryFile() as file:
        parts = segments_of(file, [(key, n) for n, key in enumerate(keys)], cuts, aggregation)
        merged = merge_to_section(
            parts, file.fileno(), file.seek(0, 2), task=0, attempt=0, **IDENTITY
        )
        for segments in (parts, [(file.fileno(), *merged[:2])]):
            groups = GroupReader(segments, codec="any", **IDENTITY)
            assert [(type(key), meaning(key), fold(one)) for key, one in groups] == expected


@given(NUMBERS | st.floats(allow_nan=False, allow_infinity=False), NUMBERS | st.decimals(-9, 9))
def test_numbers_come_back_and_are_ordered_together(one, other):
    assert (sort_key(one) < sort_key(other)) == (meaning(one) < meaning(other))
    assert (sort_key(one) == sort_key(other)) == (meaning(one) == meaning(other))
    for key in (one, other):
        restored = decode_key("any", exact_key(key))
        assert (type(restored), restored) == (type(key), key)


def test_decimals_are_ordered_around_the_floats_next_to_them():
    numbers = [convert(text) for text in NEAR for convert in (Decimal, float)]
    assert sorted(numbers, key=sort_key) == sorted(numbers, key=meaning)


def test_large_group_of_equal_keys_has_only_its_values():
    pairs = [(7.0 if n % 3 else 7, n) for n in range(1, 9001)]
    with TemporaryFile() as file:
        segments = segments_of(file, pairs, range(0, 9000, 1000))
        key, values = next(GroupReader(segments, codec="any", **IDENTITY))
        assert (repr(key), type(values), len(values)) == ("7.0", LargeGroup, 9000)
        assert values[8500] == 8501
        assert list(values) == list(values) == [value for _, value in pairs]


def test_combine_gets_the_first_key_and_memory_counts_it():
    def combine(key, values):
        seen.append(repr(key))
        yield key, sum(values)

    seen, sizes = [], []
    for first in (7.0, 7):
        table = GroupTable(1, 1 << 20, "any")
        for key in (first, 7, 7.0, True, 1):
            table.add(key, 1)
        table.combine(combine)
        sizes.append(table.memory)
    assert (seen, table.keys, sizes[0] > sizes[1]) == (["7.0", "7"], 3, True)


def test_largest_values_compare_all_numbers_by_size():
    assert next(Max()("k", [Decimal("7.9"), 7.1]))[1] == Decimal("7.9")
    assert next(Max()("k", [(7, "b"), (7.0, "a")]))[1] == (7, "b")
    assert next(Top(1, key=float)("k", ["7", "7.0"]))[1] == ["7"]
