"""Lets the shuffle kernel use dates, times, UUIDs, sets, decimals and dataclasses as keys, by
converting each to a tuple of simpler *parts*.

Equal keys have equal parts, and keys of one type sort in the same order as their parts.
`ext/shuffle/shuffle_keys.pxi` encodes the parts as bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf, nextafter
from typing import Any

from engine.kernels.numpy_values import add_nanoseconds, nanoseconds_of
from engine.kernels.shuffle_values import (
    ParquetMap,
    dataclass_layout,
    is_instance,
    make_dataclass_object,
)

DATE, DATETIME, INSTANT, TIME, TIMEDELTA, UUID, SET, DATACLASS = range(0x28, 0x30)
"""The tag bytes that mark the type of an encoded key. `INSTANT` is a `datetime` with a time zone,
and `DATETIME` one without."""
TUPLE = 0x05
"""The tag byte that the kernel gives to a tuple. A `ParquetMap` gets it too, so that it sorts as
the tuple of its pairs."""
DECIMAL_DIGITS_MAX = 1000
"""Maximum number of digits of a Decimal before its point, and after it."""


def key_parts(key: Any, encode: Callable[[Any], bytes]) -> tuple[int, tuple[Any, ...]] | None:
    """Convert a key such as a date to (tag of its type, tuple of simpler values), or return None if
    its type is not supported."""
    cls: type = type(key)
    if hasattr(cls, "__dataclass_fields__"):
        name, fields = dataclass_layout(cls)
        return DATACLASS, (name, *(getattr(key, field) for field in fields))
    if is_instance(key, "datetime", "datetime"):
        if (tag := DATETIME if key.utcoffset() is None else INSTANT) == INSTANT:
            from datetime import UTC

            key = key.astimezone(UTC)
        return tag, (key.year, key.month, key.day, *_clock(key), *nanoseconds_of(key))
    if is_instance(key, "datetime", "date"):
        return DATE, (key.year, key.month, key.day)
    if is_instance(key, "datetime", "time") and key.tzinfo is None:
        return TIME, _clock(key)
    if is_instance(key, "datetime", "timedelta"):
        return TIMEDELTA, (key.days, key.seconds, key.microseconds, *nanoseconds_of(key))
    if is_instance(key, "uuid", "UUID"):
        return UUID, (key.bytes,)
    if isinstance(key, set | frozenset):
        return SET, tuple(sorted(key, key=encode))
    return (TUPLE, tuple(key)) if cls is ParquetMap else None


def _clock(time: Any) -> tuple[int, ...]:
    return time.hour, time.minute, time.second, time.microsecond


def key_from_parts(tag: int, parts: tuple[Any, ...]) -> Any:
    """Rebuild a key, such as a date, from the tag and the tuple of values that `key_parts` has
    returned."""
    if tag == DATACLASS:
        return make_dataclass_object(parts[0], parts[1:])
    if tag == SET:
        return frozenset(parts)
    if tag == UUID:
        import uuid

        return uuid.UUID(bytes=parts[0])
    from datetime import UTC, date, datetime, time, timedelta

    if tag in (DATETIME, INSTANT):
        key = datetime(*parts[:7])
        return add_nanoseconds(key.replace(tzinfo=UTC) if tag == INSTANT else key, *parts[7:])
    if tag == TIMEDELTA:
        return add_nanoseconds(timedelta(*parts[:3]), *parts[3:])
    return (date if tag == DATE else time)(*parts)


def decimal_parts(key: Any) -> tuple[int, float, bool, bytes]:
    """Split a `Decimal` into (floor, near float, whether it equals one of these two, digits of the
    fraction above the floor), such as (-2, -1.25, True, b"75") for -1.25.

    A float counts as the number that it prints as, so 0.1 equals `Decimal("0.1")`. The near float
    is the largest that is not above the key. Raises ValueError if the key is not finite or has too
    many digits.
    """
    if not key.is_finite():
        raise ValueError("a Decimal in a key must be finite")
    places = max(0, -key.as_tuple().exponent)
    if max(places, key.adjusted()) > DECIMAL_DIGITS_MAX:
        raise ValueError(f"a Decimal in a key has at most {DECIMAL_DIGITS_MAX} digits on each side")
    numerator, denominator = key.as_integer_ratio()
    floor, rest = divmod(numerator * 10**places // denominator, 10**places)
    if not rest:
        return floor, 0.0, True, b""
    near, digits = float(key), str(rest).zfill(places).rstrip("0").encode()
    if places <= 6 and abs(floor) < 10**9:  # a float has 15 digits
        return floor, near, True, digits
    printed = type(key)(repr(near))
    return floor, nextafter(near, -inf) if printed > key else near, printed == key, digits


def decimal_from_parts(floor: int, digits: bytes) -> Any:
    """Rebuild a `Decimal` from the floor and the digits that `decimal_parts` has returned. Trailing
    zeros after the point are not restored."""
    from decimal import Decimal

    return Decimal(f"{floor * 10 ** len(digits) + int(digits or 0)}E-{len(digits)}")
