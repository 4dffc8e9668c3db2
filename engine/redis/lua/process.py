"""The replica's side of the child process that runs Lua scripts (`worker`).

The process starts with the first script, and runs one script at a time. Most `redis.call`s of a
script are a round trip to the replica, which is quicker than an iteration of the replica's event
loop. So the loop waits for the process, but only briefly: a script that takes longer continues in
later iterations.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack
from time import monotonic_ns
from typing import TYPE_CHECKING, Any

import msgpack  # type: ignore[import-untyped]

from engine.extras import install_advice
from engine.kernels.message_pipe import MessagePipe
from engine.redis.datatypes.keyspace import AbortError
from engine.redis.lua.protocol import ABORT, CALL, CPU_SECONDS_MAX, DONE, START, LuaCall
from engine.redis.replies import ENCODED_OK, CommandError, EncodedReply
from engine.runtime.stderr_log import log_warning
from engine.sansio import SECOND, Nanos

if TYPE_CHECKING:
    import subprocess

TIMEOUT: Nanos = 30 * SECOND
"""Wall-clock time limit of a script. It matters only if the Lua process gets too little CPU time to
reach its CPU limit."""
KILLABLE_AFTER: Nanos = SECOND // 10
"""Time for which a script must have run before SCRIPT KILL ends it. This keeps SCRIPT KILL from
hitting a short script by accident."""
PATIENCE_MS = 5
"""Longest time, in milliseconds, for which the event loop blocks to wait for one message from the
Lua process."""
POLL_INTERVAL: Nanos = SECOND // 1000
"""Interval at which a caller that waits for a script should check `LuaProcess.can_continue`."""
TEXT_BYTES_MAX = 16 << 20
WORKER = "engine.redis.lua.worker"
INHERITED_VARIABLES = ("PYTHON", "HOME", "LD_LIBRARY_PATH")
"""Prefixes of the environment variables that the Lua process inherits. It gets only those that
Python needs, since others may hold secrets."""

NEEDS_LUA = "ERR this script needs Lua on the hosts of the replicas"
TIME_LIMIT = f"ERR the script exceeded {CPU_SECONDS_MAX:g} s of CPU time; nothing was executed"
TIMED_OUT = f"ERR the script did not end within {TIMEOUT // SECOND} s; nothing was executed"
KILLED = "ERR Script killed by user with SCRIPT KILL; nothing was executed"
CRASHED = "ERR the Lua process has failed (see the replica's log); nothing was executed"

_pack = msgpack.Packer().pack

Serve = Callable[[Sequence[bytes], bool, bool], bytes]
"""Function that runs one `redis.call` of a script and returns the encoded reply. Its arguments are
the command's words, whether the script has chosen RESP3, and whether the script is read-only."""


def _serve_assumed(serve: Serve, commands: list[Sequence[bytes]]) -> bool:
    """Run the commands for which a script did not wait, because it assumed that they would reply
    OK. Stop at the first other reply, and return whether all replied OK."""
    while commands and serve(commands[0], False, False) == ENCODED_OK:
        del commands[0]
    return not commands


class _Child:
    """Running Lua process, connected by pipes, which are cheaper than a socket. The constructor
    starts it, and raises OSError if that fails."""

    def __init__(self) -> None:
        import subprocess

        inherited = [name for name in os.environ if name.startswith(INHERITED_VARIABLES)]
        with ExitStack() as ours, ExitStack() as theirs:
            # Their end of this pipe stays open here, so that writing never raises SIGPIPE.
            their_input, output = os.pipe()
            ours.callback(os.close, their_input)
            ours.callback(os.close, output)
            own_input, their_output = os.pipe()
            ours.callback(os.close, own_input)
            theirs.callback(os.close, their_output)
            os.set_blocking(output, False)
            self.process: subprocess.Popen[bytes] = subprocess.Popen(
                [sys.executable, "-P", "-m", WORKER, str(os.getpid()), str(their_output)],
                stdin=their_input,
                stdout=subprocess.DEVNULL,
                pass_fds=[their_output],
                env={name: os.environ[name] for name in inherited},
            )
            self._descriptors = ours.pop_all()
        self.pipe = MessagePipe(own_input, output)
        self.has_turn = False
        """True while the replica waits for the Lua process: a message was sent to it, and its next
        message has not arrived yet."""
        self.digests: set[bytes] = set()
        self.text_bytes = 0
        """Approximate total size of the script texts that the Lua process has cached."""

    def send(self, message: bytes) -> None:
        self.has_turn = True
        self.pipe.send(message)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        self._descriptors.close()


