"""Types of the columns of a Parquet output: either declared in `output_columns`, or inferred from
the values.

A column's type is called its *kind* here, and a value that is ready for a column a *cell*. Every
cell fits into "str", so a column of mixed values becomes text. `docs/jobs/parquet.md` has the
rules.

pyarrow is imported only inside the functions that need it, so that a coordinator can fork its
workers before pyarrow starts threads.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cache
from types import NoneType, UnionType
from typing import Any, TypeAliasType, Union, get_args, get_origin, get_type_hints

from engine.errors import JobFailed, UsageError
from engine.kernels.numpy_values import array_items, is_array, nanoseconds_of, python_scalar
from engine.kernels.shuffle_values import ParquetMap, ParquetStruct, dataclass_layout
from engine.mapreduce.outputs.output_rows import (
    COLUMNS_MAX,
    JobOrClass,
    cell_text,
    class_name,
    sorted_items,
    to_builtin,
)
from engine.record import Record

DECIMAL_DIGITS, DECIMAL_SCALE = 38, 18
"""Total digits, and digits after the point, of a decimal column. Spark uses the same for Python's
`Decimal`."""
DEPTH_MAX = 24
"""Nesting depth up to which dicts become structs or maps. Deeper ones are written as JSON, since
readers limit the depth of a schema."""


class Nested(Record):
    """The type of a Parquet column that holds lists, maps or structs. `shape` is "list", "map" or
    "struct"."""

    shape: str
    parts: tuple[tuple[str, Any], ...]
    """Name and type of each field of a struct. A list has the one part "item", and a map has "key"
    and "value"."""


Kind = str | Nested
"""The type of a Parquet column: a `Nested` one, or a name such as "int" or "str", which
`_arrow_types` maps to Arrow's type."""

_UTC = "datetime in UTC"
_IN_NANOSECONDS = {kind: f"{kind} in ns" for kind in ("datetime", _UTC, "timedelta")}
"""The type that a column of times gets if one of them has nanoseconds."""
_IN_MICROSECONDS = {fine: kind for kind, fine in _IN_NANOSECONDS.items()}
_NUMBERS = ("int", "Decimal", "float")
_NARROW_KINDS = {f"{sign}int{bits}": "int" for sign in ("", "u") for bits in (8, 16, 32)}
"""NumPy dtypes that a column keeps if all its values come from arrays of that dtype. Each is mapped
to the wider type that it becomes when mixed with other values."""
_NARROW_KINDS["float32"] = "float"
_EMPTY_MAP = Nested("map", (("key", "str"), ("value", "null")))
"""The column type for dicts that are all empty. It is a map, since Parquet has no struct without
fields."""
_DAYS_MAX = (1 << 63) // (86_400 * 10**6) - 1
FIXED_KINDS: dict[type, str] = {
    NoneType: "null",
    bool: "bool",
    float: "float",
    str: "str",
    bytes: "bytes",
    date: "date",
}
"""The Python types whose values need no conversion and always get the same column type, each with
the name of that type."""
_CELL_TYPES = frozenset((*FIXED_KINDS, int, Decimal, datetime, time, timedelta))
_DECLARED_KINDS = FIXED_KINDS | {
    int: "int",
    Decimal: "Decimal",
    datetime: "datetime",
    time: "time",
    timedelta: "timedelta",
    dict: "str",
}


# --- Arrow ---------------------------------------------------------------------------------------


@cache
def _arrow_types() -> dict[str, Any]:
    import pyarrow

    return {
        "null": pyarrow.null(),
        "bool": pyarrow.bool_(),
        "int": pyarrow.int64(),
        "Decimal": pyarrow.decimal128(DECIMAL_DIGITS, DECIMAL_SCALE),
        "float": pyarrow.float64(),
        "str": pyarrow.string(),
        "bytes": pyarrow.binary(),
        "date": pyarrow.date32(),
        "datetime": pyarrow.timestamp("us"),
        _UTC: pyarrow.timestamp("us", "UTC"),
        "time": pyarrow.time64("us"),
        "timedelta": pyarrow.duration("us"),
        _IN_NANOSECONDS["datetime"]: pyarrow.timestamp("ns"),
        _IN_NANOSECONDS[_UTC]: pyarrow.timestamp("ns", "UTC"),
        _IN_NANOSECONDS["timedelta"]: pyarrow.duration("ns"),
        **{name: pyarrow.type_for_alias(name) for name in _NARROW_KINDS},
    }


