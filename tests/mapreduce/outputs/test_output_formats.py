"""Formats and compressions of the output, compared with what independent readers make of them."""

from __future__ import annotations

import csv
import json
import math
import os
import sys
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from importlib import import_module
from pathlib import Path
from uuid import UUID

import pytest
from mapreduce.corpora import PythonCount
from mapreduce.output_jobs import (
    Span,
    TwoSteps,
    contents,
    emitting,
    killed_at,
    run,
    written,
)
from support import import_or_skip

from engine.errors import JobFailed, NotFoundError, RefusedError, UsageError
from engine.mapreduce import Job
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.outputs import output_rows, parquet_output
from engine.mapreduce.outputs.output_committer import OutputDirectory, read_manifest
from engine.mapreduce.outputs.output_formats import (
    COMPRESSIONS,
    FORMATS,
    OutputFormat,
    measure_file,
)
from engine.mapreduce.outputs.output_reader import read_output
from engine.mapreduce.top_k import top_k

TEXT = "the whale and the sea\nthe café and a whale\n"
COUNTS = Counter(TEXT.split())


@dataclass(frozen=True)
class Point:
    x: int
    y: float


@pytest.fixture(autouse=True)
def folder():
    Path("in.txt").write_text(TEXT)


@pytest.fixture
def parquet():
    return import_or_skip("pyarrow.parquet", "parquet")


def as_counts(records):
    cells = [r.split() if isinstance(r, str) else r.values() if isinstance(r, dict) else r
             for r in records]  # fmt: skip
    return sorted((word, int(count)) for word, count in cells)


# --- all formats ---------------------------------------------------------------------------------


@pytest.mark.parametrize("form", FORMATS)
def test_native_python_and_pipeline_write_the_same_files(form):
    for job, out in (("wordcount", "native"), (PythonCount, "python"), (TwoSteps, "steps")):
        run(job, form, out, reducers=12)
        assert as_counts(read_output(out)) == sorted(COUNTS.items())
        assert top_k(out, 2) == [("the", 3), ("and", 2)]
        assert contents(out) == contents("native")
        manifest = "_manifest.json" if form == "parquet" else "manifest.json"
        assert set(os.listdir(out)) - set(contents(out)) == {manifest}
        for entry in read_manifest(out)["files"]:
            assert measure_file(f"{out}/{entry['name']}") == (
                entry["bytes"],
                int(entry["crc32c"], 16),
            )


@pytest.mark.parametrize("compression", COMPRESSIONS)
@pytest.mark.parametrize("form", ["text", "csv"])
def test_compressed_files_hold_the_plain_ones(form, compression):
    suffix, module = COMPRESSIONS[compression]
    run("wordcount", form, "plain", reducers=12)
    run("wordcount", form, reducers=12, compress=compression)
    assert all(contents("out").values()), "an empty file is not a valid compressed one"
    decompress = import_module(module).decompress
    found = {name.removesuffix(suffix): decompress(data) for name, data in contents("out").items()}
    assert found == contents("plain")
    assert list(read_output("out")) == list(read_output("plain"))
    assert top_k("out", 3) == top_k("plain", 3)


def test_gzip_header_has_no_time_or_name():
    run("wordcount", "jsonl", compress="gzip")
    assert Path("out/mr-out-0.jsonl.gz").read_bytes()[:8] == b"\x1f\x8b\x08" + bytes(5)


@pytest.mark.parametrize("form", ["csv", "parquet"])
def test_workers_write_the_same_files(form):
    run("index", form, "inline", compress="gzip", reducers=12)
    run("index", form, "local", compress="gzip", reducers=12, on="local", workers=2)
    assert contents("inline") == contents("local")


def test_line_is_only_for_text():
    run("grep", "jsonl", options=(("pattern", "sea"),))
    assert list(read_output("out")) == [{"key": "in.txt", "value": "the whale and the sea"}]


