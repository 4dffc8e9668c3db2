"""Built-in aggregations, which a job names in place of two methods: `reduce = Sum()`.

An aggregation has three steps. `partial` converts a value of `map` to a *partial result*, `merge`
replaces several partial results by fewer, and `result` computes the final value of a key from them.
No result depends on how often and where `merge` runs. For plain numbers, a worker's compiled table
does these steps without calling the methods (`ext/shuffle/shuffle_folds.pxi`). So a plain number
must always be its own partial result.

The partial result of a value with several columns is a *row*: a tuple of its layout, and a partial
result or None for each column. The layout is ("tuple", length), ("dict", *names) or ("array",
*shape).
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator
from heapq import nlargest, nsmallest
from itertools import repeat, zip_longest
from math import fsum, inf, isfinite, nan
from typing import Any

from engine.kernels.numpy_values import (
    add_nanoseconds,
    array_items,
    is_array,
    nanoseconds_of,
    python_scalar,
)
from engine.kernels.shuffle import KeyTypeError, decode_key, exact_key, sort_key
from engine.kernels.shuffle_values import is_instance
from engine.mapreduce.job import Aggregation, Pair

Row = tuple[Any, ...]
Split = tuple[Row, Iterable[tuple["BuiltInAggregation", Any]]]
"""A value with several columns, taken apart: a description of its structure, such as ("tuple", 2),
and for each column a pair of the aggregation and the item."""


class Partial:
    """Wrapper that marks a value as a partial aggregate, such as the sum of some rows, so that it
    is not taken for a single value of `map`.

    `batch_aggregation` wraps the results that it has computed for a whole Arrow batch in this way.
    """

    __slots__ = ("result",)

    def __init__(self, result: Any) -> None:
        self.result = result


class BuiltInAggregation(Aggregation):
    """Base class of `Sum`, `Top` and the other built-in aggregations.

    Values of None are left out, as in SQL.
    """

    kernel = ""
    """Name of the compiled accumulator, such as "sum", with which a worker aggregates plain numbers
    in memory. With "", all values are aggregated by the Python methods."""
    size = 1
    _engine_expansion = 0
    """Bytes of memory that `merge` needs for each byte that a partial result takes when it is
    stored."""

    def __call__(self, key: Any, values: Iterable[Any]) -> Iterator[Pair]:
        """Yield the key with the aggregate of these values, so that a unit test can call
        `job.reduce(key, values)`."""
        yield from self.reduce(key, map(self.partial, _without_none(values)))

    def partial(self, value: Any) -> Any:
        """Convert one value of `map` to a partial result. Raises TypeError for a value that this
        aggregation cannot take."""
        raise NotImplementedError

    def merge(self, partials: Iterable[Any]) -> list[Any]:
        """Combine partial results into as few as possible, without changing the final result."""
        return list(partials)

    def result(self, partials: Iterable[Any]) -> Any:
        """Compute the final value of a key from all of its partial results."""
        raise NotImplementedError

    def combine(self, key: Any, partials: Iterable[Any]) -> list[Pair]:
        """Act as the job's combiner: merge the partial results of a key, and return them as pairs.

        There is always at least one pair, so that a key whose values are all None still reaches
        `reduce`.
        """
        return [(key, one) for one in self.merge(_without_none(partials)) or [None]]

    def reduce(self, key: Any, partials: Iterable[Any]) -> list[Pair]:
        """Act as the job's `reduce`: return a list with one pair, the key and its final value."""
        return [(key, self.result(_without_none(partials)))]

    def _fold(self, values: Iterable[Any]) -> list[Any]:
        """Convert values of `map` to partial results, and merge these into as few as possible."""
        return self.merge(_without_none(map(self.partial, _without_none(values))))


def _without_none(values: Iterable[Any]) -> Iterator[Any]:
    return (value for value in values if value is not None)


# --- several columns -----------------------------------------------------------------------------


