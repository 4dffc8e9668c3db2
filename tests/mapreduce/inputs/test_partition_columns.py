"""Folders named like `day=1` as columns of Parquet, CSV and JSON lines."""

from __future__ import annotations

import shutil
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from mapreduce.corpora import counts, write
from mapreduce.parquet_jobs import run_rows, save_table
from mapreduce.web_servers import serving
from support import import_or_skip

from engine.errors import UsageError
from engine.mapreduce import Job, run
from engine.mapreduce.outputs.output_reader import read_output

CITIES = ["Oslo", "São Paulo", "a/b=c", "100%", "%41", "a+b", "10:30", "", None]
ROWS = [{"n": str(n), "_day": "01", "city": city} for n, city in enumerate(CITIES)]


def save_dataset(form: str = "parquet") -> str:
    """Write `ROWS` in folders, as pyarrow does."""
    table = import_or_skip("pyarrow", "parquet").Table.from_pylist(ROWS)
    import_or_skip("pyarrow.dataset", "parquet").write_dataset(
        table, "in", format=form, partitioning=["_day", "city"], partitioning_flavor="hive"
    )
    return "in"


def with_partitions(*inputs, **attributes) -> list:
    return sorted(run_rows(*inputs, partition_columns=True, **attributes), key=lambda row: row["n"])


@pytest.mark.parametrize("form", ["parquet", "csv"])
def test_folders_are_columns_of_text_only_with_the_setting(form):
    assert with_partitions(save_dataset(form)) == ROWS
    assert with_partitions("in/*/city=O*") == with_partitions("in/_day=01/city=Oslo") == ROWS[:1]
    assert all(list(row) == ["n"] for row in run_rows("in"))


@pytest.mark.parametrize("kind", ["zip", "gztar"])
def test_folders_in_and_above_an_archive_are_columns(kind):
    archive = shutil.make_archive("year=2026/all", kind, save_dataset())
    assert with_partitions(archive) == [row | {"year": "2026"} for row in ROWS]
    archive = shutil.move(archive, ".")
    assert with_partitions(archive) == ROWS


def test_folders_of_a_url_are_columns(monkeypatch):
    import_or_skip("fsspec", "remote")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    handler = partial(SimpleHTTPRequestHandler, directory=save_dataset())
    with serving(ThreadingHTTPServer(("127.0.0.1", 0), handler)) as server:
        assert with_partitions(f"http://127.0.0.1:{server.server_port}/") == ROWS


def test_value_in_the_file_and_the_inner_folder_have_precedence():
    write("day=0/day=1/x=y.jsonl", '{"day": 5}\n{"day": null}\n{}\n[1]\n')
    rows = run_rows("day=0", write("plain.jsonl", "{}\n"), partition_columns=True)
    assert rows == [{"day": 5}, {"day": "1"}, {"day": "1"}, [1], {}]


def test_named_partition_column_needs_no_setting():
    save_table("in/day=1/city=Oslo/a.parquet", {"n": range(30_000)})
    assert run_rows("in", parquet_columns=["day"], split_bytes=1) == [{"day": "1"}] * 30_000
    assert list(run_rows("in", parquet_columns=["city", "n"])[0]) == ["city", "n"]
    write("in/city=Lima/b.csv", "n\n1\n2\n")
    write("in/city=Lima/c.jsonl", '{"n": 1}\n{"city": "Quito"}\n')
    assert counts("in", field="city") == {"Oslo": 30_000, "Lima": 3, "Quito": 1}


class SortedCities(Job):
    records, partition_columns, total_order = "jsonl", True, True

    def map(self, document, row):
        yield row["city"], 1

    def reduce(self, city, ones):
        yield city, sum(ones)


def test_workers_and_the_sample_of_a_total_order_get_the_columns():
    for city in "abcd":
        write(f"in/city={city}/0.jsonl", "{}\n" * 10)
    run(SortedCities, "in", out="out", reducers=2, workers=2, on="local")
    assert list(read_output("out")) == [f"{city} 10" for city in "abcd"]
    assert Path("out/mr-out-1").read_text() == "c 10\nd 10\n"


@pytest.mark.parametrize(
    ("attributes", "text"),
    [
        ({"partition_columns": True}, "is set, but no input is below a folder with a name like"),
        ({"partition_columns": True, "records": "lines"}, 'needs records = "parquet", "csv"'),
        ({"partition_columns": ["day"]}, r"must be True or False, not \['day'\]"),
    ],
)
def test_setting_without_effect_is_refused(attributes, text):
    with pytest.raises(UsageError, match=f"^Rows: partition_columns {text}"):
        run_rows(write("in/day=1.csv", "n\n1\n"), **attributes)
