"""Records that the kernel creates are those that `Record.__new__` creates."""

import gc
import sys

import pytest

from engine.kernels.records import construct_natively
from engine.record import Record


class Point(Record):
    x: object
    y: object = 7


class Marked(Point):
    pass


@pytest.mark.parametrize(
    ("values", "named"), [((1, 2), {}), ((1,), {}), ((1,), {"y": 2}), ((), {"y": 2, "x": 1})]
)
@pytest.mark.parametrize("cls", [Point, Marked])
def test_call_equals_new(cls, values, named):
    made, expected = cls(*values, **named), cls.__new__(cls, *values, **named)
    assert (type(made), made, hash(made)) == (cls, expected, hash(tuple(expected)))
    assert gc.is_tracked(made)


@pytest.mark.parametrize(("values", "named"), [((), {}), ((1, 2, 3), {}), ((1, 2), {"x": 1})])
def test_wrong_arguments_are_refused(values, named):
    with pytest.raises(TypeError, match="Point"):
        Point(*values, **named)


def test_values_are_neither_leaked_nor_released():
    value = object()
    before = sys.getrefcount(value)
    points = [Point(value, value), Point(value), Point(x=value)]
    assert sys.getrefcount(value) == before + 4
    del points
    assert sys.getrefcount(value) == before


@pytest.mark.parametrize("cls", [dict, Record])
def test_other_classes_are_refused(cls):
    with pytest.raises(TypeError, match="not a record with fields"):
        construct_natively(cls)