@pytest.mark.parametrize(
    ("form", "fields", "text"),
    [
        ("xml", {}, "--format xml: give one of text, csv"),
        ("csv", {"compress": "zip"}, "--compress zip: give one of gzip"),
        ("parquet", {"compress": "xz"}, "Parquet has gzip and zstd only"),
    ],
)
@pytest.mark.parametrize("job", ["wordcount", TwoSteps])
def test_unknown_names_are_refused_before_the_job_runs(job, form, fields, text, monkeypatch):
    monkeypatch.setattr(OutputDirectory, "publish", lambda *_: pytest.fail("a step has run"))
    with pytest.raises(UsageError, match=text):
        run(job, form, **fields)
    assert not os.path.exists("out")


def test_missing_extras_are_named(monkeypatch):
    for module in ("pyarrow", COMPRESSIONS["zstd"][1]):
        monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(UsageError, match=r"Parquet needs pyarrow; install it with: .*pyarrow>="):
        OutputFormat("parquet").check(WordCount)
    with pytest.raises(UsageError, match=r"--compress zstd needs .*zstd; "):
        OutputFormat("text", "zstd").check(WordCount)


@pytest.mark.parametrize("columns", ["word", ("a", "a"), (1, 2), {"a": complex}, {"a": list}])
def test_invalid_columns_are_refused(columns):
    with pytest.raises(UsageError, match=r"Emit: .*output_columns"):
        run(emitting([], columns), "parquet")


@pytest.mark.parametrize("form", ["csv", "jsonl", "parquet"])
def test_pair_that_does_not_fit_is_named_or_skipped(form):
    pairs = [("a", (1, 2)), ("b", (1, 2, 3)), ("c", (1, object())), ("d", (3, 4))]
    with pytest.raises(JobFailed, match=r"key '000001'.* do not fit output_columns \(k, x, y\)"):
        written(pairs, form, ("k", "x", "y"), reducers=1)
    rows = written(pairs, form, ("k", "x", "y"), skip_bad=2)
    assert [row["k"] for row in rows] == ["a", "d"]


@pytest.mark.parametrize("form", ["csv", "parquet"])
def test_failed_conversion_leaves_only_the_plain_file(form, monkeypatch):
    monkeypatch.setattr(output_rows, "COLUMNS_MAX", 2)
    job, encode = Job(), OutputFormat(form).row_function(Job())
    Path("part").write_bytes(encode("a", {"x": 1, "y": 2}) + b"\n")
    with pytest.raises(JobFailed, match=r"at least 3 columns, .* the limit is 2;"):
        OutputFormat(form, "gzip").convert(job, "part")
    assert sorted(os.listdir()) == ["in.txt", "part"]


def test_resume_of_a_finished_job_compares_the_format():
    run("wordcount", "csv", compress="gzip")
    assert run("wordcount", "csv", compress="gzip", resume=True).notes == {"complete": True}
    for form, compression in (("csv", ""), ("jsonl", "gzip"), ("", "")):
        with pytest.raises(RefusedError, match="other --format or --compress"):
            run("wordcount", form, compress=compression, resume=True)


def test_incomplete_output_is_not_read():
    run("wordcount", "csv")
    os.unlink("out/mr-out-2.csv")
    with pytest.raises(NotFoundError, match=r"mr-out-2\.csv is in the manifest"):
        list(read_output("out"))
    with pytest.raises(NotFoundError, match="no complete output"):
        list(read_output("."))


def test_top_refuses_values_that_are_not_integers():
    written([("a", 1.5)], "jsonl")
    with pytest.raises(JobFailed, match=r"mr-out-0\.jsonl: record 1 ends in 1\.5"):
        top_k("out", 1)


# --- replacing an output of another format -------------------------------------------------------


@pytest.mark.parametrize("point", ["synced", "renamed", "placed", "complete"])
@pytest.mark.parametrize("then", ["resume", "force"])
def test_killed_replacement_leaves_no_stale_file_and_keeps_others(point, then):
    run("wordcount", "jsonl", reducers=14)
    own = {"mr-out-0.jsonl.gz": b"a copy", "mr-out-20.csv": b"another one"}
    for name, data in own.items():
        Path("out", name).write_bytes(data)
    job = emitting([("a", {"x": 1}), ("b", {"y": 2})])
    with killed_at(f"publish {point}"):
        run("wordcount" if then == "resume" else job, "parquet", force=True, reducers=12)
    form = "parquet" if then == "resume" else "text"
    run("wordcount", form, reducers=12, **{then: True})
    run("wordcount", form, "expected", reducers=12)
    assert contents("out") == contents("expected") | own
    assert set(os.listdir("out")) == {*os.listdir("expected"), *own}


