"""The child process that runs Lua scripts: `python -m engine.redis.lua.worker PARENT`.

It receives scripts on the socket that is its stdin, and sends their commands back (`protocol`). It
has no access to the store, so it can be killed at any moment without an effect. The kernel does so
when a script exceeds its CPU time: some functions of Lua's library, such as `string.find`, cannot
be interrupted otherwise.
"""

from __future__ import annotations

import resource
import signal
import socket
import sys

import msgpack  # type: ignore[import-untyped]

from engine.redis.lua.protocol import ABORT, CPU_SECONDS_MAX, DONE, LENGTH, START, LuaCall
from engine.redis.lua.sandbox import OUT_OF_MEMORY, Sandbox, ScriptAbortedError
from engine.redis.replies import CommandError, encode_error
from engine.runtime.child_setup import become_child

ADDRESS_SPACE_MAX = 1 << 30
"""Limit of the whole process, which also holds the values that scripts read and write."""


class _ReplacedError(Exception):
    """The replica has given up the running script. `message` starts the next one, or is b"" if the
    socket was closed."""

    def __init__(self, message: bytes) -> None:
        self.message = message


class _Replica:
    """Connection to the replica."""

    def __init__(self) -> None:
        self._socket = socket.socket(fileno=0)
        self._read, self._pack = self._socket.makefile("rb").read, msgpack.Packer().pack

    def receive(self) -> bytes:
        """Return the next message, or b"" at the end."""
        head = self._read(LENGTH.size)
        return self._read(*LENGTH.unpack(head)) if head else b""

    def send(self, message: tuple[object, ...]) -> None:
        packed = self._pack(message)
        self._socket.sendall(LENGTH.pack(len(packed)) + packed)

    def ask(self, message: tuple[object, ...]) -> bytes:
        """Send a message of the running script, and return the response."""
        self.send(message)
        response = self.receive()
        if response[:1] in (START, b""):
            raise _ReplacedError(response)
        return response


def _run_script(sandbox: Sandbox, texts: dict[bytes, bytes], message: bytes) -> tuple[object, ...]:
    """Run a script, and return its last message."""
    name, digest, text, resp3, words, forgets = msgpack.unpackb(memoryview(message)[1:])
    if forgets:
        texts.clear()
    if text is not None:
        texts[digest] = text
    signal.setitimer(signal.ITIMER_PROF, CPU_SECONDS_MAX)
    try:
        return DONE, sandbox.run(LuaCall(name, digest, texts[digest], resp3, words))
    except CommandError as error:
        return DONE, encode_error(str(error))
    except ScriptAbortedError as error:
        return ABORT, str(error)
    except MemoryError:
        return ABORT, OUT_OF_MEMORY
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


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
        resource.setrlimit(limit, (lowest, lowest))


def main(parent: int) -> None:
    """Run scripts until the replica closes the socket."""
    become_child("engine lua", parent, None)
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    replica = _Replica()
    sandbox = Sandbox(replica.ask)
    texts: dict[bytes, bytes] = {}
    _restrict_process()
    message = replica.receive()
    while message:
        try:
            replica.send(_run_script(sandbox, texts, message))
            message = replica.receive()
        except _ReplacedError as replaced:
            message = replaced.message


if __name__ == "__main__":
    main(int(sys.argv[1]))
