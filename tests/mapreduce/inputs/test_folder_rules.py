"""Folders that are more than a list of files: tables, and the unfinished output of a job."""

import shutil
from pathlib import Path

import pytest
from mapreduce.corpora import write
from mapreduce.input_jobs import leave_killed_job, records, request

from engine.errors import NotFoundError, UsageError
from engine.mapreduce import library
from engine.mapreduce.client import run
from engine.mapreduce.inputs.folder_rules import FolderRules
from engine.mapreduce.inputs.input_files import Selection
from engine.mapreduce.inputs.listing import find_inputs

UUID = "0b5c1d2e-3f40-4a6b-8c7d-9e0f1a2b3c4d"
HUDI_FILE = f"{UUID}-0_0-21-34_20260105103000123.parquet"
TABLES = {
    "Delta": ("day=1/a.parquet", "day=1/b.parquet", f"_delta_log/{0:020}.json"),
    "Hudi": (f"2026/01/{HUDI_FILE}", f"2026/01/b{HUDI_FILE}", ".hoodie/hoodie.properties"),
    "Iceberg": (
        "data/day=1/a.parquet",
        "data/day=1/b.parquet",
        f"metadata/00009-{UUID}.metadata.json",
        f"metadata/00010-{UUID}.metadata.json",
        f"metadata/{UUID}-m0.avro",
    ),
}
"""Two data files, and the metadata."""


def make(folder, *names):
    for name in names:
        write(f"{folder}/{name}", f"{Path(name).name}\n")


def found(*inputs):
    return [Path(entry.path).name for entry in find_inputs(inputs)]


@pytest.mark.parametrize("kind", TABLES)
def test_table_is_refused_however_it_is_named(kind):
    make("lake/t", *TABLES[kind])
    make("lake", "a.txt")
    first, second = (f"lake/t/{name}" for name in TABLES[kind][:2])
    partition = str(Path(first).parent)
    Path("latest").symlink_to(partition)
    patterns = ("lake/*", "lake/t/*", "lake/**/*.parquet", f"{partition}/?*.parquet")
    for inputs in ("lake/t", "lake/t/", "lake", partition, "latest", *patterns, (first, second)):
        with pytest.raises(UsageError, match=f"/lake/t is an? {kind} table.* export .*/lake/t"):
            find_inputs([inputs] if isinstance(inputs, str) else inputs)


@pytest.mark.parametrize("kind", TABLES)
def test_one_named_file_of_a_table_is_read(kind):
    make("t", *TABLES[kind])
    inputs = find_inputs([f"t/{TABLES[kind][0]}"])
    assert (len(inputs), inputs.warnings()) == (1, [])


def test_advice_for_iceberg_names_the_last_version():
    make("t", *TABLES["Iceberg"])
    with pytest.raises(UsageError, match=f"scan_iceberg.*/t/metadata/00010-{UUID}.metadata.json"):
        find_inputs(["t"])


@pytest.mark.parametrize("form", ["gztar", "zip"])
@pytest.mark.parametrize("kind", TABLES)
def test_table_in_an_archive_is_refused(kind, form):
    make("lake/t", *TABLES[kind][1:])
    archive = shutil.make_archive("lake", form, "lake")
    with pytest.raises(UsageError, match=f'{archive}/t is an? {kind} table.* unpack it .*"./t'):
        records(archive, records="lines")


def test_names_that_only_resemble_a_table_are_read():
    make("in", "metadata/a.pdf.metadata.json", "data/a.parquet", "delta_log/b.txt")
    make("in/.trash", *TABLES["Delta"])
    names = ["a.parquet", "a.pdf.metadata.json", "b.txt"]
    assert sorted(records("in", records="lines")) == names
    assert sorted(records(shutil.make_archive("in", "tar", "in"), records="lines")) == names
    make("in/.trash", "notes/c.txt")
    assert found("in/.trash/notes") == found("in/.trash/*/*.txt") == ["c.txt"]


def test_hudi_table_is_found_if_an_index_page_hides_its_metadata():
    pages = {"https://host/t/.hoodie": ["hoodie.properties"]}
    rules = FolderRules(lambda folder: pages.get(folder, []))
    rules.check_folder("https://host/t/", ["2026"])
    with pytest.raises(UsageError, match="https://host/t is a Hudi table"):
        rules.check_folder("https://host/t/2026/", [HUDI_FILE])


def test_partitions_cost_no_further_listings():
    listed = []
    rules = FolderRules(lambda folder: listed.append(folder) or [])
    for day in range(100):
        rules.check_folder(f"s3://bucket/t/day={day}", ["a.parquet"])
    assert {folder.rpartition("/")[0] for folder in listed} == {"s3://bucket/t", "s3://bucket"}
    assert len(listed) == 6


@pytest.mark.parametrize("name", ["in", "in/*", "in/*/*.txt", "in.tar", "in.zip"])
def test_unfinished_output_of_spark_is_refused_unless_its_work_is_excluded(name):
    def read(**arguments):
        for form in ("tar", "zip"):
            shutil.make_archive("in", form, "in")
        return dict(library.run("wordcount", name, **arguments))

    make("in/t", "part.txt", "_temporary/0/draft.txt")
    with pytest.raises(UsageError, match=r"/t has _temporary and no _SUCCESS.*--exclude _temp"):
        read()
    assert read(exclude="_temporary") == read(exclude="_*") == {"part": 1, "txt": 1}
    make("in/t", "_SUCCESS")
    assert read() == {"part": 1, "txt": 1}


def test_unfinished_upload_is_refused():
    make("runs/1", "mr-out-0", "_uploading.json")
    archives = [shutil.make_archive("runs", form, "runs") for form in ("tar", "zip")]
    for name in ("runs/1", "runs", "runs/*/mr-*", "runs/1/mr-out-0", *archives):
        with pytest.raises(UsageError, match="/1 is an unfinished upload"):
            records(name)


def test_output_of_a_killed_job_is_refused_until_it_is_published():
    make("in", "a.txt")
    leave_killed_job(request("in")._replace(out="out"))
    with pytest.raises(NotFoundError, match="/out is the output of a job that has not finished"):
        find_inputs(["out"])
    make("out", "mr-out-0")
    for name in ("out", ".", "out/mr-out-*", "out/mr-out-0"):
        with pytest.raises(UsageError, match="/out is the output of a job that has not finished"):
            find_inputs([name])
    run(request("in", resume=True))
    make("out", ".job/journal")  # as while --force prepares the next output
    assert len(find_inputs(["out"])) == 1


def test_unfinished_output_is_skipped_among_files_and_refused_among_outputs():
    make("in", "a.txt", "other/.job/journal")
    assert not run(request("in")._replace(out="runs/1")).warnings
    assert not run(request("runs")._replace(out="runs/2")).warnings
    make("runs/3", ".job/journal")
    with pytest.raises(UsageError, match=r"/3 is the output of a job that has not.*--exclude"):
        run(request("runs"))
    assert len(find_inputs(["runs"], Selection(exclude=("3",)))) == 2
