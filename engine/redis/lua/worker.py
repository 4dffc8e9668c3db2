"""The child process that runs Lua scripts: `python -m engine.redis.lua.worker PARENT OUTPUT`.

It receives scripts on its stdin, and writes their commands to the file descriptor OUTPUT (see
`protocol`). It has no access to the store, so it can safely be killed at any moment. The operating
system kills it when a script exceeds its CPU time, since some functions of Lua's library, such as
`string.find`, cannot be interrupted in any other way.
"""

from __future__ import annotations

import resource
import signal
import sys
from contextlib import suppress

import msgpack  # type: ignore[import-untyped]

from engine.kernels.message_pipe import MessagePipe
from engine.redis.lua.protocol import ABORT, CPU_SECONDS_MAX, DONE, START, LuaCall
from engine.redis.lua.sandbox import OUT_OF_MEMORY, Sandbox, ScriptAbortedError
from engine.redis.replies import CommandError, encode_error
from engine.runtime.child_setup import become_child
from engine.runtime.system import limit_memory

ADDRESS_SPACE_MAX = 1 << 30
"""Limit on the address space of the whole Lua process. Besides Lua's own memory, it has to hold the
values that scripts read and write."""


class _ReplacedError(Exception):
    """Raised when the replica abandons the running script by sending a new one. `message` is the
    message that starts the new script."""

    def __init__(self, message: bytes) -> None:
        self.message = message


def _run_script(sandbox: Sandbox, texts: dict[bytes, bytes], message: bytes) -> tuple[object, ...]:
    """Run the script that a start message describes, and return the final message for the replica:
    `DONE` with the reply, or `ABORT` with an error."""
    name, digest, text, resp3, words, forgets, may_assume = msgpack.unpackb(message[1:])
    if forgets:
        texts.clear()
        sandbox.forget_scripts()
    if text is not None:
        texts[digest] = text
    try:
        return DONE, sandbox.run(LuaCall(name, digest, texts[digest], resp3, words), may_assume)
    except CommandError as error:
        return DONE, encode_error(str(error))
    except ScriptAbortedError as error:
        return ABORT, str(error)
    except MemoryError:
        return ABORT, OUT_OF_MEMORY


def _restrict_process() -> None:
    """Limit memory, and forbid core dumps and new files, sockets and processes."""
    for limit, value in (
        (resource.RLIMIT_AS, ADDRESS_SPACE_MAX),
        (resource.RLIMIT_CORE, 0),
        (resource.RLIMIT_NOFILE, 0),
        (resource.RLIMIT_NPROC, 0),
    ):
        current, _ = resource.getrlimit(limit)
        lowest = value if current == resource.RLIM_INFINITY else min(value, current)
        set_limit = limit_memory if limit == resource.RLIMIT_AS else resource.setrlimit
        set_limit(limit, (lowest, lowest))


def main(parent: int, output: int) -> None:
    """Run scripts until the replica closes the pipe."""
    become_child("engine lua", parent, None)
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    pipe, pack = MessagePipe(0, output), msgpack.Packer().pack

    def send(message: tuple[object, ...]) -> None:
        pipe.send(pack((sandbox.assumed, message)))
        sandbox.assumed = []

    def ask(message: tuple[object, ...]) -> bytes:
        send(message)
        if (response := pipe.wait()).startswith(START):
            raise _ReplacedError(response)
        return response

    sandbox = Sandbox(ask)
    texts: dict[bytes, bytes] = {}
    _restrict_process()
    message = b""
    with suppress(ConnectionError):
        while True:
            # The timer counts only CPU time, so waiting for a message does not use it up.
            signal.setitimer(signal.ITIMER_PROF, CPU_SECONDS_MAX)
            try:
                send(_run_script(sandbox, texts, message or pipe.wait()))
                message = b""
            except _ReplacedError as replaced:
                message = replaced.message


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
