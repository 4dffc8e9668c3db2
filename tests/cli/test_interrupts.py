"""Ctrl-C: a command cleans up and ends by SIGINT, so that the shell around it stops too."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from kv.locks.pseudo_terminal import terminal
from kv.running_cluster import cluster
from support import eventually, run

pytestmark = pytest.mark.processes
ENGINE = shlex.join([sys.executable, "-m", "engine"])
PYTHON = shlex.quote(sys.executable)
JOB = """
import atexit, os, signal, sys
from engine.mapreduce import Job, main

class Waits(Job):
    def map(self, document, line):
        if not os.path.exists("started"):
            open("started", "w").close()
            while True:
                os.sched_yield()
        yield line, 1

    def reduce(self, key, values):
        yield key, 1

if __name__ == "__main__":
    atexit.register(print, "atexit")
    log = open("log", "w")
    code = main(Waits, ["in.txt", "--out", "out"]) if len(sys.argv) == 1 else main(Waits)
    log.write(f"returned {code}")
    sys.exit(code)
"""


@pytest.mark.parametrize(
    "command",
    [
        f"{ENGINE} mr run job.py in.txt --out out --workers 2",
        f"{PYTHON} job.py in.txt --out out --workers 2",
        f"{PYTHON} job.py",
    ],
    ids=["verb", "script", "script with own arguments"],
)
def test_one_ctrl_c_ends_a_shell_loop(tmp_path: Path, command: str) -> None:
    (tmp_path / "job.py").write_text(JOB)
    (tmp_path / "in.txt").write_text("a\n")
    loop = ["bash", "-c", f"for i in 1 2; do {command}; echo continued; done"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(loop, cwd=tmp_path, start_new_session=True, **pipes) as shell:
        try:
            eventually((tmp_path / "started").exists, description="the job")
        finally:
            os.killpg(shell.pid, signal.SIGINT)
        out, err = shell.communicate()
    assert (shell.returncode, err) == (-signal.SIGINT, "")
    assert not (tmp_path / "out").exists()
    if command.startswith(ENGINE):
        assert out == ""
    else:  # the script has run to its end, and Python's shutdown too
        assert (out, (tmp_path / "log").read_text()) == ("atexit\n", "returned 130")


@pytest.mark.parametrize(
    "call", ["mapreduce.main(Interrupted, WORDS)", "main.run(['mr', 'run', __file__, *WORDS])"]
)
def test_caller_in_a_larger_program_only_gets_130(tmp_path: Path, call: str) -> None:
    (tmp_path / "in.txt").write_text("a\n")
    (tmp_path / "library.py").write_text(f"""
from engine import mapreduce
from engine_cmd import main

WORDS = ["in.txt", "--out", "out", "--on", "inline"]

class Interrupted(mapreduce.Job):
    def map(self, document, line):
        raise KeyboardInterrupt

    def reduce(self, key, values):
        yield key, 1

def call():
    return {call}
""")
    ran = run([sys.executable, "-c", "import library; print(library.call())"], cwd=tmp_path)
    assert ran == (0, "130\n", "")


def test_ctrl_c_under_a_lock_ends_the_calling_script(tmp_path: Path) -> None:
    """The command has the terminal, so the script does not get the signal from there."""
    waits = "sh -c 'echo began; exec sleep 1000'"
    with cluster(tmp_path, "--replicas", "1") as store, terminal(tmp_path) as shell:
        lock = f"{ENGINE} kv lock name --ttl 100000 --cluster {store.dir}"
        (tmp_path / "script").write_text(f"{lock} -- {waits}\necho continued\n")
        shell.type("bash script\n")
        shell.await_text("began$")
        shell.type("\x03")
        assert "continued" not in shell.await_text(r"((?:.|\n)*?)ready> ")[1]
        assert run(["sh", "-c", f"{lock} --holder"]).code == 3
