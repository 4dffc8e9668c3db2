"""Supervisor of worker processes: starts them, reports exits at once, and leaves none behind.

On Linux, workers are forked from a template process, the zygote (`engine.runtime.workers.zygote`,
1-2 ms each). The zygote is a fork of this process if forking is safe, or a new interpreter if a
hash seed is given. In all other cases each worker is a new interpreter
(`engine.runtime.workers.process_starters`, 0.1 s each).
"""

from __future__ import annotations

import atexit
import os
import select
import signal
from collections.abc import Iterable
from itertools import count
from typing import Any

from engine.closeable import Closeable
from engine.errors import UsageError
from engine.record import Record
from engine.runtime.child_setup import Target, parent_pipe
from engine.runtime.interpreter import has_exited, import_name
from engine.runtime.system import has_pidfd, peak_memory_of, pidfd_send_signal
from engine.runtime.workers.process_starters import (
    ChildExited,
    ChildStarted,
    Launch,
    SpawnStarter,
    Starter,
)
from engine.runtime.workers.zygote import Fork, ForkFunction, ZygoteStarter, can_fork
from engine.sansio import ProcessExited

__all__ = ["Supervisor", "parent_pipe"]

HELPER_TRIES = 5
"""Number of attempts to start a helper process. An attempt fails if the zygote is killed before it
answers."""


class _Child(Record):
    pid: int
    fd: int


