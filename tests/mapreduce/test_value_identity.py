"""Equal numbers are one key, times keep their nanoseconds, and a pair is one line of text."""

import sys
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path

import pytest
from mapreduce.corpora import write
from mapreduce.output_jobs import contents, emitting, output_lines, written
from mapreduce.output_jobs import run as run_to_format
from mapreduce.parquet_jobs import output_table, run_rows, save_table
from support import import_or_skip

from engine.errors import JobFailed, UsageError
from engine.mapreduce import CountDistinct, Job, JoinJob, Pipeline, Sum, run
from engine.mapreduce.outputs.output_reader import read_output

pa, pd = import_or_skip("pyarrow", "parquet"), import_or_skip("pandas", "test-extras")
INLINE = {"on": "inline", "reducers": 1}


@pytest.fixture(autouse=True)
def folder():
    write("in.txt", "one line\n")


def yielding(pairs, reduce=None, **attributes):
    members = {"map": lambda *_: iter(pairs), "reduce": reduce, "__module__": __name__}
    return type("Some", (Job,), members | attributes)


def each(job, key, values):
    return [(key, value) for value in values]


# --- equal numbers -------------------------------------------------------------------------------


class Sizes(Job):
    records, split_bytes = "jsonl", 1
    reduce = Sum()

    def map(self, document, row):
        yield row["size"], 1


@pytest.mark.parametrize("total_order", [False, True])
def test_equal_numbers_are_one_group_whatever_the_workers(total_order):
    sizes = [*range(20), *map(float, range(40)), *range(40), 0.5] * 300
    write("in.jsonl", "".join(f'{{"size": {size}}}\n' for size in sizes))
    job = type("Ordered", (Sizes,), {"total_order": total_order, "__module__": __name__})
    run(job, "in.jsonl", out="out", on="inline", reducers=3)
    run(job, "in.jsonl", out="other", workers=2, reducers=3, memory=1 << 20)
    lines = ["0.5 300", *(f"{n} 900" for n in range(20)), *(f"{n}.0 600" for n in range(20, 40))]
    assert output_lines() == sorted(lines)
    assert contents("out") == contents("other")


def test_join_matches_equal_numbers():
    class Orders(JoinJob):
        records, left_input = "auto", 1

        def map_left(self, row):
            yield row["id"], "left"

        def map_right(self, row):
            yield row["id"], "right"

    left = write("left.jsonl", '{"id": 7}\n{"id": 8.0}\n{"id": 0.1}\n')
    right = save_table("right.parquet", {"id": [Decimal(7), Decimal(8), Decimal("0.1")]})
    result = run(Orders, left, right, on="inline", reducers=5)
    assert repr(sorted(key for key, _ in result)) == "[0.1, 7, 8.0]"


def test_equal_numbers_are_one_distinct_value_and_tie_in_a_secondary_sort():
    pairs = [("k", value) for value in (7.0, 7, Decimal(7), True, 1)]
    assert list(run(yielding(pairs, CountDistinct()), "in.txt", **INLINE)) == [("k", 3)]
    pairs = [("k", (7.0, "a")), ("k", (7, "b"))]
    assert list(run(yielding(pairs[::-1], each, secondary_sort=True), "in.txt", **INLINE)) == pairs


# --- nanoseconds ---------------------------------------------------------------------------------


def test_nanoseconds_are_kept_wherever_they_are():
    nanos, moment = pa.timestamp("ns"), pd.Timestamp(1_000_001_999)
    cases = [
        (nanos, -1, pd.Timestamp(-1)),
        (nanos, 1 - 2**63, pd.Timestamp.min),
        (nanos, 1000, datetime(1970, 1, 1, 0, 0, 0, 1)),
        (pa.timestamp("ns", "Europe/Oslo"), 1, pd.Timestamp(1, tz=UTC)),
        (pa.time64("ns"), 1_000_001_000, time(0, 0, 1, 1)),
        (pa.duration("ns"), -1_999, pd.Timedelta(-1_999)),
        (pa.large_list(nanos), [moment.value], [moment]),
        (pa.list_(nanos, 1), [moment.value], [moment]),
        (pa.map_(nanos, nanos), [(moment.value, moment.value)], {moment: moment}),
    ]
    columns = {str(n): pa.array([raw], kind) for n, (kind, raw, _) in enumerate(cases)}
    (row,) = run_rows(save_table("a.parquet", columns), form="parquet")
    assert list(row.values()) == [value for _, _, value in cases]
    (copy,) = read_output("out")
    del row["1"], copy["1"]  # written as text, since nanoseconds hold only a part of its year
    assert copy == row


