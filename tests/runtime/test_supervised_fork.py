"""Supervised fork: exit codes, and output that appears once or not at all."""

import sys

import pytest
import support

PROGRAM = """
import os, signal
from engine.runtime.supervised_fork import SupervisedFork

def run():
    print("child")
    {end}

print("parent")
print(SupervisedFork("engine: test", run, silent={silent}).reap())
"""


@pytest.mark.parametrize(
    ("end", "silent", "output"),
    [
        ("pass", False, "parent child 0"),
        ("os.kill(os.getpid(), signal.SIGINT)", False, "parent child 0"),
        ("raise SystemExit(0)", False, "parent child 1"),
        ("raise SystemExit(0)", True, "parent 1"),
        ("os.kill(os.getpid(), signal.SIGTERM)", True, "parent -15"),
    ],
)
def test_child_never_returns_into_the_program(end, silent, output, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    ran = support.run([sys.executable, "-c", PROGRAM.format(end=end, silent=silent)])
    assert ran.out.split() == output.split()
    assert ("Traceback" in ran.err) == (output == "parent child 1")
