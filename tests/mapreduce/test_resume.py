"""`--resume` finishes the killed job, or refuses if the job has changed."""

from __future__ import annotations

import gzip
import importlib
import sys
from pathlib import Path

import pytest
from mapreduce.corpora import write, zip_of
from mapreduce.input_jobs import leave_killed_job

from engine.errors import JobFailed, RefusedError
from engine.mapreduce import handover
from engine.mapreduce.apps import index
from engine.mapreduce.client import Request, run
from engine.mapreduce.inputs.input_files import InputFile
from engine.mapreduce.inputs.input_list import DisplayNames
from engine.mapreduce.loading.job_loader import find_job_class, job_name_of
from engine.mapreduce.outputs.output_committer import OutputDirectory

JOB = """
from engine.mapreduce import Job
import resume_helper
class Count(Job):
    def map(self, document, line):
        yield "n", resume_helper.N
    def reduce(self, key, values):
        yield key, sum(values)
"""
HASHING = JOB.replace("resume_helper.N", "hash(line) * 0 + 1")


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    write("in/a.txt", "nai\u0308ve\n")  # decomposed: a letter and its mark
    (tmp_path / "resume_helper.py").write_text("N = 1\n")
    (tmp_path / "job.py").write_text(JOB)
    monkeypatch.syspath_prepend(str(tmp_path))
    yield tmp_path
    sys.modules.pop("resume_helper", None)


def request(app: str, **changes: object) -> Request:
    return Request(app, ("in",), "out", on="inline", reducers=1)._replace(**changes)


def output(folder: Path) -> str:
    return (folder / "out" / "mr-out-0").read_text()


def test_a_changed_module_is_noticed_like_a_changed_job_file(folder):
    leave_killed_job(request("job.py"))
    (folder / "resume_helper.py").write_text("N = 1000\n")
    with pytest.raises(RefusedError, match="a module that it imports has changed"):
        run(request("job.py", resume=True))
    (folder / "resume_helper.py").write_text("N = 1\n")
    (folder / "job.py").write_text(JOB + "# more\n")
    with pytest.raises(RefusedError, match="has changed since the job began"):
        run(request("job.py", resume=True))
    (folder / "job.py").write_text(JOB)
    run(request("job.py", resume=True))
    assert output(folder) == "n 1\n"


def test_a_module_in_a_zip_file_is_compared_too(folder, monkeypatch):
    def pack(text: str) -> None:
        write("library.zip", zip_of([("resume_helper.py", text.encode())], "stored"))
        sys.modules.pop("resume_helper", None)
        importlib.invalidate_caches()

    (folder / "resume_helper.py").unlink()
    monkeypatch.syspath_prepend("library.zip")
    pack("N = 1\n")
    leave_killed_job(request("job.py"))
    pack("N = 1000\n")
    with pytest.raises(RefusedError, match="a module that it imports has changed"):
        run(request("job.py", resume=True))
    pack("N = 1\n")
    run(request("job.py", resume=True))
    assert output(folder) == "n 1\n"


def test_import_error_on_resume_keeps_the_killed_job(folder, monkeypatch):
    """The environment may be wrong by mistake; the job can still be resumed in the right one."""
    leave_killed_job(request("job.py"))
    (folder / "resume_helper.py").rename(folder / "elsewhere.py")
    sys.modules.pop("resume_helper", None)
    with pytest.raises(JobFailed, match="cannot import 'resume_helper'"):
        run(request("job.py", resume=True))
    (folder / "elsewhere.py").rename(folder / "resume_helper.py")
    assert not starts_over(monkeypatch, request("job.py"))
    assert output(folder) == "n 1\n"


@pytest.mark.parametrize(("first", "second"), [("cp1251", "cp1252"), ("", "utf-16-le")])
def test_another_encoding_is_refused(folder, first, second):
    leave_killed_job(request("wordcount", encoding=first))
    with pytest.raises(RefusedError, match="--encoding was different"):
        run(request("wordcount", resume=True, encoding=second))


def starts_over(monkeypatch: pytest.MonkeyPatch, job_request: Request) -> bool:
    """Resume a job; return whether it discarded the killed job's work."""
    resets: list[None] = []
    reset = OutputDirectory.reset_job
    with monkeypatch.context() as patch:
        patch.setattr(OutputDirectory, "reset_job", lambda output: resets.append(reset(output)))
        run(job_request._replace(resume=True))
    return bool(resets)


def test_inline_job_that_uses_hash_starts_over(folder, monkeypatch):
    """The killed process had another hash seed, so its runs would not match later ones."""
    (folder / "job.py").write_text(HASHING)
    leave_killed_job(request("job.py"))
    monkeypatch.setattr(handover, "own_hash_seed", lambda: "another")
    assert starts_over(monkeypatch, request("job.py"))
    assert output(folder) == "n 1\n"


@pytest.mark.parametrize("app", ["job.py", "index", index.__file__])
def test_inline_job_without_hash_is_resumed(folder, monkeypatch, app):
    leave_killed_job(request(app))
    assert not starts_over(monkeypatch, request(app))


@pytest.mark.parametrize("on", ["inline", "local"])
def test_job_starts_over_when_program_values_changed(folder, monkeypatch, on):
    """This includes values that change by themselves, such as the program's start time."""
    text = JOB.replace("class", "import time\nSTARTED = time.time()\nclass")
    (folder / "job.py").write_text(text.replace("resume_helper.N", "int(STARTED > 0)"))
    job = find_job_class("job:Count")
    job_request = request(job_name_of(job), job=job, on=on, workers=1)
    leave_killed_job(job_request)
    assert not starts_over(monkeypatch, job_request)
    leave_killed_job(job_request._replace(force=True))
    sys.modules["job"].STARTED += 1
    assert starts_over(monkeypatch, job_request)
    assert output(folder) == "n 1\n"
    sys.modules.pop("job")


def test_inputs_keep_their_names_when_the_job_is_resumed_from_another_folder(folder, monkeypatch):
    write("in/b/a.txt", "ve\n")
    leave_killed_job(request("index"))
    monkeypatch.chdir(folder / "in")
    run(request("index", inputs=(".",), out="../out", resume=True))
    assert output(folder) == "nai\u0308ve 1 in/a.txt\nve 1 in/b/a.txt\n"


def test_names_of_many_inputs_take_linear_time():
    def calls(files: int) -> int:
        """Return the number of function calls for naming the inputs of a resumed job."""
        paths = [f"/data/{number}/part.csv" for number in range(files)]
        inputs = [InputFile(path, (1, 1, 1)) for path in paths]
        given = [(path, path[1:]) for path in paths]
        count = 0

        def note(frame: object, event: str, what: object) -> None:
            nonlocal count
            count += 1

        before = sys.getprofile()
        sys.setprofile(note)
        try:
            names = list(map(DisplayNames(inputs, given).name_of, paths))
        finally:
            sys.setprofile(before)
        assert names == [path[1:] for path in paths]
        return count

    assert calls(400) < 5 * calls(100)


def test_a_compressed_input_is_decoded_again_when_a_job_starts_over(folder, monkeypatch):
    (folder / "in" / "b.gz").write_bytes(gzip.compress(b"one\ntwo\n"))
    (folder / "job.py").write_text(HASHING)
    leave_killed_job(request("job.py"))
    monkeypatch.setattr(handover, "own_hash_seed", lambda: "another")
    assert starts_over(monkeypatch, request("job.py"))
    assert output(folder) == "n 3\n"