def test_times_that_differ_in_nanoseconds_are_different_keys():
    class Ticks(Job):
        records, reduce, output_format = "parquet", Sum(), "csv"

        def map(self, document, row):
            yield row["t"], 1

    save_table("a.parquet", {"t": pa.array([123, 456, 123], pa.timestamp("ns"))})
    rows = [(row["key"][-4:], row["value"]) for row in run(Ticks, "a.parquet", out="out", **INLINE)]
    assert rows == [("0123", "2"), ("0456", "1")]


def test_only_times_with_nanoseconds_need_pandas(monkeypatch):
    whole = save_table("a.parquet", {"t": pa.array([1000], pa.timestamp("ns"))})
    fine = save_table("b.parquet", {"n": [1], "t": pa.array([1], pa.timestamp("ns"))})
    monkeypatch.setitem(sys.modules, "pandas", None)
    assert run_rows(whole) == [{"t": datetime(1970, 1, 1, 0, 0, 0, 1)}]
    assert run_rows(fine, parquet_columns=["n"]) == [{"n": 1}]
    with pytest.raises(JobFailed, match=r"b\.parquet.*lose its nanoseconds; install pandas"):
        run_rows(fine)


def test_nanoseconds_of_a_time_of_day_are_refused_as_python_values():
    class Copy(Job):
        records = "parquet"

        def map_batch(self, document, batch):
            yield None, batch

    name = save_table("a.parquet", {"t": pa.array([1], pa.time64("ns"))})
    with pytest.raises(JobFailed, match=r"time64\[ns] would lose its nanoseconds; leave the"):
        run_rows(name)
    result = run(Copy, name, out="copy", output_format="parquet", **INLINE)
    with pytest.raises(UsageError, match="would lose its nanoseconds"):
        list(result)


def test_int96_timestamps_keep_their_nanoseconds():
    times = [pd.Timestamp(1000), pd.Timestamp(1), None]
    columns = {"t": pa.array(times, pa.timestamp("ns")), "end": [datetime.max] * 3}
    columns["list"] = pa.array([[one] for one in times], pa.list_(pa.timestamp("ns")))
    name = save_table("a.parquet", columns, use_deprecated_int96_timestamps=True, row_group_size=1)
    rows = run_rows(name, parquet_columns=["t", "list"])
    assert rows == [{"t": one, "list": [one]} for one in times]
    assert run_rows(name, parquet_columns=["end"]) == [{"end": datetime.max}] * 3
    with pytest.raises(UsageError, match="has INT96 times with nanoseconds and others outside"):
        run_rows(name)


@pytest.mark.parametrize("reducers", [1, 3])
@pytest.mark.parametrize(
    ("values", "kind"),
    [
        ([datetime(2026, 1, 1), pd.Timestamp(1000)], "timestamp[us]"),
        ([datetime(2026, 1, 1), pd.Timestamp(1)], "timestamp[ns]"),
        ([datetime(2026, 1, 1, tzinfo=UTC), pd.Timestamp(1, tz=UTC)], "timestamp[ns, tz=UTC]"),
        ([timedelta(1), pd.Timedelta(1)], "duration[ns]"),
        ([datetime.max, pd.Timestamp(1)], "string"),
    ],
)
def test_parquet_output_has_a_type_that_holds_the_nanoseconds(values, kind, reducers):
    summary = run_to_format(emitting(list(enumerate(values))), "parquet", reducers=reducers)
    column = output_table("key")["value"]
    expected = [one.isoformat() for one in values] if kind == "string" else values
    assert (str(column.type), column.to_pylist(), summary.warnings) == (kind, expected, ())


