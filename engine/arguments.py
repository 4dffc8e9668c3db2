"""Checks and conversions of the arguments of public calls.

Each function returns a value of an exact built-in type, never a subclass, as compiled code and
msgpack require. An invalid value raises UsageError. `name` is the parameter's name, for the
message.
"""

from __future__ import annotations

from operator import index

from engine.errors import UsageError
from engine.static_typing import Any

INT64_MAX = (1 << 63) - 1


def invalid_argument(name: str, expected: str, value: object) -> UsageError:
    """Return the error "`name` must be `expected`, not `value`"."""
    try:
        text = " ".join(ascii(value).split())
    except ValueError:  # it has an integer with more digits than Python prints
        text = f"this huge {type(value).__name__}"
    if len(text) > 80:
        text = f"{text[:80]}..."
    return UsageError(f"`{name}` must be {expected}, not {text}.")


def as_integer(
    value: Any, name: str, minimum: int | None = 0, maximum: int | None = INT64_MAX
) -> int:
    """Check an integer argument and return it as a plain `int`.

    Any integer type is accepted, such as NumPy's or an `IntEnum`; floats and bools are refused.
    With `minimum` None, any negative value of 64 bits passes, and the caller checks the range.
    """
    try:
        number = None if isinstance(value, bool) else int(index(value))
    except TypeError:
        number = None
    lowest = -INT64_MAX if minimum is None else minimum
    if number is not None and lowest <= number and (maximum is None or number <= maximum):
        return number
    is_open = maximum is None or (maximum == INT64_MAX and (number is None or number < lowest))
    expected = f"an integer from {minimum} {'on' if is_open else f'to {maximum}'}"
    raise invalid_argument(name, "an integer of 64 bits" if minimum is None else expected, value)


def as_seconds(value: Any, name: str) -> float:
    """Convert a duration argument, a number of any type or a `timedelta`, to seconds as a float.
    The duration may be negative or infinite, but not NaN."""
    try:
        # `float` would parse text, and take NumPy's timedelta64 of any unit for seconds.
        is_number = not isinstance(value, str | bytes) and hasattr(value, "__float__")
        is_number = is_number and getattr(getattr(value, "dtype", None), "kind", "f") in "fiub"
        seconds = float(value if is_number else value.total_seconds())
    except OverflowError:
        seconds = float("inf" if value > 0 else "-inf")
    except AttributeError, TypeError, ValueError:
        seconds = float("nan")
    if seconds != seconds:
        raise invalid_argument(name, "a number of seconds", value)
    return seconds


def as_timeout(value: Any, name: str = "timeout") -> float | None:
    """Convert a timeout argument to seconds, as `as_seconds` does. None, for no limit, stays
    None."""
    return None if value is None else as_seconds(value, name)


def as_flag(value: Any, name: str) -> bool:
    """Convert an argument to a bool. Raises UsageError for a value without a truth value, such as a
    NumPy array."""
    try:
        return bool(value)
    except TypeError, ValueError:
        raise invalid_argument(name, "True or False", value) from None


def as_text(value: Any, name: str) -> str:
    """Check that an argument is text and return it as a plain `str`, even if it is of a subclass
    such as a `StrEnum`."""
    if not isinstance(value, str):
        raise invalid_argument(name, "text", value)
    return str.__str__(value)


def as_path(value: Any, name: str) -> str:
    """Convert a path argument, which may be text, bytes or a `Path`, to a `str`."""
    path = value.__fspath__() if hasattr(type(value), "__fspath__") else value
    encoding = "utf-8", "surrogateescape"  # protocol cores import this module, so it has no `os`
    try:
        encoded = path.encode(*encoding) if isinstance(path, str) else path
    except UnicodeEncodeError:
        encoded = None
    if not isinstance(encoded, bytes) or b"\0" in encoded:
        raise invalid_argument(name, "a path", value)
    return encoded.decode(*encoding)


def as_list(value: Any, name: str, expected: str) -> list[Any]:
    """Convert an iterable argument to a list; text and bytes are refused. `expected` describes the
    argument for the error message, as in "a list of keys"."""
    try:
        items = None if isinstance(value, str | bytes | bytearray) else iter(value)
    except TypeError:
        items = None
    if items is None:
        raise invalid_argument(name, expected, value)
    return list(items)
