"""Event loop of a server process: runs until SIGINT or SIGTERM, and schedules full garbage
collections only when they are worth it."""

from __future__ import annotations

import gc
import json
import os
import signal
from collections.abc import Callable
from time import monotonic_ns

from engine.runtime.self_restart import RestartRequested
from engine.runtime.stderr_log import log_line
from engine.runtime.system import raise_descriptor_limit
from engine.sansio import Environment, Nanos
from engine.sansio_server import Server
from engine.static_typing import Protocol
from engine.terminal import print_data

_SIGNALS = (signal.SIGINT, signal.SIGTERM)
GC_PAUSE_MAX: Nanos = 8_000_000
"""Longest expected pause for which a full garbage collection runs without delay. A server with up
to 100,000 watches stays below it.

A collection that would take longer is postponed until so many objects have been added that
collecting them alone would take `GC_GROWTH_FACTOR` times as long as the previous collection did.
This is safe because most objects of a server are freed by reference counting, and Python still
collects young objects as usual.
"""
GC_GROWTH_FACTOR = 8
MIDDLE_COLLECTIONS, ADDED_NANOS = 10, 4_000_000
"""A full garbage collection is considered after every `MIDDLE_COLLECTIONS` collections of the
middle generation, as in Python. By then about 70,000 objects may have been added, which are
estimated to lengthen it by `ADDED_NANOS`."""
GC_DISABLED = 1 << 30


class GcControl:
    """Schedules full garbage collections in place of Python: call `collect` between loop iterations
    when it is `due`."""

    def __init__(self, clock: Callable[[], Nanos] = monotonic_ns) -> None:
        self._clock = clock
        self._middle_collections = 0
        self._last_duration: Nanos = 0
        self._added_duration: Nanos = 0

    def __enter__(self) -> GcControl:
        gc.freeze()  # existing objects stay until exit, so they need no collection
        self._before = gc.get_threshold()
        gc.set_threshold(*self._before[:2], GC_DISABLED)
        gc.callbacks.append(self._on_collection)
        return self

    def __exit__(self, *error: object) -> None:
        gc.callbacks.remove(self._on_collection)
        gc.set_threshold(*self._before)

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        if phase == "stop" and info["generation"] == 1:
            self._middle_collections += 1

    @property
    def due(self) -> bool:
        return self._middle_collections >= MIDDLE_COLLECTIONS

    def collect(self) -> None:
        self._middle_collections = 0
        self._added_duration += ADDED_NANOS
        if (
            self._last_duration + self._added_duration <= GC_PAUSE_MAX
            or self._added_duration >= GC_GROWTH_FACTOR * self._last_duration
        ):
            begin = self._clock()
            gc.collect()
            self._last_duration, self._added_duration = self._clock() - begin, 0


class WaitableEnvironment(Environment, Protocol):
    """An environment in which a loop can wait."""

    def wait(self, deadline: Nanos | None) -> None: ...


def new_incarnation() -> int:
    """Return a number that identifies this run of a server, so that peers can tell a restarted
    process from its predecessor. It is greater than that of any earlier process on this machine
    since it booted."""
    return monotonic_ns()


def run(
    server: Server,
    environment: WaitableEnvironment,
    name: str,
    address: str,
    as_json: bool,
    on_started: Callable[[], None] | None = None,
    wind_down: Callable[[bool], None] = lambda is_restart: None,
    **details: object,
) -> None:
    """Announce that the server has started, then run its event loop until SIGINT or SIGTERM.

    The announcement is one line on stderr. With `as_json` it is a JSON object on stdout with the
    address, the pid and `details`. `on_started` is called after the announcement. `wind_down` is
    called to finish the server's work before a stop or a restart; signals have no effect while it
    runs.
    """
    raise_descriptor_limit()
    ended: list[int] = []
    before = {number: signal.signal(number, lambda n, _: ended.append(n)) for number in _SIGNALS}
    try:
        if as_json:
            print_data(json.dumps({"address": address, "pid": os.getpid(), **details}), flush=True)
        else:
            log_line(f"{name} at {address}")
        if on_started is not None:
            on_started()
        with GcControl() as collections:
            while not ended:
                wake_at = server.run_once()
                if collections.due:
                    collections.collect()
                if not ended:
                    environment.wait(wake_at)
        wind_down(False)
    except RestartRequested as restart:
        wind_down(not ended)
        if not ended:  # a signal to stop takes precedence
            restart.addresses = details
            raise
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
