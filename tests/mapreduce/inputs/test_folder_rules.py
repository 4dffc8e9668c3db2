"""Folders that are more than a list of files: tables, and the unfinished output of a job."""

import shutil
from pathlib import Path

import pytest
from mapreduce.corpora import write
from mapreduce.input_jobs import leave_killed_job, records, request

from engine.errors import NotFoundError, UsageError
from engine.mapreduce.client import run
from engine.mapreduce.inputs.folder_rules import FolderRules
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
def test_one_named_file_of_a_table_is_read_with_a_warning(kind):
    make("t", *TABLES[kind])
    inputs = find_inputs([f"t/{TABLES[kind][0]}"])
    (warning,) = inputs.warnings()
    assert len(inputs) == 1
    assert f"{kind} table" in warning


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
    assert rules.check_folder("https://host/t/", ["2026"]) == ["2026"]
    with pytest.raises(UsageError, match="https://host/t is a Hudi table"):
        rules.check_folder("https://host/t/2026/", [HUDI_FILE])


def test_partitions_cost_no_further_listings():
    listed = []
    rules = FolderRules(lambda folder: listed.append(folder) or [])
    for day in range(100):
        rules.check_folder(f"s3://bucket/t/day={day}", ["a.parquet"])
    assert {folder.rpartition("/")[0] for folder in listed} == {"s3://bucket/t", "s3://bucket"}
    assert len(listed) == 6


def test_partition_that_begins_with_an_underscore_is_not_hidden():
    make("in", "_day=1/a.txt", "_day=1/_SUCCESS", "_temporary/b.txt", ".day=1/c.txt")
    make("in", "_day=1_$folder$", "day=2_$folder$")
    assert found("in") == found("in/*") == found("in/**/*.txt") == ["a.txt"]
    assert records(shutil.make_archive("in", "tar", "in")) == ["a.txt"]


def test_unfinished_output_of_spark_is_named():
    make("in", "part-0.txt", "_temporary/0/part-1.txt")
    (warning,) = find_inputs(["in"]).warnings()
    assert "/in has _temporary and no _SUCCESS" in warning
    make("in", "_SUCCESS")
    assert not find_inputs(["in"]).warnings()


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


def test_unfinished_output_among_other_files_is_named_unless_it_is_the_jobs_own():
    make(".", "a.txt")
    assert not run(request(".")).warnings
    shutil.rmtree("out")
    make("other", ".job/journal")
    (warning,) = run(request(".")).warnings
    assert "/other was left out" in warning