def arrow_type(kind: Kind) -> Any:
    """Convert a column type of this module, such as "int" or a `Nested`, to pyarrow's type."""
    import pyarrow

    if isinstance(kind, str):
        return _arrow_types()[kind]
    parts = {name: arrow_type(part) for name, part in kind.parts}
    if kind.shape == "struct":
        return pyarrow.struct(parts.items())
    return (pyarrow.list_ if kind.shape == "list" else pyarrow.map_)(*parts.values())


def kind_of_arrow_type(found: Any) -> Kind:
    """Convert a type of pyarrow back to a column type of this module. It is the inverse of
    `arrow_type`."""
    from pyarrow import types

    if types.is_struct(found):
        return Nested("struct", tuple((one.name, kind_of_arrow_type(one.type)) for one in found))
    if types.is_map(found):
        return _map_of(kind_of_arrow_type(found.key_type), kind_of_arrow_type(found.item_type))
    if types.is_list(found):
        return _list_of(kind_of_arrow_type(found.value_type))
    return next(kind for kind, known in _arrow_types().items() if known == found)


def _list_of(item: Kind) -> Nested:
    return Nested("list", (("item", item),))


def _map_of(key: Kind, value: Kind) -> Nested:
    return Nested("map", (("key", key), ("value", value)))


@cache
def converter(kind: Kind) -> Callable[[Any], Any] | None:
    """Return the function that prepares a value for a pyarrow array of the column type `kind`, or
    None if values need no preparation."""
    if isinstance(kind, str):
        convert = _CONVERSIONS.get(kind)
        if convert is None:
            return None
        return lambda cell: None if cell is None else convert(cell)
    found = {name: converter(part) for name, part in kind.parts}
    if kind.shape == "list":
        item = found["item"]
        if item is None:
            return _listed
        return lambda cell: cell if cell is None else [*map(item, _listed(cell))]
    parts = {name: one or (lambda cell: cell) for name, one in found.items()}
    if kind.shape == "map":
        key, value = parts.values()
        return lambda cell: None if cell is None else [(key(k), value(v)) for k, v in cell.items()]
    return lambda cell: {name: one(cell.get(name)) for name, one in parts.items()} if cell else cell


def _listed(cell: Any) -> Any:
    return cell if cell is None or type(cell) is list else cell.tolist()


def _to_decimal(cell: int | float | Decimal) -> Decimal:
    """Convert a number to a `Decimal` with exactly `DECIMAL_SCALE` digits after the point. pyarrow
    refuses more digits, even if they are zeros."""
    return Decimal(f"{Decimal(str(cell)):.{DECIMAL_SCALE}f}")


_CONVERSIONS: dict[str, Callable[[Any], Any]] = {
    "str": cell_text,
    "float": float,
    "Decimal": _to_decimal,
}


# --- cells ---------------------------------------------------------------------------------------


def to_cell(value: Any, structs: bool, depth: int = 0) -> Any:
    """Convert a value of a job to the plain Python types that can be stored in a Parquet column.

    Dicts and dataclasses become structs or maps if `structs` is true, and otherwise JSON text.
    Structs and maps that were read from Parquet stay what they are.
    """
    cls: type = type(value)
    if cls in _CELL_TYPES:
        return value
    if isinstance(value, set | frozenset):
        value = sorted_items(value)
    if isinstance(value, dict) or hasattr(cls, "__dataclass_fields__"):
        is_nested = (structs or cls in (ParquetMap, ParquetStruct)) and depth < DEPTH_MAX
        return _nested_cell(value, depth + 1) if is_nested else cell_text(value)
    if isinstance(value, list | tuple):
        return [to_cell(item, structs, depth + 1) for item in value]
    if not is_array(value):
        return to_builtin(value)
    is_cell = value.ndim and value.dtype.name in _NARROW_KINDS and cls.__name__ == "ndarray"
    return value if is_cell else to_cell(array_items(value), structs, depth)


def _nested_cell(value: Any, depth: int) -> Any:
    if not isinstance(value, dict):
        value = _fields_of(value)
    classes = set(map(type, value.keys()))
    if classes <= {str} and type(value) is not ParquetMap:
        return ParquetStruct({name: to_cell(one, True, depth) for name, one in value.items()})
    if len(classes) > 1 or any(issubclass(one, tuple | frozenset | NoneType) for one in classes):
        return cell_text(value)  # the keys of a map are single values of one type
    return ParquetMap(
        {to_cell(key, False): to_cell(one, True, depth) for key, one in value.items()}
    )


