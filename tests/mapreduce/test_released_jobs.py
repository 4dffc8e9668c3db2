"""Jobs that version bbe4c5b has left half done resume to the output of that version.

`stored/jobs-bbe4c5b.tar.xz` was made by it, with `--on inline --reducers 2`. It contains `job.py`,
the inputs `plain` and `packed`, and for each job and input its output below `expected`, and below
`killed` the directory of a job that was killed when its first run was in the journal.
"""

from __future__ import annotations

import json
import os
import sys
import tarfile
from pathlib import Path

import pytest

from engine.errors import RefusedError
from engine.mapreduce import messages
from engine.mapreduce.client import Request, run
from engine.mapreduce.inputs.blocks import Reading
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import STDIN, file_identity
from engine.mapreduce.inputs.listing import find_inputs
from engine.mapreduce.inputs.released_journals import ranges_of
from engine.storage.journal import Journal

STORED = Path(__file__).parents[1] / "stored" / "jobs-bbe4c5b.tar.xz"
PARTITIONS = 2


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    with tarfile.open(STORED) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.setattr(sys, "path", list(sys.path))


def moved(value, root: str):
    """Return a record or one of its fields with the working directory in place of `root`."""
    if isinstance(value, tuple):
        return tuple.__new__(type(value), (moved(item, root) for item in value))
    return value.replace(root, os.getcwd()) if isinstance(value, str) else value


def adopt(name: str) -> str:
    """Give a journal the paths and identities of the unpacked files; return its former root."""
    path = f"killed/{name}/.job/journal"
    journal, records = Journal.open(path)
    journal.close()
    root = records[0].scratch.partition("/killed/")[0]
    planned, *rest = moved(tuple(records), root)
    assert any(isinstance(record, messages.RunAccepted) for record in rest)
    files = {STDIN: next(Path(path).parent.glob("inputs/*"), "")}
    splits = [(*one[:3], file_identity(str(files.get(one[0], one[0])))) for one in planned.splits]
    os.unlink(path)
    journal = Journal.create(path)
    journal.append([planned._replace(splits=tuple(splits)), *rest])
    journal.sync()
    journal.close()
    return root


def resume(app: str, inputs: str):
    arguments = ("-" if inputs == "stdin" else inputs,)
    out = f"killed/{app}-{inputs}"
    return run(Request(app, arguments, out, on="inline", reducers=PARTITIONS, resume=True))


def output(path: str, root: str) -> dict:
    files = {file.name: file.read_text() for file in Path(path).iterdir()}
    manifest = json.loads(files["manifest.json"].replace(root, os.getcwd()))
    return files | {"manifest.json": manifest | {"engine": ""}}


@pytest.mark.parametrize(
    ("app", "inputs"),
    [
        *((a, b) for a in ("wordcount", "index", "sort", "job.py") for b in ("plain", "packed")),
        ("wordcount", "stdin"),
    ],
)
def test_job_resumes_to_the_same_output_and_keeps_its_work_on_plain_inputs(app, inputs):
    name = f"{app}-{inputs}"
    root = adopt(name)
    summary = resume(app, inputs)
    assert output(f"killed/{name}", root) == output(f"expected/{name}", root)
    has_kept_work = summary.attempts["committed"] < summary.notes["splits"] + PARTITIONS
    assert has_kept_work == (inputs != "packed")


@pytest.mark.parametrize(("name", "keeps_work"), [("a.jsonl", True), ("a.parquet", False)])
def test_job_with_parquet_starts_over_since_its_values_were_read_differently(name, keeps_work):
    Path(name).write_text("{}")
    split = (os.path.abspath(name), 0, 2, file_identity(name))
    planned = messages.JobPlanned(1, "job.py", (), 1, "", (split,), (("encoding", ""),))
    ranges = ranges_of(planned, find_inputs([name]), DocumentReader(Reading("auto")), str)
    assert (ranges is not None) == keeps_work


@pytest.mark.parametrize("change", ["plain/a/x.txt", "plain/new.txt", "packed/a/x.gz"])
def test_job_with_other_inputs_is_refused(change):
    inputs = change.partition("/")[0]
    adopt(f"wordcount-{inputs}")
    Path(change).write_text("other\n")
    with pytest.raises(RefusedError, match="its inputs were different"):
        resume("wordcount", inputs)
