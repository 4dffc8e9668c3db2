"""Arrays, times and missing values of NumPy and pandas as keys and values, and in outputs."""

import json
import sys
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from support import import_or_skip

from engine.errors import JobFailed
from engine.kernels.shuffle import sort_key
from engine.kernels.shuffle_values import pack_exactly, unpack_exactly
from engine.mapreduce import Distinct, Job, Max, Mean, Min, Sum, run

pa, parquet = (import_or_skip(name, "parquet") for name in ("pyarrow", "pyarrow.parquet"))
np, pd = (import_or_skip(name, "test-extras") for name in ("numpy", "pandas"))

MISSING = [pd.NaT, pd.NA, np.datetime64("NaT", "ns"), np.timedelta64("NaT", "s")]
ARRAYS = [
    np.arange(6, dtype=">f4").reshape(2, 3).T,
    np.zeros((0, 3), np.uint8),
    np.array(1j),
    np.array(["a", "bc"]),
    np.array([1, "NaT"], "M8[ns]"),
    np.array([(1, [2, 3])], [("a", "i2"), ("b", "f8", 2)]),
    np.array([["a"], None, (1, 2)], object),
]


def each(self, key, values):
    return ((key, value) for value in values)


def output(pairs, reduce=None, form="", method="map", reducers=1, **attributes):
    attributes |= {method: lambda *_: pairs, "reduce": reduce, "__module__": __name__}
    files = {"out": "out", "output_format": form, "force": True} if form else {}
    return list(run(type("Some", (Job,), attributes), [0], on="inline", reducers=reducers, **files))


@pytest.mark.parametrize("reduce", [None, each])
def test_arrays_keep_dtype_and_shape(reduce):
    found = output(list(enumerate(ARRAYS)), reduce)
    for (_, array), wanted in zip(found, ARRAYS, strict=True):
        assert (array.dtype, array.shape, array.flags.writeable) == (wanted.dtype, wanted.shape, 1)
        assert (
            array.tolist() == wanted.tolist()
            if array.dtype == object
            else array.tobytes() == wanted.tobytes()
        )
    with pytest.raises(JobFailed, match="would lose its mask"):
        output([(1, np.ma.array([1], mask=[True]))], reduce)


@dataclass(frozen=True)
class Vector:
    items: object


@pytest.mark.parametrize("reduce", [None, each])
def test_every_output_has_all_items_of_an_array(reduce):
    array = (np.arange(2000, dtype=np.float32) / 3).reshape(2, -1)
    pairs, items = [("k", array)], array.tolist()
    assert output(pairs, reduce, "text") == [Job().line("k", array)] == [f"k {items}"]
    nested = [("k", (1, {"v": Vector(array)}))]
    assert output(nested, reduce, "text") == [f"k {(1, {'v': Vector(items)})}"]
    assert json.loads(output(pairs, reduce, "csv")[0]["value"]) == items
    for form in ("jsonl", "parquet"):
        assert output(pairs, reduce, form) == [{"key": "k", "value": items}]
    columns = {"k": str, "v": list[list[float]]}
    assert output(pairs, reduce, "parquet", output_columns=columns) == [{"k": "k", "v": items}]


@pytest.mark.parametrize(
    ("other", "item"),
    [
        (None, "int8"),
        ([], "int8"),
        (np.int8([2]), "int8"),
        ([300], "int64"),
        (np.float32([0.5]), "double"),
    ],
)
def test_parquet_has_the_dtype_that_all_arrays_share(other, item):
    for reducers in (1, 2):
        rows = output([("a", np.int8([1])), ("b", other)], each, "parquet", reducers=reducers)
        assert [row["value"] for row in rows] == [[1], other if other is None else list(other)]
        for part in range(reducers):
            assert parquet.read_schema(f"out/mr-out-{part}.parquet")[1].type.value_type == item


def test_sum_and_mean_of_arrays_are_exact():
    pairs = [("k", np.array([[big], [1]])) for big in (1e100, 3.0, -1e100)]
    assert output(pairs, Sum())[0][1].tolist() == [[3], [3]]
    assert output(pairs, Mean())[0][1].tolist() == [[1], [1]]
    for array in (np.uint8([255]), np.array([(1 << 62) + 1, -1])):
        assert output([("k", array)] * 2, Sum())[0][1].tolist() == [2 * n for n in array.tolist()]
    with pytest.raises(JobFailed, match=r"both arrays of shape \(2, 1\) and arrays of shape \(2,"):
        output([*pairs, ("k", np.ones(2))], Sum())


def test_missing_values_are_none():
    pairs = [(one, one) for one in MISSING]
    assert output(pairs) == output(pairs, each) == [(None, None)] * 4
    for form, cell in (("jsonl", None), ("parquet", None), ("csv", "")):
        assert output(pairs, None, form) == [{"key": cell, "value": cell}] * 4
    for aggregation in (Sum(), Mean(), Min(), Max(key=abs)):
        assert output([*pairs, (None, 2)], aggregation) == [(None, 2)]
    assert output(pairs, Distinct()) == [(None, [])]