def _fields_of(dataclass: Any) -> dict[str, Any]:
    cls: type = type(dataclass)
    return {name: getattr(dataclass, name) for name in dataclass_layout(cls)[1]}


def _scalar_kind(cell: Any) -> str:
    """Return the name of the narrowest column type that holds a single value, or "text" if the
    value can only be stored as text."""
    if (kind := FIXED_KINDS.get(type(cell))) is not None:
        return kind
    if type(cell) is int and -(1 << 63) <= cell < 1 << 63:
        return "int"
    if isinstance(cell, int | Decimal):
        return "Decimal" if _fits_decimal(Decimal(cell)) else "text"
    if isinstance(cell, datetime):
        return "datetime" if cell.utcoffset() is None else _UTC
    if isinstance(cell, time):
        return "time" if cell.tzinfo is None else "text"
    if isinstance(cell, timedelta):
        return "timedelta" if abs(cell.days) <= _DAYS_MAX else "text"
    return "date" if isinstance(cell, date) else "text"


def _fits_decimal(number: Decimal) -> bool:
    _, digits, exponent = number.as_tuple()
    return (
        isinstance(exponent, int)
        and number.adjusted() < DECIMAL_DIGITS - DECIMAL_SCALE
        and (exponent >= -DECIMAL_SCALE or not any(digits[exponent + DECIMAL_SCALE :]))
    )


def _fits_nanoseconds(cell: datetime | timedelta) -> bool:
    """Return whether a time is within the 292 years on either side of 1970, or of zero, that 64
    bits of nanoseconds can hold."""
    return 1677 < cell.year < 2262 if isinstance(cell, datetime) else abs(cell.days) < 106_751


def _fits_float(number: int | Decimal) -> bool:
    """Return whether a number can be stored as a float without loss. For a `Decimal`, it is enough
    that the float prints with the same digits."""
    if len(str(number)) <= 15:  # a double keeps that many digits
        return True
    near = float(number)
    if isinstance(number, int):
        return near == number
    return number in (Decimal(repr(near)), Decimal.from_float(near))


# --- declared kinds ------------------------------------------------------------------------------


def declared_kinds(job: JobOrClass) -> dict[str, Kind]:
    """Return the column types that a job declares in `output_columns`, by column name. Raises
    UsageError for an unsupported type."""
    columns = job.output_columns.items() if isinstance(job.output_columns, Mapping) else ()
    kinds = {}
    for name, declared in columns:
        try:
            kinds[name] = _declared_kind(declared, writes_structs(job), 0)
        except (TypeError, NameError) as error:
            raise UsageError(
                f"{class_name(job)}: the column {name!r} of output_columns cannot have the type "
                f"{declared!r:.80}; give str, int, float, bool, bytes, Decimal, UUID, date, "
                "datetime, time, timedelta, dict, or a list[…], dict[…] or dataclass of these."
            ) from error
    return kinds


def writes_structs(job: JobOrClass) -> bool:
    """Return whether the dicts and dataclasses of a job become structs and maps."""
    return getattr(job, "parquet_structs", False) is True


def _declared_kind(declared: Any, structs: bool, depth: int) -> Kind:
    """Convert a Python type from `output_columns`, such as `list[int]`, to a column type. Raises
    TypeError, or NameError for an unknown annotation."""
    if isinstance(declared, TypeAliasType) and depth <= DEPTH_MAX:
        return _declared_kind(declared.__value__, structs, depth + 1)
    origin = get_origin(declared) or declared
    inner = [one for one in get_args(declared) if one not in (NoneType, ...)]
    if origin in (Union, UnionType) and len(inner) == 1:
        return _declared_kind(inner[0], structs, depth)
    if not isinstance(origin, type) or (structs and depth > DEPTH_MAX):
        raise TypeError(declared)

    def kind_of(part: Any) -> Kind:
        return _declared_kind(part, structs, depth + 1)

    if origin in (list, set, frozenset, tuple) and len(inner) == 1:
        return _list_of(kind_of(inner[0]))
    is_dataclass = hasattr(origin, "__dataclass_fields__")
    if structs and origin is dict and len(inner) == 2:
        return _map_of(kind_of(inner[0]), kind_of(inner[1]))
    if structs and is_dataclass and (names := dataclass_layout(origin)[1]):
        hints = get_type_hints(origin)
        return Nested("struct", tuple((name, kind_of(hints[name])) for name in names))
    if is_dataclass or origin.__name__ == "UUID":
        return "str"
    if origin not in _DECLARED_KINDS:
        raise TypeError(declared)
    return _DECLARED_KINDS[origin]


