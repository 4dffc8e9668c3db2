"""Converts the scalars and arrays of NumPy and pandas for the shuffle. These libraries are imported
only if a value needs them.

Python's `datetime` and `timedelta` have only microseconds. A time with nanoseconds therefore
becomes a `Timestamp` or `Timedelta` of pandas. These are subclasses of Python's types, so they can
be compared with and added to other times.
"""

from __future__ import annotations

import sys
from typing import Any


def is_array(value: Any) -> bool:
    """Return whether a value is an array of NumPy."""
    return isinstance(value, getattr(sys.modules.get("numpy"), "ndarray", ()))


def python_scalar(value: Any) -> Any:
    """Convert a NumPy number or time to the corresponding Python type, and pandas' `NaT` and `NA`
    to None.

    Any other value is returned unchanged. Raises TypeError for a time that Python cannot represent.
    """
    if (numpy := sys.modules.get("numpy")) is None:
        return value
    if not isinstance(value, numpy.generic):
        pandas = sys.modules.get("pandas")
        return None if pandas and (value is pandas.NaT or value is pandas.NA) else value
    item = value.item()
    if value.dtype.kind not in "mM":
        return item if type(item) in (int, float, bool) else value
    if type(item) is not int:
        return item
    if numpy.datetime_data(value.dtype) != ("ns", 1):
        raise TypeError(f"{value!r} has no equal among Python's times; convert it with astype()")
    microseconds, rest = divmod(item, 1000)
    return add_nanoseconds(type(value)(microseconds, "us").item(), rest)


def nanoseconds_of(time: Any) -> tuple[int, ...]:
    """Return the nanoseconds that a pandas time has beyond its microseconds, as a tuple of one
    number, or () if there are none."""
    rest = getattr(time, "nanosecond", 0) or getattr(time, "nanoseconds", 0)
    return (rest,) if rest else ()


def time_text(value: Any, separator: str = " ") -> str:
    """Return a value as text. A pandas time with nanoseconds is written in ISO 8601, with
    `separator` after the date. pandas itself would put them into a UTC offset that has seconds."""
    timestamp: Any = getattr(sys.modules.get("pandas"), "Timestamp", ())
    if not isinstance(value, timestamp) or not value.nanosecond:
        return f"{value}"
    text: str = value.isoformat(separator, "microseconds")
    return f"{text[:26]}{value.nanosecond:03}{text[26:]}"


def add_nanoseconds(time: Any, nanoseconds: int = 0) -> Any:
    """Return a datetime or timedelta plus 0 to 999 nanoseconds. Raises TypeError if that needs
    pandas, and pandas is not installed."""
    if not nanoseconds:
        return time
    try:
        import pandas
    except ImportError:
        raise TypeError(
            "a time has nanoseconds, which only the types of pandas hold; "
            "install pandas, or round the time to microseconds"
        ) from None
    try:
        if hasattr(time, "year"):
            return pandas.Timestamp(time, nanosecond=nanoseconds)
        return pandas.Timedelta(nanoseconds) + time
    except OverflowError, ValueError:  # the lowest time of pandas is no whole microsecond
        microsecond = pandas.Timedelta(1000).to_pytimedelta()
        return pandas.Timedelta(nanoseconds - 1000) + (time + microsecond)


def array_items(array: Any) -> Any:
    """Convert a NumPy array to nested lists. Unlike `tolist`, this keeps times with nanoseconds as
    times, instead of turning them into integers."""
    if array.dtype.kind not in "mM":
        return array.tolist()
    return list(map(array_items, array)) if array.ndim else python_scalar(array[()])


def without_arrays(value: Any) -> Any:
    """Prepare a value to be printed on one line. If NumPy would abbreviate or wrap the arrays in
    it, return a copy with lists instead of arrays."""
    text = f"{value}"
    return _with_lists(value) if "..." in text or "\n" in text else value


def _with_lists(value: Any) -> Any:
    if is_array(value):
        return _with_lists(value.tolist()) if value.dtype.hasobject else array_items(value)
    if type(value) in (list, tuple) or hasattr(value, "_make"):
        return getattr(value, "_make", type(value))(map(_with_lists, value))
    if isinstance(value, dict):
        copied = value.copy()
        for name, item in value.items():
            copied[name] = _with_lists(item)
        return copied
    if hasattr(type(value), "__dataclass_fields__"):
        from copy import copy
        from dataclasses import fields

        for field in fields(value := copy(value)):
            object.__setattr__(value, field.name, _with_lists(getattr(value, field.name)))
    return value


def array_parts(array: Any) -> list[Any]:
    """Split a NumPy array into [dtype, shape, data] for encoding. The data is bytes, or a list for
    an array of objects. Raises TypeError for a masked array."""
    from numpy.lib.format import dtype_to_descr

    if hasattr(array, "_mask"):
        raise TypeError("it would lose its mask, so convert it with filled() or tolist()")
    dtype = "T" if array.dtype.kind == "T" else dtype_to_descr(array.dtype)
    data = array.ravel().tolist() if array.dtype.hasobject else array.tobytes()
    return [dtype, list(array.shape), data]


def array_from_parts(description: Any, shape: list[int], data: bytes | list[Any]) -> Any:
    """Rebuild a writable NumPy array from the three parts that `array_parts` has returned."""
    import numpy

    dtype = numpy.lib.format.descr_to_dtype(description)
    if isinstance(data, bytes):
        return numpy.frombuffer(data, dtype).reshape(shape).copy()
    array = numpy.empty(len(data), dtype)
    for index, item in enumerate(data):
        array[index] = item
    return array.reshape(shape)
