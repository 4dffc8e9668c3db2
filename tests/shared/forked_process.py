"""A `subprocess.Popen` that forks engine's commands from a keeper that has their imports.

They are real processes with their own arguments, streams, environment and working directory. A
supervisor among them forks its replicas from itself. Any other program, unusual option or changed
setting of the interpreter gets a new interpreter.

Differences that remain: the parent, the hash seed, the limits and /proc/PID/environ of a test's
command are the keeper's, and it always leads a process group.
"""

from __future__ import annotations

import atexit
import ctypes
import faulthandler
import gc
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

from engine.runtime.interpreter import has_exited
from engine.runtime.system import pidfd_open
from engine.testing.chaos.keeper import Keeper, KeptProcess
from engine_cmd.main import main

STORE_VERBS = ("kv", "shards", "raft", "keys")
READ_EARLY = ("PYTHON", "LD_", "LANG", "LC_", "TZ", "FSSPEC_", "ENGINE_")
"""Beginnings of the variables that the interpreter or an import reads, except for `HARMLESS`."""
HARMLESS = {"ENGINE_CLUSTER", "ENGINE_KEYS", "ENGINE_SEED", "ENGINE_SEGMENT_BYTES"}
HARMLESS |= {"PYTHONFAULTHANDLER", "PYTHONPYCACHEPREFIX"}
OPTIONS = {"stdin", "stdout", "stderr", "env", "cwd", "text", "bufsize", "start_new_session"}
ARGUMENT_BYTES = 4096
"""Room for a command line, which overwrites that of the keeper."""


def settings_of(environment: Mapping[str, str]) -> dict[str, str]:
    early = (name for name in environment if name.startswith(READ_EARLY))
    return {"PYTHONHASHSEED": "0"} | {one: environment[one] for one in early if one not in HARMLESS}


def arguments_of(command: list[str]) -> list[str]:
    """Return the arguments of `engine`, those of `python -c` from `-c` on, or else [""]."""
    for head in (["-m", "engine_cmd.main"], ["-P", "-m", "engine_cmd.main"]):
        if command[: len(head) + 1] == [sys.executable, *head]:
            return command[len(head) + 1 :] or [""]
    return command[1:] if command[:2] == [sys.executable, "-c"] else [""]


class ForkingPopen(subprocess.Popen):
    """Replacement of `subprocess.Popen` after `configure`."""

    _kept: KeptProcess | None = None

    @classmethod
    def configure(cls, keepers: Mapping[str, Callable[[], Keeper] | None]) -> None:
        """Fork the commands with these first arguments from keepers, or else from this process."""
        cls._keepers, cls._owner, cls._settings = keepers, os.getpid(), settings_of(os.environ)

    def __init__(self, args: Any, **options: Any) -> None:
        self._options = options
        super().__init__(args, **options)

    def _can_fork(self, command: list[str], environment: Mapping[str, str]) -> bool:
        verb = arguments_of(command)[0]
        if verb not in self._keepers or len(os.fsencode(" ".join(command))) >= ARGUMENT_BYTES:
            return False
        if self._options.keys() - OPTIONS or os.getpid() != self._owner:
            return False
        if not settings_of(environment) == settings_of(os.environ) == self._settings:
            return False
        if self._keepers[verb] is None:
            return len(os.listdir("/proc/self/task")) == 1
        return "--parent" not in command

    def _execute_child(self, args: Any, *others: Any) -> None:
        command = list(map(os.fsdecode, args)) if isinstance(args, list | tuple) else []
        environment = self._options.get("env") or os.environ
        if not self._can_fork(command, environment):
            super()._execute_child(args, *others)
            return
        pipes = others[9:15]
        streams = [own if own >= 0 else n for n, own in enumerate((pipes[0], pipes[3], pipes[5]))]
        folder = os.path.abspath(self._options.get("cwd") or ".")
        start = command, dict(environment), folder, self._options.get("start_new_session", False)
        if keeper := self._keepers[arguments_of(command)[0]]:
            named = dict(zip(("stdin", "stdout", "stderr"), streams, strict=True))
            self._kept = keeper().run_module("forked_process", [json.dumps(start)], **named)
            self.pid = self._kept.pid
        else:
            self._fork(streams, *start)
        self._close_pipe_fds(*pipes)

    def _fork(self, streams: list[int], *start: Any) -> None:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        self.pid, self._child_created = os.fork(), True
        if self.pid:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            return
        try:
            gc.freeze()  # a collected file would close a descriptor that has a new use
            for number in signal.valid_signals():
                if callable(signal.getsignal(number)):
                    signal.signal(number, signal.SIG_DFL)
            for target, stream in enumerate(streams):
                os.dup2(stream, target)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            become(*start)
        finally:
            traceback.print_exc()
            os._exit(1)

    def poll(self) -> int | None:
        if self._kept is None:
            return super().poll()
        self.returncode = self._kept.poll()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self._kept is None:
            return super().wait(timeout)
        if self.poll() is None:
            milliseconds = -1 if timeout is None else max(0, int(1000 * timeout))
            with suppress(ProcessLookupError), open(pidfd_open(self.pid)) as descriptor:
                if not has_exited(descriptor.fileno(), milliseconds):
                    raise subprocess.TimeoutExpired(self.args, timeout)
        self.returncode = self._kept.wait()
        return self.returncode


def become(command: list[str], environment: dict[str, str], folder: str, session: bool) -> None:
    """Run a command in this forked process, in the state that a new interpreter would have."""
    while session and os.getsid(0) != os.getpid():  # the leader of a group cannot start a session
        os.setpgid(0, os.getpgid(os.getppid()))
        with suppress(PermissionError):
            os.setsid()
    os.closerange(3, max(map(int, os.listdir("/proc/self/fd"))) + 1)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.stdin, sys.stdout = open(0, closefd=False), open(1, "w", closefd=False)
    sys.stderr = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)
    if environment.get("PYTHONFAULTHANDLER"):
        faulthandler.enable()
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    first, end = int(fields[45]), int(fields[46])
    words = os.fsencode("\0".join(command)).ljust(end - first, b"\0")
    ctypes.memmove(first, words, end - first)  # the command line that `ps` shows
    verb, *arguments = arguments_of(command)
    sys.orig_argv, sys.argv = command, ["engine", verb, *arguments]
    if verb in STORE_VERBS:
        ForkingPopen.configure(dict.fromkeys(STORE_VERBS))
        subprocess.Popen = ForkingPopen
    else:
        sys.path[0] = "" if verb == "-c" else folder  # instead of the folder of this file
        sys.modules["__main__"] = ModuleType("__main__")
    if verb != "-c":
        main()
    sys.argv = [verb, *arguments[1:]]
    try:
        exec(arguments[0], vars(sys.modules["__main__"]))
    finally:
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()


if __name__ == "__main__":
    become(*json.loads(sys.argv[1]))
