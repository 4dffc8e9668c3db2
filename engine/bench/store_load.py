"""The load generator: it fills a store with keys, measures loads on them, and removes them.

At a fixed request rate, operations can queue up in the generator. One that is still unsent after
twice the planned duration is given up, and the time that it has waited counts as its latency.
"""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Callable
from time import monotonic_ns, process_time, thread_time
from typing import Any, Self

from engine.bench.store_latencies import MILLISECOND, Latencies
from engine.bench.store_target import Target
from engine.bench.store_workload import (
    TIMELINE_SECONDS,
    TIMELINE_SLOTS,
    Load,
    Turn,
    zipfian_weights,
)
from engine.closeable import Closeable
from engine.errors import EngineError
from engine.kernels.load import Clients
from engine.runtime.system import raise_descriptor_limit
from engine.runtime.termination import is_main_thread
from engine.sansio import NEVER, SECOND, Nanos, to_nanos

FILL_CLIENTS, FILL_BYTES = 1024, 4 << 20
"""Maximum number and total size of the writes that `LoadGenerator.fill` has outstanding at once."""
FILL_CONNECTIONS = 4
ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def warm_up_seconds(seconds: float) -> float:
    """Return how many seconds to warm up before a measurement that lasts `seconds`."""
    return min(seconds / 5, 1.0)


class LoadGenerator(Closeable):
    """Generates load on `keys` keys of a store. The keys begin with `prefix`, which is random by
    default. `close` removes them and closes the target. All methods may raise EngineError.

    As a context manager it delays SIGINT, SIGTERM and SIGHUP until the outstanding writes are
    answered and the keys are removed. Otherwise a late write could bring a key back.
    """

    def __init__(self, target: Target, keys: int, prefix: str = "") -> None:
        self.target, self.keys = target, keys
        self.prefix = prefix or f"engine-bench-{os.urandom(6).hex()}/"
        self._value = b""
        self._written = 0
        """Number of keys that may have been written, and that must be removed at the end."""
        self._signals: list[int] = []
        self._handlers: dict[int, Any] = {}
        raise_descriptor_limit()

    def __enter__(self) -> Self:
        if not is_main_thread():
            return self
        for number in ENDING_SIGNALS:
            if signal.getsignal(number) not in (signal.SIG_IGN, None):
                self._handlers[number] = signal.signal(number, lambda n, _: self._signals.append(n))
        return self

    def fill(self, value_bytes: int) -> None:
        """Write every key with a value of `value_bytes` bytes. The writes of later loads use the
        same size."""
        self._value = random.randbytes(value_bytes)
        count = max(1, min(FILL_CLIENTS, FILL_BYTES // (value_bytes + 1)))
        clients = Clients(count, self.prefix.encode(), self.keys, in_order=True)
        with self.target.connected(FILL_CONNECTIONS, self._value):
            try:
                clients.schedule(monotonic_ns(), NEVER, 0, NEVER)
                self._drive(clients, NEVER)
            finally:
                self._written = max(self._written, clients.started)

    def measure(self, load: Load, seconds: float, fault: Callable[[], None] | None = None) -> Turn:
        """Warm up, then run a load for `seconds` and return its measurement. `fault`, if given, is
        called after a third of the time; the clients pause until it returns."""
        connections = min(load.clients, load.connections)
        with self.target.connected(connections, self._value):
            warm_up = self._turn(load, warm_up_seconds(seconds), None)
            return self._turn(load, seconds, fault)._replace(warm_up_max_ms=warm_up.max_ms)

    def _turn(self, load: Load, seconds: float, fault: Callable[[], None] | None) -> Turn:
        clients = Clients(
            load.clients,
            self.prefix.encode(),
            self.keys,
            reads=load.mix.reads,
            read_first=load.mix.read_first,
            cumulative=zipfian_weights(self.keys) if load.distribution == "zipfian" else None,
            seed=random.getrandbits(64),
        )
        slot, length = max(TIMELINE_SECONDS, seconds / TIMELINE_SLOTS), to_nanos(seconds)
        retried, own_cpu, all_cpu = self.target.retried, thread_time(), process_time()
        begin, fault_at = monotonic_ns(), None
        if fault is not None:
            clients.schedule(begin, NEVER, load.rate, to_nanos(slot))
            self._drive(clients, NEVER, begin + length // 3)
            fault()
            fault_at = (monotonic_ns() - begin) / SECOND
            seconds = fault_at + seconds * 2 / 3
            length = to_nanos(seconds)
        clients.schedule(begin, begin + length, load.rate, to_nanos(slot))
        self._drive(clients, begin + 2 * length)
        elapsed = max(seconds, (monotonic_ns() - begin) / SECOND)
        own_cpu, all_cpu = thread_time() - own_cpu, process_time() - all_cpu
        reads, writes, delays = map(Latencies, clients.histograms())
        return Turn(
            clients.finished,
            elapsed,
            seconds,
            reads,
            writes,
            delays,
            max(own_cpu, all_cpu - own_cpu) / elapsed,
            clients.lateness / max(clients.started, 1) / MILLISECOND,
            clients.unsent,
            self.target.retried - retried,
            slot,
            [(count, longest / MILLISECOND) for count, longest in clients.timeline],
            fault_at,
        )

    def _drive(self, clients: Clients, give_up_at: Nanos, pause_at: Nanos = NEVER) -> None:
        """Run the clients until their last operation has finished, or until `pause_at`. Scheduled
        operations that have not started by `give_up_at` are dropped."""
        target, now = self.target, monotonic_ns()
        while now < pause_at:
            if self._signals or target.error or now >= give_up_at:
                clients.stop(now)
            due = clients.due(now)
            wake_at = clients.next_start(now)
            if wake_at is None and not clients.active:
                break
            done = target.exchange(clients, due, now, wake_at)
            now = monotonic_ns()
            clients.finish(done, now)
        if self._signals and not clients.active:
            raise KeyboardInterrupt
        if target.error and not clients.active:
            raise target.error

    def close(self) -> None:
        """Remove the keys and close the target. If signals were delayed meanwhile, raise the first
        of them."""
        try:
            with self.target:
                if self._written:
                    self.target.remove(self.prefix, self._written)
        except EngineError as error:
            raise type(error)(
                f"The benchmark has stopped, and its keys below {self.prefix} may be left in "
                f"{self.target.name}; delete them, since that has failed here: {error}"
            ) from None
        finally:
            while self._handlers:
                signal.signal(*self._handlers.popitem())
        if self._signals:
            signal.raise_signal(self._signals[0])
