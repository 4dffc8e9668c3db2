"""Keeper: a helper process that starts programs for a test (its owner), and cleans up after it.

    with Keeper(["engine.kv.server.process"]) as keeper:
        process = keeper.run_module("engine_cmd.main", ["kv", "serve", …], stderr=log.fileno())
        process.kill()

The keeper is a new interpreter in a session of its own, so neither Ctrl-C nor a signal to the
owner's process group reaches it, and forking is safe even if the owner has threads. The keeper
imports modules once and then forks, which starts a replica in milliseconds. When the owner closes
it or dies, it kills all its descendants and removes its two temporary folders, for data and for
sockets. If the keeper is killed, its children are killed too, and `close` removes the folders.

Owner and keeper (`keeper_process`) exchange one JSON array per packet over a socket pair::

    owner    [number, request, argument, …], with three descriptors for a start
    keeper   [number, result, error], first with the number 0 and its folders
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from threading import Lock
from typing import IO, Any

from engine.closeable import Closeable
from engine.errors import ConnectionFailed, UsageError
from engine.runtime.packets import (
    PacketReader,
    send_packet,
)
from engine.waiting import wait_until

EXIT_SECONDS = 60.0
POLL_SECONDS = 0.002


class Keeper(Closeable):
    """Handle of a helper process that starts programs, and kills them when its owner ends.
    Thread-safe.

    The helper imports `modules` in advance, and has `variables` added to its environment. It
    creates two folders and removes them at the end. `folder` is for data; it is in `parent`, or by
    default among the temporary files. `sockets` has a short path, and is the TMPDIR of the modules
    that it runs.

    Raises UsageError if the folders cannot be created. All methods raise ConnectionFailed if the
    helper has died.
    """

    def __init__(self, modules: Sequence[str], parent: str = "", **variables: str) -> None:
        from engine.runtime.systemd import without_systemd

        environment = without_systemd(os.environ | variables)
        environment.pop("ENGINE_KEYS", None)  # they belong to another store
        command = [sys.executable, "-P", "-m", "engine.testing.chaos.keeper_process"]

        def launch(channel: int) -> int:
            self._process = subprocess.Popen(
                [*command, str(os.getpid()), parent, *modules],
                stdin=channel,
                stdout=subprocess.DEVNULL,
                env=environment,
                start_new_session=True,
            )
            return self._process.pid

        self._connect(launch)

    def _connect(self, launch: Callable[[int], int]) -> None:
        """Start the keeper process and wait for its first reply. `launch` is called with the
        keeper's end of the socket pair, and returns the process ID."""
        self._lock, self._number = Lock(), 0
        self.folder = self.sockets = ""
        self._channel, theirs = socket.socketpair()
        self._replies = PacketReader(self._channel)
        with theirs:
            self.pid = launch(theirs.fileno())
        try:
            self.folder, self.sockets = self._receive()
        except BaseException:
            self.close()
            raise

    def run_module(
        self,
        module: str,
        arguments: Sequence[str],
        *,
        stdin: int | None = None,
        stdout: int | None = None,
        stderr: int | None = None,
    ) -> KeptProcess:
        """Run a module as `python -m` does. Its streams are descriptors, by default /dev/null;
        `stdout` may be `subprocess.PIPE`."""
        request = "run_module", module, arguments
        if stdout != subprocess.PIPE:
            return KeptProcess(self, self._start((stdin, stdout, stderr), *request))
        ours, theirs = os.pipe()
        try:
            return KeptProcess(
                self, self._start((stdin, theirs, stderr), *request), open(ours, "rb")
            )
        except BaseException:
            os.close(ours)
            raise
        finally:
            os.close(theirs)

    def run_program(
        self, command: Sequence[str], environment: Mapping[str, str], streams: Sequence[int]
    ) -> KeptProcess:
        """Start any program in a new process group, with the descriptors `streams` as its stdin,
        stdout and stderr. Raises UsageError if it cannot be started."""
        return KeptProcess(self, self._start(streams, "run_program", command, dict(environment)))

    def check(self) -> None:
        """Raise ConnectionFailed if the helper process has ended. The programs that it started have
        then ended too."""
        self.request("reap")

    def _start(self, streams: Sequence[int | None], *request: Any) -> int:
        with open(os.devnull, "r+b", buffering=0) as null:
            descriptors = [null.fileno() if stream is None else stream for stream in streams]
            return int(self.request(*request, descriptors=descriptors))

    def request(self, *request: Any, descriptors: Sequence[int] = ()) -> Any:
        """Call a method of `keeper_process.Children` in the keeper process, and return its
        result."""
        with self._lock:
            self._number += 1
            packet = json.dumps([self._number, *request]).encode()
            try:
                send_packet(self._channel, packet, descriptors)
            except OSError:
                raise self._has_ended() from None
            return self._receive()

    def _receive(self) -> Any:
        """Wait for the result of the last request. Replies to earlier requests, which Ctrl-C has
        interrupted, are skipped."""
        with suppress(OSError):
            while not self._replies.has_ended:
                for number, result, error in map(json.loads, self._replies.read()):
                    if number == self._number:
                        if error:
                            raise UsageError(error)
                        return result
        raise self._has_ended()

    def _has_ended(self) -> ConnectionFailed:
        return ConnectionFailed(f"Process {self.pid}, which keeps the replicas, has ended.")

    def close(self) -> None:
        """End the keeper and all its descendants, and remove the folders; a second call does
        nothing."""
        self._end()
        for folder in filter(None, (self.folder, self.sockets)):
            shutil.rmtree(folder, ignore_errors=True)

    def _end(self) -> None:
        end_by_channel(self._process, self._channel, EXIT_SECONDS)


def end_by_channel(
    process: subprocess.Popen[bytes] | KeptProcess, channel: socket.socket, timeout: float
) -> None:
    """Ask a process to exit by closing its control socket, and kill it if it still runs after
    `timeout`."""
    with suppress(OSError):  # `close` is not enough: a forked process may have a copy
        channel.shutdown(socket.SHUT_RDWR)
    channel.close()
    try:
        process.wait(timeout)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


class KeptProcess:
    """Handle of a process that a `Keeper` has started, with the main methods of
    `subprocess.Popen`."""

    def __init__(self, keeper: Keeper, pid: int, stdout: IO[bytes] | None = None) -> None:
        self._keeper, self.pid, self.stdout = keeper, pid, stdout
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        if self.returncode is None:
            try:
                self.returncode = self._keeper.request("exit_code", self.pid)
            except ConnectionFailed:
                self.returncode = -signal.SIGKILL  # it has died with the keeper
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code once there is one. Raises `subprocess.TimeoutExpired`."""
        wait_until(lambda: self.poll() is not None, timeout, POLL_SECONDS)
        if (code := self.poll()) is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0.0)
        return code

    def send_signal(self, number: int) -> None:
        """Send a signal unless the process has exited. For SIGSTOP, wait until it has stopped."""
        if self.poll() is None:
            self._keeper.request("send_signal", self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)
