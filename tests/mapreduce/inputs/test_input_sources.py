"""Patterns, standard input and the output of another job as inputs, and the page about inputs."""

from __future__ import annotations

import gzip
import io
import json
import sys
from pathlib import Path

import pytest
from documented_examples import run_page
from mapreduce.input_jobs import collected, leave_killed_job, records, request
from support import import_or_skip

from engine.errors import JobFailed, NotFoundError, RefusedError, UsageError
from engine.mapreduce import Job
from engine.mapreduce.client import Request, run
from engine.mapreduce.inputs.input_list import DisplayNames
from engine.mapreduce.inputs.listing import find_inputs


def create(*names: str) -> None:
    """Write files whose only line is their name."""
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(f"{name}\n")


def given(*inputs: str) -> list[str]:
    found = find_inputs(inputs)
    given = DisplayNames([*found, *found], found.roots)  # as if each base name were repeated
    return [given.name_of(entry.path) for entry in found]


def test_examples_of_the_page_print_what_it_shows(capsys):
    run_page(Path(__file__).parents[3] / "docs/jobs/inputs.md", capsys)


# --- patterns ------------------------------------------------------------------------------------


def test_patterns_match_sorted_files_that_are_not_hidden():
    create("in/b.txt", "in/a/c.txt", "in/a/d.csv", "in/_temporary/e.txt", "in/.f.txt", "in/g.txt~")
    create("in/_SUCCESS")
    assert given("in/*.txt") == ["in/b.txt"]
    assert given("**/*.txt") == ["in/a/c.txt", "in/b.txt"]
    assert given("in/**") == given("in/*") == ["in/a/c.txt", "in/a/d.csv", "in/b.txt"]
    assert given("in/[b-z].tx?", "in/**/*.txt") == ["in/b.txt", "in/a/c.txt"]
    assert given("i?/_temporary/*", "in/.*") == ["in/_temporary/e.txt", "in/.f.txt"]
    assert given(f"{Path.cwd()}/i?/b.*") == [f"{Path.cwd()}/in/b.txt"]
    with pytest.raises(NotFoundError, match=r"in/\*.pdf: no file matches"):
        given("in/*.pdf")


def test_existing_names_are_not_patterns():
    create("a[1].txt", "a1.txt", "d[2]/b.txt", "d2/b.txt")
    assert given("a[1].txt", "d[2]/*.txt") == ["a[1].txt", "d[2]/b.txt"]


def test_matches_keep_their_names_when_the_job_is_resumed(monkeypatch):
    create("2025/a", "2026/a")
    first = Request("index", ("20*/a",), "out", on="inline", reducers=1)
    leave_killed_job(first)
    monkeypatch.chdir("2025")
    run(first._replace(inputs=("../20*/a",), out="../out", resume=True))
    assert Path("../out/mr-out-0").read_text() == "a 2 2025/a,2026/a\n"


# --- standard input ------------------------------------------------------------------------------


@pytest.fixture
def pipe(monkeypatch):
    return lambda data: monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


def test_standard_input_is_decoded_like_a_file(pipe):
    create("a.txt")
    pipe(gzip.compress("x;y\r\n1;é\r\n".encode("utf-16")))
    assert records("-", records="csv") == [{"x": "1", "y": "é"}]
    pipe(b"caf\xe9\n")
    (warning,) = run(request("a.txt", "-", **{"input-replace-invalid": "yes"})).warnings
    assert warning.startswith("replaced invalid bytes in 1 document: <stdin>")
    assert collected() == [("a.txt", "a.txt"), ("<stdin>", "caf\ufffd")]
    assert not Path("out/.job").exists()
    pipe(b"")
    assert records("-") == []
    pipe(b"1\nx\n")
    with pytest.raises(JobFailed, match=r"byte 2 of <stdin> \(line 2"):
        records("-", records="jsonl")


def test_resumed_job_reads_the_saved_standard_input(pipe):
    pipe(b"first\n")
    leave_killed_job(request("-"))
    pipe(b"second\n")
    (warning,) = run(request("-", resume=True)).warnings
    assert "<stdin> was not read again" in warning
    assert collected() == [("<stdin>", "first")]
    assert run(request("-", resume=True)).notes == {"complete": True}
    assert records("-") == ["second"]


def test_resume_is_refused_if_standard_input_was_not_saved(pipe):
    create("a.txt")
    pipe(b"")
    with pytest.raises(UsageError, match="give the data again"):
        records("-", resume=True)
    leave_killed_job(request("a.txt"))
    with pytest.raises(RefusedError, match="<stdin> was not an input"):
        records("a.txt", "-", resume=True)


# --- outputs of other jobs -----------------------------------------------------------------------


class Numbered(Job):
    """Writes each number to the file of that number, and nothing to the files 12 and 13."""

    output_columns = ("key", "value")

    def map(self, document, line):
        yield line, 'a,"b"\r\nc'

    def partition(self, key, partitions):
        return int(key)

    def reduce(self, key, values):
        yield key, values[0]

    def line(self, key, value):
        return key


def write_output(form: str, compress: str) -> None:
    Path("numbers").write_text("".join(f"{number}\n" for number in range(12)))
    first = Request("Numbered", ("numbers",), "first", on="inline", reducers=14, job=Numbered)
    run(first._replace(output_format=form, compress=compress))


@pytest.mark.parametrize(
    ("form", "compress"),
    [
        ("text", "xz"),
        ("csv", ""),
        ("csv", "gzip"),
        ("jsonl", "bz2"),
        ("parquet", ""),
        ("pairs", "gzip"),
    ],
)
def test_output_of_each_format_is_read_in_the_order_of_its_numbers(form, compress):
    if form == "parquet":
        import_or_skip("pyarrow", "parquet")
    write_output(form, compress)
    pairs = [(str(number), 'a,"b"\r\nc') for number in range(12)]
    rows = [{"key": key, "value": value} for key, value in pairs]
    expected = {"text": [key for key, _ in pairs], "pairs": pairs}.get(form, rows)
    assert records("first") == records("first/*") == expected


def test_plain_output_keeps_the_order_of_names_unless_it_is_sorted():
    write_output("text", "")
    assert records("first") == sorted(map(str, range(12)))
    manifest = Path("first/manifest.json")
    manifest.write_text(json.dumps(json.loads(manifest.read_text()) | {"sorted": True}))
    assert records("first") == list(map(str, range(12)))
