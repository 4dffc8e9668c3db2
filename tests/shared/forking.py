"""Forks the programs of a test module from a process that has imported the code of jobs.

    from forking import engine, forked_programs

    __all__ = ["forked_programs"]
    PRELOADED = ("fsspec",)  # further modules, if they are installed

Imports are most of the processor time of a small job. That process has the hash seed of workers, so
these are forked too. A soak starts new interpreters, and so does a test that sets PYTHONHASHSEED to
another seed or changes PYTHONPATH.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import pytest
from support import CommandResult, ci_or_full, scaled_timeout

from engine.runtime.interpreter import has_exited, has_pidfd, pidfd_open
from engine.testing.chaos.keeper import Keeper

MODULES = """
ctypes engine_cmd.main engine_cmd.mr.results engine.mapreduce.client engine.mapreduce.runners
engine.mapreduce.apps.index engine.mapreduce.apps.stream engine.mapreduce.environments.coordinator
engine.mapreduce.execution.native_executor engine.mapreduce.execution.python_executor
engine.mapreduce.execution.worker engine.mapreduce.scheduling.scheduler
engine.runtime.workers.zygote_process engine.wire.listening_socket multiprocessing.popen_fork
""".split()  # noqa: SIM905

_running: list[tuple[Keeper, str | None]] = []
"""The keeper of the current module, and the PYTHONPATH of its programs."""


@pytest.fixture(scope="module", autouse=True)
def forked_programs(request):
    if ci_or_full(ci=False, full=True) or not has_pidfd():
        yield
        return
    more = getattr(request.module, "PRELOADED", ())
    path = os.environ.get("PYTHONPATH")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONHASHSEED", "0")
        patch.setenv("PYTHONPATH", str(Path(__file__).parent), prepend=os.pathsep)
        keeper = Keeper([*MODULES, *(name for name in more if find_spec(name.partition(".")[0]))])
    with keeper:
        _running.append((keeper, path))
        yield
        _running.clear()


class ForkedProcess:
    """A forked program, with the methods of `subprocess.Popen`."""

    def __init__(self, kept):
        self._kept, self.pid, self.poll = kept, kept.pid, kept.poll

    def wait(self, timeout=None):
        with suppress(ProcessLookupError), open(pidfd_open(self.pid)) as descriptor:
            if not has_exited(descriptor.fileno(), -1 if timeout is None else int(1000 * timeout)):
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
        return self._kept.wait()

    def send_signal(self, number):
        """Send a signal to the process alone, and not to its group as the keeper would."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self):
        self.send_signal(signal.SIGKILL)


def start_python(code, arguments, out, err, cwd=".", env=None):
    """Start Python code, or `engine` if it is None, in a new session; `out` and `err` are files."""
    env = dict(os.environ if env is None else env)
    keeper, path = _running[0] if _running else (None, None)
    if keeper is None or (env.get("PYTHONHASHSEED", "0"), env.get("PYTHONPATH")) != ("0", path):
        command = [sys.executable, *(["-c", code] if code else ["-m", "engine_cmd.main"])]
        streams = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": err}
        return subprocess.Popen(
            [*command, *arguments], cwd=cwd, env=env, start_new_session=True, **streams
        )
    with tempfile.NamedTemporaryFile("w", dir=keeper.folder, delete=False) as file:
        code = code or "from engine_cmd.main import main; main()"
        json.dump([os.path.abspath(cwd), env, code, ["-c", *map(str, arguments)]], file)
    streams = {"stdout": out.fileno(), "stderr": err.fileno()}
    return ForkedProcess(keeper.run_module("forked_main", [file.name], **streams))


def engine(*arguments, code=None, seconds=60.0, **options):
    """Run `engine …`, or Python code with these arguments, to its end, as `support.run` does."""
    with tempfile.TemporaryFile("a+") as out, tempfile.TemporaryFile("a+") as err:
        process = start_python(code, arguments, out, err, **options)
        try:
            status = process.wait(scaled_timeout(seconds))
        finally:
            process.kill()
            process.wait()
        out.seek(0), err.seek(0)
        return CommandResult(status, out.read(), err.read())
