"""An interactive shell on a pseudo-terminal, for tests of job control."""

from __future__ import annotations

import os
import pty
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
from support import eventually, is_running

START = """
import os, sys
os.close(os.open(os.ttyname(0), os.O_RDWR))  # the terminal is now that of this session
os.execvp(sys.argv[1], sys.argv[1:])
"""


class Terminal:
    """Input and output of a pseudo-terminal."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.screen = ""

    def type(self, text: str) -> None:
        os.write(self.fd, text.encode())

    def press_enter_until(self, text: str) -> None:
        """Press Enter until the shell prints this text: it reports its jobs before it prints a
        prompt."""

        def is_printed() -> bool:
            self.type("\n")
            return text in self.await_text(r"((?:.|\n)*?)ready> ")[1]

        eventually(is_printed, description=f"{text!r} before a prompt")

    def await_text(self, pattern: str) -> re.Match[str]:
        """Wait until the output matches a pattern, and discard the output up to its end."""

        def found() -> re.Match[str] | None:
            with suppress(BlockingIOError, OSError):  # EIO: all have closed the terminal
                self.screen += os.read(self.fd, 4096).decode().replace("\r\n", "\n")
            return re.search(pattern, self.screen, re.M)

        try:
            match = eventually(found, description=f"{pattern!r} on the screen")
        except BaseException as error:
            error.add_note(f"The screen has {self.screen!r}.")
            raise
        assert match is not None
        self.screen = self.screen[match.end() :]
        return match


@contextmanager
def terminal(folder: Path, *words: str, **environment: str) -> Iterator[Terminal]:
    """Run a program, by default an interactive shell, as the session leader of a terminal."""
    ours, theirs = pty.openpty()
    os.set_blocking(ours, False)
    command = [sys.executable, "-c", START, *(words or ("sh", "-i"))]
    env = {**os.environ, "PS1": "ready> ", "ENV": "", **environment}
    with subprocess.Popen(
        command, stdin=theirs, stdout=theirs, stderr=theirs, env=env, cwd=folder,
        start_new_session=True,
    ) as process:  # fmt: skip
        os.close(theirs)
        first = psutil.Process(process.pid)
        try:
            yield Terminal(ours)
        finally:
            family = [first, *first.children(recursive=True)]
            for one in family:
                with suppress(psutil.NoSuchProcess):
                    one.kill()
            process.wait()
            eventually(lambda: not any(map(is_running, family[1:])))
            os.close(ours)
