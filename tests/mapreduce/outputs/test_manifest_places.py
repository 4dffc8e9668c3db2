"""`--manifest`: everything that relies on the manifest finds it in each of its places."""

import errno
import os
import shutil
from pathlib import Path

import pytest
from mapreduce.output_jobs import TwoSteps, contents, emitting, killed_at, run
from support import import_or_skip

from engine import mapreduce
from engine.errors import NotFoundError, RefusedError, UsageError
from engine.mapreduce import Job
from engine.mapreduce.outputs.output_committer import read_manifest
from engine.mapreduce.outputs.output_reader import read_output
from engine.mapreduce.top_k import top_k

PLACES = {"": "out/manifest.json", "hidden": "out/_manifest.json", "beside": ".out.manifest.json"}
COUNTS = ["and 1", "sea 1", "the 2", "whale 1"]
moved = pytest.mark.parametrize("where", ["hidden", "beside"])


class Concatenate(Job):
    def map(self, document, record):
        yield "all", record

    def reduce(self, key, values):
        yield key, "".join(values)


@pytest.fixture(autouse=True)
def folder():
    Path("in.txt").write_text("the whale and the sea\n")


def manifests():
    return [str(path) for path in Path().rglob("*manifest*")]


@moved
@pytest.mark.parametrize(
    ("job", "on"), [("wordcount", ""), ("wordcount", "local"), (TwoSteps, "inline")]
)
def test_output_is_read_resumed_and_replaced(job, on, where):
    run(job, "", on=on, manifest=where)
    assert manifests() == [PLACES[where]]
    assert sorted(read_output("out")) == COUNTS
    assert top_k("out/", 1) == [("the", 2)]
    assert run(job, "", manifest=where, resume=True).distinct == 4
    with pytest.raises(RefusedError, match="holds the output of a job"):
        run(job, "", manifest=where)
    with pytest.raises(RefusedError, match="other --manifest"):
        run(job, "", resume=True)
    for other in ("hidden", "beside", ""):
        run(job, "csv" if other else "", manifest=other, force=True, reducers=1)
        assert manifests() == [PLACES[other]]
    assert list(contents("out")) == ["mr-out-0"]


@moved
@pytest.mark.parametrize("job", ["wordcount", TwoSteps])
@pytest.mark.parametrize("point", ["renamed", "complete"])
def test_killed_job_is_resumed_with_the_same_flag(job, point, where):
    run("index", "jsonl", manifest="beside", reducers=5)
    fields = {"manifest": where, "reducers": 12}
    with killed_at(f"publish {point}"):
        run(job, "csv", force=True, **fields)
    if job == "wordcount":
        assert (read_manifest("out") is None) == (point == "renamed")
        with pytest.raises(RefusedError, match="its --manifest was different"):
            run(job, "csv", resume=True, reducers=12)
    run(job, "csv", resume=True, **fields)
    assert manifests() == [PLACES[where]]
    run(job, "csv", "expected", **fields)
    assert contents("out") == contents("expected")


@moved
def test_output_is_an_input_in_the_order_of_its_files(where):
    letters = "abcdefghijklmnopqrstuvwxyz"
    Path("in.txt").write_text("".join(f"{letter}\n" for letter in reversed(letters)))
    run("sort", "", "data/sorted", manifest=where, reducers=13)
    for name in ("data", "data/sorted", "data/*/*"):
        assert not run(Concatenate, "", inputs=(name,), force=True).warnings
        assert list(read_output("out")) == [f"all {letters}"]
    Path("data/other.txt").write_text("more\n")
    summary = run(Concatenate, "", inputs=("data",), force=True)
    assert list(read_output("out")) == ["all more"]
    assert summary.notes["documents"]["job output"]["skipped"] == 1


@moved
@pytest.mark.parametrize("form", ["csv", "jsonl"])
def test_files_without_rows_are_left_out(form, where):
    result = mapreduce.run(
        "wordcount",
        "in.txt",
        out="out",
        output_format=form,
        compress="gzip",
        manifest=where,
        on="inline",
    )
    assert len(list(result)) == 4
    assert 1 < len(contents("out")) <= 4
    assert {entry["name"] for entry in read_manifest("out")["files"]} == set(contents("out"))
    run(emitting([]), form, manifest=where, force=True)
    assert list(contents("out")) == [f"mr-out-0.{form}"]


def test_manifest_beside_a_deleted_or_other_folder_does_not_count():
    run("wordcount", "", manifest="beside")
    shutil.rmtree("out")
    with pytest.raises(NotFoundError):
        list(read_output("out"))
    assert "complete" not in run("wordcount", "", manifest="beside", resume=True).notes
    for name in contents("out"):
        Path("out", name).write_text("a file of the user\n")
    with pytest.raises(RefusedError, match="is not the output of a job"):
        run("wordcount", "", force=True)
    shutil.rmtree("out")
    run("wordcount", "")
    assert manifests() == [PLACES[""]]


def test_manifest_is_beside_the_folder_that_a_link_leads_to():
    os.makedirs("a/b")
    os.symlink("a/b", "out")
    run("wordcount", "", manifest="beside")
    assert manifests() == ["a/.b.manifest.json"]
    assert sorted(read_output("out")) == sorted(read_output("a/b")) == COUNTS


def test_manifest_is_copied_beside_a_mount_point(monkeypatch):
    rename = os.rename

    def rename_within_out(old, new):
        if "/out/" in old and "/out/" not in new:
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        rename(old, new)

    monkeypatch.setattr(os, "rename", rename_within_out)
    run("wordcount", "", manifest="beside")
    assert sorted(read_output("out")) == COUNTS


def test_impossible_places_are_refused_before_the_job_runs():
    long = "x" * 250
    for out, where in (
        ("out", "m.json"),
        (long, "beside"),
        ("kv://127.0.0.1:1?prefix=a/", "hidden"),
    ):
        with pytest.raises(UsageError, match="--manifest"):
            run("wordcount", "", out, manifest=where)
    assert os.listdir() == ["in.txt"]
    run("wordcount", "", long, manifest="hidden")
    assert sorted(read_output(long)) == COUNTS


def test_upload_has_the_same_places():
    memory, url = import_or_skip("fsspec", "remote").filesystem("memory"), "memory://places/out"
    try:
        for where in ("beside", "hidden", "beside", ""):
            run("wordcount", "", url, manifest=where, force=True, scratch=".")
            found = [name for name in memory.find("/places") if "mr-out-" not in name]
            assert found == [f"/places/{PLACES[where]}"]
            assert top_k(url, 1) == [("the", 2)]
            resumed = run("wordcount", "", url, manifest=where, resume=True, scratch=".")
            assert resumed.notes == {"complete": True}
    finally:
        memory.rm("/places", recursive=True)
    assert os.listdir() == ["in.txt"]


@pytest.mark.parametrize("is_url", [False, True])
def test_other_file_beside_the_folder_needs_force(is_url):
    if is_url:
        import_or_skip("fsspec", "remote")
    out, file = f"local://{os.getcwd()}/out" if is_url else "out", Path(PLACES["beside"])
    file.write_text('{"mine": 1}')
    with pytest.raises(RefusedError, match="exists and is not a manifest"):
        run("wordcount", "", out, manifest="beside")
    assert file.read_text() == '{"mine": 1}'
    run("wordcount", "", out, manifest="beside", force=True)
    shutil.rmtree("out")
    run("wordcount", "", out, manifest="beside")
    assert sorted(read_output("out")) == COUNTS
