"""Types of a Parquet output: structs and maps, and columns that are widened."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path

import pytest
from mapreduce.corpora import write
from mapreduce.output_jobs import killed_at
from mapreduce.parquet_jobs import Rows, output_table, run_rows, save_table
from support import import_or_skip

from engine.errors import JobFailed, UsageError
from engine.mapreduce import Job, Pipeline, run
from engine.mapreduce.outputs.output_reader import read_output

arrow = import_or_skip("pyarrow", "parquet")
LARGE = 2**53 + 1
EAST = timezone(timedelta(hours=2))


def column_of(values, files=None, **attributes):
    """Write each value to the file with its number in `files`, and return their common column."""
    files = files or [0] * len(values)

    class Values(Job):
        def map(self, document, line):
            return ((str(number), None) for number in range(len(values)))

        def partition(self, key, partitions):
            return files[int(key)]

        def reduce(self, key, _):
            yield None, {"n": int(key), "v": values[int(key)]}

    reducers = max(files) + 1 + any(files)  # and an empty file
    run_rows(write("in.txt", "x"), form="parquet", reducers=reducers, base=Values, **attributes)
    return output_table()["v"]


# --- widening ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([6, 0.5, 6.0], [6.0, 0.5, 6.0]),
        ([2**60, 0.5, Decimal("0.1")], [2.0**60, 0.5, 0.1]),
        ([6, 6.0, "n/a"], ["6", "6.0", "n/a"]),
        ([LARGE, 0.5, "n/a"], [str(LARGE), "0.5", "n/a"]),
        ([LARGE, 0.1, 1], [Decimal(LARGE), Decimal("0.1"), Decimal(1)]),
        ([LARGE, 0.5, 1e-30], [str(LARGE), "0.5", "1e-30"]),
        ([LARGE, 1, float("nan")], [str(LARGE), "1", "NaN"]),
        ([Decimal("0.123456789012345678"), 1, 0.5], [Decimal("0.123456789012345678"), 1, 0.5]),
        ([Decimal("1.50"), 2, "n/a"], ["1.50", "2", "n/a"]),
        ([2**64, None, 10**30], [str(2**64), None, str(10**30)]),
        ([[LARGE], [0.5], []], [[Decimal(LARGE)], [0.5], []]),
        ([[1, 0.5], [1, "a"], "b"], ["[1,0.5]", '[1,"a"]', "b"]),
        ([[1, 0.5], [None], ["a"]], [["1", "0.5"], [None], ["a"]]),
        (
            [datetime(2026, 1, 1, tzinfo=EAST), datetime(2026, 1, 1), "never"],
            ["2026-01-01T00:00:00+02:00", "2026-01-01T00:00:00", "never"],
        ),
        ([timedelta(1), None, timedelta(999_999_999)], ["86400.0", None, "86399999913600.0"]),
        ([{"b": 1}, {"a": 1}, "c"], ['{"b":1}', '{"a":1}', "c"]),
        (
            [{"b": LARGE}, {}, {"b": 0.5, "a": 1}],
            [{"a": None, "b": LARGE}, {"a": None, "b": None}, {"a": 1, "b": 0.5}],
        ),
        ([{}, {1: 2}, {3: 0.5}], [[], [(1, 2.0)], [(3, 0.5)]]),
        ([{}, None, {}], [[], None, []]),
    ],
    ids=lambda values: repr(values)[:40],
)
def test_widened_column_keeps_its_digits_however_the_values_are_distributed(values, expected):
    whole = column_of(values, parquet_structs=True)
    assert whole.to_pylist() == expected
    assert isinstance(whole[0].as_py(), type(expected[0]))
    for files in ([0, 0, 1], [0, 1, 1], [0, 1, 0], [2, 1, 0]):
        column = column_of(values, files, parquet_structs=True)
        assert (column.type, column.to_pylist()) == (whole.type, expected), files


class Mixed(Job):
    output_format = "parquet"

    def map(self, document, line):
        yield from enumerate([LARGE, 6, 0.5, 7, 1.5, "n/a"])

    def partition(self, key, partitions):
        return sum(key) % partitions

    def reduce(self, number, values):
        yield None, {"n": number, "v": values[0], "price": Decimal(number)}


@pytest.mark.parametrize("point", ["synced", "renamed"])
def test_job_that_is_killed_while_it_publishes_widens_from_the_same_rows(point):
    inputs, arguments = write("in.txt", "x"), {"reducers": 3, "on": "local", "workers": 1}
    with killed_at(f"publish {point}"):
        run(Mixed, inputs, out="out", **arguments)
    run(Mixed, inputs, out="out", resume=True, **arguments)
    assert output_table()["v"].to_pylist() == [str(LARGE), "6", "0.5", "7", "1.5", "n/a"]


# --- structs and maps ----------------------------------------------------------------------------


def save_nested():
    prices = arrow.map_(arrow.string(), arrow.int64())
    place = arrow.struct([("city", arrow.string()), ("prices", prices)])
    columns = {
        "n": [1, 2],
        "m": arrow.array([[("tea", 1)], []], prices),
        "s": arrow.array([[{"city": "Oslo", "prices": [("n", 2)]}], None], arrow.list_(place)),
    }
    save_table("a.parquet", columns)
    return arrow.table(columns)


class ById(Rows):
    def map(self, document, row):
        yield row["n"], row

    def combine(self, key, rows):
        return ((key, row) for row in rows)


class TwoSteps(Pipeline):
    class Last(Job):
        reduce = Rows.reduce

    steps = (ById, Last)


@pytest.mark.parametrize("job", [ById, TwoSteps])
def test_structs_and_maps_of_an_input_survive_on_workers(job):
    table = save_nested()
    run(job, "a.parquet", out="out", output_format="parquet", reducers=3, on="local", workers=2)
    assert output_table().equals(table)
    first = next(row for row in read_output("out") if row["n"] == 1)
    assert first["s"][0]["prices"]["n"] == 2


def test_map_is_one_value_and_an_object_in_json():
    def reduce(self, key, rows):
        yield key, rows[0]["m"]

    save_nested()
    run_rows("a.parquet", form="jsonl", reduce=reduce)
    assert list(read_output("out")) == [{"key": 1, "value": {"tea": 1}}, {"key": 2, "value": {}}]
    run_rows("a.parquet", form="parquet", reduce=reduce, output_columns=("n", "tea"))
    assert output_table()["tea"].to_pylist() == [[("tea", 1)], []]


@dataclass
class Visit:
    at: datetime
    share: float
    tags: list[str] | None = None


def test_dicts_of_the_job_are_json_unless_it_asks_for_structs():
    values = [{"a": {"b": [1]}}]
    assert column_of(values).to_pylist() == ['{"a":{"b":[1]}}']
    declared = {"v": dict[str, int], "n": int}
    assert column_of([{"a": 1}], output_columns=declared).to_pylist() == ['{"a":1}']
    assert column_of(values, parquet_structs=True).to_pylist() == values
    assert column_of([{1: 1, "a": 2}], parquet_structs=True).to_pylist() == ['{"1":1,"a":2}']


def test_last_step_of_a_pipeline_inherits_the_setting():
    class Structs(TwoSteps):
        parquet_structs = True

    run(Structs, write("a.jsonl", '{"n": 1, "s": {"a": 2}}'), out="out", output_format="parquet")
    assert output_table()["s"].to_pylist() == [{"a": 2}]


def test_deep_dict_ends_in_json_and_a_wide_one_is_refused():
    deep = json.loads('{"a":' * 80 + "1" + "}" * 80)
    (found,) = column_of([deep], parquet_structs=True).to_pylist()
    while isinstance(found, dict):
        found, deep = found["a"], deep["a"]
    assert json.loads(found) == deep
    with pytest.raises(JobFailed, match=r"more than 2,000 fields.*dict\[str, int\]"):
        column_of([dict.fromkeys(map(str, range(2001)), 1)], parquet_structs=True)


@pytest.mark.parametrize("files", [[0, 0], [0, 1]])
def test_declared_structs_and_maps_have_their_types(files):
    def declared(values, kind):
        return column_of(values, files, output_columns={"n": int, "v": kind}, parquet_structs=True)

    noon = datetime(2026, 1, 1, 12, tzinfo=UTC)
    visits = declared([Visit(noon, 1), {"share": LARGE}], Visit)
    assert visits.to_pylist() == [
        {"at": noon, "share": 1.0, "tags": None},
        {"at": None, "share": 2.0**53, "tags": None},
    ]
    assert str(visits.type.field("tags").type.value_type) == "string"
    maps = declared([[{"a": 1}], [{}]], list[dict[str, float]])
    assert maps.to_pylist() == [[[("a", 1.0)]], [[]]]
    with pytest.raises(JobFailed, match="does not fit the column 'v', which is declared as struct"):
        declared([None, {"unknown": 1}], Visit)
    with pytest.raises(UsageError, match="cannot have the type"):
        declared([None, None], dict[str, complex])


# --- declared columns for other readers ----------------------------------------------------------


def test_time_that_is_declared_as_text_is_written_for_readers_without_times():
    column = column_of([time(1, 2, 3)], output_columns={"n": int, "v": str})
    assert column.to_pylist() == ["01:02:03"]


def test_empty_table_keeps_its_declared_columns():
    empty = save_nested().select(["n", "m"])[:0]
    attributes = {"output_columns": {"n": int, "m": dict[str, int]}, "parquet_structs": True}
    run_rows(save_table("a.parquet", empty), form="parquet", reducers=2, **attributes)
    assert output_table().equals(empty)
    assert len(list(Path("out").glob("mr-out-*"))) == 2