class LuaProcess:
    """Runs scripts in a child process, and replaces the process when it ends."""

    def __init__(self) -> None:
        self._child: _Child | None = None
        self.is_busy = False
        self.wait_until: Nanos = 0
        """Time at which `run` stops waiting for the Lua process and yields to the event loop. The
        caller sets it each time before it resumes that generator."""
        self._started_at: Nanos = 0
        self._error = ""
        """Error reply that says why the replica has killed the Lua process; "" if it has not."""
        self._has_lupa = False
        self.counts = {"lua_starts": 0, "lua_failures": 0}

    @property
    def has_lupa(self) -> bool:
        """Return whether the package lupa is installed. Only a positive result is cached, since
        lupa may be installed while the replica runs."""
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
        """Return whether a script that has yielded to the event loop can make progress now, instead
        of only waiting further for the Lua process."""
        if not self.is_busy or self._child is None or not self._child.has_turn:
            return True
        return self._child.pipe.is_ready() or monotonic_ns() >= self._started_at + TIMEOUT

    def run(
        self, call: LuaCall, serve: Serve, undo: Callable[[], None]
    ) -> Generator[None, None, EncodedReply]:
        """Run a script and return its reply. This generator yields whenever the event loop should
        continue meanwhile, and may be closed to abandon the script.

        `serve` runs the script's commands. `undo` reverts them if the script has to be run again.
        Raises AbortError.
        """
        self.require_lupa()
        while self.is_busy:
            yield
        self.is_busy, self._started_at = True, monotonic_ns()
        try:
            child = yield from self._idle_child()
            child.send(self._start_message(child, call, True))
            while True:
                received = self._receive(child, PATIENCE_MS) or (yield from self._await(child))
                assumed, message = received
                if assumed and not _serve_assumed(serve, assumed):
                    undo()
                    child.send(self._start_message(child, call, False))
                elif message[0] == CALL:
                    child.send(serve(message[1], message[2], message[3]))
                elif message[0] == DONE:
                    return EncodedReply(message[1])
                elif message[0] == ABORT:
                    raise AbortError(message[1])
                else:
                    undo()
                    child.send(b"+")
        except OSError as error:
            raise AbortError((yield from self._reap(error))) from None
        finally:
            self.is_busy = False

    def kill_script(self) -> bool:
        """Kill the current script if it has been running for at least `KILLABLE_AFTER`, and return
        whether one was killed."""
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
        """Return a Lua process that is ready for a new script, starting one if necessary. If the
        previous script was abandoned, first wait for its process to respond, and replace the
        process if it has ended. Raises OSError."""
        child = self._child
        try:
            if child is not None and child.has_turn:
                yield from self._await(child)
            elif child is not None and child.pipe.is_ready():
                raise ConnectionResetError
        except OSError:
            self.close()
        if self._child is None:
            self._child, self._error = _Child(), ""
            self.counts["lua_starts"] += 1
        self._started_at = monotonic_ns()
        return self._child

    def _start_message(self, child: _Child, call: LuaCall, may_assume: bool) -> bytes:
        text, forgets = None, False
        if call.digest not in child.digests:
            if forgets := child.text_bytes > TEXT_BYTES_MAX:
                child.digests, child.text_bytes = set(), 0
            text = call.text
            child.digests.add(call.digest)
            child.text_bytes += len(text) + 1000
        fields = call.name, call.digest, text, call.resp3, call.words, forgets, may_assume
        packed: bytes = _pack(fields)
        return START + packed

    def _receive(self, child: _Child, patience_ms: int) -> Any:
        """Return the next message from the Lua process, waiting up to `patience_ms` for it. Return
        None if none has arrived, or if it is time to return to the event loop (`wait_until`).
        Raises OSError if the process has failed, or if the script has exceeded its time limit."""
        now: Nanos = monotonic_ns()
        if now >= self._started_at + TIMEOUT:
            self._error = TIMED_OUT
            raise TimeoutError
        if now >= self.wait_until or (packed := child.pipe.receive(patience_ms)) is None:
            return None
        child.has_turn = False
        return msgpack.unpackb(packed)

    def _await(self, child: _Child) -> Generator[None, None, Any]:
        """Wait for the next message from the Lua process `child` and return it, yielding to the
        event loop meanwhile. Raises OSError."""
        while True:
            yield
            if message := self._receive(child, 0):
                return message

    def _reap(self, problem: OSError) -> Generator[None, None, str]:
        """Kill the failed Lua process, wait for it to exit, and return the error reply for its
        script. The wait is needed because only the exit code shows whether the script exceeded its
        CPU limit."""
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
