"""A fresh process has the caller's surroundings of the moment, and nothing else of it."""

import json
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
from support import eventually, is_running, needs_linux, run

from engine.runtime.interpreter import has_exited
from engine.runtime.workers import fresh_process
from engine.runtime.workers.fresh_process import FreshProcess, stop_zygote

REPORT = """
import json, os, sys
found = [os.getcwd(), os.getenv("COLOUR"), os.umask(0), sys.flags.hash_randomization]
print(json.dumps([os.getppid(), "pytest" in sys.modules, *found]))
"""


@pytest.fixture(autouse=True)
def own_zygote():
    yield
    stop_zygote()


def report():
    reader, writer = os.pipe()
    process = FreshProcess("builtins:exec", (), (REPORT,), title="report", streams=(writer, 2))
    os.close(writer)
    with open(reader) as file:
        found = json.load(file)
    assert process.reap() == 0
    return found


@pytest.mark.parametrize("has_zygote", [pytest.param(True, marks=needs_linux), False])
def test_process_has_the_current_surroundings(tmp_path, monkeypatch, has_zygote):
    monkeypatch.setattr(fresh_process, "has_pidfd", lambda: has_zygote)
    parent, _, _, _, mask, _ = report()
    assert (parent != os.getpid()) == has_zygote
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLOUR", "red")
    assert report() == [parent, False, str(tmp_path), "red", mask, 0]
    os.umask(0o057)
    try:
        assert report()[4] == 0o057
    finally:
        os.umask(mask)


def test_threads_get_the_exit_codes_of_their_own_processes():
    def exit_with(code):
        return FreshProcess("os:_exit", (), (code,), title="exit").reap()

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(exit_with, range(20))) == list(range(20))
    assert exit_with(3) == 3, "the zygote outlives the thread that has started it"


@needs_linux
def test_killed_zygote_is_replaced():
    process = FreshProcess("signal:pause", title="pause")
    assert not has_exited(process.sentinel)
    os.kill(first := report()[0], signal.SIGKILL)
    assert process.reap() == -signal.SIGKILL
    assert report()[0] not in (first, os.getpid())


KILLED = """
import os, psutil
from concurrent.futures import ThreadPoolExecutor
from engine.runtime.workers.fresh_process import FreshProcess
ThreadPoolExecutor().submit(FreshProcess, "signal:pause", title="pause").result()
if not (copy := os.fork()):
    raise SystemExit(FreshProcess("os:_exit", (), (7,), title="exit").reap())
assert os.waitpid(copy, 0)[1] == 7 << 8
print(*(child.pid for child in psutil.Process().children(recursive=True)), flush=True)
os.kill(os.getpid(), 9)
"""


def test_processes_end_with_a_killed_program_and_not_with_its_copy(tmp_path):
    Path(tmp_path, "program.py").write_text(KILLED)
    pids = set(map(int, run([sys.executable, "program.py"], cwd=tmp_path).out.split()))
    assert len(pids) == 1 + fresh_process.has_pidfd()  # with the zygote
    eventually(lambda: not any(is_running(one) for one in psutil.process_iter() if one.pid in pids))
