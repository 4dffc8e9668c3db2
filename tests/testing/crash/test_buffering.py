"""A recorded Python buffers its files as usual, and its printed lines count at once."""

import shlex
import sys

import pytest
from testing.crash.crash_runs import causes, crash, python

pytestmark = pytest.mark.processes

PYTHON = shlex.quote(sys.executable)
STARTS = pytest.mark.parametrize("start", [PYTHON, f"{PYTHON} -S", f"PYTHONPATH=. {PYTHON}"])


@pytest.fixture(autouse=True)
def usual_buffering(monkeypatch):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)


@STARTS
def test_sync_of_redirected_output_without_a_flush_is_found(start):
    python("import os; print('new'); os.fsync(1)")
    report = crash(f"{start} program.py > data/t; mv data/t data/f", "test -s data/f")
    assert causes(report) == ["renamed-before-sync"]


@pytest.mark.parametrize(("stream", "fd"), [("stdout", 1), ("stderr", 2)])
def test_redirected_line_is_one_write(stream, fd):
    python(f"import sys; print('o', 'l', 'd', sep='', file=sys.{stream}, flush=True)")
    report = crash(f"{PYTHON} program.py {fd}>> data/f", "! grep -vx old data/f", "--only=kill")
    assert (causes(report), report["operations"]) == ([], 1)


def test_child_of_an_unbuffered_python_buffers_its_file():
    child = [sys.executable, "-c", "for row in range(100): print(row)"]
    program = python(f"import subprocess; subprocess.run({child}, stdout=open('data/f', 'a'))")
    assert crash(program, "cat data/f", "--only=kill")["operations"] == 1


@pytest.mark.parametrize("start", [f"{PYTHON} -u", f"PYTHONUNBUFFERED=1 {PYTHON}"])
def test_python_that_the_user_has_unbuffered_stays_so(start):
    report = crash(f"{start} -c 'print(1); print(2)' >> data/f", "cat data/f", "--only=kill")
    assert report["operations"] > 1


@STARTS
def test_printed_line_counts_without_a_flush(start):
    python("import os; print('saved'); os.mkdir('data/d')")
    report = crash(f"{start} program.py", "test -e data/d || ! grep saved", "--only=kill")
    assert causes(report) == ["reported-early"]
