"""`--progress`, `--status` and `--report` of real jobs; `tests/web/browser` has the page itself."""

import fcntl
import json
import os
import pty
import re
import signal
import socket
import struct
import sys
import termios
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest
from documented_examples import blocks_of, run_page
from harness import digest, programs
from mapreduce.monitoring.watched_jobs import JOBS, Gate, address_of, status_at
from support import WATCHDOG, eventually, is_running

from engine.errors import JobFailed
from engine.mapreduce import client
from engine.mapreduce.monitoring import progress_bar
from engine.mapreduce.request import Summary
from engine.web.job_report import default_report_path
from engine_cmd import main as program

PAGE = Path(__file__).parents[3] / "docs/jobs/running.md"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("jobs.py").write_text(JOBS)
    Path("in").mkdir()
    for name in "abc":
        Path("in", name).write_text(f"{name}\nhot\nhot\n")
    return tmp_path


def mr(job, *flags):
    return program.run(["mr", "run", job, "in", "--out", "out", *flags])


def report(path="r.json"):
    return json.loads(Path(path).read_text())


def test_documented_examples_and_keys(capsys):
    run_page(PAGE, capsys)
    status = report("counts.json")
    keys = {*status, *status["steps"][0], *status["workers"][0], *status["timeline"][0]}
    keys |= status["processes"][0].keys()
    assert [key for key in keys if f"`{key}`" not in PAGE.read_text()] == []


@pytest.mark.processes
def test_documented_worker_joins_with_keys(folder):
    """The coordinator's host is replaced by the loopback interface."""
    text = "".join(text for language, text in blocks_of(PAGE) if language == "sh")
    *keys, coordinator, worker = (line.split()[1:] for line in text.splitlines())
    assert [program.run(command) for command in keys] == [0] * len(keys)
    os.rename("in", "texts")
    with programs(folder) as start:
        job = start(*coordinator[:-1], "tcp://127.0.0.1:*")
        address = eventually(lambda: re.search(r"--join (\S+) --keys", job.stderr()))[1]
        start(*worker[:-1], address).succeed()
        assert "9 words, 4 distinct" in job.succeed().stdout()


# --- progress line -------------------------------------------------------------------------------


def test_terminal_shows_both_phases_of_each_step_within_its_width(monkeypatch):
    ours, theirs = pty.openpty()
    fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 24, 36, 0, 0))
    drawn = []
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(progress_bar, "REFRESH_SECONDS", 0)
    with open(ours), open(theirs, "w") as terminal, monkeypatch.context() as patch:
        patch.setattr(terminal, "write", drawn.append)
        patch.setattr(sys, "stderr", terminal)
        assert mr("jobs.py:Twice", "--on", "inline") == 0
    lines = "".join(drawn).split("\r\x1b[K")
    assert lines[-1] == "", "the line is erased at the end"
    assert max(map(len, lines)) < 36
    for start in ("step 1/2 map", "step 1/2 reduce", "step 2/2 reduce"):
        assert any(re.match(rf"{start} \d+ %  [\d.]+ s left", line) for line in lines), lines


def test_log_gets_progress_only_on_request(capsys, monkeypatch):
    monkeypatch.setattr(progress_bar, "LOG_SECONDS", float("inf"))
    assert mr("wordcount") == 0
    assert capsys.readouterr().err == ""
    assert mr("wordcount", "--force", "--progress") == 0
    lines = capsys.readouterr().err.splitlines()
    assert [line.split()[1] for line in lines] == ["map", "reduce", "publish"]


# --- report --------------------------------------------------------------------------------------


def test_report_has_all_steps_of_a_pipeline(capsys):
    assert mr("jobs.py:Twice", "--on", "inline", "--report", "r.json", "--json") == 0
    status = report()
    assert status["summary"] == json.loads(capsys.readouterr().out)
    assert (status["phase"], status["counters"]) == ("done", {"lines": 9, "pairs": 4})
    assert [(step["name"], step["partitions_done"]) for step in status["steps"]] == [
        ("Count", 10),
        ("Invert", 10),
    ]
    spans = [(span["step"], span["kind"], span["outcome"]) for span in status["timeline"]]
    assert (spans.count((1, "map", "done")), spans.count((2, "reduce", "done"))) == (3, 10)
    assert {span[2] for span in spans} == {"done"}


def test_failed_job_has_a_report_with_its_record():
    Path("in/b").write_text("fine\nbad <i>record\n")
    assert mr("jobs.py:Count", "--on", "inline", "--report", "r.json") == 1
    status = report()
    [error] = status["errors"]
    assert (status["phase"], status["error"]) == ("failed", error["text"])
    assert "bad <i>record" in error["text"]
    assert "Traceback" in error["detail"]
    assert [span["task"] for span in status["timeline"] if span["outcome"] == "failed"] == [1]
    assert 2 not in [span["task"] for span in status["timeline"]], "it has not begun"
    assert not Path("out").exists()


def test_refused_command_and_idle_resume_keep_the_report():
    assert mr("wordcount", "--report", "r.json") == 0
    first = report()
    assert mr("wordcount", "--report", "r.json") == 6
    assert mr("wordcount", "--report", "r.json", "--resume") == 0
    assert report() == first
    assert mr("wordcount", "--report", "r.json", "--force") == 0
    assert report() != first


