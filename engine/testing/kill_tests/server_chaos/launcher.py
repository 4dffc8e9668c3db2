"""Parent process of a server under test, which starts it again and again.

    python -m engine.testing.kill_tests.server_chaos.launcher FOLDER COMMAND…

The server is traced unless FOLDER is "". Stdin is a socket with one JSON array in each packet, and
a response is [result, reason why there is no verdict]::

    ["start", moment, skipped]   [exit code, where an aimed kill hit], once all processes have ended
    ["aim", moment, skipped]     no response; it is read at the server's next file operation
    ["lose_power", kind, seed]   names of the changed files
    ["lose_disk"]                null
"""

from __future__ import annotations

import json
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
from engine.testing.kill_tests.server_chaos.disk import Aim, RecordedDisk

REQUEST_BYTES_MAX = 1024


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


def _receive_aim(channel: socket.socket) -> Aim | None:
    with suppress(BlockingIOError):
        if request := channel.recv(REQUEST_BYTES_MAX, socket.MSG_DONTWAIT):
            _, moment, skipped = json.loads(request)
            return moment, skipped
    return None


def main() -> None:
    """Answer requests until the channel is closed."""
    folder, *command = sys.argv[1:]
    adopt_orphans()  # a daemon stays a descendant
    channel, start = socket.socket(fileno=0), partial(_execute, command, os.getpid())
    disk = RecordedDisk(folder, partial(_receive_aim, channel)) if folder else None
    while request := channel.recv(REQUEST_BYTES_MAX):
        name, *arguments = json.loads(request)
        if name == "aim":  # the server has ended without another file operation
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
        channel.send(json.dumps([result, reason]).encode())


if __name__ == "__main__":
    main()
