"""CPU and memory of workers in the status of a job, with real processes."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from harness import programs
from mapreduce.monitoring.watched_jobs import JOBS, Gate, address_of, status_at
from support import eventually

from engine.mapreduce.monitoring.worker_usage import WorkerUsage
from engine.web.job_page import render_page

pytestmark = pytest.mark.processes

HEAVY = """
import time

class Heavy(Count):
    def map(self, document, line):
        if line == "a":
            until, self.ballast = time.process_time() + 0.3, b"x" * 80_000_000
            while time.process_time() < until:
                pass
        yield from super().map(document, line)

class HeavyFirst(Pipeline):
    steps = [Heavy, Invert]
"""
WORKER_WITH_PID = """
import os, sys
from engine.mapreduce import messages
from engine.mapreduce.execution import worker

pid = int(sys.argv[2]) or os.getpid()
worker.messages = type(messages)("messages")
vars(worker.messages).update(vars(messages), Join=lambda _: messages.Join(pid))
worker.join(sys.argv[1])
"""
"""Worker that reports the pid that it would have on another host; with 0, its own."""


@pytest.fixture
def start(tmp_path):
    Path("jobs.py").write_text(JOBS + HEAVY)
    Path("in").write_text("a\nb\n")
    with programs(tmp_path) as run:
        yield lambda verb, job, *flags: run(
            "mr", verb, f"jobs.py:{job}", "in", "--out", "out", "--report", "r.json", *flags
        )


def report():
    return json.loads(Path("r.json").read_text())


def is_heavy(row):
    return (row["cpu_seconds"] or 0) >= 0.25 and row["peak_bytes"] > 80e6


def test_dead_worker_keeps_its_figures_beside_its_replacement(start, tmp_path):
    with Gate(tmp_path, "a") as gate:
        job = start("run", "Heavy", "--on", "local", "--workers", "1", "--status")
        address, victim = address_of(job), gate.wait_for_worker()

        def waiting():
            rows = status_at(address)["processes"]
            return rows and is_heavy(rows[0]) and rows[0]["cpu"] == 0 and rows[0]

        assert eventually(waiting, description="an idle worker")["resident_bytes"] > 80e6
        os.kill(victim, signal.SIGKILL)
        job.succeed()
    dead, successor = report()["processes"]
    assert (dead["pid"], dead["died"], successor["died"]) == (victim, True, False)
    assert is_heavy(dead)
    assert is_heavy(successor), "it is sampled after its last task"
    assert dead["resident_bytes"] is successor["resident_bytes"] is successor["cpu"] is None


@pytest.mark.parametrize("on", ["local", "inline"])
def test_each_step_of_a_pipeline_has_its_own_workers(start, on):
    start("run", "HeavyFirst", "--on", on, "--workers", "1").succeed()
    first, second = report()["processes"]
    assert (first["step"], second["step"]) == (1, 2)
    assert is_heavy(first)
    assert second["peak_bytes"]
    assert report()["steps"][0]["task_seconds"]["map"][-1] >= 0.25


@pytest.mark.parametrize("pid_of", ["itself", "a bystander", "the coordinator"])
def test_joined_worker_has_figures_only_on_this_computer(start, tmp_path, pid_of):
    address = f"ipc://{tmp_path}/private/s"
    (tmp_path / "private").mkdir(0o700)
    job = start("coordinator", "Heavy", "--listen", address)
    pid = {"itself": 0, "a bystander": os.getpid(), "the coordinator": job.pid}[pid_of]
    command = [sys.executable, "-c", WORKER_WITH_PID, address, str(pid)]
    subprocess.run(command, check=True)
    job.succeed()
    (row,) = report()["processes"]
    assert is_heavy(row) if pid_of == "itself" else row["cpu_seconds"] is row["peak_bytes"] is None
    says_unknown = b"unknown: it runs on another host" in render_page(report(), live=False)
    assert says_unknown == (pid_of != "itself")


def test_second_worker_with_the_same_pid_is_unknown():
    usage = WorkerUsage()
    usage.begin_step(1, lambda node, pid: True)
    for node in (0, 1):
        usage.add(0.0, node, os.getpid())
    usage.sample(1.0, [0, 1])
    assert [bool(row["peak_bytes"]) for row in usage.as_json()] == [True, False]
