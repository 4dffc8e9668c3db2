"""Controls one node under test through its launcher, the parent process that starts, traces and
restarts it."""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from typing import Any

import psutil

from engine.closeable import Closeable
from engine.testing.chaos.keeper import Keeper
from engine.testing.kill_tests.server_chaos.helper import (
    Helper,
    Log,
    NoVerdict,
    has_message,
    send_message,
)
from engine.testing.kill_tests.server_chaos.processes import signal_descendants


class UserServer(Closeable):
    """One server under test, which `start` runs from `command`.

    Its file operations in `folder` are recorded, unless `folder` is "". It runs in the network
    `namespace`, unless that is "". Methods raise NoVerdict, or EngineError if the server's parent
    process (the launcher) has died.
    """

    def __init__(
        self,
        keeper: Keeper,
        command: Sequence[str],
        variables: Mapping[str, str],
        log: Log,
        folder: str,
        namespace: str,
    ) -> None:
        self.log = log
        self.exit_code: int | None = None
        self.killed_at = ""
        """Description of the file operation at which the server was killed because of `aim`;
        otherwise empty."""
        self.is_down = True
        """True before the first `start`, and between a `kill` and the next `start`."""
        self._launcher = Helper(keeper, "launcher", [folder, namespace, *command], variables, log)
        self.parent = psutil.Process(self._launcher.pid)

    def close(self) -> None:
        self._launcher.close()

    def start(self, occasion: str, moment: str = "", skipped: int = 0) -> None:
        """Start the server, and write `occasion`, the reason for this start, to its log. If
        `moment` names a kind of file operation, such as "sync", the server is killed at such an
        operation after `skipped` of them."""
        self.log.begin_section(f"start {occasion}")
        self.exit_code, self.killed_at, self.is_down = None, "", False
        self._send("start", moment, skipped)

    def aim(self, moment: str, skipped: int) -> None:
        """Schedule a kill of the server at a file operation that matches `moment`, such as "sync".
        The first `skipped` matching operations are let through."""
        self._send("aim", moment, skipped)

    def sync_all(self) -> None:
        """Treat everything that the running server has written so far as synced, so that it
        survives a power loss."""
        self._send("sync_all")

    def has_ended(self, seconds: float = 0.0) -> bool:
        """Return whether all processes of the server have ended, or do so within `seconds`."""
        if self.exit_code is None and has_message(self._launcher.channel, seconds):
            self.exit_code = -signal.SIGKILL  # in case that the recording has failed
            self.exit_code, self.killed_at = self._receive()
        return self.exit_code is not None

    def send_signal(self, number: int) -> None:
        """Send a signal to all processes of the server."""
        signal_descendants(self.parent, number)

    def kill(self) -> None:
        """Kill all processes of the server, including those that it forks meanwhile."""
        if not self.is_down:
            self.is_down = True
            self.send_signal(signal.SIGKILL)
            while not self.has_ended(0.02):
                self.send_signal(signal.SIGKILL)

    def lose_power(self, kind: str, seed: int) -> list[str]:
        """Apply a power loss to the folder of the killed server; return names of changed files."""
        self._send("lose_power", kind, seed)
        return list(self._receive())

    def lose_disk(self) -> None:
        """Give the folder of the killed server the contents that it had before the first start."""
        self._send("lose_disk")
        self._receive()

    def _send(self, *request: object) -> None:
        send_message(self._launcher.channel, *request)

    def _receive(self) -> Any:
        result, reason = self._launcher.receive()
        if reason:
            raise NoVerdict(f"{reason.rstrip('.')}; --only pause,kill needs no recording")
        return result
