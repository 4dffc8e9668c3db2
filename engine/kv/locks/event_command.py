"""Runs a command for each event of a watch, one at a time."""

from __future__ import annotations

import os
import shutil
import signal
from base64 import b64encode
from collections.abc import Sequence
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine.kv.client.watches.watch import Event
from engine.kv.locks.signals import FORWARDED_SIGNALS, SignalQueue, StoppedBySignal
from engine.runtime.system import (
    guard_before_exec,
    guard_group,
    signal_group,
    unnamed_file,
)

if TYPE_CHECKING:
    from subprocess import Popen


class EventCommand:
    """A command that gets an event in its environment, and the value on stdin.

    It runs in a session of its own: signals reach all processes that it starts, and a program that
    asks for a password fails instead of being stopped by the terminal.
    """

    def __init__(self, arguments: Sequence[str]) -> None:
        """Raises UsageError if there is no such program."""
        self.arguments = list(arguments)
        if shutil.which(self.arguments[0]) is None:
            raise self._cannot_run("there is no such program, or it is not executable")

    def _cannot_run(self, why: str | None) -> UsageError:
        return UsageError(f"{self.arguments[0]!a} cannot be run: {why}.")

    def run(self, event: Event, after: int, signals: SignalQueue) -> int:
        """Run the command for one event, and return its exit code. `after` is the revision from
        which a later watch would continue, and is passed in ENGINE_WATCH_AFTER.

        Signals are passed on, and raise `StoppedBySignal` once the command has ended. The command's
        process group is killed if this process is killed. Raises UsageError.
        """
        process = self._start(event, after)
        release_guard, stopped_by = guard_group(process.pid), 0
        while process.poll() is None:
            signals.wait(())
            for number in signals.take_arrived():
                if number in FORWARDED_SIGNALS:
                    stopped_by = number
                    signal_group(process.pid, number)
        release_guard()
        if stopped_by:
            if stopped_by != signal.SIGTERM:  # the background jobs of a shell ignore Ctrl-C
                signal_group(process.pid, signal.SIGTERM)
            raise StoppedBySignal(stopped_by)
        return process.returncode if process.returncode >= 0 else 128 - process.returncode

    def _start(self, event: Event, after: int) -> Popen[bytes]:
        from subprocess import Popen

        environment = {
            **os.environb,
            b"ENGINE_WATCH_EVENT": b"delete" if event.deleted else b"put",
            b"ENGINE_WATCH_KEY": event.key.replace(b"\0", b"\\0"),  # a variable ends at NUL
            b"ENGINE_WATCH_KEY_BASE64": b64encode(event.key),
            b"ENGINE_WATCH_KIND": event.kind.encode(),
            b"ENGINE_WATCH_REVISION": b"%d" % event.revision,
            b"ENGINE_WATCH_AFTER": b"%d" % after,
        }
        try:
            # With a pipe, a large value would block this process if the command did not read it.
            with unnamed_file("value") as value:
                value.write(event.value)
                value.seek(0)
                return Popen(
                    self.arguments,
                    stdin=value,
                    env=environment,
                    start_new_session=True,
                    preexec_fn=guard_before_exec(),
                )
        except OSError as error:
            raise self._cannot_run(error.strerror) from None
