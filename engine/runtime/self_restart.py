"""Restart of a server in its own process: the pid stays, and the installed code is loaded again.

A service manager, a container or a shell that has started the server sees no exit.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence

from engine.errors import EngineError
from engine.static_typing import NoReturn

DOES_NOT_START = "the installed code does not start ({}): repair the installation"
OUTPUT_BYTES = 4096
"""Number of bytes that `StartCheck` keeps from the end of its command's output."""


class RestartRequested(BaseException):
    """Exception that ends a server's event loop for a restart, so that files and sockets are closed
    before `replace_process` runs.

    The loop sets `addresses` to the addresses that the server announced when it started.
    """

    addresses: Mapping[str, object] = {}


def program_of(arguments: Sequence[str]) -> list[str] | None:
    """Return the command that starts this program again, without its trailing `arguments`. Return
    None if the command line does not end with them.

    An executable script is run directly, through its `#!` line, and not with the current
    interpreter. Its path may be a symbolic link that an upgrade has pointed to another virtual
    environment.
    """
    count = len(sys.orig_argv) - len(arguments)
    if count < 2 or sys.orig_argv[count:] != list(arguments):
        return None
    interpreter, *words = sys.orig_argv[:count]
    return words if _is_script_of(words[0], interpreter) else [sys.executable, *words]


def _is_script_of(path: str, interpreter: str) -> bool:
    try:
        with open(path, "rb") as script:
            first_line = script.readline(OUTPUT_BYTES).rstrip()
    except OSError:
        return False
    return first_line == b"#!" + os.fsencode(interpreter) and os.access(path, os.X_OK)


def replace_process(command: Sequence[str]) -> NoReturn:
    """Replace this process's program by `command`, with `exec`. Raises EngineError if that
    fails."""
    try:
        os.execv(command[0], list(command))
    except OSError as error:
        raise EngineError(
            f"{command[0]} cannot be started again ({error.strerror}): repair the installation."
        ) from None


class StartCheck:
    """Trial run of a command in a child process, to check before a restart that the installed code
    starts. Poll `problem` for the result; no method waits for the command to finish."""

    def __init__(self, command: Sequence[str]) -> None:
        import subprocess

        self._output = b""
        self._problem: str | None = None
        try:
            self._process = subprocess.Popen(
                command,
                bufsize=0,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )
        except OSError as error:
            self._problem = f"{command[0]}: {error.strerror}"
        else:
            assert self._process.stdout is not None
            self._pipe = self._process.stdout
            os.set_blocking(self._pipe.fileno(), False)

    def problem(self) -> str | None:
        """Return why the command has failed, "" if it has succeeded, or None while it runs."""
        if self._problem is None:
            code = self._process.poll()
            self._output = (self._output + (self._pipe.read(1 << 16) or b""))[-OUTPUT_BYTES:]
            if code is not None:
                self._pipe.close()
                self._problem = self._describe_failure(code) if code else ""
        return self._problem

    def cancel(self) -> None:
        """End the command if it still runs."""
        if self.problem() is None:
            self._process.kill()
            self._process.wait()
            self.problem()

    def _describe_failure(self, code: int) -> str:
        lines = self._output.decode(errors="replace").splitlines()
        # The line before the request for a bug report names the exception.
        lines = [line for line in lines if line.strip() and "this is a bug" not in line]
        if lines:
            return lines[-1].removeprefix("engine: ").rstrip(".")
        return f"it ended with signal {-code}" if code < 0 else f"it ended with code {code}"
