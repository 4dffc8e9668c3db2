"""Jobs with `map_batch`: their batches in each format, the columns they yield, their errors."""

import gzip
import sys
from datetime import date
from pathlib import Path

import pytest
from code_rules import ROOT
from documented_examples import run_page
from mapreduce.orders import JOBS, files_of, write_orders
from support import engine, import_or_skip
from support import run as run_command

from engine.errors import JobFailed, UsageError
from engine.mapreduce import Job, Sum, run

pa = import_or_skip("pyarrow", "parquet")
parquet = import_or_skip("pyarrow.parquet", "parquet")


class Rows(Job):
    records = "auto"

    def map_batch(self, document, batch):
        yield None, batch


def rows(name, data, columns=(), job=Rows, **arguments):
    Path(name).write_bytes(data)
    job = type("Some", (job,), {"batch_columns": dict(columns), "__module__": __name__})
    return [row for _, row in run(job, name, on="inline", reducers=1, **arguments)]


@pytest.mark.parametrize(
    "data",
    [
        b"zip,n\n007,1\nNA,\n",
        b'\xef\xbb\xbfzip;n\r\n"007";1\r\n;\r\nNA;\r\n\r\n',
        b"zip,n\n007,1\nzip,n\nNA,\n",
        b"# a comment\nzip,n,,\n007,1,,\nNA,,,",
        b"zip, n\n007, 1\nNA, ",
        "zip\tn\n007\t1\nNA\t\n".encode("utf-16"),
        gzip.compress(b"zip,n\n007,1\nNA,\n", mtime=0),  # or workers collect different test IDs
    ],
)
def test_csv_as_people_save_it_has_the_rows_of_map(data):
    assert rows("a.csv", data) == [{"zip": "007", "n": "1"}, {"zip": "NA", "n": ""}]
    wanted = [{"n": 1, "zip": "007"}, {"n": None, "zip": "NA"}]
    assert rows("a.csv", data, {"n": int, "zip": str}) == wanted


def test_json_lines_have_the_declared_columns():
    columns = {"day": date, "n": float, "tags": pa.list_(pa.string())}
    first = b'{"day": "2026-03-01", "n": 1, "other": [1]}\n'
    wanted = [
        {"day": date(2026, 3, 1), "n": 1.0, "tags": None},
        {"day": None, "n": None, "tags": ["a"]},
    ]
    for between in (b"", b"\n  "):
        assert rows("a.jsonl", first + between + b'{"tags": ["a"]}', columns) == wanted
    with pytest.raises(UsageError, match="have no columns; name them in the job"):
        rows("a.jsonl", first)


def test_lines_partitions_and_empty_files():
    assert rows("a.txt", b"one\r\ntwo") == [{"line": "one"}, {"line": "two"}]
    assert rows("a.csv", b"") == rows("a.csv", b"a,b\n") == rows("a.jsonl", b"\n", {"a": int}) == []
    parquet.write_to_dataset(pa.table({"n": [1, 2], "m": [0, 0], "day": [3, 4]}), "days", ["day"])
    attributes = {"batch_columns": {"day": int, "n": float}}
    job = type("Days", (Rows,), attributes | {"__module__": __name__})
    found = [row for _, row in run(job, "days", on="inline")]
    assert repr(found) == repr([{"day": 3, "n": 1.0}, {"day": 4, "n": 2.0}])


@pytest.mark.parametrize(
    ("name", "data", "sentence"),
    [
        ("a.csv", b"n,m\n1,a\nN/A,b\n3,c\n", r"a.csv \(line 3: .* has 'n' as int64, not 'N/A'"),
        ("a.csv", b"n,m\n1,a\n2\n3,c\n", r"line 3: .* it has 1 field"),
        ("a.jsonl", b'{"n": 1}\n{"n": "2"}\n{"n": 3}\n', r"line 2: .* 'n' as int64, not '2'"),
        ("a.jsonl", b'{"n": 1}\n[2]\n{"n": 3}\n', r"line 2: .* not a JSON object"),
        ("a.jsonl", b'{"n": 1}\n{"n": 2} 2\n{"n": 3}\n', r"line 2: .* not one JSON value"),
    ],
)
def test_unreadable_record_is_named_or_skipped(name, data, sentence):
    with pytest.raises(JobFailed, match=sentence):
        rows(name, data, {"n": int})
    assert rows(name, data, {"n": int}, skip_bad=1) == [{"n": 1}, {"n": 3}]


@pytest.mark.parametrize(
    ("columns", "sentence"),
    [({"N": int}, "has 'N', but the columns of .*a.csv are 'n'"), ({"n": list}, "one of str, ")],
)
def test_wrong_batch_columns_are_refused(columns, sentence):
    with pytest.raises(UsageError, match=sentence):
        rows("a.csv", b"n\n1\n", columns)


def test_field_that_no_json_line_has_is_refused():
    data, columns = b'{"N": "n"}\n{"m": null}\n', {"m": int, "n": int}
    with pytest.raises(JobFailed, match="No JSON record has the field 'n'"):
        rows("a.jsonl", data, columns)
    assert rows("a.jsonl", data, columns, skip_unreadable=True) == [{"m": None, "n": None}] * 2
    assert rows("a.jsonl", data, {"m": int}) == [{"m": None}] * 2


