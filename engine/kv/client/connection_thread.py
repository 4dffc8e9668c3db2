"""Background thread that runs the requests and watches of any number of callers on one shared
connection.

Callers only append to a queue and wait. So a caller that is interrupted, or whose signal handler
blocks, cannot delay or damage the work of the others.
"""

from __future__ import annotations

import os
import select
import sys
import threading
from collections import deque
from contextlib import suppress
from typing import Any

from engine.errors import ConnectionFailed, UsageError
from engine.kv.client.connection import CLOSED, FORKED, StoreConnection, Task, signals_blocked
from engine.runtime.environment import WAIT_MS_MAX
from engine.runtime.forks import process_identity
from engine.runtime.termination import is_main_thread
from engine.sansio import Nanos, earliest


class _Call:
    """A task that a caller waits for, and its result or error."""

    __slots__ = ("error", "finished", "is_abandoned", "result", "task")

    def __init__(self, task: Task[Any]) -> None:
        self.task = task
        self.result: Any = None
        self.error: Exception | None = None
        self.is_abandoned = False
        self.finished = threading.Lock()
        """Lock on which the caller waits. It is released when the call has its result or error."""
        self.finished.acquire()


class _Wakeup:
    """Pipe that wakes the thread. It stays open while any caller could still write to it."""

    read_end = write_end = -1

    def __init__(self) -> None:
        self.process = process_identity()
        self.read_end, self.write_end = os.pipe()
        os.set_blocking(self.write_end, False)

    def notify(self) -> None:
        with suppress(BlockingIOError):  # the pipe is full, so the thread will wake up anyway
            os.write(self.write_end, b".")

    def __del__(self) -> None:
        # A forked child may have closed these descriptors, and used their numbers again.
        if self.read_end >= 0 and not sys.is_finalizing() and self.process == process_identity():
            os.close(self.read_end)
            os.close(self.write_end)


class ConnectionThread:
    """Thread that owns a store connection and runs tasks on it for other threads. It lives until
    `close`, or until an unexpected exception ends it."""

    def __init__(self, connection: StoreConnection) -> None:
        self.connection = connection
        self._queue: deque[_Call] = deque()
        self._calls: list[_Call] = []
        """Calls whose tasks have begun."""
        self._process = process_identity()
        self._wakeup: _Wakeup | None = _Wakeup()
        """Channel through which other threads wake this thread. None after the thread has ended."""
        self._thread = threading.Thread(target=self._run, name="store", daemon=True)

    def start(self) -> None:
        """Start the thread with all signals blocked, so that they interrupt the main thread."""
        with signals_blocked():
            self._thread.start()

    @property
    def is_inherited(self) -> bool:
        """Return whether the thread belongs to a process that this one was forked from."""
        return self._process != process_identity()

    def run[T](self, task: Task[T]) -> T:
        """Run a task (a generator that uses `connection`) on this thread, wait for it, and return
        its result. Raises ConnectionFailed if the connection ends before the task begins."""
        if threading.get_ident() == self._thread.ident or sys.is_finalizing():
            raise UsageError("A finalizer cannot wait for this store: make the call earlier.")
        # The main thread wakes regularly, so that Python can handle signals that another thread has
        # received.
        seconds = WAIT_MS_MAX / 1000 if is_main_thread() else -1
        call = _Call(task)
        try:
            self._submit(call)
            while not call.finished.acquire(timeout=seconds):
                if self.is_inherited:
                    raise UsageError(FORKED)
        except BaseException:
            call.is_abandoned = True
            raise
        if call.error is not None:
            raise call.error
        result: T = call.result
        return result

    def start_task(self, task: Task[None]) -> None:
        """Run a task (a generator that uses `connection`) on this thread, without waiting for
        it."""
        self._submit(_Call(task))

    def close(self, *, wait: bool) -> None:
        """End all tasks and close the connection. With `wait`, return only after the thread has
        ended."""
        self.connection.failure = self.connection.failure or CLOSED
        self._notify()
        may_join = self._thread.is_alive() and threading.get_ident() != self._thread.ident
        if wait and may_join and not sys.is_finalizing():
            self._thread.join()

    def _submit(self, call: _Call) -> None:
        self._queue.append(call)
        self._notify()

    def _notify(self) -> None:
        if (wakeup := self._wakeup) is not None:
            wakeup.notify()
        else:
            self._refuse_queued_calls()

    def _refuse_queued_calls(self) -> None:
        with suppress(IndexError):  # callers do this too, at the same time
            while call := self._queue.popleft():
                call.error = ConnectionFailed(self.connection.failure)
                call.finished.release()

    # --- in the thread ----------------------------------------------------------------------------

    def _run(self) -> None:
        connection = self.connection
        try:
            while not connection.failure:
                self._iterate()
        except Exception as error:
            connection.failure = f"The store's connection failed ({error!r})."
        finally:
            while self._calls:
                self._calls, _ = self._resume(self._calls)
            self._wakeup = None
            self._refuse_queued_calls()
            connection.close()

    def _iterate(self) -> None:
        """Run one iteration of the thread's loop: begin the new tasks, let the connection send and
        receive, resume all tasks, and wait for input."""
        connection, environment = self.connection, self.connection.environment
        new_calls = [self._queue.popleft() for _ in range(len(self._queue))]
        self._calls += self._resume(new_calls)[0]
        for call in self._calls:
            if call.is_abandoned:
                call.task.close()  # before the step, which would send its requests
        step_at = connection.step()
        self._calls, resume_at = self._resume(self._calls)
        if not connection.core.pending and not environment.has_events():
            self._wait(earliest(step_at, resume_at))

    def _resume(self, calls: list[_Call]) -> tuple[list[_Call], Nanos | None]:
        """Resume the task of each call once, and wake the callers of finished ones. Return the
        calls that are not finished, and the earliest time at which one must be resumed again."""
        waiting, resume_at = [], None
        for call in calls:
            if call.is_abandoned:
                call.task.close()
                continue
            try:
                resume_at = earliest(resume_at, next(call.task))
            except StopIteration as stop:
                call.result = stop.value
            except Exception as error:
                call.error = error
            else:
                waiting.append(call)
                continue
            call.finished.release()
        return waiting, resume_at

    def _wait(self, deadline: Nanos | None) -> None:
        """Wait for input, a new call or the deadline. This uses `select.poll` because gevent
        patches it: under gevent this thread is a greenlet, which must not block the process."""
        environment, wakeup = self.connection.environment, self._wakeup
        assert wakeup is not None
        poll = select.poll()
        for descriptor in (wakeup.read_end, *environment.descriptors()):
            poll.register(descriptor, select.POLLIN)
        milliseconds = WAIT_MS_MAX
        if deadline is not None:
            milliseconds = min(max(0, -((environment.now() - deadline) // 1_000_000)), WAIT_MS_MAX)
        if wakeup.read_end in dict(poll.poll(milliseconds)):
            os.read(wakeup.read_end, 1 << 16)
        environment.wait(0)
