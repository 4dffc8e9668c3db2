"""Captures the context of a file operation: the line of Python that made it, and what the program
had printed by then."""

from __future__ import annotations

import fcntl
import linecache
import os
import re
from collections.abc import Generator
from contextlib import suppress
from functools import lru_cache

from engine.closeable import Closeable
from engine.testing.crash.folders import is_within
from engine.testing.crash.python_site import sitecustomize
from engine.testing.crash.python_site.sitecustomize import STACK_FD, STACK_SIGNAL, STACK_VARIABLE
from engine.testing.crash.tracer import StoppedCall, read_proc
from engine.testing.crash.tree import Source, Undecided

OUTPUT_BYTES_MAX = 64 << 20
BUFFERING_VARIABLE, BUFFERED, UNBUFFERED = "PYTHONUNBUFFERED", "00", "01"
"""Environment variable that controls Python's output buffering, and the two values that the test
gives it. Python reads them as 0 and 1; the leading zero tells them apart from a value that the user
has set."""
ENVIRONMENT_FIELD = 47
"""The index of `env_start` in /proc/PID/stat, after the program's name."""
FRAME = r'(?m)^  File "(.*)", line (\d+) in (.*)$'
STANDARD_LIBRARY = r"^<frozen |/lib(64)?/python3\.\d+t?/(?!\w+-packages/)"
INSTALLED = r"/(site|dist)-packages/|/bin/[^/.]+$"
PACKAGE = r".*/(site|dist)-packages/[^/]+/"
FORWARDING = r"return (?!open\()\w+\(.*\*args"


class Stacks(Closeable):
    """File to which traced Python processes dump a thread's stack when the recorder signals
    them."""

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
        self._stats = os.fstat(self._fd)
        folders = os.path.dirname(sitecustomize.__file__), os.environ.get("PYTHONPATH")
        self.variables = {STACK_VARIABLE: path, "PYTHONPATH": ":".join(filter(None, folders))}

    def source_of(self, call: StoppedCall) -> Generator[int, int | None, Source]:
        """Return the name of the program that made a system call and, if it is Python, the source
        line.

        This is a generator for use in an observer. To get the line, it yields the signal that makes
        the process dump its stack.
        """
        status = read_proc(f"{call.proc}/status", 1 << 16)
        program = os.fsdecode(status.partition(b"\n")[0].removeprefix(b"Name:\t"))
        blocked, caught = (int(one, 16) for one in re.findall(rb"\nSig(?:Blk|Cgt):\t(.*)", status))
        with suppress(FileNotFoundError):
            if (caught & ~blocked) >> (STACK_SIGNAL - 1) & 1 and os.path.samestat(
                os.stat(f"{call.proc}/fd/{STACK_FD}"), self._stats
            ):
                os.lseek(self._fd, 0, os.SEEK_END)
                yield STACK_SIGNAL
                return _users_frame(program, os.read(self._fd, 1 << 16))
        return Source(program)

    def close(self) -> None:
        os.close(self._fd)


@lru_cache(maxsize=1024)
def _users_frame(program: str, stack: bytes) -> Source:
    """Return the innermost frame of a stack dump that is in the user's own code. If there is none,
    take one in an installed package, and failing that in the standard library."""
    frames = []
    for file, line, function in re.findall(FRAME, stack.decode("unicode_escape", "replace")):
        if os.path.dirname(file) == os.path.dirname(__file__):
            break  # the sandbox, which has called a function
        frames.append(Source(program, file, int(line), function))
    package = re.match(PACKAGE, frames[0].file) if frames else None
    if package and re.search(FORWARDING, linecache.getline(frames[0].file, frames[0].line)):
        # The innermost line only forwards a call, so compiled code of another package is at work.
        frames = [frame for frame in frames if not frame.file.startswith(package[0])]

    def distance(frame: Source) -> list[bool]:
        return [bool(re.search(one, frame.file)) for one in (STANDARD_LIBRARY, INSTALLED)]

    return min(frames, key=distance, default=Source(program))


class PrintedOutput(Closeable):
    """Captures a program's stdout and stderr through pipes, which send SIGIO to this process when
    data arrives.

    Files would not do, because `> /dev/stderr` in a script truncates them.
    """

    def __init__(self) -> None:
        self.streams = bytearray(), bytearray()
        self._ends, self.descriptors = zip(os.pipe(), os.pipe(), strict=True)
        self._whole_lines = [0, 0]
        self.variables = {BUFFERING_VARIABLE: os.environ.get(BUFFERING_VARIABLE) or BUFFERED}
        for fd in self._ends:
            fcntl.fcntl(fd, fcntl.F_SETOWN, os.getpid())
            fcntl.fcntl(fd, fcntl.F_SETFL, os.O_NONBLOCK | os.O_ASYNC)

    def set_buffering(self, pid: int, folder: str) -> None:
        """Make a starting Python process unbuffered if it prints to these pipes, and leave it
        buffered if its output is redirected.

        The value of PYTHONUNBUFFERED is patched in the memory of each process. An inherited value
        could not differ between processes, and `sitecustomize` is not loaded with -S or another
        PYTHONPATH.
        """
        with suppress(OSError), open(f"/proc/{pid}/environ", "rb") as environment:
            ours = f"\0{BUFFERING_VARIABLE}=({BUFFERED}|{UNBUFFERED})\0".encode()
            if not (found := re.search(ours, b"\0" + environment.read())):
                return
            stdout = os.stat(f"/proc/{pid}/fd/1")
            is_ours = any(os.path.samestat(stdout, os.fstat(fd)) for fd in self._ends)
            is_logged = is_within(os.readlink(f"/proc/{pid}/fd/2"), folder)
            value = (UNBUFFERED if is_ours and not is_logged else BUFFERED).encode()
            if value != found[1]:
                fields = read_proc(f"/proc/{pid}/stat").rpartition(b")")[2].split()
                with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
                    memory.seek(int(fields[ENVIRONMENT_FIELD]) + found.start(1) - 1)
                    memory.write(value)

    def read(self) -> tuple[int, int]:
        """Read all pending output, and return how many bytes of complete lines stdout and stderr
        have each received so far."""
        for index, stream in enumerate(self.streams):
            with suppress(BlockingIOError):
                while data := os.read(self._ends[index], 1 << 16):
                    if end := data.rfind(b"\n") + 1:
                        self._whole_lines[index] = len(stream) + end
                    stream += data
                    if len(stream) > OUTPUT_BYTES_MAX:
                        limit = f"{OUTPUT_BYTES_MAX >> 20} MiB"
                        raise Undecided(f"the program printed more than {limit}: give it less work")
        return self._whole_lines[0], self._whole_lines[1]

    def close(self) -> None:
        for fd in (*self.descriptors, *self._ends):
            os.close(fd)
