"""Workloads for a store, and the results of measuring them. The workloads are modelled on those of
YCSB (Cooper et al., "Benchmarking Cloud Serving Systems with YCSB", 2010)."""

from __future__ import annotations

from array import array
from functools import lru_cache
from itertools import accumulate
from statistics import median

from engine.bench.store_latencies import Latencies
from engine.record import Record

ZIPFIAN_EXPONENT = 0.99
DISTRIBUTIONS = ("zipfian", "uniform")
KINDS = ("reads", "writes")
CONNECTIONS = 100
RATE_MAX = 10_000_000
RATE_SHARE = 0.95
"""A requested rate counts as not reached if the throughput is below this share of it."""
TIMELINE_SECONDS = 0.02
"""Width of one time slot in the timeline of a measurement. Slots are wider if there would otherwise
be more than `TIMELINE_SLOTS`."""
TIMELINE_SLOTS = 500
BUSY_SHARE = 0.85
"""If the load generator uses at least this share of a core, it counts as the bottleneck."""
LATE_MS = 0.25
"""Mean delay in sending scheduled requests, in ms, above which the load generator may count as the
bottleneck. The timers of an idle machine cause smaller delays."""


class Mix(Record):
    """A mix of operations: `reads` is the share of reads, and the others are writes. With
    `read_first`, each write is preceded by a read of its key."""

    summary: str
    reads: float
    read_first: bool = False


MIXES = {
    "A": Mix("50 % reads, 50 % writes", 0.5),
    "B": Mix("95 % reads, 5 % writes", 0.95),
    "C": Mix("only reads", 1.0),
    "F": Mix("50 % reads, 50 % read-modify-writes", 0.5, read_first=True),
    "W": Mix("only writes", 0.0),
}
"""The workloads by letter. A, B, C and F follow YCSB; W is an addition."""


class Load(Record):
    """Description of a load on the keys that `LoadGenerator.fill` has written.

    Each client has at most one request outstanding. The clients are spread evenly over
    `connections` connections. If that is 0, they share one instance of the client library, as the
    tasks of an `AsyncStore` do. `rate` is in operations a second, for all clients together. If it
    is 0, a client sends its next request as soon as the previous one is answered.
    """

    mix: Mix
    clients: int
    distribution: str = "uniform"
    rate: float = 0
    connections: int = CONNECTIONS


class Turn(Record):
    """Measurement of one load during one round. Each latency covers a whole operation, so a
    read-modify-write counts as one."""

    operations: int
    seconds: float
    planned_seconds: float
    """Seconds during which operations were to be started. `seconds` also includes the wait for the
    last answers."""
    reads: Latencies
    writes: Latencies
    delays: Latencies
    """Lateness of the load generator: for how long each operation was due, with a client free to
    send it, before it was sent."""
    generator_cores: float
    """Share of a core that the load generator's own thread or ZeroMQ's thread has used, whichever
    is more."""
    late_ms: float
    """Mean lateness of the load generator in sending an operation: the mean of `delays`, in ms."""
    unsent: int
    """Number of planned operations that the load generator never sent, because it had fallen too
    far behind the requested rate."""
    retried: int
    """Number of requests that the client library had to send again."""
    slot_seconds: float
    timeline: list[tuple[int, float]]
    """For each time slot of `slot_seconds`: the number of operations that finished in it, and their
    longest latency in ms."""
    fault_at: float | None
    """Seconds from the start to the fault, if there was one."""
    warm_up_max_ms: float = 0.0
    """Longest latency during the warm-up. No other figure includes the warm-up."""
    cpu_us_per_op: float | None = None
    """CPU time of the whole server for each operation, in microseconds; None if it is unknown."""
    cpu_problem: str = ""
    """Why the CPU time is unknown, and what to do; "" if it is known or was not measured."""

    @property
    def per_second(self) -> float:
        return self.operations / self.seconds

    @property
    def p50_ms(self) -> float:
        return all_latencies([self]).percentile_ms(0.5)

    @property
    def p99_ms(self) -> float:
        return all_latencies([self]).percentile_ms(0.99)

    @property
    def max_ms(self) -> float:
        return max(self.reads.max_ms, self.writes.max_ms)

    @property
    def stall_ms(self) -> float:
        """Return the longest stall in milliseconds: a stretch in which operations were waiting and
        none finished. It is measured in the time slots of `timeline`."""
        stall = silence = 0.0
        for count, longest in self.timeline:
            stall = max(stall, min(silence, longest))
            silence = 0.0 if count else silence + 1000 * self.slot_seconds
        return stall

    @property
    def failover_ms(self) -> float:
        """Return the longest latency of the operations that finished after the fault."""
        first = int((self.fault_at or 0) / self.slot_seconds)
        return max((longest for _, longest in self.timeline[first:]), default=0.0)

    @property
    def generator_was_limit(self) -> bool:
        is_late = self.late_ms > LATE_MS and self.late_ms > self.p50_ms / 2
        return self.generator_cores >= BUSY_SHARE or is_late


def latencies_of(turns: list[Turn], *kinds: str) -> Latencies:
    """Return one histogram of the latencies in all these measurements, for the given kinds of
    operation ("reads", "writes")."""
    return Latencies.total(getattr(turn, kind) for turn in turns for kind in kinds)


def all_latencies(turns: list[Turn]) -> Latencies:
    return latencies_of(turns, *KINDS)


def throughput(turns: list[Turn]) -> float:
    return median(turn.per_second for turn in turns)


def misses_rate(rate: int, turns: list[Turn]) -> bool:
    """Return whether the server fell behind the requested rate.

    Even a server that keeps up answers the last request one latency after the planned end. So the
    latency of the first answers is subtracted from the duration.
    """

    def reached(turn: Turn) -> float:
        latency = next((longest for count, longest in turn.timeline if count), 0.0) / 1000
        return turn.operations / max(turn.seconds - latency, turn.planned_seconds)

    return any(turn.unsent for turn in turns) or median(map(reached, turns)) < RATE_SHARE * rate


@lru_cache(maxsize=1)
def zipfian_weights(keys: int) -> array[float]:
    """Return the cumulative weights for drawing one of `keys` keys from a Zipfian distribution, in
    which the first key is the most frequent."""
    return array("d", accumulate(rank**-ZIPFIAN_EXPONENT for rank in range(1, keys + 1)))
