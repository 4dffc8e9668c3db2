"""Controls one node under test through its launcher, the parent process that starts, traces and
restarts it."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from time import monotonic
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
from engine.testing.kill_tests.server_chaos.losses import Loss
from engine.testing.kill_tests.server_chaos.processes import signal_descendants


class UserServer(Closeable):
    """One server under test, which `start` runs from `command`.

    Its file operations in `folder` are recorded, unless `folder` is "". It runs in the network
    `namespace`, unless that is "". Its shared memory survives a kill, but neither a power loss nor
    the test. Methods raise EngineError if the server's parent process (the launcher) has died, and
    NoVerdict if it cannot do its part, such as writing to the folder.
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
        self.recording_problem = ""
        """A clause that says why the recording has ended, after which power losses and `aim` have
        no effect; otherwise empty. `has_ended` and `lose_power` update it."""
        self._is_ready = False
        self._sweeper: subprocess.Popen[bytes] | None = None
        self._launcher = Helper(keeper, "launcher", [folder, namespace, *command], variables, log)
        self.parent = psutil.Process(self._launcher.pid)

    def close(self) -> None:
        self._launcher.close()
        if self._sweeper:
            with suppress(psutil.NoSuchProcess):
                self.parent.kill()  # and with it the processes that it traces
            self._sweeper.wait()

    def start(self, occasion: str, moment: str = "", skipped: int = 0) -> None:
        """Start the server, and write `occasion`, the reason for this start, to its log. If
        `moment` names a kind of file operation, such as "sync", the server is killed at such an
        operation after `skipped` of them."""
        self._wait_for_launcher()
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
        deadline, channel = monotonic() + seconds, self._launcher.channel
        while self._is_ready and self.exit_code is None:
            if not has_message(channel, max(0, deadline - monotonic())):
                break
            self.exit_code = -signal.SIGKILL  # in case that the launcher has failed
            results = self._receive()
            self.exit_code, self.killed_at = results[0] if results else (None, "")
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

    def lose_power(self, kind: str, seed: int, keep_names: bool) -> list[Loss] | None:
        """Apply a power loss to the killed server, and return what it has lost. With `keep_names`,
        no creation, rename or removal is undone. With a `recording_problem`, which this call may
        find, change nothing and return None."""
        losses = self._request("lose_power", kind, seed, keep_names)
        return None if losses is None else [Loss(*loss) for loss in losses]

    def lose_disk(self) -> None:
        """Give the folder of the killed server the contents that it had before the first start."""
        self._request("lose_disk")

    def _wait_for_launcher(self) -> None:
        """Wait until the launcher is set up, and start the sweeper if it asks for one."""
        if self._is_ready:
            return
        (pipe,), self._is_ready = self._receive(), True
        if pipe:
            with open(pipe, "rb") as created:
                self._sweeper = subprocess.Popen(
                    [sys.executable, "-P", "-m", f"{__package__}.sweeper"],
                    stdin=created,
                    stdout=self.log.file,
                    stderr=self.log.file,
                    start_new_session=True,
                )

    def _send(self, *request: object) -> None:
        send_message(self._launcher.channel, *request)

    def _request(self, *request: object) -> Any:
        self._wait_for_launcher()
        self._send(*request)
        while not (results := self._receive()):
            continue
        return results[0]

    def _receive(self) -> list[Any]:
        """Wait for the next message. Return a list with its result, or an empty one."""
        kind, value = self._launcher.receive()
        if kind == "error":
            raise NoVerdict(value)
        if kind == "result":
            return [value]
        self.recording_problem = value
        return []
