"""The replica's side of the child process that runs Lua scripts (`worker`).

The process starts with the first script and runs one at a time. Each `redis.call` is a round trip,
which takes less time than an iteration of the replica's loop. So the loop waits for the process,
but only briefly: a script that takes longer goes on in later iterations.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import sys
from collections.abc import Callable, Generator, Sequence
from time import monotonic_ns
from typing import TYPE_CHECKING, Any

import msgpack  # type: ignore[import-untyped]

from engine.extras import install_advice
from engine.redis.datatypes.keyspace import AbortError
from engine.redis.lua.protocol import ABORT, CALL, CPU_SECONDS_MAX, DONE, LENGTH, START, LuaCall
from engine.redis.replies import CommandError, EncodedReply
from engine.runtime.stderr_log import log_warning
from engine.sansio import SECOND, Nanos

if TYPE_CHECKING:
    import subprocess

TIMEOUT: Nanos = 30 * SECOND
"""Wall-clock limit of a script, for a process that gets no CPU time."""
KILLABLE_AFTER: Nanos = SECOND // 10
"""Duration of a script before which SCRIPT KILL does nothing, so that it spares short ones."""
PATIENCE_MS = 5
"""Longest wait for one message, before the loop goes on."""
POLL_INTERVAL: Nanos = SECOND // 1000
"""Time after which a caller should look again whether its script `can_continue`."""
TEXT_BYTES_MAX = 16 << 20
RECEIVE_BYTES = 1 << 16
INHERITED_VARIABLES = ("PYTHON", "HOME", "LD_LIBRARY_PATH")
"""Prefixes of the environment variables that Python needs; others may hold secrets."""

NEEDS_LUA = "ERR this script needs Lua on the hosts of the replicas"
TIME_LIMIT = f"ERR the script exceeded {CPU_SECONDS_MAX:g} s of CPU time; nothing was executed"
TIMED_OUT = f"ERR the script did not end within {TIMEOUT // SECOND} s; nothing was executed"
KILLED = "ERR Script killed by user with SCRIPT KILL; nothing was executed"
CRASHED = "ERR the Lua process has failed (see the replica's log); nothing was executed"

Serve = Callable[[Sequence[bytes], bool, bool], bytes]
"""Returns the encoded reply to a command of a script. Arguments: its words, whether the script has
chosen RESP3, and whether it may only read."""


class _Child:
    """A started process and its socket. Raises OSError."""

    def __init__(self) -> None:
        import subprocess

        inherited = [name for name in os.environ if name.startswith(INHERITED_VARIABLES)]
        self.socket, theirs = socket.socketpair()
        try:
            with theirs:
                self.process: subprocess.Popen[bytes] = subprocess.Popen(
                    [sys.executable, "-P", "-m", "engine.redis.lua.worker", str(os.getpid())],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    env={name: os.environ[name] for name in inherited},
                )
        except OSError:
            self.socket.close()
            raise
        self.socket.setblocking(False)
        self.poller = select.poll()
        self.poller.register(self.socket, select.POLLIN)
        self.unsent, self.received = memoryview(b""), bytearray()
        self.has_turn = False
        """Set from a message to the process until its next one has arrived."""
        self.digests: set[bytes] = set()
        self.text_bytes = 0
        """Size of the scripts that the process has."""

    def send(self, message: bytes | None = None) -> None:
        """Send as much as possible of a message, or of the rest of the last one. Raises OSError."""
        if message is not None:
            self.unsent, self.has_turn = memoryview(LENGTH.pack(len(message)) + message), True
        was_full = message is None
        try:
            self.unsent = self.unsent[self.socket.send(self.unsent, socket.MSG_NOSIGNAL) :]
        except BlockingIOError:
            pass
        if was_full != bool(self.unsent):
            self.poller.modify(self.socket, select.POLLOUT if self.unsent else select.POLLIN)

    def transfer(self) -> Any:
        """Use a socket that is ready, and return the next message if it is complete. Raises
        OSError."""
        if self.unsent:
            self.send()
            return None
        data = self.socket.recv(RECEIVE_BYTES)
        if not data:
            raise ConnectionResetError
        received = self.received
        received += data
        if (
            len(received) < LENGTH.size
            or len(received) - LENGTH.size < LENGTH.unpack_from(received)[0]
        ):
            return None
        self.received, self.has_turn = bytearray(), False
        return msgpack.unpackb(memoryview(received)[LENGTH.size :])

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self.socket.close()


class LuaProcess:
    """Runs scripts in a child process, and replaces the process when it ends."""

    def __init__(self) -> None:
        self._child: _Child | None = None
        self.is_busy = False
        self.wait_until: Nanos = 0
        """Time at which `run` yields at the latest; the caller sets it before each step."""
        self._started_at: Nanos = 0
        self._error = ""
        """Why the process was killed."""
        self._has_lupa = False
        self.counts = {"lua_starts": 0, "lua_failures": 0}

    @property
    def has_lupa(self) -> bool:
        """Return whether lupa is installed; it may be installed while the replica runs."""
        if not self._has_lupa:
            from importlib.util import find_spec

            self._has_lupa = find_spec("lupa") is not None
        return self._has_lupa

    def require_lupa(self) -> None:
        """Raise CommandError unless lupa is installed."""
        if not self.has_lupa:
            raise CommandError(f"{NEEDS_LUA}; {install_advice('lua')}")

    @property
    def can_continue(self) -> bool:
        """Return whether another step of `run` would make progress."""
        if not self.is_busy or self._child is None or not self._child.has_turn:
            return True
        return bool(self._child.poller.poll(0)) or monotonic_ns() >= self._started_at + TIMEOUT

    def run(
        self, call: LuaCall, serve: Serve, undo: Callable[[], None]
    ) -> Generator[None, None, EncodedReply]:
        """Run a script and return its reply; yield while it takes too long. `undo` takes back its
        commands, before it runs again. Raises AbortError. The generator may be closed."""
        self.require_lupa()
        while self.is_busy:
            yield
        self.is_busy, self._started_at = True, monotonic_ns()
        try:
            child = yield from self._idle_child()
            child.send(self._start_message(child, call))
            while True:
                kind, *fields = yield from self._receive(child)
                if kind == CALL:
                    child.send(serve(fields[0], fields[1], fields[2]))
                elif kind == DONE:
                    return EncodedReply(fields[0])
                elif kind == ABORT:
                    raise AbortError(fields[0])
                else:
                    undo()
                    child.send(b"+")
        except OSError as error:
            raise AbortError((yield from self._reap(error))) from None
        finally:
            self.is_busy = False

    def kill_script(self) -> bool:
        """End a script that runs for long, and return whether there was one."""
        is_slow = self.is_busy and monotonic_ns() >= self._started_at + KILLABLE_AFTER
        if not is_slow or self._child is None or not self._child.digests:
            return False
        self._error = KILLED
        self._child.process.kill()
        return True

    def close(self) -> None:
        if self._child is not None:
            self._child.close()
            self._child = None

    def _idle_child(self) -> Generator[None, None, _Child]:
        """Return a process that waits for a message. That of a script that was given up may still
        be busy, or may have ended. Raises OSError."""
        child = self._child
        try:
            if child is not None and child.has_turn:
                yield from self._receive(child)
            elif child is not None and child.poller.poll(0):
                raise ConnectionResetError
        except OSError:
            self.close()
        if self._child is None:
            self._child, self._error = _Child(), ""
            self.counts["lua_starts"] += 1
        self._started_at = monotonic_ns()
        return self._child

    def _start_message(self, child: _Child, call: LuaCall) -> bytes:
        text, forgets = None, False
        if call.digest not in child.digests:
            if forgets := child.text_bytes > TEXT_BYTES_MAX:
                child.digests, child.text_bytes = set(), 0
            text = call.text
            child.digests.add(call.digest)
            child.text_bytes += len(text) + 1000
        packed: bytes = msgpack.packb(
            (call.name, call.digest, text, call.resp3, call.words, forgets)
        )
        return START + packed

    def _receive(self, child: _Child) -> Generator[None, None, Any]:
        """Return the next message of the process. Raises OSError."""
        patience = PATIENCE_MS
        while True:
            if (now := monotonic_ns()) >= self._started_at + TIMEOUT:
                self._error = TIMED_OUT
                raise TimeoutError
            if now >= self.wait_until or not child.poller.poll(patience):
                patience = 0
                yield
            elif (message := child.transfer()) is not None:
                return message

    def _reap(self, problem: OSError) -> Generator[None, None, str]:
        """Wait until the process has ended, since only its exit code shows the time limit, and
        return the error for its script."""
        if self._child is None:
            log_warning(f"script failed: the Lua process cannot be started: {problem.strerror}")
            return CRASHED
        self._child.process.kill()
        while (exit_code := self._child.process.poll()) is None:
            yield
        error = TIME_LIMIT if exit_code == -signal.SIGPROF else self._error or CRASHED
        self.close()
        self.counts["lua_failures"] += 1
        crash = f"the Lua process has ended with exit code {exit_code}"
        log_warning(f"script failed: {crash if error == CRASHED else error.removeprefix('ERR ')}")
        return error