class Aggregate(BuiltInAggregation):
    """One aggregation for each column of the values: `Aggregate(total=Sum(), rows=Count())`.

    `map` yields each value as a tuple in the order of the aggregations, or as a dict with their
    names. The result is a dict, or a tuple if the aggregations have no names. Values from `map` are
    aggregated in Python, so use `map_batch` for large tables.
    """

    _engine_expansion = 8

    def __init__(self, /, *unnamed: BuiltInAggregation, **named: BuiltInAggregation) -> None:
        self._names, self._columns = tuple(named), unnamed or tuple(named.values())
        are_valid = all(isinstance(one, BuiltInAggregation) for one in self._columns)
        if bool(unnamed) == bool(named) or not are_valid:
            raise TypeError(
                "Aggregate takes aggregations, all with names or all without; "
                "write Aggregate(Sum(), Count()) or Aggregate(total=Sum(), rows=Count())"
            )

    def _split(self, value: Any) -> Split:
        if isinstance(value, dict) and self._names:
            if missing := [name for name in self._names if name not in value]:
                raise TypeError(f"a value lacks the column {missing[0]!r} of Aggregate; add it")
            value = [value[name] for name in self._names]
        is_sequence = isinstance(value, tuple | list) or is_array(value)
        if not is_sequence or len(value) != len(self._columns):
            found = f"has {len(value)}" if is_sequence else f"is of type {type(value).__name__}"
            raise TypeError(
                f"Aggregate has {len(self._columns)} columns, but a value {found}; "
                "yield a tuple with one item for each, also for Count"
            )
        return ("tuple", len(value)), zip(self._columns, value, strict=True)

    def partial(self, value: Any) -> Any:
        return value.result if type(value) is Partial else _row_of(self._split(value))

    def merge(self, partials: Iterable[Any]) -> list[Any]:
        merged = [one.merge(cells) for one, cells in self._cells(partials)]
        return as_rows(("tuple", len(merged)), merged)

    def result(self, partials: Iterable[Any]) -> Any:
        results = tuple(one.result(cells) for one, cells in self._cells(partials))
        return dict(zip(self._names, results, strict=True)) if self._names else results

    def _cells(self, rows: Iterable[Row]) -> Iterable[tuple[BuiltInAggregation, Any]]:
        return zip(self._columns, _columns_of(rows) or repeat(()), strict=False)


def _row_of(split: Split) -> Row:
    layout, columns = split
    row: list[Any] = [layout]
    for aggregation, item in columns:
        if aggregation.kernel == "count":
            row.append(1)
        else:
            row.append(None if item is None else aggregation.partial(item))
    return tuple(row)


def as_rows(layout: Row, columns: Iterable[list[Any]]) -> list[Row]:
    """Transpose the partial aggregates of a tuple, dict or array from one list per column into
    tuples `(layout, cell, cell, …)`.

    `layout` describes the value's structure, such as ("tuple", 2). Shorter columns are filled with
    None, and there is always at least one tuple.
    """
    return [(layout, *row[1:]) for row in zip_longest([layout], *columns)]


def _columns_of(rows: Iterable[Row]) -> list[list[Any]]:
    """Transpose tuples `(layout, cell, cell, …)` into one list of cells per column, without the
    Nones. All must have the same first item."""
    return [[one for one in cells if one is not None] for cells in zip(*rows, strict=True)][1:]


def _by_layout(partials: Iterable[Any]) -> tuple[list[Any], dict[Row, list[list[Any]]]]:
    """Separate the partial aggregates of single values from those of tuples, dicts and arrays.

    Returns a list of the former, and a dict of the latter. That dict maps each structure, such as
    ("tuple", 2), to one list of partial aggregates per column. All dict values count as one
    structure, which lists their keys in the order of the input.
    """
    if tuple not in map(type, partials := list(partials)):
        return partials, {}
    single = []
    rows: dict[Row, list[Row]] = {}
    for one in partials:
        if type(one) is tuple and type(layout := one[0]) is tuple:
            rows.setdefault(("dict",) if layout[0] == "dict" else layout, []).append(one)
        else:
            single.append(one)
    return single, dict(map(_transposed, rows.values())) if rows else {}


def _transposed(rows: list[Row]) -> tuple[Row, list[list[Any]]]:
    if all(row[0] == rows[0][0] for row in rows):
        return rows[0][0], _columns_of(rows)
    named: dict[Any, list[Any]] = {}
    for layout, *cells in rows:
        for name, cell in zip(layout[1:], cells, strict=True):
            named.setdefault(name, []).append(cell)
    return ("dict", *named), [list(_without_none(cells)) for cells in named.values()]


def _value_of(layout: Row, results: list[Any]) -> Any:
    """Build a tuple, dict or NumPy array with the items `results`. `layout` says which: ("tuple",
    length), ("dict", *names) or ("array", *shape)."""
    if layout[0] != "array":
        return dict(zip(layout[1:], results, strict=True)) if layout[0] == "dict" else (*results,)
    import numpy

    array = numpy.array(results)
    if array.dtype.kind == "f" and int in map(type, results):  # no integer type holds them all
        array = numpy.array(results, object)
    return array.reshape(layout[1:])


def _describe(layout: Row) -> str:
    if layout[0] == "array":
        return f"arrays of shape {layout[1:]}"
    return "dicts" if layout[0] == "dict" else f"tuples of {layout[1]}"


# --- sums ----------------------------------------------------------------------------------------


