"""Seeded tables with all types of Arrow, nested ones, nulls, and the extremes of each type."""

from decimal import Decimal

import pyarrow as pa
from pyarrow import types

TEXTS = [
    "",
    "a",
    "NA",
    "007",
    " é😀 ",
    'a "b"',
    "a,b;\t",
    "\r",
    "x\ny",
    "\\\0\x7f",
    "=1",
    "long" * 9,
]
FLOATS = [0.0, -0.0, 1.0, 0.1, 1e-7, 1e16, float("inf"), float("nan")]
PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
SCALARS = [
    *(pa.type_for_alias(f"{u}int{bits}") for u in ("", "u") for bits in (8, 16, 32, 64)),
    *(pa.null(), pa.bool_(), pa.float16(), pa.float32(), pa.float64()),
    *(pa.string(), pa.large_string(), pa.binary(), pa.large_binary(), pa.binary(3)),
    *(pa.decimal32(5, 1), pa.decimal64(12, 3), pa.decimal128(15, 2), pa.decimal128(38, 0)),
    *(pa.decimal128(9, 6), pa.decimal128(20, 10), pa.decimal256(76, 5)),
    *(pa.date32(), pa.time32("ms"), pa.time64("us"), pa.time64("ns")),
    *(pa.timestamp(unit, zone) for unit in ("ms", "us", "ns") for zone in (None, "Asia/Tokyo")),
    *map(pa.duration, PER_SECOND),
]
OTHERS = [
    *(pa.uuid(), pa.json_(), pa.bool8(), pa.fixed_shape_tensor(pa.float32(), [2, 2])),
    *(pa.list_(pa.float32(), 3), pa.list_view(pa.int8()), pa.large_list_view(pa.string())),
    *(pa.dictionary(pa.int32(), pa.string()), pa.dictionary(pa.int8(), pa.string(), True)),
]
REPLACED = [
    (pa.string_view(), pa.string()),
    (pa.binary_view(), pa.binary()),
    (pa.list_(pa.string_view()), pa.list_(pa.string())),
    (pa.map_(pa.string_view(), pa.int8()), pa.map_(pa.string(), pa.int8())),
    (pa.struct({"a": pa.binary_view()}), pa.struct({"a": pa.binary()})),
    (pa.timestamp("s"), pa.timestamp("ms")),
    (pa.time32("s"), pa.time32("ms")),
    (pa.date64(), pa.date32()),
    (pa.dictionary(pa.int8(), pa.int16()), pa.int16()),
    (pa.run_end_encoded(pa.int32(), pa.int16()), pa.int16()),
]
"""Types that a Parquet output does not have, each with the one that it has instead."""


def nested_type(draw, depth=3):
    if not depth:
        return draw.choice(SCALARS)
    first, second = (nested_type(draw, draw.randrange(depth)) for _ in "ab")
    lists = [pa.list_(first), pa.large_list(first), pa.map_(pa.string(), first)]
    return draw.choice([*lists, pa.struct({"b": first, "a": second})])


def random_table(draw, kinds, rows, nanoseconds=True):
    """Return a table with these types, which is a slice of its buffers."""

    def between(low, high):
        return draw.choice([low, high, 0, 1, draw.randint(low, high), draw.randint(low, high)])

    def value(kind):
        if types.is_null(kind) or draw.random() < 0.15:
            return None
        if types.is_fixed_size_list(kind):
            return [value(kind.value_type) for _ in range(kind.list_size)]
        if types.is_struct(kind):
            return {field.name: value(field.type) for field in kind}
        if types.is_map(kind):
            return [(key, value(kind.item_type)) for key in draw.sample(TEXTS, draw.randrange(3))]
        if types.is_dictionary(kind) or types.is_run_end_encoded(kind):
            return value(kind.value_type)
        if kind.num_fields:
            return [value(kind.value_type) for _ in range(draw.randrange(3))]
        return time(kind) if types.is_temporal(kind) else scalar(kind)

    def time(kind):
        if types.is_date(kind):
            return between(-719_162, 2_932_896) * (86_400_000 if kind == pa.date64() else 1)
        low, high = (0, 86_400) if types.is_time(kind) else (-9 * 10**9, 9 * 10**9)
        count = between(low * PER_SECOND[kind.unit], high * PER_SECOND[kind.unit] - 1)
        return count if nanoseconds or kind.unit != "ns" else count - count % 1000

    def scalar(kind):
        if types.is_integer(kind):
            low = -(1 << kind.bit_width - 1) * types.is_signed_integer(kind)
            return between(low, low + (1 << kind.bit_width) - 1)
        if types.is_decimal(kind):
            return Decimal(
                f"{between(1 - 10**kind.precision, 10**kind.precision - 1)}e-{kind.scale}"
            )
        if "binary" in str(kind):
            is_fixed = types.is_fixed_size_binary(kind)
            return draw.randbytes(kind.byte_width if is_fixed else draw.randrange(20))
        if types.is_boolean(kind):
            return draw.random() < 0.5
        return draw.choice(FLOATS if types.is_floating(kind) else TEXTS)

    def array(kind):
        if isinstance(kind, pa.BaseExtensionType):
            return pa.ExtensionArray.from_storage(kind, array(kind.storage_type))
        return pa.array([value(kind) for _ in range(rows + 3)], kind)

    return pa.table({f"c{number}": array(kind) for number, kind in enumerate(kinds)})[3:]


def exact_values(column):
    """Return the values of a column so that nanoseconds count, NaN equals NaN, and -0 is not 0."""

    def exact(scalar):
        if not scalar.is_valid:
            return None
        if isinstance(scalar, pa.StructScalar):
            return list(map(exact, scalar.values()))
        if isinstance(scalar, pa.ListScalar):
            return exact_values(scalar.values)
        if getattr(scalar.type, "unit", "") == "ns":
            return scalar.value
        return None if scalar.as_py() is None else repr(scalar.as_py())

    return list(map(exact, column))
