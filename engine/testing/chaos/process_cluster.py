"""Clusters of real processes for tests, which connect to each other through the fault proxy.

    with Cluster(folder, seed=7) as cluster:
        cluster.start("views", "view", "serve")
        cluster.start("s1", "pb", "serve", "--cluster", cluster.address("views"))
        store = Store(cluster.address("views"), via=cluster.via("client"))
        cluster.proxy.cut("s1", "views")
        cluster.kill("s1")

A process has a name and listens at `address(name)`, but the other processes do not connect to that
directly. `via(name)` returns the proxy addresses at which a process or a client reaches the others,
even those that are not started yet. On exit, all processes are killed and reaped. A server that has
crashed by itself makes the block fail with EngineError, even if it raised another exception,
because other servers may have hidden the crash.

A process that is started with a `power` (`engine.testing.chaos.power_loss`) has a disk that can
fail, and `kill(name, power=True)` discards what it had not synced.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from tempfile import mkdtemp
from typing import IO

from engine.closeable import Closeable
from engine.errors import ConnectionFailed, EngineError, UsageError
from engine.runtime.system import wait_until_stopped
from engine.testing.chaos.instrumented_process import MAX_SECONDS
from engine.testing.chaos.keeper import Keeper, KeptProcess
from engine.testing.chaos.power_loss.controller import Loss, PowerLoss
from engine.testing.chaos.proxy.client import Proxy
from engine.wire.addresses import private_address

INSTRUMENTED = "engine.testing.chaos.instrumented_process"
START_SECONDS = 60.0
"""Time limit for a server to start. It matters only if the server hangs: an exit is noticed at
once.

