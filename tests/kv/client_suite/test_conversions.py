"""Conversions of `engine.arguments`."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from decimal import Decimal
from enum import IntEnum, StrEnum
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest
from support import import_or_skip

from engine.arguments import as_flag, as_integer, as_list, as_path, as_seconds, as_text, as_timeout
from engine.errors import UsageError

np = import_or_skip("numpy", "test-extras")
Level = IntEnum("Level", ["LOW"])
Name = StrEnum("Name", ["a"])


def as_keys(value: Any, name: str) -> list[Any]:
    return as_list(value, name, "a list of keys")


ACCEPTED: list[tuple[Callable[..., Any], Any, list[Any]]] = [
    (as_integer, 1, [1, np.int64(1), np.uint8(1), np.array(1), Level.LOW]),
    (as_seconds, 0.5, [np.float32(0.5), Decimal("0.5"), Fraction(1, 2), timedelta(seconds=0.5)]),
    (as_seconds, 100.0, [100, np.int8(100)]),
    (as_seconds, float("inf"), [10**400, float("inf")]),
    (as_timeout, None, [None]),
    (as_flag, True, [1, np.True_, "yes"]),
    (as_text, "a", ["a", Name.a, np.str_("a")]),
    (as_path, "a", ["a", b"a", Path("a"), Name.a]),
    (as_keys, [1], [(1,), {1}, range(1, 2), np.array([1])]),
]
REFUSED: list[tuple[Callable[..., Any], list[Any]]] = [
    (as_integer, [1.0, True, "1", None, -1, 1 << 63, 10**5000, np.zeros((2, 2), int)]),
    (as_seconds, ["1", np.str_("1"), None, float("nan"), 1j, np.timedelta64(1, "ns"), np.ones(2)]),
    (as_flag, [np.ones(2)]),
    (as_text, [b"a", None]),
    (as_path, [1, None, "a\0", "\ud800"]),
    (as_keys, ["ab", b"ab", 1, None, np.array(1)]),
]


@pytest.mark.parametrize(("convert", "expected", "values"), ACCEPTED)
def test_value_is_converted_to_the_exact_built_in_type(
    convert: Callable[..., Any], expected: Any, values: list[Any]
) -> None:
    for value in values:
        result = convert(value, "x")
        assert (result, type(result)) == (expected, type(expected))


@pytest.mark.parametrize(("convert", "values"), REFUSED)
def test_other_value_is_refused_in_one_line(convert: Callable[..., Any], values: list[Any]) -> None:
    for value in values:
        with pytest.raises(UsageError, match=r"^`x` must be .{4,50}, not .{1,83}\.$"):
            convert(value, "x")
