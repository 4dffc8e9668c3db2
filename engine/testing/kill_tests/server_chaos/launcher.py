"""Parent process of a server under test, which starts and restarts it on request.

    python -m engine.testing.kill_tests.server_chaos.launcher FOLDER NAMESPACE COMMAND…

The server is traced unless FOLDER is "", and runs in a network NAMESPACE unless that is "". The
table lists the requests and their results. A response is [result, error], where an error prevents a
verdict::

    ["start", moment, skipped]   [exit code, where an aimed kill hit], once all processes have ended
    ["aim", moment, skipped]     no response; it is read while the server runs
    ["sync_all"]                 the same
    ["lose_power", kind, seed]   names of the changed files
    ["lose_disk"]                null
"""

from __future__ import annotations

import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

from engine.errors import EngineError
from engine.runtime.child_setup import die_with_parent
from engine.runtime.system import adopt_orphans
from engine.terminal import print_progress
from engine.testing.kill_tests.server_chaos.disk import RecordedDisk
from engine.testing.kill_tests.server_chaos.helper import (
    has_message,
    receive_message,
    send_message,
)
from engine.testing.kill_tests.server_chaos.network import enter_namespace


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


def _waiting_request(channel: socket.socket) -> list[Any]:
    return receive_message(channel) if has_message(channel) else []


def main() -> None:
    """Answer requests until the channel is closed."""
    folder, namespace, *command = sys.argv[1:]
    if namespace:
        enter_namespace(namespace)
    adopt_orphans()  # a daemon stays a descendant
    channel, start = socket.socket(fileno=0), partial(_execute, command, os.getpid())
    disk = RecordedDisk(folder, partial(_waiting_request, channel)) if folder else None
    while request := receive_message(channel):
        name, *arguments = request
        if name in ("aim", "sync_all"):  # the server has ended first, or is not traced
            continue
        result, reason = None, ""
        try:
            if name != "start":
                result = getattr(disk, name)(*arguments)
            elif disk:
                result = disk.recorder.run(start, tuple(arguments))
            else:
                result = _run_untraced(start), ""
        except (EngineError, OSError) as error:
            reason = str(error)
        send_message(channel, result, reason)


if __name__ == "__main__":
    main()
