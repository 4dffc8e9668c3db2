"""Process title, parent-death signal and heartbeat, observed from other processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from support import eventually, is_running, run

from engine.kernels import process
from engine.runtime.interpreter import has_exited

ROOT = Path(__file__).resolve().parents[3]
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="elsewhere both do nothing")


def python(code: str, *arguments: str) -> list[str]:
    lines = "import os, signal, sys\nfrom engine.kernels.process import *\n" + code
    return [sys.executable, "-c", lines, *arguments]


def test_a_title_replaces_the_arguments_and_leaves_the_environment() -> None:
    code = """
before = dict(os.environ)
for title in ("engine: a long title that is cut short by nothing", "engine: short"):
    set_title(title)
    print(open("/proc/self/cmdline", "rb").read().rstrip(b"\\0").decode())
    print(open("/proc/self/comm").read(), end="")
raw = open("/proc/self/environ", "rb").read()
assert all(f"{k}={v}".encode() in raw for k, v in before.items()), "the environment is damaged"
print(sys.argv[1])
"""
    ran = run(python(code, "argument"), cwd=ROOT)
    assert ran.out.splitlines() == [
        "engine: a long title that is cut short by nothing",
        "engine:a_long_",
        "engine: short",
        "engine:short",
        "argument",
    ]


def test_a_title_longer_than_its_room_is_cut() -> None:
    code = """
room = len(open("/proc/self/cmdline", "rb").read())
set_title("x" * (room + 1000))
print(open("/proc/self/cmdline", "rb").read() == b"x" * (room - 1) + b"\\0")
set_title("")
print(open("/proc/self/cmdline", "rb").read().strip(b"\\0"))
"""
    ran = run(python(code), cwd=ROOT)
    assert ran.out.split() == ["True", "b''"], ran


def test_the_short_name_is_never_half_a_character() -> None:
    code = "set_title('é' * 20 + chr(0)); print(ascii(open('/proc/self/comm').read()))"
    ran = run(python(code), cwd=ROOT)
    assert ran.out.strip() == ascii("é" * 7 + "\n")


def test_a_title_causes_no_warning_about_threads() -> None:
    ran = run(python("set_title('engine: a b'); os.fork() or os._exit(0)"), cwd=ROOT)
    assert (ran.code, ran.err) == (0, "")


def test_a_child_dies_with_its_parent() -> None:
    code = """
pid = os.fork()
if pid == 0:
    parent_death_signal(signal.SIGKILL)
    os.write(1, b"ready\\n")
    signal.pause()
os.write(1, b"%d\\n" % pid)
signal.pause()
"""
    with subprocess.Popen(python(code), cwd=ROOT, stdout=subprocess.PIPE, text=True) as parent:
        assert parent.stdout is not None
        lines = {parent.stdout.readline().strip(), parent.stdout.readline().strip()}
        (child,) = map(int, lines - {"ready"})
        handle = psutil.Process(child)
        parent.kill()
        parent.wait()
    eventually(lambda: not is_running(handle), "the end of the child")


def test_invalid_signal_raises() -> None:
    with pytest.raises(OSError, match="PR_SET_PDEATHSIG 1000"):
        process.parent_death_signal(1000)
    process.parent_death_signal(signal.Signals.SIGKILL)
    process.parent_death_signal(0)


def test_heartbeat_counts_only_in_active_phases_and_without_the_gil():
    page = memoryview(bytearray(64)).cast("Q")
    process.start_heartbeat(page, 3, 1, 1 << 2 | 1 << 4, 1)
    page[1] = 4
    eventually(lambda: page[3] > 2)
    page[1] = 0
    eventually(lambda: still(page, 3))
    page[1] = 2
    before = page[3]
    eventually(lambda: page[3] > before)
    with pytest.raises(ValueError, match="of a page of 8"):
        process.start_heartbeat(page, 8, 0, 1, 1)


def still(page, word):
    """Return whether a counter does not change for twenty intervals."""
    before = page[word]
    until = time.monotonic() + 0.02
    while time.monotonic() < until:
        pass
    return page[word] == before


def test_pidfd_reports_the_exit_of_a_process_and_signals_it() -> None:
    with subprocess.Popen(python("input()"), stdin=subprocess.PIPE) as child:
        fd = process.pidfd_open(child.pid)
        assert not os.get_inheritable(fd)
        assert not has_exited(fd)
        process.pidfd_send_signal(fd, signal.SIGKILL)
        eventually(lambda: has_exited(fd))
    assert child.returncode == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        process.pidfd_send_signal(fd, 0)
    os.close(fd)
    with pytest.raises(OSError, match="Invalid argument"):
        process.pidfd_open(-1)


def test_job_runs_in_workers_where_python_was_built_without_pidfds(tmp_path: Path) -> None:
    (tmp_path / "text").write_text("line\n")
    code = """
vars(os).pop("pidfd_open", None), vars(signal).pop("pidfd_send_signal", None)
from engine.mapreduce import Job, run

class InWorker(Job):
    def map(self, document, record):
        yield record, os.getpid() != parent

    def reduce(self, key, values):
        yield key, all(values)

parent = os.getpid()
print(dict(run(InWorker, sys.argv[1], workers=2)))
"""
    assert run(python(code, str(tmp_path / "text"))) == (0, "{'line': True}\n", "")