class Sum(BuiltInAggregation):
    """The sum of a key's ints, floats, Decimals or timedeltas: `reduce = Sum()`.

    The sum is exact and is rounded once, so it depends neither on the order of the values nor on
    the workers. None is left out, and a sum with NaN is NaN. Tuples, dicts and NumPy arrays are
    added item by item. The items of an array's sum have 64 bits, or more where integers need them.
    """

    kernel = "sum"
    _engine_expansion = 8

    def partial(self, value: Any) -> Any:
        if type(value) in (int, float) or is_instance(value, "decimal", "Decimal"):
            return value
        if type(value) is Partial:
            return value.result
        if isinstance(value, tuple | list | dict):
            return _row_of(self._split(value))
        if is_array(value):
            items = array_items(value.ravel())
            is_plain = value.dtype.kind in "iuf" and value.itemsize <= 8
            return ("array", *value.shape), *(items if is_plain else map(self.partial, items))
        if isinstance(value := python_scalar(value), int | float):
            return int(value) if isinstance(value, int) else float(value)
        if value is None or _is_duration(value):
            return value
        raise TypeError(
            f"{type(self).__name__} takes numbers, but a value is {value!r:.80} of type "
            f"{type(value).__name__}; convert it with int(), float() or Decimal()"
        )

    def _split(self, value: Any) -> Split:
        if isinstance(value, dict):
            return ("dict", *value.keys()), zip(repeat(self), value.values())
        return ("tuple", len(value)), zip(repeat(self), value)

    def merge(self, partials: Iterable[Any]) -> list[Any]:
        single, layouts = _by_layout(partials)
        merged = self._merge_numbers(single) if single else []
        for layout, columns in layouts.items():
            merged += as_rows(layout, map(self.merge, columns))
        return merged

    def reduce(self, key: Any, partials: Iterable[Any]) -> list[Pair]:
        return [(key, self.result([one for one in partials if one is not None]))]

    def result(self, partials: Iterable[Any]) -> Any:
        single, layouts = _by_layout(partials)
        if not layouts:
            return self._result_of_numbers(single)
        if single or len(layouts) > 1:
            first, second, *_ = [*sorted(map(_describe, layouts)), "single numbers"]
            raise TypeError(f"its values are both {first} and {second}; yield one kind for a key")
        ((layout, columns),) = layouts.items()
        return _value_of(layout, list(map(self.result, columns)))

    def _merge_numbers(self, partials: list[Any]) -> list[Any]:
        return _exact_parts(partials)

    def _result_of_numbers(self, partials: list[Any]) -> Any:
        return _total(partials)


class Count(Sum):
    """The number of a key's pairs, including those whose value is None."""

    kernel = "count"

    def __call__(self, key: Any, values: Iterable[Any]) -> Iterator[Pair]:
        yield key, sum(1 for _ in values)

    def _result_of_numbers(self, partials: list[Any]) -> Any:
        return sum(partials)


class Mean(Sum):
    """The mean of a key's values: their exact `Sum` divided by their number. None is left out."""

    kernel = "mean"

    def _merge_numbers(self, partials: list[Any]) -> list[Any]:
        count, numbers = _count_and_numbers(partials)
        return [(count, *_exact_parts(numbers))]

    def _result_of_numbers(self, partials: list[Any]) -> Any:
        count, numbers = _count_and_numbers(partials)
        return _total(numbers) / count if count else None


def _count_and_numbers(partials: Iterable[Any]) -> tuple[int, list[Any]]:
    """Return how many values some partial results of `Mean` represent, and the numbers to add up.

    A partial result is a single number, or a tuple (count, term, term, …).
    """
    tuples = [one if type(one) is tuple else (1, one) for one in partials]
    return sum(one[0] for one in tuples), [number for one in tuples for number in one[1:]]


def _exact_parts(numbers: Iterable[Any]) -> list[Any]:
    """Replace numbers by a short list that has exactly the same sum. Each type among them, such as
    int or float, is added up separately, into one or more terms."""
    by_type: dict[type, list[Any]] = {}
    for number in numbers:
        by_type.setdefault(type(number), []).append(number)
    parts = [sum(by_type.pop(int))] if int in by_type else []
    if floats := by_type.pop(float, None):
        parts += _float_parts(floats)
    for others in by_type.values():
        parts += _duration_parts(others) if _is_duration(others[0]) else [_add_decimals(others)]
    return parts


def _is_duration(value: Any) -> bool:
    return is_instance(value, "datetime", "timedelta")