def test_wrong_type_is_refused_before_workers_get_it():
    Path("a.csv").write_text("n\n1\n")
    with pytest.raises(UsageError, match="such as decimal128"):
        run(type("Some", (Rows,), {"batch_columns": {"n": complex}}), "a.csv", workers=2)


class Picky(Rows):
    def map_batch(self, document, batch):
        self.increment("rows", len(batch))
        yield None, batch["n"]
        assert 5 not in batch["n"].to_pylist()


def test_error_names_the_file_and_the_rows_and_skipping_finds_the_record():
    data = b"n\n" + b"".join(b"%d\n" % number for number in range(9))
    sentence = r"in map_batch, for the batch from line 2 to line 10 of \S+/a.csv: AssertionError"
    with pytest.raises(JobFailed, match=sentence):
        rows("a.csv", data, {"n": int}, Picky)
    assert rows("a.csv", data, {"n": int}, Picky, skip_bad=1) == [0, 1, 2, 3, 4, 6, 7, 8]
    parquet.write_table(pa.table({"n": range(9)}), "a.parquet")
    with pytest.raises(JobFailed, match=r"from row 1 to row 9 of \S+/a.parquet"):
        run(Picky, "a.parquet", on="inline")
    result = run(Picky, "a.parquet", on="inline", skip_bad=1)
    assert (result.counters, result.summary.words) == ({"rows": 8}, 9)
    assert "a.parquet: record at row 6: map_batch: AssertionError" in result.summary.samples[0]


def pairs_of(columns):
    class Yields(Job):
        def map_batch(self, document, batch):
            yield columns

    Path("in.txt").write_text("a\n")
    return list(run(Yields, "in.txt", on="inline", reducers=1))


def test_columns_of_all_libraries():
    numpy, pandas = (import_or_skip(name, "test-extras") for name in ("numpy", "pandas"))
    for keys, values in [
        (["a", "é"], numpy.array([1, 2])),
        (pa.array(["x", "a", "é"])[1:], pa.array([0, 1, 2], pa.int32())[1:]),
        (pa.chunked_array([["a"], [], ["é"]], pa.large_string()), pa.array([1, 2], pa.uint8())),
        (pa.array(["a", "é"]).dictionary_encode(), pandas.Series([1, 2])),
    ]:
        assert repr(pairs_of((keys, values))) == repr([("a", 1), ("é", 2)])
    table = pa.table({"a": ["x", None], "b": [0.5, None]})
    assert pairs_of((table, 1)) == pairs_of(((table["a"], table["b"]), 1))
    assert pairs_of((table, 1)) == [(("x", 0.5), 1), ((None, None), 1)]
    assert pairs_of(("k", {"n": [1, 2], "c": "same"}))[1] == ("k", {"n": 2, "c": "same"})
    assert pairs_of((None, pandas.DataFrame({"n": [1]}))) == [(None, {"n": 1})]
    assert pairs_of(("total", 3)) == [("total", 3)]
    for wrong, sentence in [
        (([1], [1, 2]), "columns of 1 and 2 items"),
        (table, "not two columns"),
    ]:
        with pytest.raises(JobFailed, match=sentence):
            pairs_of(wrong)


def test_total_order_samples_batches():
    class Sorted(Job):
        records, total_order, batch_columns = "csv", True, {"id": int}
        reduce = Sum()

        def map_batch(self, document, batch):
            yield batch["id"], 1

    write_orders(Path())
    assert list(run(Sorted, "orders.csv", out="out", on="inline", reducers=3)) == [
        f"{number} 1" for number in range(12_000)
    ]
    assert min(map(len, files_of("out").values())) > 100


@pytest.mark.parametrize("name", ["orders.csv", "orders.parquet"])
def test_batches_do_not_depend_on_the_workers(name):
    orders = write_orders(Path(), 60_000)
    table = pa.table(list(zip(*orders, strict=True)), ["id", "city", "amount"])
    parquet.write_table(table, "orders.parquet", row_group_size=25_000)
    for out, *flags in (("a", "--on", "inline"), ("b", "--workers", "3")):
        assert engine("mr", "run", f"{JOBS}:BatchTotals", name, "--out", out, *flags).code == 0
    assert files_of("a") == files_of("b")


WITH_POLARS = """
import polars as pl
from engine.mapreduce import Job, Sum, run

class Totals(Job):
    records, batch_columns, reduce = "csv", {"city": str, "id": int}, Sum()

    def map_batch(self, document, batch):
        sums = pl.from_arrow(batch).group_by("city").agg(pl.col("id").sum())
        yield sums["city"], sums["id"]

wanted = dict(pl.read_csv("orders.csv").group_by("city").agg(pl.col("id").sum()).rows())
assert dict(run(Totals, "orders.csv")) == wanted
"""


@pytest.mark.parametrize("words", [["program.py"], ["-c", WITH_POLARS]], ids=["file", "no file"])
def test_program_that_has_used_polars_can_run_a_job_with_it(words):
    """The threads of Polars do not exist in a forked worker, which would wait for them forever."""
    import_or_skip("polars", "test-extras")
    write_orders(Path())
    Path("program.py").write_text(WITH_POLARS)
    ran = run_command([sys.executable, *words])
    assert ran.code == 0, ran.err


def test_examples_of_the_manual(capsys):
    run_page(ROOT / "docs/jobs/batches.md", capsys)