def test_declared_type_refuses_to_drop_nanoseconds():
    columns = {"key": int, "value": datetime}
    assert written([(1, pd.Timestamp(1000))], "parquet", columns)[0]["value"].microsecond == 1
    with pytest.raises(JobFailed, match="declared as datetime and so has no nanoseconds"):
        written([(1, pd.Timestamp(1))], "parquet", columns)


@pytest.mark.parametrize("source", ["a.parquet", "a.csv", "a.jsonl", "pairs"])
def test_batch_columns_refuse_to_drop_nanoseconds(source):
    class Copy(Job):
        records, batch_columns = "auto", {"value": datetime}

        def map_batch(self, document, batch):
            yield None, batch["value"]

    def copied(moment, job=Copy):
        save_table("a.parquet", {"value": pa.array([moment], pa.timestamp("ns"))})
        write("a.csv", f"value\n{moment}\n")
        write("a.jsonl", f'{{"value": "{moment}"}}\n')
        run_to_format(emitting([(1, moment)]), "pairs", "pairs", force=True)
        return [value for _, value in run(job, source, **INLINE)]

    assert copied(pd.Timestamp(1000)) == [pd.Timestamp(1000)]
    with pytest.raises((UsageError, JobFailed), match="batch_columns"):
        copied(pd.Timestamp(1))
    Copy.batch_columns = {"value": pa.timestamp("ns")}
    assert copied(pd.Timestamp(1)) == [pd.Timestamp(1)]


def test_text_has_nanoseconds_before_an_offset_with_seconds():
    zone = timezone(timedelta(minutes=19, seconds=32))
    moment = pd.Timestamp(datetime(1930, 1, 1, tzinfo=zone), nanosecond=7)
    text = "1930-01-01 00:00:00.000000007+00:19:32"
    assert written([(moment, moment)], "text") == [Job().line(moment, moment)] == [f"{text} {text}"]
    job = yielding([(moment, None), (None, moment), (moment, moment)])
    assert list(run(job, "in.txt", out="rows", **INLINE)) == [text, text, f"{text} {text}"]


# --- line breaks ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pair", "reduce"),
    [
        (("two\nlines", 1), Sum()),
        (("two\nlines", 1), each),
        (("key", "two\nlines"), each),
        ((None, "two\nlines"), each),
        (("two\nlines", 1), None),
        (("key", "two\nlines"), None),
    ],
)
def test_line_break_in_a_pair_is_refused_only_in_text(pair, reduce):
    job, method = yielding([pair], reduce), "reduce" if reduce else "map"
    with pytest.raises(JobFailed, match=rf"in {method}, .*has a line break, .*--format jsonl"):
        run(job, "in.txt", out="out", compress="gzip", **INLINE)
    assert not list(Path().glob("out/*"))
    assert list(run(job, "in.txt", **INLINE)) == [pair]
    assert written([pair], "jsonl") == [{"key": pair[0], "value": pair[1]}]


def test_line_breaks_pass_through_steps_and_in_texts_that_are_the_output():
    class Lengths(Job):
        def map(self, key, value):
            yield len(key), len(value)

    class Steps(Pipeline):
        steps = (yielding([("a\nb", "c\n")]), Lengths)

    own_line = yielding([("a", "b")], each, line=lambda job, key, value: f"{key}\n{value}")
    for job, lines in [
        (Steps, ["3 2"]),
        (own_line, ["a", "b"]),
        (yielding([(None, "a\nb"), ("c\nd", None)]), ["a", "b", "c", "d"]),
    ]:
        assert list(run(job, "in.txt", out="out", force=True, **INLINE)) == lines


def test_job_that_expects_partition_columns_beside_its_list_is_refused():
    job = yielding([], records="parquet", parquet_columns=("n",), partition_columns=True)
    with pytest.raises(UsageError, match="list them in parquet_columns"):
        run(job, "in.txt", **INLINE)
