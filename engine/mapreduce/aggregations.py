"""Built-in aggregations, which a job names in place of two methods: `reduce = Sum()`.

`partial` converts a value of `map` to a *partial result*, `merge` replaces some of these by fewer,
and `result` computes the value of a key from all of them. No result depends on how often and where
`merge` runs. The table of a worker does the same for plain numbers without calling these methods
(`ext/shuffle/shuffle_folds.pxi`), so such a number is always its own partial result.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator
from heapq import nlargest, nsmallest
from math import fsum, inf, isfinite, nan
from typing import Any

from engine.kernels.shuffle import KeyTypeError, decode_key, sort_key
from engine.kernels.shuffle_values import is_instance, is_numpy_scalar
from engine.mapreduce.job import Aggregation, Pair


class BuiltInAggregation(Aggregation):
    """Base class. Values of None are left out, as in SQL."""

    kernel = ""
    """Name of the accumulators of the table, or "" if all values go through `partial`."""
    size = 1

    def __call__(self, key: Any, values: Iterable[Any]) -> Iterator[Pair]:
        """Yield the result for values of `map`, as in a unit test."""
        yield from self.reduce(key, map(self.partial, _without_none(values)))

    def partial(self, value: Any) -> Any:
        """Return the partial result of a value. Raises TypeError."""
        raise NotImplementedError

    def merge(self, partials: Iterable[Any]) -> list[Any]:
        """Return few partial results that are equivalent to these."""
        return list(partials)

    def result(self, partials: Iterable[Any]) -> Any:
        """Return the value of a key."""
        raise NotImplementedError

    def combine(self, key: Any, partials: Iterable[Any]) -> list[Pair]:
        """Return the pairs of `merge`: at least one, so that the key stays."""
        return [(key, one) for one in self.merge(_without_none(partials)) or [None]]

    def reduce(self, key: Any, partials: Iterable[Any]) -> list[Pair]:
        """Return the pair of `result`."""
        return [(key, self.result(_without_none(partials)))]


def _without_none(values: Iterable[Any]) -> Iterator[Any]:
    return (value for value in values if value is not None)


# --- sums ----------------------------------------------------------------------------------------


class Sum(BuiltInAggregation):
    """The sum of ints, floats or Decimals. It is exact, and with floats it is rounded once."""

    kernel = "sum"

    def partial(self, value: Any) -> Any:
        if is_numpy_scalar(value):
            value = value.item()
        if isinstance(value, int | float):
            return int(value) if isinstance(value, int) else float(value)
        if is_instance(value, "decimal", "Decimal"):
            return value
        raise TypeError(
            f"{type(self).__name__} takes numbers, but a value is {value!r:.80} of type "
            f"{type(value).__name__}; convert it with int(), float() or Decimal()"
        )

    def merge(self, partials: Iterable[Any]) -> list[Any]:
        return _exact_parts(partials)

    def result(self, partials: Iterable[Any]) -> Any:
        return _total(list(partials))


class Count(Sum):
    """Counts the pairs of a key, also those whose value is None."""

    kernel = "count"

    def __call__(self, key: Any, values: Iterable[Any]) -> Iterator[Pair]:
        yield key, sum(1 for _ in values)


class Mean(Sum):
    """The result of `Sum` divided by the number of values.

    A partial result is a number, or a count and the parts of a sum in a tuple.
    """

    kernel = "mean"

    def merge(self, partials: Iterable[Any]) -> list[Any]:
        count, numbers = _count_and_numbers(partials)
        return [(count, *_exact_parts(numbers))]

    def result(self, partials: Iterable[Any]) -> Any:
        count, numbers = _count_and_numbers(partials)
        return _total(numbers) / count if count else None


def _count_and_numbers(partials: Iterable[Any]) -> tuple[int, list[Any]]:
    tuples = [one if type(one) is tuple else (1, one) for one in partials]
    return sum(one[0] for one in tuples), [number for one in tuples for number in one[1:]]


def _exact_parts(numbers: Iterable[Any]) -> list[Any]:
    """Return few numbers with the same exact sum and the same types."""
    by_type: dict[type, list[Any]] = {}
    for number in numbers:
        by_type.setdefault(type(number), []).append(number)
    parts = [sum(by_type.pop(int))] if int in by_type else []
    if floats := by_type.pop(float, None):
        parts += _float_parts(floats)
    return parts + [_add_decimals(decimals) for decimals in by_type.values()]


def _float_parts(floats: list[float]) -> list[float]:
    if special := [number for number in floats if not isfinite(number)]:
        return [sum(special)]
    try:
        parts = [fsum(floats)]
        while rest := fsum([*floats, *(-part for part in parts)]):
            parts.append(rest)
    except OverflowError:
        return floats
    return parts


def _add_decimals(numbers: list[Any]) -> Any:
    import decimal

    limits = {"Emin": decimal.MIN_EMIN, "Emax": decimal.MAX_EMAX}
    exact = decimal.Context(decimal.MAX_PREC, traps=[], **limits)  # type: ignore[arg-type]
    return functools.reduce(exact.add, numbers, decimal.Decimal("0E+999999"))


def _total(numbers: list[Any]) -> Any:
    types = set(map(type, numbers))
    if types <= {int}:
        return sum(numbers) if numbers else None
    if float not in types:
        return _add_decimals(numbers)
    if types - {int, float}:
        raise TypeError("its values are both floats and Decimals; convert them to one type in map")
    if int not in types:
        try:
            if isfinite(total := fsum(numbers)):
                return total + 0.0
        except (OverflowError, ValueError):  # which depends on their order
            pass
    if special := {number for number in numbers if type(number) is float and not isfinite(number)}:
        return special.pop() if special in ({inf}, {-inf}) else nan
    from fractions import Fraction

    exact = sum(map(Fraction, numbers))
    try:
        return float(exact)
    except OverflowError:
        return inf if exact > 0 else -inf


# --- the largest and smallest values -------------------------------------------------------------


class Top(BuiltInAggregation):
    """A list of the `k` largest values, in descending order.

    Values, or the results of `key` for them, have the order of keys. Of equal ones, the first in
    the input wins. A partial result is a number, or the encoded order and the value in a tuple.
    """

    kernel = "largest"

    def __init__(self, k: int, key: Callable[[Any], Any] | None = None) -> None:
        if type(k) is not int or not 0 < k < 1 << 31:
            raise ValueError(f"Top keeps k values, so k is a whole number above 0, not {k!r}")
        if key is not None and not callable(key):
            raise TypeError(f"key is a function, as lambda row: row['price'], not {key!r:.80}")
        self.size, self.key = k, key
        self._select = nlargest if self.kernel == "largest" else nsmallest
        if key is not None:
            self.kernel = ""

    def partial(self, value: Any) -> Any:
        if self.key is not None:
            if (rank := self.key(value)) is None:
                return None
            return _encode(self, rank, "let `key` return a number or a text"), value
        if is_numpy_scalar(value):
            value = value.item()
        if isinstance(value, float):
            return float(value) + 0.0  # -0.0 equals 0.0, and must not win by its place
        if type(value) is int:
            return value
        return _encode(self, value, "give it a function, as key=lambda row: row['price']"), value

    def merge(self, partials: Iterable[Any]) -> list[Any]:
        return self._select(self.size, partials, _order)

    def result(self, partials: Iterable[Any]) -> Any:
        return [one[1] if type(one) is tuple else one for one in self.merge(partials)]


class Max(Top):
    """The largest value; see `Top`."""

    def __init__(self, key: Callable[[Any], Any] | None = None) -> None:
        super().__init__(1, key)

    def result(self, partials: Iterable[Any]) -> Any:
        return next(iter(super().result(partials)), None)


class Min(Max):
    """The smallest value; see `Top`."""

    kernel = "smallest"


def _order(partial: Any) -> bytes:
    order: bytes = partial[0] if type(partial) is tuple else sort_key(partial)
    return order


def _encode(aggregation: Aggregation, value: Any, advice: str) -> bytes:
    try:
        return sort_key(value)
    except KeyTypeError:
        name = type(aggregation).__name__
        raise TypeError(
            f"{name} compares values as keys, which {value!r:.80} cannot be; {advice}"
        ) from None


# --- distinct values -----------------------------------------------------------------------------


class Distinct(BuiltInAggregation):
    """A sorted list of the different values. They are compared, and returned, as keys are."""

    kernel = "distinct"

    def partial(self, value: Any) -> Any:
        return _encode(self, value, "yield a tuple of its fields")

    def result(self, partials: Iterable[Any]) -> Any:
        return [decode_key("any", encoded) for encoded in sorted(set(partials))]


class CountDistinct(Distinct):
    """The number of different values."""

    def result(self, partials: Iterable[Any]) -> Any:
        return len(set(partials))
