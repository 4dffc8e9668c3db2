"""`engine kv up --detach`: start the supervisor in its own session, and wait until the cluster
serves."""

from __future__ import annotations

import json
import os
import re
import select
from contextlib import suppress
from typing import IO

from engine.terminal import next_command, print_data, print_lines, print_notice

LOG_INTERVAL_MS = 200
"""Interval at which the supervisor's log is read."""
INFO_LINE = re.compile(r"^engine: \S+ INFO .*\n", re.MULTILINE)


def start_detached(argv: list[str], folder: str, as_json: bool) -> int:
    """Start `engine kv up` with these arguments. Returns 0 once the store serves, or else the exit
    code.

    The supervisor's standard output is printed. Its messages go to DIR/up.log, and its warnings and
    errors are also printed until the cluster serves.
    """
    from engine.kv.admin.supervisor_process import SupervisorProcess

    flags = [word for word in argv if word != "--detach"]
    supervisor = SupervisorProcess(["kv", "up", *flags, "--restartable"], folder, new_session=True)
    path, position = supervisor.log_start
    with open(path, "rb") as messages:
        messages.seek(position)
        if _forward_until_serving(supervisor.results, messages, as_json):
            return 0
        code = supervisor.process.wait() or 1
        if not _copy_messages(messages) and not as_json:
            print_notice(
                f"The store did not start (code {code}), and {supervisor.log_path} "
                "contains no reason: is its disk full?"
            )
        return code


def _forward_until_serving(results: IO[bytes], messages: IO[bytes], as_json: bool) -> bool:
    """Print results and messages until the cluster is up or the supervisor has exited; return
    whether it is up."""
    poll = select.poll()
    poll.register(results, select.POLLIN)
    serves, rest = False, b""
    while not serves:
        if poll.poll(LOG_INTERVAL_MS):
            chunk = os.read(results.fileno(), 1 << 16)
            if not chunk:
                return False
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                text, is_final = line.decode(), _is_final_line(line, as_json)
                if as_json:
                    print_data(text, flush=True)
                else:
                    print_lines(next_command(text) if is_final else text, flush=True)
                serves = serves or is_final
        _copy_messages(messages)
    return True


def _copy_messages(messages: IO[bytes]) -> bool:
    """Print the warnings and errors that were logged since the last call, and return whether there
    were any."""
    text = INFO_LINE.sub("", messages.read().decode(errors="replace"))
    with suppress(OSError):  # the log file contains them as well
        print_lines(*text.splitlines(), stderr=True)
    return bool(text)


def _is_final_line(line: bytes, as_json: bool) -> bool:
    """Return whether this line of the supervisor's output announces that the cluster is up. With
    `--json`, the line may instead report an error."""
    return "replicas" in json.loads(line) if as_json else line.startswith(b"engine kv status")
