"""The gateway's side of the child process that runs Lua scripts (`worker`).

The process starts with the first job and runs one job at a time. The replica's loop never waits for
it: the socket does not block, and a process that has ended is reaped in a later iteration.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
import time
from collections import deque
from typing import TYPE_CHECKING

from engine.redis.internal_errors import report_exception
from engine.redis.lua.jobs import (
    CPU_SECONDS_MAX,
    LENGTH,
    NOT_RUNNING,
    PROGRESS,
    JobCallback,
    JobFailure,
    LuaJob,
    pack_job,
    unpack_result,
)
from engine.runtime.stderr_log import log_warning
from engine.runtime.unnamed_files import unnamed_file
from engine.sansio import SECOND, Nanos

if TYPE_CHECKING:
    import subprocess

JOB_TIMEOUT: Nanos = 30 * SECOND
"""Wall-clock limit of a job, for a process that gets no CPU time."""
WAIT_MAX: Nanos = 30 * SECOND
"""Wait after which a job is refused. Clients that time out and repeat a slow script would otherwise
build a backlog without a limit."""
KILLABLE_AFTER: Nanos = SECOND // 10
"""Duration of a job before which SCRIPT KILL does nothing, so that it spares short scripts."""
REAP_INTERVAL: Nanos = SECOND // 200
RECEIVE_BYTES = 1 << 18
INHERITED_VARIABLES = ("PYTHON", "HOME", "LD_LIBRARY_PATH")
"""Prefixes of the environment variables that Python needs; others may hold secrets."""

TIME_LIMIT = f"ERR the script exceeded {CPU_SECONDS_MAX:g} s of CPU time; nothing was executed"
TIMED_OUT = f"ERR the script did not end within {JOB_TIMEOUT // SECOND} s; nothing was executed"
BUSY = f"BUSY scripts have waited {WAIT_MAX // SECOND} s for slow ones; nothing was executed"
KILLED = "ERR Script killed by user with SCRIPT KILL; nothing was executed"
CRASHED = "ERR the Lua process has failed (see the replica's log); nothing was executed"


class _Child:
    """A started process, its socket, and the memory in which it reports its progress. Raises
    OSError."""

    def __init__(self) -> None:
        import subprocess
        from contextlib import ExitStack

        inherited = [name for name in os.environ if name.startswith(INHERITED_VARIABLES)]
        with ExitStack() as on_error:
            self._progress_file = on_error.enter_context(unnamed_file("lua-progress"))
            self._progress = self._progress_file.fileno()
            os.write(self._progress, PROGRESS.pack(NOT_RUNNING))
            self.socket, theirs = socket.socketpair()
            on_error.enter_context(self.socket)
            arguments = str(os.getpid()), str(self._progress)
            with theirs:
                self.process: subprocess.Popen[bytes] = subprocess.Popen(
                    [sys.executable, "-P", "-m", "engine.redis.lua.worker", *arguments],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    pass_fds=[self._progress],
                    env={name: os.environ[name] for name in inherited},
                )
            on_error.pop_all()
        self.socket.setblocking(False)

    @property
    def transaction(self) -> int:
        """Return the index of the transaction that is running, or was when the process ended."""
        return int(PROGRESS.unpack(os.pread(self._progress, PROGRESS.size, 0))[0])

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.socket.close()
        self._progress_file.close()


class LuaProcess:
    """Runs jobs in a child process, and replaces the process when it ends."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._child: _Child | None = None
        self._jobs: deque[tuple[LuaJob, JobCallback]] = deque()
        self._on_done: JobCallback | None = None
        """Callback of the job that the process has."""
        self._started_at: Nanos = 0
        self._unsent, self._received = memoryview(b""), bytearray()
        self._error = ""
        """Why the process was killed, until it is reaped."""
        self.next_wakeup: Nanos | None = None
        self.counts = {"lua_starts": 0, "lua_failures": 0}

    def fileno(self) -> int:
        """Return a descriptor that is readable when `poll` has work."""
        return self._epoll.fileno()

    def run(self, job: LuaJob, on_done: JobCallback) -> None:
        """Run a job after those before it."""
        self._jobs.append((job, on_done))
        self._start_next()

    def kill_script(self) -> bool:
        """End a script that runs for long, and return whether there was one."""
        if self._child is None or self._on_done is None or self._child.transaction == NOT_RUNNING:
            return False
        if time.monotonic_ns() < self._started_at + KILLABLE_AFTER:
            return False
        self._kill(self._child, KILLED)
        return True

    def poll(self, now: Nanos) -> None:
        """Send, receive and check the time limit, if a job is running."""
        child = self._child
        if child is None or self._on_done is None:
            return
        if self._error:
            self._reap(child, now)
        elif now >= self._started_at + JOB_TIMEOUT:
            self._kill(child, TIMED_OUT)
        elif self._unsent:
            self._send(child)
        else:
            self._receive(child)
        self._start_next()

    def close(self) -> None:
        if self._child is not None:
            self._child.close()
            self._child = None
        self._epoll.close()

    def _start_next(self) -> None:
        while self._jobs and self._on_done is None:
            job, on_done = self._jobs.popleft()
            if time.monotonic_ns() > job.waiting_since + WAIT_MAX:
                on_done(JobFailure(NOT_RUNNING, BUSY))
                continue
            try:
                child, message = self._running_child(), pack_job(job)
            except OSError as error:
                log_warning(f"script failed: the Lua process cannot be started: {error.strerror}")
                on_done(JobFailure(NOT_RUNNING, CRASHED))
                continue
            except Exception:  # the job may be another than that of the caller
                report_exception()
                on_done(JobFailure(NOT_RUNNING, CRASHED))
                continue
            self._unsent = memoryview(LENGTH.pack(len(message)) + message)
            self._on_done, self._started_at = on_done, time.monotonic_ns()
            self.next_wakeup = self._started_at + JOB_TIMEOUT
            self._epoll.register(child.socket, select.EPOLLOUT)
            self._send(child)

    def _running_child(self) -> _Child:
        if self._child is not None and self._child.process.poll() is not None:
            self._child.close()
            self._child = None
        if self._child is None:
            self._child = _Child()
            self.counts["lua_starts"] += 1
        return self._child

    def _send(self, child: _Child) -> None:
        try:
            self._unsent = self._unsent[child.socket.send(self._unsent, socket.MSG_NOSIGNAL) :]
        except BlockingIOError:
            return
        except OSError:
            self._kill(child, CRASHED)
            return
        if not self._unsent:
            self._unsent = memoryview(b"")  # releases the message
            self._epoll.modify(child.socket, select.EPOLLIN)

    def _receive(self, child: _Child) -> None:
        try:
            data = child.socket.recv(RECEIVE_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._kill(child, CRASHED)
            return
        received = self._received
        received += data
        if len(received) >= LENGTH.size and (
            len(received) == LENGTH.size + LENGTH.unpack_from(received)[0]
        ):
            self._epoll.unregister(child.socket)
            self._end_job()(unpack_result(memoryview(received)[LENGTH.size :]))

    def _kill(self, child: _Child, error: str) -> None:
        if not self._error:
            child.process.kill()
            self._epoll.unregister(child.socket)
            self._error, self.next_wakeup = error, 0

    def _reap(self, child: _Child, now: Nanos) -> None:
        """Fail the job once the process has ended: only its exit code shows the time limit."""
        exit_code = child.process.poll()
        if exit_code is None:
            self.next_wakeup = now + REAP_INTERVAL
            return
        error = TIME_LIMIT if exit_code == -signal.SIGPROF else self._error
        failure = JobFailure(child.transaction, error)
        child.close()
        self._child = None
        self.counts["lua_failures"] += 1
        crash = f"the Lua process has ended with exit code {exit_code}"
        log_warning(f"script failed: {crash if error == CRASHED else error.removeprefix('ERR ')}")
        self._end_job()(failure)

    def _end_job(self) -> JobCallback:
        """Forget the current job and return its callback."""
        on_done, self._on_done, self._error, self.next_wakeup = self._on_done, None, "", None
        self._unsent, self._received = memoryview(b""), bytearray()
        assert on_done is not None
        return on_done
