"""Supervisor of worker processes: starts them, reports exits at once, leaves none behind.

On Linux, workers are forked by a zygote (`engine.runtime.workers.zygote`, 1-2 ms each). It needs a
process with one thread, or a hash seed. Otherwise, and after the zygote died, each worker is a
fresh interpreter (`engine.runtime.workers.process_starters`, 0.1 s each).
"""

from __future__ import annotations

import atexit
import os
import select
import signal
from collections.abc import Iterable
from typing import Any

from engine.closeable import Closeable
from engine.errors import UsageError
from engine.record import Record
from engine.runtime.child_setup import Target, parent_pipe
from engine.runtime.interpreter import has_exited
from engine.runtime.system import has_pidfd, peak_memory_of, pidfd_send_signal
from engine.runtime.workers.process_starters import ChildExited, ChildStarted, SpawnStarter, Starter
from engine.runtime.workers.zygote import ZygoteStarter, can_fork
from engine.sansio import ProcessExited

__all__ = ["Supervisor", "parent_pipe"]


class _Child(Record):
    pid: int
    fd: int
    starter: Starter


class Supervisor(Closeable):
    """Worker processes by node number. To be used by one thread, which must outlive them.

    Each worker runs `target(node, address, arguments)`, which must be importable; import the
    modules that it needs before. `method` is "fork", "spawn" or "" for the fastest one that is safe
    here. Create the supervisor before threads and sockets. `ps` shows `name` (of the job).
    `address` may be set later, for workers still to be started.

    With `hash_seed`, `hash("word")` is the same in all workers, replacements included. A fresh
    interpreter then forks the workers: it starts in the background, and has none of the threads,
    files and modules of this process. `modules` are imported once, where workers are forked, and
    shared by them.
    """

    def __init__(
        self,
        target: Target,
        address: str = "",
        arguments: tuple[Any, ...] = (),
        *,
        name: str = "",
        method: str = "",
        hash_seed: int | None = None,
        modules: tuple[str, ...] = (),
    ) -> None:
        if method not in ("", "fork", "spawn"):
            raise UsageError(f"Unknown start method {method!r}: use fork or spawn.")
        forkable = can_fork() and hash_seed is None
        fresh = hash_seed is not None and has_pidfd()
        if method == "fork" and not (forkable or fresh):
            raise UsageError("fork needs Linux 5.3 and a process with one thread: use spawn.")
        self.address, self.arguments = address, arguments
        self._target = target
        self._title = "engine: worker {node}" + (f" of {_braced(name)}" if name else "")
        self._starters: list[Starter] = []
        self._starting: dict[int, Starter] = {}
        self._children: dict[int, _Child] = {}
        self._reaping: set[int] = set()
        self._kill_on_start: set[int] = set()
        self._started_nodes: set[int] = set()
        self._peak_memory = 0
        self._closed = False
        self._owner = os.getpid()
        self._hash_seed = hash_seed
        if method != "spawn" and (forkable or fresh):
            self.method = "fork"
            seed = hash_seed if fresh else None
            self._add_starter(ZygoteStarter(target, self._title, seed, modules))
        else:
            self._add_spawn_starter()
        atexit.register(self.close)

    def _add_spawn_starter(self) -> None:
        self.method = "spawn"
        self._add_starter(SpawnStarter(self._target, self._title, self._hash_seed))

    def _add_starter(self, starter: Starter) -> None:
        self._starter = starter
        self._starters.append(starter)

    def start(self, nodes: Iterable[int]) -> None:
        """Call `spawn` for each node."""
        for node in nodes:
            self.spawn(node)

    def spawn(self, node: int) -> None:
        """Request a worker process; returns at once. Each node is started only once.

        If it cannot be started, stderr says why and `events` returns `ProcessExited(node,
        os.EX_OSERR)`.
        """
        if node not in self._started_nodes:
            self._started_nodes.add(node)
            self._starting[node] = self._starter
            self._starter.start(node, self.address, self.arguments)

    def kill(self, node: int) -> None:
        """Send SIGKILL to a worker; its `ProcessExited` follows. A worker that is still starting is
        killed once it runs; one that is gone is ignored."""
        child = self._children.get(node)
        if child is not None:
            _kill(child)
        elif node in self._starting:
            self._kill_on_start.add(node)

    def filenos(self) -> list[int]:
        """Return descriptors that become readable when `events` should be called."""
        waiting = [c.fd for node, c in self._children.items() if node not in self._reaping]
        return [*waiting, *(fd for starter in self._starters for fd in starter.filenos())]

    def events(self) -> list[ProcessExited]:
        """Return the workers that exited since the last call; never blocks."""
        self._request_exit_codes()
        exits: list[ProcessExited] = []
        for starter in list(self._starters):
            events = starter.events()
            if events is None:
                self._replace_dead_starter(starter, exits)
            for event in events or ():
                if isinstance(event, ChildStarted):
                    self._on_started(event, starter)
                else:
                    exits.append(self._on_exited(event))
        return exits

    def peak_memory(self) -> int:
        """Return the largest resident memory of any one worker so far, in bytes, as far as it is
        known."""
        alive = (peak_memory_of(child.pid) for child in self._children.values())
        return max(self._peak_memory, *alive, 0)

    def close(self) -> None:
        """Kill and reap all workers. A second call does nothing, nor does one in a forked copy."""
        if self._closed or os.getpid() != self._owner:
            return
        self._closed = True
        atexit.unregister(self.close)
        self.events()  # to include workers that have just started
        for child in self._children.values():
            _kill(child)
        for starter in self._starters:
            starter.close()
        for child in self._children.values():
            os.close(child.fd)
        self._children.clear()

    # --- starts and exits ------------------------------------------------------------------------

    def _on_started(self, started: ChildStarted, starter: Starter) -> None:
        self._starting.pop(started.node)
        child = self._children[started.node] = _Child(started.pid, started.fd, starter)
        if started.node in self._kill_on_start:
            self._kill_on_start.remove(started.node)
            _kill(child)

    def _on_exited(self, exited: ChildExited) -> ProcessExited:
        node = exited.node
        child = self._children.pop(node, None)
        if child is not None:
            os.close(child.fd)
        self._starting.pop(node, None)
        self._kill_on_start.discard(node)
        self._reaping.discard(node)
        self._peak_memory = max(self._peak_memory, exited.peak_memory)
        return ProcessExited(node, exited.code)

    def _request_exit_codes(self) -> None:
        poll = select.poll()
        nodes = {c.fd: node for node, c in self._children.items() if node not in self._reaping}
        for fd in nodes:
            poll.register(fd, select.POLLIN)
        for fd, _ in poll.poll(0):
            node = nodes[fd]
            self._reaping.add(node)
            self._children[node].starter.reap(node)

    def _replace_dead_starter(self, starter: Starter, exits: list[ProcessExited]) -> None:
        """Report the workers of a zygote that died, which the kernel has killed, and use spawn from
        now on."""
        for node, requested_from in list(self._starting.items()):
            if requested_from is starter:
                exits.append(self._on_exited(ChildExited(node, -signal.SIGKILL)))
        for node, child in list(self._children.items()):
            if child.starter is starter:
                _kill(child)
                exits.append(self._on_exited(ChildExited(node, -signal.SIGKILL)))
        self._starters.remove(starter)
        starter.close()
        if starter is self._starter:
            self._add_spawn_starter()


def _braced(text: str) -> str:
    return text.replace("{", "{{").replace("}", "}}")


def _kill(child: _Child) -> None:
    try:
        if has_pidfd():
            pidfd_send_signal(child.fd, signal.SIGKILL)
        elif not has_exited(child.fd):  # so it was not reaped, and its pid was not reused
            os.kill(child.pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
