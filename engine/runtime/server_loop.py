"""Event loop of a server process: runs until SIGINT or SIGTERM."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable
from time import monotonic_ns

from engine.runtime.gc_control import GcControl
from engine.runtime.limits import raise_descriptor_limit
from engine.runtime.self_restart import RestartRequested
from engine.runtime.stderr_log import log_line
from engine.sansio import Environment, Nanos, Server
from engine.static_typing import Protocol

_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class WaitableEnvironment(Environment, Protocol):
    """An environment in which a loop can wait."""

    def wait(self, deadline: Nanos | None) -> None: ...


def new_incarnation() -> int:
    """Return a number greater than that of any earlier process on this machine since it booted."""
    return monotonic_ns()


def run(
    server: Server,
    environment: WaitableEnvironment,
    name: str,
    address: str,
    as_json: bool,
    on_started: Callable[[], None] | None = None,
    **details: object,
) -> None:
    """Announce the server, then serve until SIGINT or SIGTERM, and return.

    The announcement is one sentence on stderr, or one JSON object on stdout, with `details`.
    `on_started` is called after it.
    """
    raise_descriptor_limit()
    ended: list[int] = []
    before = {number: signal.signal(number, lambda n, _: ended.append(n)) for number in _SIGNALS}
    try:
        if as_json:
            print(json.dumps({"address": address, "pid": os.getpid(), **details}), flush=True)
        else:
            log_line(f"{name} at {address}")
        if on_started is not None:
            on_started()
        with GcControl() as collections:
            while not ended:
                wake_at = server.run_once()
                if collections.due:
                    collections.collect()
                environment.wait(wake_at)
    except RestartRequested as restart:
        if not ended:  # a signal to stop takes precedence
            restart.addresses = details
            raise
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
