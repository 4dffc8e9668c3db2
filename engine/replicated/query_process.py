"""Process in which the leader runs queries: a fork of the replica, with a copy of the object.

So a query cannot change what commands, digests and snapshots see, and the replica keeps sending
heartbeats and applying commands however long a query takes. Before each round of queries, the copy
applies the log entries that it has missed. The replica forks again if that is cheaper, or if the
copy may differ from the real object.

    request = [[entry, …], digest after them, [frame, …]]
    reply   = [[answer, …], [arguments of a slow query, …], 1 if all were checked, debt, counts]
              or the name of a query that seems to change the object, or "" if the digest differs

`debt` and `counts` are those of the queries' `CheckSchedule`. Both messages are msgpack, preceded
by their length in four bytes.
"""

from __future__ import annotations

import gc
import mmap
import os
import signal
import socket
import stat
import warnings
from collections import deque
from contextlib import redirect_stdout, suppress
from io import TextIOBase
from time import monotonic_ns
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kv.server.request_handler import ITERATION_ANSWER_BYTES
from engine.replicated.calls import Outcome, failure, without_output
from engine.replicated.state_machine import ClassStateMachine
from engine.replicated.trail import CheckSchedule
from engine.replicated.values import ATOMS, attributes_of
from engine.runtime.child_setup import become_child
from engine.runtime.packets import receive_packet, send_packet
from engine.runtime.stderr_log import STDERR
from engine.runtime.system import open_descriptors, path_of
from engine.sansio import SECOND, Nanos

SLOW_QUERY: Nanos = SECOND // 20
"""Duration after which a query counts as slow: its client may have resent it meanwhile."""
CATCH_UP_MAX: Nanos = SECOND // 50
"""Longest time that the forked query process may need to apply the log entries that it has missed.
Beyond that, forking a new process is cheaper."""
CATCH_UP_BYTES_MAX = 1 << 20
"""Largest total size of the missed log entries that the query process applies. Beyond that, a new
process is forked instead."""
UNCHECKED_AGE_MAX: Nanos = SECOND
"""Maximal age of a forked copy of the object once a query has run on it without a full check for
changes. This limits how long an undetected change is visible."""
AGE_MAX: Nanos = 30 * SECOND
"""Maximal age of any forked copy of the object. Its memory use grows over time, as pages that it
shares with the replica are written."""
IDLE_EXITS_MAX = 3
"""Number of times in a row that the query process may die outside of a query, for example for lack
of memory. After that, the next query runs in the replica itself."""
_CONTAINERS = (list, dict, set, deque)


class LogOutput(TextIOBase):
    """Replacement for stdout while the user's methods run, which writes to the replica's log. Write
    errors are ignored, so that a full disk does not make a method fail."""

    def write(self, text: str) -> int:
        with suppress(OSError):
            os.write(STDERR, text.encode(errors="backslashreplace"))
        return len(text)