@pytest.mark.parametrize(
    ("path", "reason"),
    [
        ("in/a", "would replace an input"),
        ("in/new.html", "among the inputs"),
        ("out/r.html", "outside of --out"),
        ("missing/r.html", "no folder"),
        ("in", "a local file"),
        ("s3://bucket/r.html", "a local file"),
    ],
)
def test_wrong_report_path_is_refused_before_the_job(path, reason, capsys):
    assert mr("wordcount", "--report", path) == 2
    assert reason in capsys.readouterr().err
    assert (Path("in/a").read_text(), Path("out").exists()) == ("a\nhot\nhot\n", False)


def test_default_report_is_beside_the_output_or_in_the_working_directory(folder):
    outs = ("a/out/", "s3://bucket/x/index/", "kv://store/words?x=1", "s3://key:secret@bucket")
    outs += (f"file://{folder}/a/b%20c",)
    names = [os.path.relpath(default_report_path(out), folder) for out in outs]
    expected = ("a/out", "index", "words", "bucket", "a/b c")
    assert names == [f"{name}-report.html" for name in expected]


def test_report_without_a_scheduler_has_summary_counters_and_errors(monkeypatch):
    summary = Summary(2.0, 4_000_000, 7, 5, 2, {}, 0, "out", 1, ("line 3",), 0, {}, (), {"n": 7})
    monkeypatch.setattr(client, "run", lambda request: summary)
    flags = ("--on", "spark://127.0.0.1:0", "--report", "r.html")
    assert mr("wordcount", *flags) == 0
    for text in ("Done in", "2.0 MB/s", "<dt>n</dt><dd>7</dd>", "line 3", "own web UI"):
        assert text in Path("r.html").read_text()

    def fail(request):
        raise JobFailed("line 4 is bad")

    monkeypatch.setattr(client, "run", fail)
    assert mr("wordcount", *flags) == 1
    assert "line 4 is bad" in Path("r.html").read_text()


# --- server --------------------------------------------------------------------------------------


def test_port_in_use_is_refused_before_the_job(capsys):
    with socket.create_server(("127.0.0.1", 0)) as holder:
        assert mr("wordcount", "--status-port", str(holder.getsockname()[1])) == 6
    assert "Cannot listen at" in capsys.readouterr().err
    assert sorted(os.listdir()) == ["in", "jobs.py"]


@pytest.mark.processes
def test_status_is_served_while_an_inline_job_holds_the_gil(folder):
    assert mr("jobs.py:Count", "--on", "inline") == 0
    expected = digest(Path("out"))
    with programs(folder) as start, Gate(folder, "a") as gate:
        job = start("mr", "run", "jobs.py:Count", "--status", "in", "--out", "o", "--on", "inline")
        address = address_of(job)
        assert gate.wait_for_worker() == job.pid
        assert psutil.Process(job.pid).num_threads() == 1, "a thread would prevent forks"
        first = eventually(lambda: (s := status_at(address))["timeline"] and s)
        assert [span["outcome"] for span in first["timeline"]] == ["running"]
        eventually(lambda: status_at(address)["timeline"][0]["end"] > first["seconds"])
        [server] = psutil.Process(job.pid).children()
        gate.open()
        job.succeed()
    assert not is_running(server)
    assert digest(Path("o")) == expected
    assert "Done in" in Path("o-report.html").read_text()


@pytest.mark.processes
def test_every_path_of_the_status_page_needs_the_token(folder):
    with programs(folder) as start, Gate(folder, "a") as gate:
        job = start("mr", "run", "jobs.py:Count", "in", "--out", "o", "--status")
        address = urlsplit(address_of(job))
        gate.wait_for_worker()
        for path in ("/", "/status.json", "/next.html"):
            for query, code in (("", 403), ("token=wrong", 403), (address.query, 200)):
                with closing(HTTPConnection(address.netloc, timeout=WATCHDOG)) as connection:
                    connection.request("GET", f"{path}?{query}")
                    assert connection.getresponse().status == code
        gate.open()
        job.succeed()
    assert address.query.removeprefix("token=") not in Path("o-report.html").read_text()


@pytest.mark.processes
def test_killed_job_ends_its_server_and_resumes_with_the_earlier_figures(folder):
    flags = ("--on", "local", "--workers", "1", "--report", "r.json")
    assert mr("jobs.py:Count", "--on", "inline", "--report", "whole.json") == 0
    with programs(folder) as start, Gate(folder, "hot", "reduce") as gate:
        job = start("mr", "run", "jobs.py:Count", "in", "--out", "o", "--status", *flags)
        address = address_of(job)
        gate.wait_for_worker()
        status = eventually(lambda: (s := status_at(address))["phase"] == "reduce" and s)
        family = job.family()
        os.kill(job.pid, signal.SIGKILL)
        eventually(lambda: not any(map(is_running, family)), description="the server to end")
        gate.open()
        start("mr", "run", "jobs.py:Count", "in", "--out", "o", "--resume", *flags).succeed()
    resumed = report()
    assert resumed["counters"] == report("whole.json")["counters"] == {"lines": 9}
    assert resumed["steps"][0]["partition_bytes"] == status["steps"][0]["partition_bytes"]
    assert any(resumed["steps"][0]["partition_bytes"])
    assert {span["kind"] for span in resumed["timeline"]} == {"reduce"}


@pytest.mark.processes
def test_interrupted_job_has_a_report(folder):
    with programs(folder) as start, Gate(folder, "a") as gate:
        job = start("mr", "run", "jobs.py:Count", "in", "--out", "o", "--status")
        gate.wait_for_worker()
        job.interrupt()
        assert job.wait() == -signal.SIGINT
    assert "Interrupted after" in Path("o-report.html").read_text()
    assert "Traceback" not in job.stderr()
