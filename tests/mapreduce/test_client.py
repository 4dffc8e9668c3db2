"""`client.run`, inline: refused requests, resumed jobs, and the files that remain."""

from __future__ import annotations

import os
import signal
import threading

import pytest
from mapreduce.corpora import write
from mapreduce.output_jobs import output_lines

from engine.errors import DamagedData, JobFailed, NotFoundError, RefusedError, UsageError
from engine.mapreduce import client
from engine.mapreduce.client import Request, run
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.storage.journal import Journal


@pytest.fixture
def folder(tmp_path):
    write("in/a.txt", "a rose is a rose\n")
    write("in/b.txt", "is a\n")
    return tmp_path


def request(**changes) -> Request:
    return Request("wordcount", ("in",), "out", on="inline", reducers=2)._replace(**changes)


def test_job_writes_outputs_and_returns_summary(folder):
    summary = run(request())
    assert output_lines() == ["a 3", "is 2", "rose 2"]
    assert (summary.words, summary.distinct, summary.bytes) == (7, 3, 22)
    assert summary.attempts["committed"] == 4
    assert oct((folder / "out" / "mr-out-0").stat().st_mode & 0o777) == oct(0o666 & ~umask())


def umask() -> int:
    mask = os.umask(0)
    os.umask(mask)
    return mask


@pytest.mark.parametrize(
    ("changes", "error", "text"),
    [
        ({"reducers": 0}, UsageError, "--reducers 0"),
        ({"workers": 1000, "on": "local"}, UsageError, "--workers 1000"),
        ({"memory": 5}, UsageError, "--memory"),
        ({"memory": 1 << 70}, UsageError, "up to 1024T"),
        ({"skip_bad": 1 << 70}, UsageError, "--skip-bad"),
        ({"record_timeout": 1e300}, UsageError, "at most 1e9 seconds"),
        ({"record_timeout": float("nan")}, UsageError, "--record-timeout nan"),
        ({"on": "spark"}, UsageError, "--on spark"),
        ({"scratch": "missing"}, UsageError, "--scratch missing"),
        ({"inputs": ("absent",)}, NotFoundError, "absent"),
        ({"app": "wordcuont"}, NotFoundError, "wordcuont"),
        ({"options": (("colour", "red"),)}, UsageError, "colour"),
        ({"out": "in"}, RefusedError, "not empty"),
    ],
)
def test_refused_job_leaves_no_files(folder, changes, error, text):
    with pytest.raises(error, match=text):
        run(request(**changes))
    assert sorted(os.listdir(folder)) == ["in"]
    assert sorted(os.listdir("in")) == ["a.txt", "b.txt"]


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize(("name", "out"), [("in", "in/deep"), (".", "out")])
def test_job_does_not_read_the_output_that_it_replaces(name, out):
    first = run(request(inputs=(name,), out=out))
    assert run(request(inputs=(name,), out=out, force=True)).words == first.words
    with pytest.raises(UsageError, match="inside --out"):
        run(request(inputs=(name, out), out=out, force=True))


def test_resume_of_finished_job_compares_its_arguments(folder):
    run(request())
    assert run(request(resume=True)).notes == {"complete": True}
    others = [
        {"reducers": 3},
        {"app": "index"},
        {"inputs": ("in/a.txt",)},
        {"options": (("fold_case", "yes"),)},
    ]
    for changes in others:
        with pytest.raises(RefusedError, match="finished output of a job with other"):
            run(request(resume=True, **changes))
    assert sorted(os.listdir("out")) == ["manifest.json", "mr-out-0", "mr-out-1"]


def test_a_damaged_journal_is_refused_and_kept(folder):
    write("out/.job/journal", b"not a journal at all" * 10)
    with pytest.raises((DamagedData, RefusedError)):
        run(request(resume=True))
    assert os.path.exists("out/.job/journal")
    run(request(force=True))
    assert output_lines() == ["a 3", "is 2", "rose 2"]


