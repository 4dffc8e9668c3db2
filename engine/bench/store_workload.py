"""Workloads of a store, modelled on those of YCSB (Cooper et al., "Benchmarking Cloud Serving
Systems with YCSB", 2010), and what measurements of them yield."""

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
"""Share of a fixed rate below which it counts as not reached."""
TIMELINE_SECONDS = 0.02
"""Width of a slot of the timeline, unless that would make more than `TIMELINE_SLOTS`."""
TIMELINE_SLOTS = 500
BUSY_SHARE = 0.85
"""Share of a core from which the load generator limits the throughput."""
LATE_MS = 0.25
"""Mean delay of planned requests that the timers of an idle machine stay below."""


class Mix(Record):
    """A share of reads; the other operations are writes, with `read_first` after a read of their
    key."""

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
"""W is not one of YCSB."""


class Load(Record):
    """Requests to the keys that `LoadGenerator.fill` has written.

    A client has one request outstanding at most. Clients are spread evenly over `connections`; with
    0 they share one client library, as the tasks of an `AsyncStore` do. Without a `rate`
    (operations a second, of all clients) a client sends its next request when the last one is
    answered.
    """

    mix: Mix
    clients: int
    distribution: str = "uniform"
    rate: float = 0
    connections: int = CONNECTIONS


class Turn(Record):
    """Result of one load for some time. Latencies are those of whole operations."""

    operations: int
    seconds: float
    planned_seconds: float
    """The part of `seconds` before the wait for the last answers."""
    reads: Latencies
    writes: Latencies
    delays: Latencies
    """Times for which operations were due while a client was idle."""
    generator_cores: float
    """CPU use of the load generator's busier thread: its own, or that of ZeroMQ."""
    late_ms: float
    """Mean of the `delays`."""
    unsent: int
    """Number of planned operations that were given up."""
    retried: int
    """Number of requests that the client library had to send again."""
    slot_seconds: float
    timeline: list[tuple[int, float]]
    """Number of finished operations, and their longest latency in ms, for each slot."""
    fault_at: float | None
    """Seconds from the start to the fault, if there was one."""
    warm_up_max_ms: float = 0.0
    """Longest latency of the warm-up, which is in no other figure."""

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
        """Return the longest time, in whole slots, in which operations waited and none finished."""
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
    """Return the latencies of these `KINDS` of operations in all turns."""
    return Latencies.total(getattr(turn, kind) for turn in turns for kind in kinds)


def all_latencies(turns: list[Turn]) -> Latencies:
    return latencies_of(turns, *KINDS)


def throughput(turns: list[Turn]) -> float:
    return median(turn.per_second for turn in turns)


def misses_rate(rate: int, turns: list[Turn]) -> bool:
    """Return whether the server fell behind the requested rate. Even a server that keeps up
    finishes one latency late, so the latency of the first answers is taken off the duration."""

    def reached(turn: Turn) -> float:
        latency = next((longest for count, longest in turn.timeline if count), 0.0) / 1000
        return turn.operations / max(turn.seconds - latency, turn.planned_seconds)

    return any(turn.unsent for turn in turns) or median(map(reached, turns)) < RATE_SHARE * rate


@lru_cache(maxsize=1)
def zipfian_weights(keys: int) -> array[float]:
    """Return the cumulative weights of keys whose frequency falls with their number."""
    return array("d", accumulate(rank**-ZIPFIAN_EXPONENT for rank in range(1, keys + 1)))