class Misfit(Exception):
    """Raised if a value does not fit the type that `output_columns` declares for its column. Its
    text, if any, continues the message after the name of that type."""


def to_declared_cell(value: Any, kind: Kind) -> Any:
    """Convert a value so that it has exactly the declared column type `kind`. Raises Misfit,
    TypeError or ValueError if it does not fit."""
    if type(value) not in _CELL_TYPES:
        value = array_items(value) if is_array(value) else python_scalar(value)
    if value is None:
        return None
    if kind == "str":
        return cell_text(value)
    if isinstance(kind, str):
        found = _scalar_kind(cell := to_cell(value, False))
        if found.removesuffix(" in UTC") == kind:
            if nanoseconds_of(cell):
                raise Misfit(" and so has no nanoseconds")
            return cell
        if kind == "float" and (type(cell) is int or isinstance(cell, Decimal)):
            return float(cell)
        if (kind, found) == ("Decimal", "int"):
            return Decimal(cell)
        raise Misfit
    parts = dict(kind.parts)
    if kind.shape == "list" and isinstance(value, list | tuple | set | frozenset):
        items = to_cell(value, _has_dicts(kind))
        return [to_declared_cell(item, parts["item"]) for item in items]
    if hasattr(type(value), "__dataclass_fields__"):
        value = _fields_of(value)
    if kind.shape == "struct" and isinstance(value, dict) and value.keys() <= parts.keys():
        return ParquetStruct({n: to_declared_cell(value.get(n), one) for n, one in parts.items()})
    if kind.shape == "map" and isinstance(value, dict) and None not in value:
        pairs = ([*map(to_declared_cell, pair, parts.values())] for pair in value.items())
        if len(cell := ParquetMap(pairs)) == len(value):
            return cell
    raise Misfit


def _has_dicts(kind: Kind) -> bool:
    return isinstance(kind, Nested) and (kind.shape != "list" or _has_dicts(kind.parts[0][1]))


def describe(kind: Kind) -> str:
    """Return a column type as text for error messages, such as "list int"."""
    if isinstance(kind, str):
        return kind
    if kind.shape == "struct":
        return f"struct({', '.join(f'{name}: {describe(one)}' for name, one in kind.parts)})"
    return f"{kind.shape} {' to '.join(describe(one) for _, one in kind.parts)}"


# --- inferred kinds ------------------------------------------------------------------------------


