"""Commands that are killed at chosen moments, for the tests of `engine.mapreduce.other_releases`.

`stored/interrupted-jobs-0.5.tar.xz` has the folders that this file wrote as a program, with release
0.5 on its PYTHONPATH.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

TEXT = "one two two\n" * 50
JOBS = """
import engine
from engine.mapreduce import Job, Pipeline

class Words(Job):
    def map(self, document, line):
        for word in line.split():
            yield f"{word}@{engine.__version__}", 1
    def reduce(self, key, values):
        yield key, sum(values)

class Copy(Job):
    def map(self, key, value):
        yield key, value
    def reduce(self, key, values):
        yield f"{key}@{engine.__version__}", sum(values)

class Steps(Pipeline):
    steps = [Words, Copy]
"""
"""The keys of these jobs show which release has done each part of the work."""

KILLED = """
import os, sys, engine
engine.__version__ = os.environ.get("RELEASE", engine.__version__)
from engine.mapreduce import client, planner
from engine.mapreduce.counting.table_file import TableFile
from engine.mapreduce.execution.executor import Executor
from engine.mapreduce.inputs import spooling
from engine.mapreduce.outputs.output_committer import OutputDirectory
from engine.mapreduce.step_folder import LocalStepFolder
from engine_cmd.main import main

def die_at(owner, name, calls=0):
    original, left = getattr(owner, name), iter(range(calls))
    setattr(owner, name, lambda *a, **k: os._exit(9) if next(left, -1) < 0 else original(*a, **k))

exec(sys.argv[1])
sys.exit(main(sys.argv[2:]))
"""
"""A program that runs its first argument as Python code, and the others as a command."""
_FLAGS = "--on inline --reducers 2"
_JOB = f"mr run jobs.py:Words - --out out {_FLAGS}"
_STEPS = f"mr run jobs.py:Steps INPUT --out out {_FLAGS}"
_COUNT = f"count INPUT --out out.csv {_FLAGS}"
_IN_REDUCE, _IN_SECOND_STEP = "die_at(Executor, 'reduce')", "die_at(Executor, 'reduce', 2)"
_IN_TABLE = "die_at(TableFile, 'write')"


class Case(NamedTuple):
    command: str
    kill: str
    replaces: bool = False
    """The command runs with --force, after it has finished with other data."""


CASES = {
    "job": Case(_JOB, _IN_REDUCE),
    "job-saving": Case(_JOB, "die_at(spooling, 'sync_file')", replaces=True),
    "job-planning": Case(_JOB, "die_at(planner, 'inputs_checksum')", replaces=True),
    "job-replacing": Case(_JOB, _IN_REDUCE, replaces=True),
    "job-publishing": Case(_JOB, "die_at(OutputDirectory, '_publish_part', 1)", replaces=True),
    "steps-first": Case(_STEPS.replace("INPUT", "-"), _IN_REDUCE),
    "steps-second": Case(_STEPS.replace("INPUT", "a.txt"), _IN_SECOND_STEP),
    "steps-second-stdin": Case(_STEPS.replace("INPUT", "-"), _IN_SECOND_STEP),
    "steps-ending": Case(_STEPS.replace("INPUT", "a.txt"), "die_at(LocalStepFolder, 'close')"),
    "count": Case(_COUNT.replace("INPUT", "-"), _IN_REDUCE),
    "count-table": Case(_COUNT.replace("INPUT", "a.txt"), _IN_TABLE),
    "count-table-stdin": Case(_COUNT.replace("INPUT", "-"), _IN_TABLE),
}


def interrupt(case: Case, folder: Path, environment: dict[str, str] | None = None) -> None:
    """Run a command in a new folder until it is killed. The variable RELEASE in `environment`
    replaces the version of engine."""

    def run(kill: str, text: str, *flags: str) -> int:
        command = [sys.executable, "-B", "-c", KILLED, kill, *case.command.split(), *flags]
        options = {"cwd": folder, "env": environment, "stdout": subprocess.DEVNULL}
        return subprocess.run(command, input=text.encode(), check=False, **options).returncode

    folder.mkdir()
    (folder / "jobs.py").write_text(JOBS)
    (folder / "a.txt").write_text(TEXT)
    if case.replaces:
        assert run("", "older\n") == 0
    assert run(case.kill, TEXT, *(["--force"] if case.replaces else [])) == 9


if __name__ == "__main__":
    for name, one in CASES.items():
        interrupt(one, Path(name))