class QueryRunner:
    """Runs queries in a forked child of the replica, one batch (round) at a time.

    The child keeps the file descriptors in `inherited`, which the user's code has opened. It closes
    the replica's sockets, and the replica's own files in `folder`.
    """

    def __init__(self, folder: str, inherited: set[int]) -> None:
        self._folder, self._inherited = os.path.realpath(folder), inherited
        self._pid = 0
        self._ended: list[int] = []
        self._socket: socket.socket | None = None
        self._forked_at: Nanos = 0
        self._is_checked = True
        self._missed: list[bytes] = []
        self._missed_bytes = self._missed_time = 0
        self._checks = CheckSchedule()
        self._suspects: set[str] = set()
        """Names of the queries that have seemed to change the object. They are fully checked at
        every call."""
        self._current = mmap.mmap(-1, 8)
        """Hash of the query that the child is running, in memory shared with it. If the child dies,
        this shows which query killed it."""
        self._fatal: set[bytes] = set()
        """Hashes of the queries in this round that have killed the child process. They fail instead
        of being run again."""
        self._idle_exits = 0
        self._slow: list[bytes] = []

    @property
    def has_copy(self) -> bool:
        return self._socket is not None

    def pollables(self) -> tuple[int]:
        assert self._socket is not None
        return (self._socket.fileno(),)

    # --- in the replica ---------------------------------------------------------------------------

    def add_entry(self, body: bytes, duration: Nanos) -> None:
        """Queue a log entry that the replica has applied, so that the forked query process applies
        it to its copy of the object too. If catching up would cost too much, mark that copy as
        outdated instead. `duration` is the time that the replica took to apply the entry."""
        self._missed_bytes += len(body)
        self._missed_time += duration
        if self._missed_bytes > CATCH_UP_BYTES_MAX or self._missed_time > CATCH_UP_MAX:
            self.mark_outdated()
        else:
            self._missed.append(body)

    def mark_outdated(self) -> None:
        """Mark the forked copy of the object as outdated, so that the next round of queries forks a
        new one."""
        self._missed, self._missed_time = [], CATCH_UP_MAX + 1

    def end_if_outdated(self) -> None:
        """Kill the child process if its copy of the object is outdated or too old. Do not call this
        while a round of queries is running."""
        age_max = AGE_MAX if self._is_checked else UNCHECKED_AGE_MAX
        if self._missed_time > CATCH_UP_MAX or monotonic_ns() - self._forked_at > age_max:
            self.end_copy()

    def end_copy(self) -> None:
        """Kill the child process that runs queries, if there is one, without waiting for it to
        exit."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
            self._ended.append(self._pid)
            with suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGKILL)
        self._ended = [pid for pid in self._ended if not _reap(pid)]

    def start(self, machine: ClassStateMachine, frames: list[bytes]) -> None:
        """Send clients' request messages (`frames`), each with one or more queries, to the child
        process that runs them, forking a new child if necessary. Raises OSError if no child can be
        started."""
        if self._idle_exits >= IDLE_EXITS_MAX:
            self._idle_exits = 0
            raise ChildProcessError
        self.end_if_outdated()
        connection = self._socket or self._fork(machine)
        missed, self._missed, self._missed_bytes, self._missed_time = self._missed, [], 0, 0
        with suppress(ConnectionError):  # `finish` finds the end of the child
            _send(connection, (missed, machine.digest, frames))

    def is_ready(self) -> bool:
        """Return whether the child has replied or died, so that `finish` can be called."""
        assert self._socket is not None
        try:
            self._socket.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return True

    def finish(self) -> tuple[list[bytes], list[bytes]]:
        """Collect the child process's reply to the request messages that were passed to `start`.

        Return two lists. The first has one encoded response per message, in order; a message may
        hold several queries. The second has the name and arguments of each query that was slow.

        The first list is shorter if the responses reached their size limit, and empty if the child
        died or its copy of the object went wrong. The caller must pass the unanswered messages to
        `start` again.
        """
        assert self._socket is not None
        reply = _receive(self._socket)
        if type(reply) is not list:
            if reply is None and not any(self._current[:]):
                self._idle_exits += 1
            elif reply is None:
                self._fatal.add(self._current[:])
            elif reply:
                self._suspects.add(reply)
            self.end_copy()
            return [], []
        answers, slow, self._is_checked, self._checks.debt, self._checks.counts = reply
        self._idle_exits = 0
        if self._fatal:
            self._fatal.clear()
            self.end_copy()
        return answers, slow

    def _fork(self, machine: ClassStateMachine) -> socket.socket:
        ours, theirs = socket.socketpair()
        parent, self._current[:] = os.getpid(), bytes(8)
        self._is_checked, self._missed = True, []
        with theirs, warnings.catch_warnings():
            # Python warns about forking with threads, but the child uses none of their locks.
            warnings.simplefilter("ignore", DeprecationWarning)
            try:
                self._pid = os.fork()
            except OSError:
                ours.close()
                raise
            if not self._pid:
                try:
                    become_child("engine queries", parent, None)
                    gc.freeze()  # the replica's garbage must not be finalized here
                    self._release_descriptors(theirs.fileno())
                    with redirect_stdout(LogOutput()):
                        self._serve(machine, theirs)
                finally:
                    os._exit(0)
        ours.setblocking(True)  # the user's code may have set a default timeout
        self._socket, self._forked_at = ours, monotonic_ns()
        return ours

    # --- in the child -----------------------------------------------------------------------------

    def _release_descriptors(self, connection: int) -> None:
        """In the child, close the replica's connections, locks and files. Their descriptors are
        pointed at /dev/null, so that the numbers are not reused while Python objects still refer to
        them."""
        null = os.open(os.devnull, os.O_RDWR)
        for number in open_descriptors() - self._inherited - {connection, null}:
            is_file = stat.S_ISREG(os.fstat(number).st_mode)
            if not is_file or self._is_own_file(number):
                os.dup2(null, number)

    def _is_own_file(self, fd: int) -> bool:
        try:
            return path_of(fd).startswith(self._folder + os.sep)
        except OSError:
            return True  # it was deleted

    def _serve(self, machine: ClassStateMachine, connection: socket.socket) -> None:
        connection.setblocking(True)
        machine.outside = None
        machine.run_query = lambda method, data: self._run_query(machine, method, data)
        while (request := _receive(connection)) is not None:
            try:
                _send(connection, self._run_round(machine, *request))
            except _CopyInDoubt as doubt:
                _send(connection, doubt.args[0])
                return

    def _run_round(
        self, machine: ClassStateMachine, entries: list[bytes], digest: int, frames: list[bytes]
    ) -> list[Any]:
        if entries:
            with without_output():
                for body in entries:
                    machine.apply(body)
        if machine.digest != digest:
            raise _CopyInDoubt("")
        answers, size, self._slow = [], 0, []
        for frame in frames:
            answers.append(machine.read(frame))
            if (size := size + len(answers[-1])) >= ITERATION_ANSWER_BYTES:
                break
        return [answers, self._slow, self._is_checked, self._checks.debt, self._checks.counts]

    def _run_query(self, machine: ClassStateMachine, method: str, data: bytes) -> Outcome:
        """Run one query in the forked child and return its outcome, checking that it leaves the
        object unchanged. Now and then the whole object is compared before and after. Otherwise only
        each attribute's value, length or identity is compared, and a difference raises
        _CopyInDoubt."""
        definition, mark = machine.definition, hash((method, data)).to_bytes(8, signed=True)
        if mark in self._fatal:
            return failure(definition, f"The query {definition.name}.{method} ended its process.")
        self._current[:], started_at = mark, monotonic_ns()
        if self._checks.add_call(method) or self._checks.debt <= 0 or method in self._suspects:
            outcome, self._checks.debt = machine.run_checked_query(method, data)
        else:
            self._is_checked, before = False, _outline(machine.instance)
            outcome = machine.run_unchecked_query(method, data)
            if _outline(machine.instance) != before:
                raise _CopyInDoubt(method)
        self._current[:] = bytes(8)
        if monotonic_ns() - started_at >= SLOW_QUERY:
            self._slow.append(b"%b\0%b" % (method.encode(), data))
        return outcome


class _CopyInDoubt(Exception):
    """Raised in the query process when its copy of the object may differ from the real one. The
    argument is the reply to the replica: the name of the query that changed the copy, or "" if the
    digests differ."""


def _outline(instance: Any) -> list[Any]:
    """Return a cheap summary that detects most changes of an object: the value, length or identity
    of each attribute."""
    outline = []
    for value in attributes_of(instance).values():
        if type(value) in ATOMS:
            outline.append(value)
        elif isinstance(value, _CONTAINERS):
            outline.append(len(value))
        else:
            outline.append(id(value))
    return outline


def _reap(pid: int) -> bool:
    try:
        return bool(os.waitpid(pid, os.WNOHANG)[0])
    except ChildProcessError:  # the user's code ignores SIGCHLD
        return True


def _send(connection: socket.socket, message: Any) -> None:
    send_packet(connection, msgpack.packb(message))


def _receive(connection: socket.socket) -> Any:
    """Return the next message, or None if the other process has ended."""
    return msgpack.unpackb(packet) if (packet := receive_packet(connection)) else None