class Profile:
    """Collects facts about the values of one column, to infer its type. The result does not depend
    on the order of the values."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        """What has occurred in the column: type names of single values, "list", "map" or "struct"
        for nested ones, and "empty" for an empty dict."""
        self._lossy: set[str] = set()
        """Those of "float", "Decimal" and "ns" (times in nanoseconds) that cannot hold one of the
        column's values exactly."""
        self._parts: dict[str, dict[str, Profile]] = {}
        """For nested values: the profile of each field or item, by shape ("list", "map" or
        "struct") and then by name."""
        self._orders: set[tuple[str, ...]] = set()
        """Up to two different lists of field names that structs in the column had. If there is only
        one, its order is kept; otherwise the fields are sorted."""
        self._dtypes: set[str] = set()
        """The dtypes of the NumPy arrays that the column's values came from, with "" for values
        that came from no array."""
        self._has_nanoseconds = False

    def add_kind(self, kind: Kind) -> None:
        """Widen the inferred type so that it also holds values of the type `kind`."""
        if kind == _EMPTY_MAP:
            self._seen.add("empty")
        elif isinstance(kind, Nested):
            if kind.shape == "struct":
                self._orders.add(tuple(name for name, _ in kind.parts))
            for name, part in kind.parts:
                self._part(kind.shape, name).add_kind(part)
        elif kind in _IN_MICROSECONDS:
            self._has_nanoseconds = True
            self.add_kind(_IN_MICROSECONDS[kind])
        elif kind != "null":
            self._seen.add(_NARROW_KINDS.get(kind, kind))
            self._dtypes.add(kind if kind in _NARROW_KINDS else "")

    def add(self, cells: list[Any], dtype: str = "") -> None:
        """Take these values of the column into account. `dtype` is that of the NumPy array that
        they came from, if any. Raises JobFailed if structs have too many fields."""
        classes = set(map(type, cells))
        for cls in classes - {NoneType}:
            self._dtypes.add(dtype)
            if cls in FIXED_KINDS:
                self._seen.add(FIXED_KINDS[cls])
                if cls is not float:
                    continue
            some: list[Any] = cells
            if len(classes) > 1:
                some = [one for one in cells if type(one) is cls]
            if cls is list:
                self._part("list", "item").add([item for cell in some for item in cell], dtype)
            elif is_array(some[0]):
                for array in some:
                    self.add([array.tolist()], array.dtype.name)
            elif cls in (ParquetMap, ParquetStruct):
                self._add_dicts(some)
            elif cls is float:
                self._add_floats(some)
            elif cls is int and max(-min(some), max(some)) <= 1 << 53:
                self._seen.add("int")
            else:
                self._seen.update(kinds := set(map(_scalar_kind, some)))
                self._has_nanoseconds |= bool(nanoseconds_of(some[0]))  # only these are of pandas
                if issubclass(cls, datetime | timedelta) and not all(map(_fits_nanoseconds, some)):
                    self._lossy.add("ns")
                is_number = cls in (int, Decimal) and "text" not in kinds
                if is_number and "float" not in self._lossy and not all(map(_fits_float, some)):
                    self._lossy.add("float")

    def _add_floats(self, cells: list[float]) -> None:
        if "Decimal" not in self._lossy:  # a double has at most 17 digits
            others = (one for one in cells if one and not 0.01 <= abs(one) < 1e19)
            if not all(_fits_decimal(Decimal(repr(one))) for one in others):
                self._lossy.add("Decimal")

    def _add_dicts(self, cells: list[Any]) -> None:
        filled = [cell for cell in cells if cell]
        if not filled:
            self._seen.add("empty")
        elif type(filled[0]) is ParquetMap:
            self._part("map", "key").add([key for cell in filled for key in cell.keys()])  # noqa: SIM118
            self._part("map", "value").add([one for cell in filled for one in cell.values()])
        else:
            orders = set(map(tuple, filled))
            names = {name for order in orders for name in order}
            if len(names | self._parts.get("struct", {}).keys()) > COLUMNS_MAX:
                raise JobFailed(
                    f"A struct of the output would have more than {COLUMNS_MAX:,} fields, one for "
                    "each key of a dict; declare its column in output_columns as a map, such as "
                    "dict[str, int]."
                )
            self._orders = set([*(self._orders | orders)][:2])
            for name in names:
                self._part("struct", name).add([cell.get(name) for cell in filled])

    def _part(self, shape: str, name: str) -> Profile:
        self._seen.add(shape)
        return self._parts.setdefault(shape, {}).setdefault(name, Profile())

    def kind(self) -> Kind:
        """Return the narrowest column type that holds all values seen so far."""
        seen = self._seen
        if not seen or seen == {"empty"}:
            return _EMPTY_MAP if seen else "null"
        if seen.issubset(_NUMBERS):
            if len(self._dtypes) == 1 and "" not in self._dtypes:
                return min(self._dtypes)
            widest = max(seen, key=_NUMBERS.index)
            if widest == "float" and "float" in self._lossy:
                return "str" if "Decimal" in self._lossy else "Decimal"
            return widest
        if seen <= {"datetime", _UTC} or seen == {"timedelta"}:
            kind = _UTC if _UTC in seen else min(seen)
            if not self._has_nanoseconds:
                return kind
            return "str" if "ns" in self._lossy else _IN_NANOSECONDS[kind]
        if seen in ({"list"}, {"map"}, {"map", "empty"}, {"struct"}, {"struct", "empty"}):
            ((shape, parts),) = self._parts.items()
            is_alike = shape == "struct" and len(self._orders) == 1
            names = next(iter(self._orders)) if is_alike else sorted(parts)
            return Nested(shape, tuple((name, parts[name].kind()) for name in names))
        return next(iter(seen)) if len(seen) == 1 and "text" not in seen else "str"

    def is_reversible(self) -> bool:
        """Return whether reading the column back from Parquet would give exactly the original
        values."""
        if self._seen == {"list"}:
            return self._parts["list"]["item"].is_reversible()
        changed = {"Decimal", _UTC, "text", "empty", *self._parts}
        is_plain = not self._has_nanoseconds and not any(self._dtypes)
        return is_plain and len(self._seen) <= 1 and self._seen.isdisjoint(changed)
