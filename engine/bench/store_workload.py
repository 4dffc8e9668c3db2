"""Workloads of a store: the mixes and key distributions of YCSB (Cooper et al., "Benchmarking Cloud
Serving Systems with YCSB", 2010), and what one measurement of them yields."""

from __future__ import annotations

from array import array
from functools import lru_cache
from itertools import accumulate

from engine.record import Record

ZIPFIAN_EXPONENT = 0.99
DISTRIBUTIONS = ("zipfian", "uniform")
CONNECTIONS = 100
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
    p50_ms: float
    p99_ms: float
    p999_ms: float
    max_ms: float
    generator_cores: float
    """CPU use of the load generator's busier thread: its own, or that of ZeroMQ."""
    late_ms: float
    """Mean time for which an operation was due while a client was idle."""
    unsent: int
    """Number of planned operations that were given up."""
    retried: int
    """Number of requests that the client library had to send again."""
    slot_seconds: float
    timeline: list[tuple[int, float]]
    """Number of finished operations, and their longest latency in ms, for each slot."""
    fault_at: float | None
    """Seconds from the start to the fault, if there was one."""

    @property
    def per_second(self) -> float:
        return self.operations / self.seconds

    @property
    def failover_ms(self) -> float:
        """Return the longest latency of the operations that finished after the fault."""
        first = int((self.fault_at or 0) / self.slot_seconds)
        return max((longest for _, longest in self.timeline[first:]), default=0.0)

    @property
    def generator_was_limit(self) -> bool:
        is_late = self.late_ms > max(LATE_MS, self.p50_ms / 2)
        return self.generator_cores >= BUSY_SHARE or is_late


@lru_cache(maxsize=1)
def zipfian_weights(keys: int) -> array[float]:
    """Return the cumulative weights of keys whose frequency falls with their number."""
    return array("d", accumulate(rank**-ZIPFIAN_EXPONENT for rank in range(1, keys + 1)))
