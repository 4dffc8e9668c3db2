"""A `subprocess.Popen` that forks the commands of the store instead of starting an interpreter.

Imports are nine tenths of the processor time of a short command, and of a replica's start. A test's
command is therefore forked from a keeper that has the imports, and a supervisor among these forks
its replicas from itself. All are real processes with their own arguments, streams, environment and
working directory. Any other program, unusual option or changed variable gets a new interpreter.

Differences that remain: the hash seed and /proc/PID/environ are the keeper's, and a command of the
test itself is the keeper's child, in a process group of its own but in no session of its own.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import signal
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

from engine.testing.chaos.keeper import Keeper, KeptProcess
from engine_cmd.main import main

VERBS = ("kv", "shards", "raft", "keys")
READ_LATE = ("ENGINE_CLUSTER", "ENGINE_KEYS", "ENGINE_SEGMENT_BYTES", "PYTEST_CURRENT_TEST")
"""Variables that neither the interpreter nor an import reads."""
OPTIONS = {"stdin", "stdout", "stderr", "env", "cwd", "text", "bufsize", "start_new_session"}
ARGUMENT_BYTES = 4096
"""Room for a command line, which overwrites that of the keeper."""


def settings_of(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name not in READ_LATE}


def arguments_of(command: Sequence[str]) -> list[str]:
    """Return the arguments of a command line that runs `engine` with one of `VERBS`, or []."""
    for flags in ((), ("-P",)):
        program = [sys.executable, *flags, "-m", "engine_cmd.main"]
        head, arguments = list(command[: len(program)]), list(command[len(program) :])
        if head == program and arguments and arguments[0] in VERBS:
            return arguments
    return []


class ForkingPopen(subprocess.Popen):
    """Replacement of `subprocess.Popen` after `configure`."""

    _kept: KeptProcess | None = None

    @classmethod
    def configure(cls, keeper: Callable[[], Keeper] | None) -> None:
        """Fork from a keeper, or else from this process, while the environment is as it is now."""
        cls._keeper, cls._owner = staticmethod(keeper), os.getpid()
        cls._settings = settings_of(os.environ)

    def __init__(self, args: Any, **options: Any) -> None:
        self._options = options
        super().__init__(args, **options)

    def _can_fork(self, command: list[str], environment: Mapping[str, str]) -> bool:
        if not arguments_of(command) or len(os.fsencode(" ".join(command))) >= ARGUMENT_BYTES:
            return False
        if self._options.keys() - OPTIONS or os.getpid() != self._owner:
            return False
        if not settings_of(environment) == settings_of(os.environ) == self._settings:
            return False
        if self._keeper is None:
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
        start = command, dict(environment), folder
        if self._keeper is None:
            self._fork(streams, *start)
        else:
            named = dict(zip(("stdin", "stdout", "stderr"), streams, strict=True))
            self._kept = self._keeper().run_module("forking_popen", [json.dumps(start)], **named)
            self.pid = self._kept.pid
        self._close_pipe_fds(*pipes)

    def _fork(self, streams: list[int], *start: Any) -> None:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        self.pid, self._child_created = os.fork(), True
        if not self.pid:
            gc.freeze()  # a collected file would close a descriptor that has a new use
            for number in signal.valid_signals():
                if callable(signal.getsignal(number)):
                    signal.signal(number, signal.SIG_DFL)
            if self._options.get("start_new_session"):
                os.setsid()
            for target, stream in enumerate(streams):
                os.dup2(stream, target)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        if not self.pid:
            become(*start)

    def poll(self) -> int | None:
        if self._kept is None:
            return super().poll()
        self.returncode = self._kept.poll()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self._kept is None:
            return super().wait(timeout)
        self.returncode = self._kept.wait(timeout)
        return self.returncode


def become(command: list[str], environment: dict[str, str], folder: str) -> NoReturn:
    """Run a command in this forked process, in the state that a new interpreter would have."""
    try:
        os.closerange(3, max(map(int, os.listdir("/proc/self/fd"))) + 1)
        os.chdir(folder)
        os.environ.clear()
        os.environ.update(environment)
        tempfile.tempdir = None
        signal.signal(signal.SIGINT, signal.default_int_handler)
        sys.stdin, sys.stdout = open(0, closefd=False), open(1, "w", closefd=False)
        sys.stderr = open(2, "w", buffering=1, closefd=False)
        sys.orig_argv, sys.argv = command, ["engine", *arguments_of(command)]
        fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
        first, end = int(fields[45]), int(fields[46])
        words = os.fsencode("\0".join(command)).ljust(end - first, b"\0")
        ctypes.memmove(first, words, end - first)  # the command line that `ps` shows
        ForkingPopen.configure(None)
        subprocess.Popen = ForkingPopen
        main()
    finally:
        traceback.print_exc()
        os._exit(1)


if __name__ == "__main__":
    become(*json.loads(sys.argv[1]))
