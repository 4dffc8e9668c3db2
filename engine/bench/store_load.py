"""The load generator: it fills a store with keys, measures loads on them, and removes them.

At a fixed request rate, operations can queue up in the generator. One that is still unsent after
twice the planned duration is given up, and the time that it has waited counts as its latency.
"""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Callable, Generator
from time import monotonic_ns, process_time, thread_time
from typing import TYPE_CHECKING, Any, Self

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

if TYPE_CHECKING:
    from engine.bench.store_cpu import CpuMeter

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
    With a `meter`, measurements include the server's CPU time.

    As a context manager it delays SIGINT, SIGTERM and SIGHUP until the outstanding writes are
    answered and the keys are removed. Otherwise a late write could bring a key back.
    """

    def __init__(
        self, target: Target, keys: int, prefix: str = "", meter: CpuMeter | None = None
    ) -> None:
        self.target, self.keys, self.meter = target, keys, meter
        self.answered = 0
        """Number of requests that have ended. A read-modify-write has two."""
        self.prefix = prefix or f"engine-bench-{os.urandom(6).hex()}/"
        self.value_bytes: int | None = None
        """Size of the values of the last `fill`."""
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
        self._value, self.value_bytes = random.randbytes(value_bytes), value_bytes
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
            # A killed replica takes its CPU time with it.
            cpu_seconds = self.start_cpu_clock() if fault is None else None
            turn = self._turn(load, seconds, fault)._replace(warm_up_max_ms=warm_up.max_ms)
            if cpu_seconds is None or self.meter is None:
                return turn
            if (used := cpu_seconds()) is None:
                return turn._replace(cpu_problem=self.meter.problem)
            return turn._replace(cpu_us_per_op=1e6 * used / turn.operations)

    def start_cpu_clock(self) -> Callable[[], float | None]:
        """Return a function that returns the server's CPU seconds since now, or None if they are
        unknown. No request may be outstanding at either call."""
        if (meter := self.meter) is None:
            return lambda: None
        before, answered, retried = meter.start(), self.answered, self.target.retried
        return lambda: meter.seconds_since(
            before, self.answered - answered, self.target.retried - retried
        )

    def batches(self, load: Load, seed: int) -> Generator[None]:
        """Run batches, in which all clients carry out one operation at the same time. Yield twice
        for each: when it is sent, and when it is answered. The operations depend only on `seed`.
        The caller must close the iterator."""
        clients = self._clients(load, seed)
        with self.target.connected(min(load.clients, load.connections), self._value):
            while True:
                now = monotonic_ns()
                clients.schedule(now, now + 1, 0, NEVER)
                self._exchange(clients, clients.due(now), now, now)
                try:
                    yield
                finally:  # no write may be outstanding when the keys are removed
                    self._drive(clients, NEVER)
                yield

    def _clients(self, load: Load, seed: int) -> Clients:
        return Clients(
            load.clients,
            self.prefix.encode(),
            self.keys,
            reads=load.mix.reads,
            read_first=load.mix.read_first,
            cumulative=zipfian_weights(self.keys) if load.distribution == "zipfian" else None,
            seed=seed,
        )

    def _turn(self, load: Load, seconds: float, fault: Callable[[], None] | None) -> Turn:
        clients = self._clients(load, random.getrandbits(64))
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
            now = self._exchange(clients, due, now, wake_at)
        if self._signals and not clients.active:
            raise KeyboardInterrupt
        if target.error and not clients.active:
            raise target.error

    def _exchange(
        self, clients: Clients, due: list[int], now: Nanos, wake_at: Nanos | None
    ) -> Nanos:
        """Call `Target.exchange`, record the answers, and return the time afterwards."""
        done = self.target.exchange(clients, due, now, wake_at)
        now = monotonic_ns()
        self.answered += len(done)
        clients.finish(done, now)
        return now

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