def _duration_parts(durations: list[Any]) -> list[Any]:
    """Add up durations, and return the sum as two terms: whole microseconds, and the remaining
    nanoseconds.

    They are kept apart because pandas' type for nanoseconds cannot hold more than 292 years.
    """
    from datetime import timedelta

    whole, rest = divmod(sum(sum(nanoseconds_of(one)) for one in durations), 1000)
    whole += sum((one.days * 86_400 + one.seconds) * 10**6 + one.microseconds for one in durations)
    return [timedelta(microseconds=whole), add_nanoseconds(timedelta(), rest)]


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
    if not types <= {int, float} and any(map(_is_duration, numbers)):
        if not all(map(_is_duration, numbers)):
            raise TypeError("its values are both numbers and timedeltas; yield one kind for a key")
        whole, rest = _duration_parts(numbers)
        return whole + rest
    if float not in types:
        return _add_decimals(numbers)
    if types - {int, float}:
        raise TypeError("its values are both floats and Decimals; convert them to one type in map")
    if int not in types:
        try:
            if isfinite(total := fsum(numbers)):
                return total + 0.0
        except OverflowError, ValueError:  # whether `fsum` raises depends on the order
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
    """A list of the `k` largest values of a key, in descending order.

    With a function as `key`, its results are compared instead of the values. Of equal values, the
    first in the input wins. A value is left out if it is None, or if `key` returns None for it. NaN
    counts as the largest number.

    Values are compared in the order that the keys of a job have: numbers by their size, but other
    mixed types by their type first. So convert mixed types in `map`, and also numbers that CSV
    gives as text.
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
        if type(value) is Partial:
            return value.result
        if (plain := value if type(value) in (str, tuple, dict) else python_scalar(value)) is None:
            return None
        if self.key is not None:
            if (rank := python_scalar(self.key(value))) is None:
                return None
            return _encode(self, rank, "let `key` return a number or a text"), value
        if isinstance(value := plain, float):
            return float(value) + 0.0  # -0.0 equals 0.0, and must not win by its place
        if type(value) is int:
            return value
        advice = "give it a function, as key=lambda row: row['price']"
        # The kernel reorders ints and floats, so a Decimal must not tie with one of them.
        is_decimal = is_instance(value, "decimal", "Decimal")
        return _encode(self, value, advice, is_exact=is_decimal), value

    def merge(self, partials: Iterable[Any]) -> list[Any]:
        return self._select(self.size, partials, _order)

    def result(self, partials: Iterable[Any]) -> Any:
        return [one[1] if type(one) is tuple else one for one in self.merge(partials)]


class _Extreme(Top):
    """Base class of `Max` and `Min`: keeps one value of a key, and returns it without a list."""

    def __init__(self, key: Callable[[Any], Any] | None = None) -> None:
        super().__init__(1, key)

    def result(self, partials: Iterable[Any]) -> Any:
        return next(iter(super().result(partials)), None)


class Max(_Extreme):
    """The largest value of a key: `reduce = Max()`.

    With a function as `key`, its results are compared instead of the values. The rules for None,
    NaN, ties and mixed types are those of `Top`.
    """


class Min(_Extreme):
    """The smallest value of a key: `reduce = Min()`.

    With a function as `key`, its results are compared instead of the values. The rules for None,
    NaN, ties and mixed types are those of `Top`.
    """

    kernel = "smallest"


def _order(partial: Any) -> bytes:
    """Return the bytes by which a partial result of `Top` is sorted.

    A partial result is either a plain number, or a tuple (bytes to sort by, value).
    """
    order: bytes = partial[0] if type(partial) is tuple else exact_key(partial)
    return order


def _encode(aggregation: Aggregation, value: Any, advice: str, *, is_exact: bool = False) -> bytes:
    try:
        return exact_key(value) if is_exact else sort_key(value)
    except KeyTypeError:
        name = type(aggregation).__name__
        raise TypeError(
            f"{name} compares values as keys, which {value!r:.80} cannot be; {advice}"
        ) from None


# --- distinct values -----------------------------------------------------------------------------


class Distinct(BuiltInAggregation):
    """A sorted list of the different values of a key, without None.

    The values must have types that are allowed for keys. They are also compared and returned as
    keys would be, so a list comes back as a tuple. Of 7 and 7.0, the int is kept.
    """

    kernel = "distinct"

    def partial(self, value: Any) -> Any:
        if type(value) is not str and python_scalar(value) is None:
            return None
        return _encode(self, value, "yield a tuple of its fields", is_exact=True)

    def merge(self, partials: Iterable[Any]) -> list[Any]:
        return list(dict.fromkeys(partials))

    def result(self, partials: Iterable[Any]) -> Any:
        found = _without_equal(partials)
        return [decode_key("any", found[canonical]) for canonical in sorted(found)]


class CountDistinct(Distinct):
    """The exact number of different values of a key, without None. Values are compared as in
    `Distinct`."""

    def result(self, partials: Iterable[Any]) -> Any:
        return len(_without_equal(partials))


def _without_equal(partials: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return one of these results of `exact_key` for each different value, by its `sort_key`.

    The two encodings differ only for floats and Decimals, which have the bytes FE and FD.
    """
    found: dict[bytes, bytes] = {}
    for exact in set(partials):
        key = sort_key(decode_key("any", exact)) if 0xFE in exact or 0xFD in exact else exact
        if found.setdefault(key, exact) > exact:
            found[key] = exact
    return found
