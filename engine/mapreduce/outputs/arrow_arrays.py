"""Builds Arrow arrays from Python values.

`pyarrow.array` alone is not enough. It drops nanoseconds, drops the time of a datetime that follows
a date in the list, and refuses the missing values of pandas.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from contextlib import suppress
from datetime import date, datetime, time
from itertools import accumulate
from typing import Any

import pyarrow as pa

from engine.kernels.numpy_values import nanoseconds_of, python_scalar

ERRORS = (pa.ArrowException, ValueError, TypeError, OverflowError)
"""Errors of pyarrow for a value that does not fit a type."""


def has_times(kind: Any) -> bool:
    """Return whether a type has dates, timestamps or durations in it."""
    return bool(re.search(r"(date32|timestamp|duration)\[", str(kind)))


def column_of(name: Any, values: list[Any], kind: Any = None) -> Any:
    """Convert a list of values to an Arrow array, of the type `kind` if that is given.

    Raises ValueError with the column's `name` and the first value that does not fit.
    """

    def fails(last: int) -> bool:
        with suppress(*ERRORS):
            _array_of(values[: last + 1], kind)
            return False
        return True

    try:
        return _array_of(values, kind)
    except ERRORS as error:
        index = bisect_left(range(len(values) - 1), True, key=fails)
        found = f"{values[index]!r:.80} at index {index}" if values else "no values"
        raise ValueError(f"the column {name!r:.80} has {found}: {error}") from error


def _array_of(values: list[Any], kind: Any) -> Any:
    classes = set(map(type, values)) - {type(None)}
    with suppress(*ERRORS):
        array = pa.array(values, kind)
        if classes in ({date}, {datetime}) or not has_times(array.type):
            return array
    values = list(map(python_scalar, values))
    if not all(isinstance(one, int | float | None) for one in values):
        values = [None if type(one) is float and one != one else one for one in values]
    if not (present := [one for one in values if one is not None]):
        return pa.array(values, kind)
    nulls = pa.array([one is None for one in values])
    if isinstance(kind, pa.StructType | None) and all(isinstance(one, dict) for one in present):
        found = {name: None for one in present for name in one}
        fields = found if kind is None else {field.name: field.type for field in kind}
        parts = [_array_of([(one or {}).get(n) for one in values], fields[n]) for n in fields]
        names = {"names": list(fields)} if kind is None else {"fields": list(kind)}
        return pa.StructArray.from_arrays(parts, mask=nulls, **names)
    if isinstance(kind, pa.ListType | None) and all(isinstance(v, list | tuple) for v in present):
        item_kind = None if kind is None else kind.value_type
        items = _array_of([item for one in present for item in one], item_kind)
        offsets = list(accumulate((len(one or ()) for one in values), initial=0))
        return pa.ListArray.from_arrays(offsets, items, kind, mask=nulls)
    if isinstance(kind, pa.TimestampType) or any(isinstance(one, datetime) for one in present):
        values = [datetime.combine(one, time()) if type(one) is date else one for one in values]
    if any(map(nanoseconds_of, present)):
        inferred = pa.infer_type(values)
        if pa.types.is_timestamp(inferred):
            exact = pa.timestamp("ns", getattr(kind, "tz", inferred.tz))
        else:
            exact = pa.duration("ns")
        array = pa.array(values, exact)
        return array if kind is None else array.cast(kind)  # which refuses to drop them
    return pa.array(values, kind)