def test_failed_publish_can_be_resumed(folder, monkeypatch):
    place = OutputDirectory._publish_part

    def full(self, part, form):
        if part.partition:
            raise OSError(28, "No space left on device", part.path)
        place(self, part, form)

    monkeypatch.setattr(OutputDirectory, "_publish_part", full)
    with pytest.raises(JobFailed, match="--resume"):
        run(request())
    assert not os.path.exists("out/manifest.json")
    monkeypatch.undo()
    monkeypatch.chdir(folder)
    run(request(resume=True))
    assert output_lines() == ["a 3", "is 2", "rose 2"]
    assert sorted(os.listdir("out")) == ["manifest.json", "mr-out-0", "mr-out-1"]


def test_force_removes_the_scratch_of_a_killed_job(folder, monkeypatch):
    os.mkdir("scratch")
    monkeypatch.setattr(OutputDirectory, "release", lambda self, keep=False: self._unlock())
    monkeypatch.setattr("engine.mapreduce.runners.remove_tree", lambda path: None)
    monkeypatch.setattr(
        "engine.mapreduce.environments.job_environment.remove_tree", lambda path: None
    )
    run(request(scratch="scratch"))
    assert os.listdir("scratch")
    os.unlink("out/manifest.json")
    monkeypatch.undo()
    monkeypatch.chdir(folder)
    run(request(force=True))
    assert os.listdir("scratch") == []


def test_disk_error_raises_job_failed(folder, monkeypatch):
    def refuse(*_):
        raise OSError(5, "Input/output error", "out/.job/journal")

    monkeypatch.setattr("engine.storage.journal.Journal.create", refuse)
    with pytest.raises(JobFailed, match="journal: Input/output error"):
        run(request())
    assert not os.path.exists("out")


def test_sigterm_cleans_up(folder, monkeypatch):
    monkeypatch.setattr(
        "engine.mapreduce.planner.Splits",
        lambda *_: os.kill(os.getpid(), signal.SIGTERM),
    )
    with pytest.raises(client.Terminated):
        run(request())
    assert sorted(os.listdir(folder)) == ["in"]


def test_output_directory_in_use_error_names_the_process(folder):
    """It must not be taken for that of a killed job."""
    first = OutputDirectory("out")
    first.acquire(force=False, resume=False)
    (folder / "out" / ".job" / "journal").write_bytes(b"")
    for changes in ({}, {"resume": True}, {"force": True}):
        with pytest.raises(RefusedError, match=f"in use by process {os.getpid()}"):
            run(request(**changes))
    first.release()
    run(request())


def test_an_empty_input_is_a_usage_error(folder):
    with pytest.raises(UsageError, match="An INPUT is empty"):
        run(request(inputs=("",)))
    assert sorted(os.listdir(folder)) == ["in"]


def test_program_with_threads_runs_small_job_on_worker_process(folder, monkeypatch):
    """The worker process imports the job's module by its name."""
    text = "from engine.mapreduce.apps.index import Index\nclass One(Index): pass\n"
    (folder / "module_of_two.py").write_text(f"{text}class Two(Index): pass\n")
    monkeypatch.syspath_prepend(str(folder))
    stop = threading.Event()
    thread = threading.Thread(target=stop.wait)
    thread.start()
    try:
        assert run(request(app="module_of_two:Two", on="")).workers == 1
    finally:
        stop.set()
        thread.join()
    assert output_lines()


def test_a_job_that_is_interrupted_leaves_no_file_open(folder, monkeypatch):
    opened: list[Journal] = []
    create = Journal.create
    monkeypatch.setattr(Journal, "create", lambda path: opened.append(create(path)) or opened[-1])
    (folder / "stopped.py").write_text(
        "from engine.mapreduce import Job\n"
        "class Stopped(Job):\n"
        "    def map(self, document, line):\n"
        "        raise KeyboardInterrupt\n"
        "    def reduce(self, key, values):\n"
        "        return ()\n"
    )
    with pytest.raises(KeyboardInterrupt):
        run(request(app="stopped.py"))
    assert [journal.fileno() for journal in opened] == [-1]