class Supervisor(Closeable):
    """Starts, kills and reaps worker processes, which are identified by node numbers.

    Use it from one thread, which must outlive the workers, and create it before any threads and
    sockets.

    Each worker runs `target(node, address, arguments)`. `target` must be importable; import the
    modules that it needs beforehand. `address` may be set later, for workers that are still to be
    started. `method` is "fork", "spawn", or "" for the fastest method that is safe here. `name` is
    the job's name, for `ps` to show.

    With "fork", workers are forked from a template process, the zygote. It imports `modules` once,
    and the workers share them. With `hash_seed`, `hash("word")` is the same in all workers,
    replacements included. The zygote is then a new interpreter, which starts in the background and
    has none of the threads, files and modules of this process.

    `copy` is a function that forks the zygote from this process; it is called again if the zygote
    dies. Without `copy`, workers start as new interpreters once the zygote has died.

    A *helper* is a further process that is started in the same way, but has a target of its own.
    The calls for helpers block, and `events` does not report them.
    """

    def __init__(
        self,
        target: Target | None = None,
        address: str = "",
        arguments: tuple[Any, ...] = (),
        *,
        name: str = "",
        method: str = "",
        hash_seed: int | None = None,
        modules: tuple[str, ...] = (),
        copy: ForkFunction | None = None,
    ) -> None:
        if method not in ("", "fork", "spawn"):
            raise UsageError(f"Unknown start method {method!r}: use fork or spawn.")
        forkable = hash_seed is None and (copy is not None or can_fork())
        fresh = hash_seed is not None and has_pidfd()
        if method == "fork" and not (forkable or fresh):
            raise UsageError("fork needs Linux 5.3 and a process with one thread: use spawn.")
        self.address, self.arguments = address, arguments
        self._target = import_name(target) if target else ""
        self._title_suffix = f" of {name}" if name else ""
        self._starting: set[int] = set()
        self._children: dict[int, _Child] = {}
        self._reaping: set[int] = set()
        self._kill_on_start: set[int] = set()
        self._started_nodes: set[int] = set()
        self._peak_memory = 0
        self._closed = False
        self._owner = os.getpid()
        self._exit_codes: dict[int, int] = {}
        """Exit codes that have not been returned to the caller yet, by node number."""
        self._helper_nodes = count(-1, -1)
        self._hash_seed, self._copy = hash_seed, copy
        self._modules = (target.__module__, *modules) if target else modules
        self.method = "fork" if method != "spawn" and (forkable or fresh) else "spawn"
        self._starter: Starter | None = self._create_starter()
        """The object that starts processes. It is None after a zygote has died, until the next
        process is requested."""
        atexit.register(self.close)

    def _create_starter(self) -> Starter:
        if self.method == "spawn":
            return SpawnStarter(self._hash_seed)
        return ZygoteStarter(self._hash_seed, self._modules, self._copy or Fork)

    def start(self, nodes: Iterable[int]) -> None:
        """Start a worker process for each node number, as `spawn` does."""
        for node in nodes:
            self.spawn(node)

    def spawn(self, node: int) -> None:
        """Request a worker process; returns at once. Each node is started only once.

        If it cannot be started, stderr says why and `events` returns `ProcessExited(node,
        os.EX_OSERR)`.
        """
        if node not in self._started_nodes:
            self._started_nodes.add(node)
            title = f"engine: worker {node}{self._title_suffix}"
            self._launch(Launch(node, self._target, self.address, self.arguments, title))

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
        return [*waiting, *self._starter.filenos()] if self._starter else []

    def events(self) -> list[ProcessExited]:
        """Return the workers that exited since the last call; never blocks."""
        self._update()
        nodes = [node for node in self._exit_codes if node >= 0]
        return [ProcessExited(node, self._exit_codes.pop(node)) for node in nodes]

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
        if self._starter is not None:
            self._starter.close()
        for child in self._children.values():
            os.close(child.fd)
        self._children.clear()

    def disconnect(self) -> None:
        """Close the channels to the workers without ending them. Call it in a forked child of the
        process that owns this supervisor."""
        if self._starter is not None:
            self._starter.disconnect()

    # --- helpers ---------------------------------------------------------------------------------

    def start_helper(
        self, target: Target, title: str, descriptors: tuple[int, ...]
    ) -> ChildStarted:
        """Start a process that is not a worker, and block until it runs. `target` receives copies
        of `descriptors` as its arguments. Raises OSError."""
        for _ in range(HELPER_TRIES):
            node = next(self._helper_nodes)
            self._launch(Launch(node, import_name(target), "", (), title), descriptors)
            while node in self._starting:
                self._wait_and_update()
            if child := self._children.get(node):
                return ChildStarted(node, child.pid, os.dup(child.fd))
            if self._exit_codes.pop(node) == os.EX_OSERR:
                break
        raise OSError("a process for the job cannot be started")

    def reap_helper(self, node: int) -> int:
        """Wait for a process from `start_helper` to exit. Return its exit code, or the negated
        number of the signal that killed it."""
        while node not in self._exit_codes:
            self._wait_and_update()
        return self._exit_codes.pop(node)

    def _wait_and_update(self) -> None:
        poll = select.poll()
        for fd in self.filenos():
            poll.register(fd, select.POLLIN)
        poll.poll()
        self._update()

    # --- starts and exits ------------------------------------------------------------------------

    def _launch(self, launch: Launch, descriptors: tuple[int, ...] = ()) -> None:
        if self._starter is None:
            self._starter = self._create_starter()
        self._starting.add(launch.node)
        self._starter.start(launch, descriptors)

    def _update(self) -> None:
        """Handle the starts and exits that have happened; never blocks."""
        if self._starter is None:
            return
        self._request_exit_codes(self._starter)
        events = self._starter.events()
        if events is None:
            self._on_zygote_died(self._starter)
        for event in events or ():
            if isinstance(event, ChildStarted):
                self._on_started(event)
            else:
                self._on_exited(event)

    def _on_started(self, started: ChildStarted) -> None:
        self._starting.remove(started.node)
        child = self._children[started.node] = _Child(started.pid, started.fd)
        if started.node in self._kill_on_start:
            self._kill_on_start.remove(started.node)
            _kill(child)

    def _on_exited(self, exited: ChildExited) -> None:
        node = exited.node
        child = self._children.pop(node, None)
        if child is not None:
            os.close(child.fd)
        self._starting.discard(node)
        self._kill_on_start.discard(node)
        self._reaping.discard(node)
        self._peak_memory = max(self._peak_memory, exited.peak_memory)
        self._exit_codes[node] = exited.code

    def _request_exit_codes(self, starter: Starter) -> None:
        poll = select.poll()
        nodes = {c.fd: node for node, c in self._children.items() if node not in self._reaping}
        for fd in nodes:
            poll.register(fd, select.POLLIN)
        for fd, _ in poll.poll(0):
            node = nodes[fd]
            self._reaping.add(node)
            starter.reap(node)

    def _on_zygote_died(self, starter: Starter) -> None:
        """Handle the death of the zygote, the process that forks the workers: kill all its workers,
        and report them as exited."""
        for child in self._children.values():
            _kill(child)
        for node in [*sorted(self._starting), *self._children]:
            self._on_exited(ChildExited(node, -signal.SIGKILL))
        starter.close()
        self._starter = None
        if self._copy is None:
            self.method = "spawn"


def _kill(child: _Child) -> None:
    try:
        if has_pidfd():
            pidfd_send_signal(child.fd, signal.SIGKILL)
        elif not has_exited(child.fd):  # so it was not reaped, and its pid was not reused
            os.kill(child.pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