# --- columns and values --------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pair", "columns", "row"),
    [
        (("k", (1, 2)), (), {"key": "k", "value": [1, 2]}),
        (("k", {"b": 1, "a": 2}), (), {"key": "k", "b": 1, "a": 2}),
        (("k", Point(1, 2.5)), (), {"key": "k", "x": 1, "y": 2.5}),
        (("k", Span(1, 2)), (), {"key": "k", "low": 1, "high": 2}),
        (("k", {1: 2}), (), {"key": "k", "value": {"1": 2}}),
        ((None, {"a": 1}), (), {"a": 1}),
        (("k", (1, 2)), "ab", {"a": "k", "b": [1, 2]}),
        (("k", (1, 2)), "abc", {"a": "k", "b": 1, "c": 2}),
        (((1, 2), "v"), "abc", {"a": 1, "b": 2, "c": "v"}),
        (((1, 2), (3, 4)), "abcd", {"a": 1, "b": 2, "c": 3, "d": 4}),
        ((None, (1, 2)), "ab", {"a": 1, "b": 2}),
        ((None, 1), "ab", {"a": None, "b": 1}),
        (("k", None), "a", {"a": "k"}),
        (("k", {"c": 1}), "abc", {"a": "k", "b": None, "c": 1}),
        (((1, 2), {"c": 3}), "abc", {"a": 1, "b": 2, "c": 3}),
        (("k", {"b": 2, "a": 1}), "ab", {"a": 1, "b": 2}),
        (("k", {"z": 1}), "ab", {"a": "k", "b": {"z": 1}}),
        (("k", {"b": 1}), {"a": str, "b": dict}, {"a": "k", "b": {"b": 1}}),
    ],
)
def test_columns_of_a_pair(pair, columns, row):
    job = emitting([], columns if isinstance(columns, dict) else tuple(columns))()
    found = json.loads(OutputFormat("jsonl").row_function(job)(*pair))
    assert list(found.items()) == list(row.items())


VALUES = [
    (None, "null"),
    (True, "true"),
    (1 << 70, "1180591620717411303424"),
    ([math.nan, math.inf, -math.inf, 0.1], '["NaN","Infinity","-Infinity",0.1]'),
    ("é\n", '"é\\n"'),
    ("\udc80", '"\\udc80"'),
    (b"\0\xff", '"AP8="'),
    (Decimal("1.50"), '"1.50"'),
    (UUID(int=1), '"00000000-0000-0000-0000-000000000001"'),
    ([date(2024, 2, 29), time(1, 2)], '["2024-02-29","01:02:00"]'),
    (datetime(2024, 1, 2, 3, tzinfo=UTC), '"2024-01-02T03:00:00+00:00"'),
    (timedelta(minutes=1, milliseconds=500), "60.5"),
    ({10, 9, 2.5}, "[2.5,9,10]"),
    (frozenset({"b", 1, None, ("a",)}), '["b",1,["a"],null]'),
    ([Point(1, 2.0), {(1, 2): 3}], '[{"x":1,"y":2.0},{"[1,2]":3}]'),
]


@pytest.mark.parametrize(("value", "text"), VALUES, ids=range(len(VALUES)))
def test_json_form_of_a_value(value, text):
    assert output_rows.json_bytes(value).decode() == text


@pytest.mark.parametrize("pair", [("k", {"key": "other"}), ("k", [{1: "a", "1": "b"}])])
def test_no_field_is_overwritten(pair):
    with pytest.raises(ValueError, match=r"not its key|the same text"):
        OutputFormat("jsonl").row_function(Job())(*pair)


def test_csv_is_read_back_by_the_csv_module():
    texts = ["a,b", 'say "x"', "two\nlines", "cr\rhere", "", " é ", "\x1c\u2028", "x" * 200_000]
    expected = [{"text": text} for text in texts]
    assert written([(text, None) for text in texts], "csv", ("text",), reducers=1) == expected
    with open("out/mr-out-0.csv", newline="", encoding="utf-8") as file:
        rows = csv.DictReader(file)
        assert [next(rows) for _ in texts[:-1]] == expected[:-1]