@pytest.mark.parametrize(
    "make",
    [
        pd.Timestamp,
        pd.Timedelta,
        lambda count: np.datetime64(count, "ns"),
        lambda count: np.timedelta64(count, "ns"),
        lambda count: pd.Timestamp(count // 2 + 1792891800 * 10**9, tz="Europe/Oslo"),
    ],
)
def test_times_keep_their_nanoseconds(make):
    times = list(map(make, [1 - (1 << 63), -1002, -2, 0, 2, 1000, 1002, (1 << 63) - 1]))
    counts = pd.Series(times).astype("int64").tolist()

    def count_of(time):
        return (pd.Timestamp if isinstance(time, datetime) else pd.Timedelta)(time).value

    column = pd.Series(times[::-1])
    by_rows = output([(time, time) for time in times[::-1]], each)
    for pairs in (by_rows, output([(column, column)], each, method="map_batch")):
        assert [tuple(map(count_of, pair)) for pair in pairs] == [(n, n) for n in counts]
    assert count_of(output([("k", time) for time in times[:5]], Max())[0][1]) == counts[4]


@pytest.mark.parametrize("fraction", ["000000007", "123456007"])
@pytest.mark.parametrize(
    ("zone", "offset"), [("Africa/Monrovia", "-00:44:30"), ("Asia/Kolkata", "+05:30"), (None, "")]
)
def test_nanoseconds_stay_out_of_the_utc_offset(fraction, zone, offset, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = f"1971-02-03T04:05:06.{fraction}"
    time = pd.Timestamp(text, tz=zone and ZoneInfo(zone))
    assert output([("k", time)], each) == [("k", time)]
    output([("k", time)], each, "jsonl")
    assert f'"{text}{offset}"' in next(tmp_path.glob("out/mr-out-*")).read_text()


def test_times_without_nanoseconds_have_the_types_of_python():
    for given, wanted in [
        (np.datetime64("2026-03"), date(2026, 3, 1)),
        (np.datetime64(1000, "ns"), datetime(1970, 1, 1, microsecond=1)),
        (np.timedelta64(2, "h"), timedelta(hours=2)),
    ]:
        assert repr(unpack_exactly(pack_exactly(given))) == repr(wanted)
        assert sort_key(given) == sort_key(wanted)
    with pytest.raises(JobFailed, match="no equal among Python's times"):
        output([("k", np.timedelta64(1, "M"))], Sum())


def test_nanoseconds_in_the_repeated_hour_keep_their_zone():
    time = pd.Timestamp(1792891800 * 10**9 + 1, tz=ZoneInfo("Europe/Oslo"))
    found = unpack_exactly(pack_exactly(time))
    assert (found.value, found.tzinfo, found.fold) == (time.value, time.tzinfo, 1)


def test_sum_of_durations():
    values = [np.timedelta64(999, "ns"), pd.Timedelta(3), timedelta(seconds=3)]
    assert output([("k", one) for one in values], Sum()) == [("k", pd.Timedelta(3_000_001_002))]
    assert output([("k", one) for one in values], Mean()) == [("k", pd.Timedelta(1_000_000_334))]


def test_outputs_keep_nanoseconds(capsys):
    pairs = [(np.datetime64(1, "ns"), pd.Timedelta(1))]
    assert output(pairs, each, "jsonl") == [{"key": "1970-01-01T00:00:00.000000001", "value": 1e-9}]
    (row,) = output(pairs, each, "parquet", output_columns={"key": str, "value": str})
    assert (row["key"][-4:], capsys.readouterr().err) == ("0001", "")
    assert output(pairs, each, "parquet") == [{"key": pd.Timestamp(1), "value": pd.Timedelta(1)}]


def test_nanoseconds_without_pandas_are_refused(monkeypatch):
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(TypeError, match="install pandas, or round"):
        pack_exactly(np.datetime64(1, "ns"))


@pytest.mark.parametrize("reduce", [None, each])
def test_text_has_the_form_of_numpy_where_that_is_complete(reduce):
    pairs = list(enumerate([np.float32([0.1, 2]), (np.arange(2),), np.eye(2, dtype=int)]))
    wanted = ["0 [0.1 2. ]", "1 (array([0, 1]),)", "2 [[1, 0], [0, 1]]"]
    assert output(pairs, reduce, "text") == [Job().line(*pair) for pair in pairs] == wanted


def test_intervals_periods_and_levels_of_pandas():
    months = pd.PeriodIndex(["2024-03", None], freq="M")
    frame = pd.DataFrame({"c": pd.cut([1, 9], [0, 5]), "p": months})
    rows = [{"c": {"left": 0, "right": 5}, "p": "2024-03"}, {"c": None, "p": None}]
    for form in ("jsonl", "parquet"):
        assert output([(None, frame)], None, form, "map_batch") == rows
    assert output([(None, frame)], None, "csv", "map_batch")[0]["c"] == '{"left":0,"right":5}'

    class Copy(Job):
        def map(self, document, row):
            yield None, row

    assert [row for _, row in run(Copy, frame, on="inline")] == rows
    levels = pd.MultiIndex.from_arrays([months[:1], [7]])
    assert output([(levels, 1)], Sum(), method="map_batch") == [(("2024-03", 7), 1)]
