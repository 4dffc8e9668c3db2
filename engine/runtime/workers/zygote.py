"""Starter that uses a zygote: a small process that forks workers, 1-2 ms each.

The zygote (`engine.runtime.workers.zygote_process`) is either a fork of the main process, or a
fresh interpreter with a fixed hash seed, for which the threads of the main process do not matter.
It imports what only workers need while the main process continues.

The channel is a pair of SOCK_SEQPACKET sockets, one msgpack array a packet::

    to the zygote    ["start", the fields of a `Launch`] | ["reap", node]
    from the zygote  ["started", node, pid] with the worker's pidfd | ["exited", node, code, peak]

Descriptors that come with "start" are added to the arguments.

The zygote opens the pidfd itself: it is the parent, and until it reaps the worker, the kernel does
not reuse the pid. When the channel ends, it kills and reaps all its workers and exits.
"""

from __future__ import annotations

import os
import socket
import struct
from array import array
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from engine.runtime.child_setup import lasting_parent
from engine.runtime.interpreter import Interpreter, has_exited
from engine.runtime.supervised_fork import SupervisedFork
from engine.runtime.system import has_pidfd, pidfd_open
from engine.runtime.workers.process_starters import (
    PACKET_MAX,
    ChildExited,
    ChildStarted,
    Launch,
    pack,
    unpack,
)

JOIN_MS = 5_000
_INHERITED = (b"Umask", b"Uid", b"Gid", b"Groups", b"Cpus_allowed", b"CapEff", b"Seccomp")


def inherited_state() -> list[object]:
    """Return the settings of this process that its descendants inherit, such as the process group,
    the priority and the resource limits. Comparing two results shows whether a zygote (a process
    that forks workers) has outdated settings."""
    inherited: list[object] = [os.getpgid(0), os.getpriority(os.PRIO_PROCESS, 0)]
    with suppress(OSError), open("/proc/self/status", "rb") as status:
        inherited += [line for line in status if line.startswith(_INHERITED)]
        with open("/proc/self/limits", "rb") as limits:
            inherited.append(limits.read())
    return inherited


def thread_count() -> int:
    """Return the number of threads, those of C libraries included; 2 where that is unknown."""
    try:
        return len(os.listdir("/proc/self/task"))
    except OSError:
        return 2


def can_fork() -> bool:
    """Return whether forking this process is safe: Linux with pidfds, and only one thread."""
    return has_pidfd() and thread_count() == 1


class Fork(SupervisedFork):
    """A forked process with the interface of `Interpreter`."""

    def __init__(
        self, title: str, run: Callable[[], None], fork: Callable[[], int] | None = None
    ) -> None:
        super().__init__(title, run, fork)
        self.sentinel = pidfd_open(self.pid)
        self.exitcode: int | None = None

    def kill(self) -> None:
        if not has_exited(self.sentinel):
            super().kill()

    def join(self) -> None:
        self.exitcode = self.reap()

    def close(self) -> None:
        os.close(self.sentinel)


ForkFunction = Callable[[str, Callable[[], None]], Fork]
"""Type of a function that forks a zygote, given the process title and the function to run in the
child. It is `Fork` itself or a wrapper around it."""


class ZygoteStarter:
    """Starter that creates a zygote process and sends it requests to fork workers.

    With a hash `seed` the zygote is a new interpreter; otherwise the function `fork` forks it from
    this process. The zygote imports `modules` before it forks workers, which then share them.
    """

    def __init__(self, seed: int | None, modules: tuple[str, ...], fork: ForkFunction) -> None:
        self._channel, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        for end in (self._channel, theirs):
            end.setblocking(True)  # also after `socket.setdefaulttimeout`
        pipe, self._lifeline = os.pipe()

        def run_forked() -> None:
            self.disconnect()  # a copy in another process would keep the pipe open
            from engine.runtime.workers.zygote_process import Zygote

            Zygote(theirs, pipe).run(modules)

        self._process: Fork | Interpreter
        try:
            if seed is None:
                self._process = fork("engine: zygote", run_forked)
            else:
                # By name, so that only the new process imports that module.
                entry = "engine.runtime.workers.zygote_process:run_zygote"
                arguments = (lasting_parent(), modules)
                self._process = Interpreter(entry, (theirs.fileno(), pipe), arguments, seed)
        except BaseException:
            self.disconnect()
            raise
        finally:
            theirs.close()
            os.close(pipe)
        self._answered = self._dead = False
        self._unsent: deque[tuple[bytes, tuple[int, ...]]] = deque()

    @property
    def pid(self) -> int | None:
        return self._process.pid

    def start(self, launch: Launch, descriptors: tuple[int, ...]) -> None:
        self._request(pack("start", *launch), descriptors)

    def reap(self, node: int) -> None:
        self._request(pack("reap", node), ())

    def _request(self, packet: bytes, descriptors: tuple[int, ...]) -> None:
        assert len(packet) <= PACKET_MAX, "arguments are few and small: pass a path"
        self._unsent.append((packet, descriptors))
        self._send()

    def _send(self) -> None:
        """Send the queued requests to the zygote process, as many as its socket takes without
        blocking. The rest is sent when the zygote next answers."""
        while self._unsent:
            packet, descriptors = self._unsent[0]
            rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", descriptors)
            try:
                self._channel.sendmsg([packet], [rights], socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
            except BlockingIOError:
                return
            except BrokenPipeError, ConnectionResetError:
                self._unsent.clear()  # the zygote died, as `events` will report
                return
            self._unsent.popleft()

    def events(self) -> list[ChildStarted | ChildExited] | None:
        if self._dead:
            return None
        found: list[ChildStarted | ChildExited] = []
        while True:
            try:
                packet, fd = _receive(self._channel)
            except BlockingIOError:
                self._send()
                return found
            if not packet:
                self._dead = True
                return found or None
            self._answered = True
            event, node, number, *peak = unpack(packet)
            is_start = event == "started"
            found.append(
                ChildStarted(node, number, fd) if is_start else ChildExited(node, number, *peak)
            )

    def filenos(self) -> tuple[int, ...]:
        return (self._channel.fileno(),)

    def disconnect(self) -> None:
        """Close this process's end of the channel to the zygote, and its end of the pipe by which
        workers detect its exit."""
        self._channel.close()
        os.close(self._lifeline)

    def close(self) -> None:
        # A fork by another thread may hold the channel too, so closing it would not end it.
        self._channel.shutdown(socket.SHUT_RDWR)
        self.disconnect()
        if not self._answered:
            # It may still be importing. A worker that it forks at this moment is killed with it,
            # before it runs any code of the target (`child_setup.become_child`).
            self._process.kill()
        if not has_exited(self._process.sentinel, JOIN_MS):
            self._process.kill()
        self._process.join()
        self._process.close()


def _receive(channel: socket.socket) -> tuple[bytes, int]:
    """Return the next packet and the descriptor that came with it (-1 if none). The packet is b""
    if the channel is closed. Raises BlockingIOError if no packet has arrived."""
    # Not socket.recv_fds: it ignores its flags, and the descriptor has no CLOEXEC.
    ancillary_bytes = socket.CMSG_SPACE(struct.calcsize("i"))
    flags = socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC
    try:
        packet, extras, _, _ = channel.recvmsg(PACKET_MAX, ancillary_bytes, flags)
    except ConnectionResetError:
        return b"", -1
    return packet, struct.unpack("i", extras[0][2])[0] if extras else -1