def test_all_csv_files_have_one_header():
    written([("a", {"x": 1}), ("b", {"y": "2,3"})], "csv")
    assert contents("out") == {
        "mr-out-0.csv": b"key,x,y\na,1,\n",
        "mr-out-1.csv": b'key,x,y\nb,,"2,3"\n',
        "mr-out-2.csv": b"key,x,y\n",
    }


# --- Parquet -------------------------------------------------------------------------------------

type Counts = list[int]
TYPED = {
    "flag": (bool, True),
    "count": (int | None, -(1 << 63)),
    "share": (float, 0.5),
    "text": (str, "é"),
    "data": (bytes, b"\n\xc1"),
    "price": (Decimal, Decimal("1.50")),
    "day": (date, date(2024, 2, 29)),
    "local": (datetime, datetime(2024, 1, 2, 3, 4, 5, 6)),
    "instant": (datetime, datetime(2024, 1, 2, tzinfo=UTC)),
    "clock": (time, time(1, 2)),
    "lasted": (timedelta, timedelta(days=1, microseconds=1)),
    "nested": (list[Counts], [[1], [], None]),
}


@pytest.mark.parametrize("declared", [False, True])
def test_parquet_keeps_types_and_empty_files_have_them_too(parquet, declared):
    row = {name: value for name, (_, value) in TYPED.items()}
    columns = {name: cls for name, (cls, _) in TYPED.items()} if declared else ()
    nulls = dict.fromkeys(row)
    assert written([(None, nulls), (None, row)], "parquet", columns) == [nulls, row]
    assert len({parquet.read_schema(f"out/{name}") for name in contents("out")}) == 1
    assert parquet.read_table("out").to_pylist() == [nulls, row]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([1, 2.5], [1.0, 2.5]),
        ([1, 1 << 63], [Decimal(1), Decimal(1 << 63)]),
        ([1, 1 << 80], ["1", str(1 << 80)]),
        ([Decimal("1E-30"), Decimal("NaN")], ["1E-30", "NaN"]),
        ([Decimal("0E-30"), Decimal("1E+19")], [0, 10**19]),
        ([1, "a"], ["1", "a"]),
        ([True, 1], ["true", "1"]),
        ([[], {2, 1}], [[], [1, 2]]),
        ([[UUID(int=0)], [Point(1, 2)]], [[str(UUID(int=0))], ['{"x":1,"y":2}']]),
    ],
)
@pytest.mark.parametrize("reducers", [1, 3])
def test_parquet_column_is_widened_in_a_file_and_across_files(parquet, values, expected, reducers):
    written([("k", value) for value in values], "parquet", reducers=reducers)
    found = parquet.read_table("out")["value"].to_pylist()
    assert found == expected
    assert isinstance(found[0], type(expected[0]) | Decimal)


def test_parquet_refuses_a_value_of_another_type(parquet):
    with pytest.raises(JobFailed, match=r"key '000001': 2\.5 does not fit the column 'n'"):
        written([("a", 1), ("b", 2.5)], "parquet", {"k": str, "n": int})


def test_pandas_reads_the_folder_even_without_rows(parquet):
    pandas = import_or_skip("pandas", "spark")
    run("wordcount", "parquet", reducers=12, compress="zstd")
    assert dict(pandas.read_parquet("out").values.tolist()) == COUNTS
    written([], "parquet", {"k": str, "n": int})
    assert pandas.read_parquet("out").dtypes.to_dict() == {"k": "object", "n": "int64"}


def test_parquet_is_written_in_row_groups(parquet, monkeypatch):
    monkeypatch.setattr(output_rows, "BATCH_BYTES", 1000)
    monkeypatch.setattr(parquet_output, "ROW_GROUP_BYTES", 4000)
    rows = written([(n, "x" * 100) for n in range(400)], "parquet", reducers=1, compress="gzip")
    assert [row["key"] for row in rows] == list(range(400))
    metadata = parquet.read_metadata("out/mr-out-0.parquet")
    assert metadata.num_row_groups >= 8
    assert metadata.row_group(0).column(0).compression == "GZIP"