A start takes half a second of processor time, and took over 20 s where five processes started on an
overloaded machine.
"""

type Process = subprocess.Popen[bytes] | KeptProcess


class Node:
    """A started program: its `process`, and the path of the `log` file with its stderr."""

    def __init__(self, name: str, process: Process, log: str) -> None:
        self.name, self.process, self.log = name, process, log
        self.exit_reported = False
        """True if the exit was expected or has been reported."""
        self.power: PowerLoss | None = None

    @property
    def running(self) -> bool:
        """Return whether the process has not ended; a paused one counts as running."""
        return self.process.poll() is None

    @property
    def crashed(self) -> bool:
        """Return whether the process failed by itself: it was neither killed nor terminated."""
        return self.process.poll() not in (None, 0, -signal.SIGKILL, -signal.SIGTERM)

    def stderr_text(self) -> str:
        """Return all that the process has written to stderr."""
        with open(self.log, encoding="utf-8", errors="replace") as file:
            return file.read()


class Cluster(Closeable):
    """Named server processes for a test, connected through a fault proxy unless `proxied` is false.

    Use it from one thread: the processes end with the thread that started them. Their logs are
    written to `folder`. `factor` multiplies the start timeout. Every process ends by itself after
    `max_seconds`, in case it is never stopped.

    With a `keeper`, which clusters can share, processes that need no simulated power loss are
    forked by the keeper and end with it. `max_seconds` then applies only to scripts, and to
    processes with failpoints or a simulated power loss.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        *,
        seed: int = 0,
        factor: float = 1,
        max_seconds: int = MAX_SECONDS,
        keeper: Keeper | None = None,
        proxied: bool = True,
    ) -> None:
        self._folder, self._factor, self._max_seconds = os.fspath(folder), factor, max_seconds
        self._nodes: dict[str, Node] = {}
        self._crashes: list[str] = []
        self._starts = 0
        self._addresses: dict[str, str] = {}
        self._keeper = keeper
        self._proxy = Proxy(seed, keeper) if proxied else None
        try:
            self._sockets = mkdtemp(dir=keeper.sockets) if keeper else _create_socket_folder()
        except BaseException:
            if self._proxy is not None:
                self._proxy.close()
            raise

    @property
    def proxy(self) -> Proxy:
        """Return the fault proxy. Raises UsageError if there is none."""
        if self._proxy is None:
            raise UsageError("Faults of the network need the proxy: do not give proxy=False.")
        return self._proxy

    # --- names -----------------------------------------------------------------------------------

    def address(self, name: str) -> str:
        """Return the address at which this process listens; clients know it by this address."""
        return self._addresses.setdefault(name, f"ipc://{self._sockets}/{name}")

    def assign_address(self, name: str, address: str) -> None:
        """Let a process listen at an address that is not in the cluster's own folder."""
        self._addresses[name] = address

    def name_of(self, address: str) -> str:
        """Return the name of the process that listens at an address, or "" for an empty address."""
        return address.rpartition("/")[2]

    def via(self, source: str, destinations: Sequence[str] = ()) -> Mapping[str, str]:
        """Return a map from each server's address to the proxy address that `source` uses for it.

        Clients take this map as their `via` argument. Without `destinations` it covers all
        processes that were named or started so far. It is empty if the cluster has no proxy.
        """
        if self._proxy is None:
            return {}
        names = [name for name in (destinations or self._addresses) if name != source]
        addresses = [(name, self.address(name)) for name in names]
        return {address: self.proxy.link(source, name, address) for name, address in addresses}

    # --- processes -------------------------------------------------------------------------------

    def start(
        self,
        name: str,
        *arguments: str,
        reachable: Sequence[str] = (),
        kill_at: Sequence[str] = (),
        program: str = "engine_cmd.main",
        power: PowerLoss | None = None,
        wait: bool = True,
    ) -> Node:
        """Run `engine ARGUMENTS --listen …` under this name, and return once it serves.

        With `wait=False` it returns at once; call `await_start` before using the server.
        `reachable` are the processes that it may connect to (default: all that were named).
        `kill_at` are failpoints, and `program` replaces `engine`, both as in
        `engine.testing.chaos.instrumented_process`. `power` records the process's writes for a
        simulated power loss; no other process may write to its folder.

        Raises ConnectionFailed, with the process's stderr, if the process exits instead.
        """
        if name in self._nodes:
            assert not self._nodes[name].running, f"{name} is running"
            self._record_crash(self._nodes[name])
        flags = ["--listen", self.address(name), "--json"]
        for address, proxy_address in self.via(name, reachable).items():
            flags += ["--via", f"{address}={proxy_address}"]
        self._starts += 1
        log = os.path.join(self._folder, f"{self._starts}-{name}.log")
        with open(log, "wb") as err:
            process = self._spawn(program, [*arguments, *flags], err.fileno(), kill_at, power)
        node = self._nodes[name] = Node(name, process, log)
        node.power = power
        if wait:
            self.await_start(name)
        return node

    def _spawn(
        self,
        program: str,
        arguments: list[str],
        stderr: int,
        kill_at: Sequence[str],
        power: PowerLoss | None,
    ) -> Process:
        is_script = program.endswith(".py")  # it may patch classes, so it needs their source
        # The keeper cannot fork these: the library for power losses must be loaded by `exec`, and
        # the keeper has already imported the compiled modules.
        keeper = self._keeper if power is None and not is_script else None
        if keeper is None or kill_at:
            flags = ["--parent", str(keeper.pid if keeper else os.getpid())]
            flags += ["--max-seconds", str(self._max_seconds)]
            flags += [word for point in kill_at for word in ("--kill-at", point)]
            program, arguments = INSTRUMENTED, [*flags, "-m", program, *arguments]
        if keeper is not None:
            return keeper.run_module(program, arguments, stdout=subprocess.PIPE, stderr=stderr)
        variables = {"ENGINE_INTERPRETED": "1"} if is_script else {}
        return subprocess.Popen(
            [sys.executable, "-P", "-m", program, *arguments],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=stderr,
            env={**os.environ, **variables, **(power.environment() if power is not None else {})},
        )

    def await_start(self, name: str) -> None:
        """Wait until the process serves. Raises ConnectionFailed, with its stderr, if it exits
        instead."""
        node = self._nodes[name]
        out: IO[bytes] | None = node.process.stdout
        assert out is not None
        with out:
            poll = select.poll()  # `select` fails in a program that has many files open
            poll.register(out, select.POLLIN)
            ready = poll.poll(START_SECONDS * self._factor * 1000)
            line = out.readline() if ready else b""
        if _is_ready_message(line):
            return
        node.exit_reported = True
        node.process.kill()
        code = node.process.wait()
        reason = f"it exited with code {code}" if ready else "it printed nothing in time"
        if line.endswith(b"\n"):
            reason = f"it printed {line.decode(errors='replace').strip()}"
        raise ConnectionFailed(f"{node.name} did not start, {reason}: {node.stderr_text().strip()}")

    def was_started(self, name: str) -> bool:
        """Return whether a process was ever started under this name."""
        return name in self._nodes

    def running(self) -> list[Node]:
        """Return all running processes."""
        return [node for node in self._nodes.values() if node.running]

    def node(self, name: str) -> Node:
        """Return the process that was last started under this name."""
        return self._nodes[name]

    def log_lines(self, name: str) -> list[str]:
        """Return the stderr of all processes that were started under this name."""
        logs = (Path(self._folder, f"{start}-{name}.log") for start in range(1, self._starts + 1))
        texts = [log.read_text("utf-8", "replace") for log in logs if log.exists()]
        return "".join(texts).splitlines()

    def kill(self, name: str, *, power: bool = False) -> Loss | None:
        """Kill and reap a process, which may have exited already.

        With `power`, also discard what it had not synced, and return what was lost.
        """
        node = self._nodes[name]
        self._record_crash(node)
        node.process.kill()
        node.process.wait()
        if node.process.stdout is not None:
            node.process.stdout.close()  # of a process without `await_start`
        if not power:
            return None
        if node.power is None:
            raise UsageError(f"{name} was started without `power`, so it cannot lose power.")
        return node.power.apply()

    def pause(self, name: str) -> None:
        """Stop a process with SIGSTOP, and return when it has stopped; it may have exited
        already."""
        process = self._nodes[name].process
        process.send_signal(signal.SIGSTOP)
        if process.returncode is None:
            wait_until_stopped(process.pid)  # a signal takes a moment to arrive

    def resume(self, name: str) -> None:
        """Continue a process with SIGCONT."""
        self._nodes[name].process.send_signal(signal.SIGCONT)

    @contextlib.contextmanager
    def paused(self, name: str) -> Iterator[None]:
        """Pause a process while the block runs."""
        self.pause(name)
        try:
            yield
        finally:
            self.resume(name)

    # --- shutdown --------------------------------------------------------------------------------

    def crashes(self) -> list[str]:
        """Return a description of each process that has failed by itself since the last call."""
        for node in self._nodes.values():
            self._record_crash(node)
        crashes, self._crashes = self._crashes, []
        return crashes

    def close(self) -> None:
        """Kill and reap all processes and remove their sockets; a second call does nothing."""
        for name in self._nodes:
            self.kill(name)
        if self._proxy is not None:
            self._proxy.close()
        shutil.rmtree(self._sockets, ignore_errors=True)

    def _record_crash(self, node: Node) -> None:
        if node.crashed and not node.exit_reported:
            node.exit_reported = True
            code, stderr = node.process.returncode, node.stderr_text().strip()
            self._crashes.append(f"{node.name} exited by itself, code {code}: {stderr}")

    def __exit__(self, *error: object) -> None:
        self.close()
        report_crashes("; ".join(self.crashes()), *error)


def report_crashes(crashes: str, *exit_arguments: object) -> None:
    """Raise EngineError at the end of a `with` block if servers have crashed, even if the block
    failed.

    The block's own exception is only chained, because its handler would otherwise hide the crashes.
    KeyboardInterrupt and a failing SystemExit end the program anyway, so they propagate, with the
    crashes added as a note.
    """
    if not crashes:
        return
    for error in exit_arguments:
        if isinstance(error, KeyboardInterrupt) or (isinstance(error, SystemExit) and error.code):
            error.add_note(crashes)
            return
    raise EngineError(crashes)


def _create_socket_folder() -> str:
    return os.path.dirname(private_address().removeprefix("ipc://"))


def _is_ready_message(line: bytes) -> bool:
    """Return whether this is the line that a server prints once it is ready
    (`engine.runtime.server_loop`)."""
    try:
        message = json.loads(line)
    except ValueError:
        return False
    return isinstance(message, dict) and "address" in message
