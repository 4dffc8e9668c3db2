"""`row_groups` against a dict. `mapreduce/test_batch_aggregation.py` has all types of Arrow."""

import random
from array import array

import pytest

from engine.kernels.row_groups import Column, RowGroups


def integers(items):
    return Column("integer", 8, [None, array("q", items)], 0)


def test_groups_are_those_of_a_dict():
    rng, wanted = random.Random(1), {}
    rows = [(rng.randrange(40) << 40, rng.randrange(40), rng.getrandbits(63)) for _ in range(3000)]
    for first, second, number in rows:
        wanted.setdefault((first, second), []).append(number)
    *keys, numbers = zip(*rows, strict=True)
    groups, too_few = RowGroups(3000, len(wanted)), RowGroups(3000, len(wanted) - 1)
    assert [groups.divide(integers(column)) for column in keys] == [True, True]
    assert [too_few.divide(integers(column)) for column in keys] == [True, False]
    assert groups.gather(numbers) == list(wanted.values())
    assert groups.sums(integers(numbers)) == [[len(one), sum(one)] for one in wanted.values()]


def test_nothing_is_read_outside_the_buffers():
    with pytest.raises(ValueError, match="outside the buffers"):
        RowGroups(2, 2).sums(integers([1]))
    assert not RowGroups(1, 1).divide(Column("text", 4, [None, array("i", [0, 2]), b"a"], 0))
