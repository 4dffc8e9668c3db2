"""Folders named like `day=1` as columns of Parquet, CSV and JSON lines."""

from __future__ import annotations

import os
import shutil
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from mapreduce.corpora import counts, write
from mapreduce.input_jobs import leave_killed_job
from mapreduce.parquet_jobs import run_rows, save_table
from mapreduce.web_servers import serving
from support import import_or_skip

from engine.errors import EngineError
from engine.mapreduce import Job, client, run
from engine.mapreduce.inputs.input_files import InputFile
from engine.mapreduce.inputs.input_list import OPEN_PAGES, PAGE_FILES, InputList
from engine.mapreduce.inputs.partition_paths import partitions_of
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
    return sorted(run_rows(*inputs, **attributes), key=lambda row: row["n"])


@pytest.mark.parametrize("form", ["parquet", "csv"])
def test_folders_are_columns_of_text(form):
    assert with_partitions(save_dataset(form)) == ROWS
    assert with_partitions("in/*/city=O*") == with_partitions("in/_day=01/city=Oslo") == ROWS[:1]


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
    rows = run_rows("day=0", write("plain.jsonl", "{}\n"))
    assert rows == [{"day": 5}, {"day": "1"}, {"day": "1"}, [1], {}]


def test_only_named_columns_are_added_if_the_job_names_some():
    save_table("in/day=1/city=Oslo/a.parquet", {"n": range(30_000)})
    assert run_rows("in", parquet_columns=["day"], split_bytes=1) == [{"day": "1"}] * 30_000
    assert list(run_rows("in", parquet_columns=["city", "n"])[0]) == ["city", "n"]
    write("in/city=Lima/b.csv", "n\n1\n2\n")
    write("in/city=Lima/c.jsonl", '{"n": 1}\n{"city": "Quito"}\n')
    assert counts("in", field="city") == {"Oslo": 30_000, "Lima": 3, "Quito": 1}


class SortedCities(Job):
    records, total_order = "jsonl", True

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


class Copy(Job):
    records = "auto"

    def map(self, document, row):
        yield None, row


class CopyBatches(Job):
    records = "auto"

    def map_batch(self, document, batch):
        yield None, batch


def copied(job, *inputs, **arguments):
    return [row for _, row in run(job, *inputs, reducers=1, **arguments or {"on": "inline"})]


@pytest.mark.parametrize("form", ["parquet", "csv"])
def test_batches_get_the_columns(form):
    assert sorted(copied(CopyBatches, save_dataset(form)), key=lambda row: row["n"]) == ROWS


@pytest.mark.parametrize("name", ["a.parquet", "a.csv", "a.jsonl"])
def test_batches_keep_a_column_that_the_file_has(name):
    save_table("in/day=monday/n=7/a.parquet", {"day": [5]})
    write("in/day=monday/n=7/a.csv", "day\n5\n")
    write("in/day=monday/n=7/a.jsonl", '{"day": 5}\n')

    class Typed(CopyBatches):
        batch_columns = {"day": int, "n": int}  # noqa: RUF012

    assert copied(Typed, f"in/*/*/{name}") == [{"day": 5, "n": 7}]


def test_null_in_a_parquet_file_stays_null():
    assert run_rows(save_table("day=1/a.parquet", {"day": [1, None]})) == [
        {"day": 1},
        {"day": None},
    ]


@pytest.mark.parametrize("arguments", [{"on": "inline"}, {"workers": 2}])
@pytest.mark.parametrize("job", [Copy, CopyBatches])
def test_folders_of_the_working_directory_are_no_columns(job, arguments, monkeypatch):
    for rate in "12":
        save_table(f"rate={rate}/in/day=1/a.parquet", {"n": [1]})
    monkeypatch.chdir("rate=1")
    for name in ("in", Path("in").absolute()):
        assert copied(job, name, **arguments) == [{"n": 1, "day": "1"}]
    assert [row["rate"] for row in copied(job, "..", **arguments)] == ["1", "2"]


def test_resumed_job_keeps_its_columns_in_another_working_directory(monkeypatch):
    inputs, out = map(os.path.abspath, (write("rate=1/a.jsonl", '{"n": 1}\n'), "out"))
    request = client.Request(f"{__name__}:Copy", (inputs,), out, on="inline", output_format="jsonl")
    leave_killed_job(request)
    monkeypatch.chdir("rate=1")
    client.run(request._replace(resume=True))
    assert list(read_output(out)) == [{"n": 1, "rate": "1"}]


def test_secrets_of_a_url_are_no_columns():
    assert partitions_of("https://me:pass=word@host/day=1/a.csv?token=x/y") == {"day": "1"}


@pytest.mark.parametrize("link", [os.link, os.symlink])
def test_linked_file_gives_its_rows_once_in_each_partition(link):
    file = os.path.abspath(write("in/day=1/a.csv", "n,m\n1,2\n"))
    for name in ("day=1/b.csv", "day=2/a.csv", "day=2/b.csv", "day=3/a.csv", "latest/a.csv"):
        Path("in", name).parent.mkdir(exist_ok=True)
        link(file, f"in/{name}")
    rows = with_partitions("in", "in/day=2", records="csv")
    assert sorted(row["day"] for row in rows) == ["1", "2", "3"]


@pytest.mark.parametrize(
    ("link", "target", "name"),
    [
        (os.link, "in/day=1/a.csv", "in/day=2/a.csv"),
        (os.symlink, "../day=1/a.csv", "in/day=2/a.csv"),
        (os.symlink, "day=1", "in/day=3"),
    ],
)
def test_archive_that_links_two_partitions_is_refused(link, target, name):
    def rows():
        return with_partitions(shutil.make_archive("in", "tar", base_dir="in"), records="csv")

    write("in/day=1/a.csv", "n,m\n1,2\n")
    os.mkdir("in/day=2")
    os.symlink("day=1", "in/current")
    os.link("in/day=1/a.csv", "in/day=1/b.csv")
    assert rows() == [{"n": "1", "m": "2", "day": "1"}]
    link(target, name)
    with pytest.raises(EngineError, match=r"has one file in two partitions, as in/day=.*unpack"):
        rows()
    with pytest.raises(EngineError, match="has one file in two partitions"):
        run("wordcount", "in.tar")  # which begins with one pass


@pytest.mark.parametrize("is_archive", [False, True])
def test_linked_file_is_read_under_the_path_that_shows_its_partition(is_archive):
    for name, number in (("day=1/a.csv", 1), ("blobs/b.csv", 2), ("pool/c.csv", 3)):
        write(f"in/{name}", f"n,m\n{number},0\n")
    os.mkdir("in/day=2")
    os.symlink("day=1", "in/current")
    os.symlink("day=1/a.csv", "in/a.csv")
    os.symlink("../blobs/b.csv", "in/day=2/b.csv")
    os.symlink("pool", "in/day=3")
    given = shutil.make_archive("in", "tar", base_dir="in") if is_archive else "in"
    assert [row["day"] for row in with_partitions(given, records="csv")] == ["1", "2", "3"]


def test_path_of_a_file_in_a_compressed_page_can_be_replaced():
    inputs, count = InputList(), PAGE_FILES * (OPEN_PAGES + 1) + 1
    inputs.extend(InputFile(str(number), (1, 0, number)) for number in range(count))
    inputs.rename(count - 2, "day=1/a")
    assert [entry.path for entry in inputs][-3:] == [str(count - 3), "day=1/a", str(count - 1)]
