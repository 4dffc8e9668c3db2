"""Encodes the types that msgpack lacks as msgpack extension types, for the shuffle kernel.

| code | type | data |
|---|---|---|
| 101 | `int` beyond 64 bits | big-endian, with sign |
| 102, 103 | `set`, `frozenset` | an array of the items, sorted by their bytes |
| 104 | `date` | ISO 8601 |
| 105, 106 | `datetime`, `time` | [ISO 8601, name of the zone or "", fold], and nanoseconds if any |
| 107 | `timedelta` | [days, seconds, microseconds], and nanoseconds if any |
| 108, 109 | `Decimal`, `UUID` | its text, its 16 bytes |
| 110 | dataclass | [`Name(field,field)`, value of each field] |
| 111 | `tuple`, where an array is a list | an array |
| 112, 113 | `ParquetMap`, `ParquetStruct` | a map |
| 114 | array of NumPy | [dtype as in `.npy` files, shape, bytes in C order or a list of objects] |

Equal values have equal bytes in every process. Decoding imports no module of the user and calls no
constructor: a dataclass is looked up among the classes that the process has defined.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kernels.numpy_values import (
    add_nanoseconds,
    array_from_parts,
    array_parts,
    is_array,
    nanoseconds_of,
    python_scalar,
)

INTEGER, SET, FROZENSET, DATE, DATETIME, TIME, TIMEDELTA, DECIMAL, UUID, DATACLASS, TUPLE = range(
    101, 112
)
MAP, STRUCT, ARRAY = 112, 113, 114
_BASES: tuple[tuple[type, Callable[[Any], Any]], ...] = (
    (str, str.__str__),
    (float, float.__float__),
    (bytes, bytes),
    (list, list),
    (dict, dict),
)
"""The types that msgpack encodes itself, each with the function that converts an instance of a
subclass to exactly that type."""


def is_instance(value: Any, module: str, name: str) -> bool:
    """Return whether a value has a type of the standard library, without importing its module."""
    return module in sys.modules and isinstance(value, getattr(sys.modules[module], name))


# --- nested values of Parquet --------------------------------------------------------------------


class ParquetStruct(dict[str, Any]):
    """A value of Parquet's struct type: a dict that is written as a struct again if the job's
    output is Parquet."""

    __slots__ = ()


class ParquetMap(dict[Any, Any]):
    """A value of Parquet's map type: a dict that a Parquet output writes as a map again.

    Pyarrow gives such a value as a list of (key, value) pairs. So it also behaves like that
    list wherever this cannot be confused with a dict. In particular, iterating yields pairs and
    not keys. Otherwise `for key, value in a_map` would silently unpack two-letter keys.
    """

    __slots__ = ()

    def __iter__(self) -> Iterator[Any]:
        return iter(self.items())

    def __reversed__(self) -> Iterator[Any]:
        return reversed(self.items())

    def __contains__(self, item: Any) -> bool:
        if isinstance(item, tuple):  # no key is a tuple
            return item in self.items()
        return super().__contains__(item)

    def __getitem__(self, key: Any) -> Any:
        if isinstance(key, slice) or (type(key) is int and not self._has_number_keys()):
            return list(self.items())[key]
        return super().__getitem__(key)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, list | tuple):
            return list(self.items()) == list(other)
        return isinstance(other, dict) and self.items() == other.items()

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __lt__(self, other: Any) -> bool:
        return list(self.items()) < list(other)

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))  # `reduce` may put its values into a set

    def _has_number_keys(self) -> bool:
        return hasattr(next(iter(self.keys()), 0), "as_integer_ratio")


_NESTED_CODES: dict[type, int] = {ParquetMap: MAP, ParquetStruct: STRUCT}


# --- dataclasses ---------------------------------------------------------------------------------


@cache
def dataclass_layout(cls: type) -> tuple[str, tuple[str, ...]]:
    """Return the name under which a dataclass is encoded, such as `Point(x,y)`, and the names of
    its fields.

    The name does not include the module, since a job's file has another module name in its workers.
    """
    from dataclasses import fields

    names = tuple(field.name for field in fields(cls))
    return f"{cls.__qualname__}({','.join(names)})", names


def make_dataclass_object(name: str, values: Any) -> Any:
    """Create an instance of the dataclass that was encoded as `name`, with these field values and
    without calling its `__init__`. Raises TypeError if the class is not defined."""
    cls = _find_dataclass(name)
    made: Any = object.__new__(cls)
    for field, value in zip(dataclass_layout(cls)[1], values, strict=True):
        object.__setattr__(made, field, value)
    return made


def forget_dataclasses() -> None:
    """Clear the cached lookups of dataclasses, since a notebook may have redefined one."""
    dataclass_layout.cache_clear()
    _find_dataclass.cache_clear()


@cache
def _find_dataclass(name: str) -> type:
    """Return the dataclass that was encoded as `name`. If several match, prefer one that is a
    global of its module, and among those the one defined last."""
    qualified = name.partition("(")[0]
    found = [
        cls
        for cls in all_classes()
        if cls.__qualname__ == qualified
        and hasattr(cls, "__dataclass_fields__")
        and dataclass_layout(cls)[0] == name
    ]
    if not found:
        raise TypeError(
            f"the dataclass {name} is not defined in this process; "
            "define or import it at the top level of the job's file"
        )
    named = [cls for cls in found if getattr(sys.modules.get(cls.__module__), qualified, 0) is cls]
    return (named or found)[-1]


def all_classes() -> Iterator[type]:
    """Yield all classes that exist in this process."""
    seen, pending = set[int](), [object]
    for cls in pending:
        for subclass in type.__subclasses__(cls):
            if id(subclass) not in seen:
                seen.add(id(subclass))
                pending.append(subclass)
                yield subclass


# --- encoding ------------------------------------------------------------------------------------


def to_extension(value: Any) -> Any:
    """Convert a value that msgpack cannot encode itself to an `ExtType`, or to a type that it can.
    Raises TypeError for an unsupported type."""
    if isinstance(value, tuple):
        return _extension(TUPLE, list(value))
    cls: type = type(value)
    if cls.__module__ in ("datetime", "decimal"):
        return _library_extension(value)
    if cls in _NESTED_CODES:
        return _extension(_NESTED_CODES[cls], dict(value))
    if hasattr(cls, "__dataclass_fields__"):
        name, fields = dataclass_layout(cls)
        return _extension(DATACLASS, [name, *(getattr(value, field) for field in fields)])
    if isinstance(value, int):
        if -(1 << 63) <= value < 1 << 64:
            return int(value)
        return msgpack.ExtType(INTEGER, value.to_bytes(value.bit_length() // 8 + 1, signed=True))
    if isinstance(value, set | frozenset):
        items = sorted(map(pack_exactly, value))
        head = msgpack.Packer(buf_size=8).pack_array_header(len(items))
        return msgpack.ExtType(SET if isinstance(value, set) else FROZENSET, head + b"".join(items))
    for base, convert in _BASES:
        if isinstance(value, base):
            return convert(value)
    return _library_extension(value)


def _library_extension(value: Any) -> Any:
    if is_instance(value, "decimal", "Decimal"):
        return msgpack.ExtType(DECIMAL, str(value).encode())
    if (value := python_scalar(value)) is None or isinstance(value, int | float):
        return value
    for code, name in ((DATETIME, "datetime"), (TIME, "time")):
        if is_instance(value, "datetime", name):
            zone = getattr(value.tzinfo, "key", None) or ""
            return _extension(code, [value.isoformat(), zone, value.fold, *nanoseconds_of(value)])
    if is_instance(value, "datetime", "date"):
        return msgpack.ExtType(DATE, value.isoformat().encode())
    if is_instance(value, "datetime", "timedelta"):
        parts = [value.days, value.seconds, value.microseconds, *nanoseconds_of(value)]
        return _extension(TIMEDELTA, parts)
    if is_instance(value, "uuid", "UUID"):
        return msgpack.ExtType(UUID, value.bytes)
    if is_array(value):
        return _extension(ARRAY, array_parts(value))
    raise TypeError(f"{type(value).__name__} is not a supported type")


def _extension(code: int, items: list[Any] | dict[Any, Any]) -> Any:
    return msgpack.ExtType(code, pack_exactly(items))


def exact_packer() -> Any:
    """Return a `msgpack.Packer` that supports this module's extension types, and encodes tuples
    differently from lists."""
    return msgpack.Packer(default=to_extension, strict_types=True, buf_size=256)


def pack_exactly(value: Any) -> bytes:
    """Encode a value as msgpack with this module's extension types, so that a tuple is decoded as a
    tuple and a list as a list."""
    data: bytes = exact_packer().pack(value)
    return data


# --- decoding ------------------------------------------------------------------------------------


def unpack_exactly(data: bytes) -> Any:
    """Decode the bytes that `pack_exactly` has returned."""
    return msgpack.unpackb(data, ext_hook=from_extension, strict_map_key=False)


def from_extension(code: int, data: bytes) -> Any:
    """Decode one msgpack extension value, as the `ext_hook` of an unpacker. An unknown `code` is
    returned as an `ExtType`."""
    if code == TUPLE:
        return tuple(unpack_exactly(data))
    if code == DATACLASS:
        name, *values = unpack_exactly(data)
        return make_dataclass_object(name, values)
    if code in (MAP, STRUCT):
        return (ParquetMap if code == MAP else ParquetStruct)(unpack_exactly(data))
    if code in (SET, FROZENSET):
        return (set if code == SET else frozenset)(unpack_exactly(data))
    if code == INTEGER:
        return int.from_bytes(data, signed=True)
    if code == DECIMAL:
        from decimal import Decimal

        return Decimal(data.decode())
    if code == UUID:
        import uuid

        return uuid.UUID(bytes=data)
    if DATE <= code <= TIMEDELTA:
        return _decode_time(code, data)
    if code == ARRAY:
        return array_from_parts(*unpack_exactly(data))
    return msgpack.ExtType(code, data)


def _decode_time(code: int, data: bytes) -> Any:
    from datetime import date, datetime, time, timedelta

    if code == DATE:
        return date.fromisoformat(data.decode())
    if code == TIMEDELTA:
        parts = unpack_exactly(data)
        return add_nanoseconds(timedelta(*parts[:3]), *parts[3:])
    text, zone, fold, *rest = unpack_exactly(data)
    if text == "NaT":  # as release 0.3 has stored it
        return None
    if rest and text[-3] == text[-6] == ":":
        # pandas writes the nanoseconds after the hours of a UTC offset that has seconds.
        text = text[: max(text.rfind("+"), text.rfind("-")) + 3] + text[-6:]
    value = (datetime if code == DATETIME else time).fromisoformat(text)
    if zone:
        from zoneinfo import ZoneInfo

        value = value.replace(tzinfo=ZoneInfo(zone))
    return add_nanoseconds(value.replace(fold=1) if fold else value, *rest)
