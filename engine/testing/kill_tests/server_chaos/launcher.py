"""Parent process of a server under test, which starts and restarts it on request.

    python -m engine.testing.kill_tests.server_chaos.launcher FOLDER NAMESPACE COMMAND…

The server's file operations are recorded unless FOLDER is "", and it runs in a network NAMESPACE
unless that is "". The table lists the requests and their results::

    ["start", moment, skipped]   [exit code, where an aimed kill hit], once all processes have ended
    ["aim", moment, skipped]     no response; it is read while the server runs
    ["sync_all"]                 the same
    ["lose_power", kind, seed, keep_names]   the losses, or null without a recording
    ["lose_disk"]                null

A response is ["result", result], or ["error", reason] if that prevents a verdict. The first result
comes without a request: the path of the pipe for a `sweeper`, or "" if none is needed. The message
["unrecorded", reason] says that the recording has ended, and may come at any time.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NoReturn

from engine.errors import EngineError
from engine.runtime.child_setup import die_with_parent
from engine.runtime.system import adopt_orphans
from engine.terminal import print_progress
from engine.testing.crash.tracer import CallObserver, Observation, StoppedCall
from engine.testing.crash.tree import Undecided
from engine.testing.kill_tests.server_chaos.disk import RecordedDisk
from engine.testing.kill_tests.server_chaos.helper import (
    has_message,
    receive_message,
    send_message,
)
from engine.testing.kill_tests.server_chaos.losses import Loss
from engine.testing.kill_tests.server_chaos.network import enter_namespace
from engine.testing.kill_tests.server_chaos.node_tracer import NodeTracer
from engine.testing.kill_tests.server_chaos.private_memory import private_memory
from engine.testing.kill_tests.server_chaos.sweeper import CreatedMemory


def _execute(command: list[str], launcher: int) -> NoReturn:
    try:
        die_with_parent(launcher)
        os.setpgid(0, 0)  # a script's `kill 0` must not reach the launcher
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
            signal.signal(number, signal.SIG_DFL)
        os.execvp(command[0], command)
    except OSError as error:
        print_progress(f"{command[0]} cannot be started: {error.strerror}")
    finally:
        os._exit(127)


def _run_untraced(start: Callable[[], NoReturn]) -> int:
    """Return the exit code of a child once all of its descendants have ended too."""
    if not (pid := os.fork()):
        start()
    statuses: dict[int, int] = {}
    with suppress(ChildProcessError):
        while True:
            statuses.update([os.wait()])
    return os.waitstatus_to_exitcode(statuses[pid])


class Launcher(CallObserver):
    """Carries out the requests. It traces the server while its file operations are recorded, and
    if its shared memory cannot be private."""

    def __init__(self, channel: socket.socket, folder: str, command: list[str]) -> None:
        self._channel, self._execute = channel, partial(_execute, command, os.getpid())
        self._memory = private_memory(command) or CreatedMemory()
        self._created = self._memory if isinstance(self._memory, CreatedMemory) else None
        send_message(channel, "result", self._created.pipe if self._created else "")
        report = partial(send_message, channel, "unrecorded")
        self._disk = RecordedDisk(folder and os.path.realpath(folder), self._kill, report)

    def start(self, moment: str, skipped: int) -> tuple[int | None, str]:
        self._disk.aim(moment, skipped)
        self._tracer, self._killed_at = NodeTracer(self, self._disk.give_up), ""
        self.verbs = self._disk.recorder.verbs if self._disk.recorder else frozenset()
        if self._created:
            self.verbs |= self._created.verbs
        if self.verbs:
            try:
                return self._tracer.run(self._execute), self._killed_at
            except Undecided as error:
                self._disk.give_up(str(error))
        return _run_untraced(self._execute), ""

    def lose_power(self, kind: str, seed: int, keep_names: bool) -> list[Loss] | None:
        losses = self._disk.lose_power(kind, seed, keep_names)
        if losses is not None:
            self._memory.empty()
        return losses

    def lose_disk(self) -> None:
        self._disk.lose_disk()
        self._memory.empty()

    def idle(self) -> None:
        while has_message(self._channel) and (request := receive_message(self._channel)):
            getattr(self._disk, request[0])(*request[1:])

    def is_independent(self, call: StoppedCall) -> bool:
        return bool(self._disk.recorder and self._disk.recorder.is_independent(call))

    def observe(self, call: StoppedCall) -> Observation:
        self.idle()
        if self._created and self._created.may_create(call):
            yield from self._created.observe(call)
        else:
            yield from self._disk.observe(call)

    def _kill(self, place: str) -> None:
        self._killed_at = place
        self._tracer.kill()


def main() -> None:
    """Answer requests until the channel is closed."""
    folder, namespace, *command = sys.argv[1:]
    if namespace:
        enter_namespace(namespace)
    adopt_orphans()  # a daemon stays a descendant
    launcher = Launcher(channel := socket.socket(fileno=0), folder, command)
    while request := receive_message(channel):
        name, *arguments = request
        if name in ("aim", "sync_all"):  # the server has ended first, or is not traced
            continue
        try:
            send_message(channel, "result", getattr(launcher, name)(*arguments))
        except (EngineError, OSError) as error:
            send_message(channel, "error", str(error))


if __name__ == "__main__":
    main()
