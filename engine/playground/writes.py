"""Writes of the playground: a client that writes new keys, and the check that none is lost.

Each key is written once. A write is lost if it was acknowledged before a linearizable read began,
and that read does not return its value. A write that timed out may or may not take effect, and a
read that fails shows nothing, so neither is a loss.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import count, islice
from threading import Event, Lock
from time import monotonic, thread_time
from typing import Any

from engine.errors import EngineError, OutcomeUnknown
from engine.kv.client.store import Store

PREFIX = "writes/"
WRITE_SECONDS = 0.1
CHECK_SECONDS = 0.5
CHECK_PAUSE_FACTOR = 20
"""After checking the writes, pause at least this many times the CPU time that the check took.
Checks get slower as the number of writes grows."""
TIMEOUT_SECONDS = 3.0
HISTORY_SECONDS = 60
SAMPLES_MAX = 3


class WriteLedger:
    """Outcomes of all writes, and the result of their comparison with reads; thread-safe."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log, self._lock = log, Lock()
        self._acknowledged: dict[str, str] = {}
        self._unknown: set[str] = set()
        self._lost: dict[str, str | None] = {}
        """For each key whose write was lost, the wrong value that a read returned, or None if the
        key was missing. The entry stays even if a later read is correct."""
        self._compared = self._unknown_applied = 0
        self._compared_at: float | None = None
        self._per_second: Counter[int] = Counter()

    def add_acknowledged(self, key: str, value: str, now: float) -> None:
        with self._lock:
            self._acknowledged[key] = value
            self._per_second[int(now)] += 1
            if len(self._per_second) > HISTORY_SECONDS + 1:
                del self._per_second[min(self._per_second)]

    def add_unknown(self, key: str) -> None:
        with self._lock:
            self._unknown.add(key)

    def newest_key(self) -> str | None:
        """Return the key of the last acknowledged write that is not known to be lost."""
        with self._lock:
            return next((k for k in reversed(self._acknowledged) if k not in self._lost), None)

    def check(self, read: Callable[[], Mapping[str, str]], now: float) -> None:
        """Call `read` to get all keys from the store, and record as lost each previously
        acknowledged write whose value it does not return."""
        with self._lock:
            expected = dict(self._acknowledged)
        found = read()
        wrong = {key: found.get(key) for key, value in expected.items() if found.get(key) != value}
        with self._lock:
            new = [key for key in wrong if key not in self._lost]
            self._lost |= wrong
            self._compared, self._compared_at = len(expected), now
            self._unknown_applied = len(self._unknown & found.keys())
            for key in new[:SAMPLES_MAX]:
                self._log(f"The check found a loss. {self._describe(key)}")

    def repair(self, write: Callable[[str, str], object]) -> int:
        """Write the lost values again, and return their number. No check may run meanwhile."""
        with self._lock:
            lost = {key: self._acknowledged[key] for key in self._lost}
        for key, value in lost.items():
            write(key, value)
            with self._lock:
                del self._lost[key]
        return len(lost)

    def _describe(self, key: str) -> str:
        found = self._lost[key]
        result = "finds no such key" if found is None else f"returns {found[:40]!r}"
        return f"{key} was acknowledged with {self._acknowledged[key]!r}, but a read {result}."

    def as_json(self, now: float) -> dict[str, Any]:
        with self._lock:
            seconds = range(int(now) - HISTORY_SECONDS, int(now))
            age = None if self._compared_at is None else round(now - self._compared_at, 1)
            return {
                "acknowledged": len(self._acknowledged),
                "compared": self._compared,
                "compared_ago": age,
                "unknown": len(self._unknown),
                "unknown_applied": self._unknown_applied,
                "lost": len(self._lost),
                "losses": [self._describe(key) for key in islice(self._lost, SAMPLES_MAX)],
                "per_second": [self._per_second[second] for second in seconds],
            }


def write_until(stopped: Event, cluster: str, ledger: WriteLedger) -> None:
    """Write new keys with random values to the store until `stopped` is set, and record the
    outcomes in `ledger`."""
    with Store(cluster, timeout=TIMEOUT_SECONDS) as store:
        for number in count(1):
            key, value = f"{PREFIX}{number:06d}", os.urandom(4).hex()
            try:
                store.put(key, value)
                ledger.add_acknowledged(key, value, monotonic())
            except OutcomeUnknown:
                ledger.add_unknown(key)
            except EngineError:
                pass  # refused, or no replica was reachable: the write was not executed
            if stopped.wait(WRITE_SECONDS):
                return


def check_until(stopped: Event, cluster: str, ledger: WriteLedger, repairing: Lock) -> None:
    """Read all keys repeatedly, and compare them with the acknowledged writes, until `stopped` is
    set."""
    with Store(cluster, timeout=TIMEOUT_SECONDS) as store:

        def read() -> dict[str, str]:
            return {
                found.key.decode(errors="replace"): found.value.decode(errors="replace")
                for found in store.prefix(PREFIX)
            }

        pause = 0.0
        while not stopped.wait(pause):
            cpu_seconds = thread_time()
            try:
                with repairing:
                    ledger.check(read, monotonic())
            except EngineError:
                pass  # the store is unavailable, and the page shows the age of the last check
            pause = max(CHECK_SECONDS, CHECK_PAUSE_FACTOR * (thread_time() - cpu_seconds))
