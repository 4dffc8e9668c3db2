"""Supervised fork: exit codes, and output that appears once."""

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
print(SupervisedFork("engine: test", run).reap())
"""


@pytest.mark.parametrize(
    ("end", "output"),
    [
        ("pass", "parent child 0"),
        ("os.kill(os.getpid(), signal.SIGINT)", "parent child 0"),
        ("raise SystemExit(0)", "parent child 1"),
        ("os.kill(os.getpid(), signal.SIGTERM)", "parent -15"),
    ],
)
def test_child_never_returns_into_the_program(end, output, monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    ran = support.run([sys.executable, "-c", PROGRAM.format(end=end)])
    assert ran.out.split() == output.split()
    assert ("Traceback" in ran.err) == (output == "parent child 1")
