"""Search for the highest request rate at which the p99 latency stays within a limit.

The search does no I/O and keeps no state: the next rate and the conclusion are computed from the
rounds measured so far. It starts at the throughput that the store reaches without a rate limit, and
then bisects. The best rate is measured a second time and judged by all its rounds, since the best
of several trials is often a lucky one.
"""

from __future__ import annotations

import math
from typing import Literal

from engine.bench.store_latencies import Latencies, operations_needed
from engine.bench.store_workload import (
    BUSY_SHARE,
    RATE_MAX,
    Turn,
    all_latencies,
    misses_rate,
    throughput,
)
from engine.record import Record

PRECISION = 1.1
"""The search for the highest acceptable request rate ends once the lowest unacceptable rate is at
most this many times the highest acceptable one."""

Trials = dict[int, list[Turn]]
"""The measured rounds by request rate. The key 0 is for the load without a rate limit."""
Limit = Literal["latency", "throughput", "generator", "stall"]


class SearchResult(Record):
    """Result of a finished search."""

    rate: int | None
    """Highest rate at which the p99 latency stayed within the limit; None if no rate passed."""
    failed_rate: int | None
    """Lowest rate that exceeded the p99 limit or was not reached; None if no rate failed."""
    limit: Limit
    """Reason for which the search found no higher rate."""
    stall_ms: float
    """Longest time without an answer, at any rate."""


class RateSearch(Record):
    """Search for the highest request rate whose p99 latency is at most `p99_ms`. It measures each
    rate in `rounds` rounds of `seconds` each."""

    p99_ms: float
    rounds: int
    seconds: float

    @property
    def lowest_rate(self) -> int:
        """The lowest rate that yields enough operations for a p99."""
        return math.ceil(operations_needed(0.99) / (self.rounds * self.seconds))

    def passes(self, rate: int, turns: list[Turn]) -> bool:
        p99 = all_latencies(turns).percentile_ms(0.99)
        return p99 <= self.p99_ms and not misses_rate(rate, turns)

    def next_rate(self, trials: Trials) -> int | None:
        """Return the rate of the next round, or None if the search has finished."""
        if not trials:
            return 0
        for rate, turns in trials.items():
            if len(turns) % self.rounds:
                return rate
        passed, failed = self._bounds(trials)
        if passed and failed:
            wanted = math.sqrt(passed * failed) if failed > PRECISION * passed else passed
        elif failed:
            wanted = failed / len(trials)  # growing steps, since perhaps no rate passes
        else:
            wanted = 2 * passed if passed else throughput(trials[0])
        rate = min(max(round(float(f"{wanted:.2g}")), self.lowest_rate), RATE_MAX)
        if (passed or 0) < rate < (failed or math.inf):
            return rate
        return passed if passed and len(trials[passed]) == self.rounds else None

    def outcome(self, trials: Trials) -> SearchResult | None:
        """Return the result, or None if the search has not finished."""
        if self.next_rate(trials) is not None:
            return None
        passed, failed = self._bounds(trials)
        stall_ms = max(turn.stall_ms for turns in trials.values() for turn in turns)
        limit: Limit
        if passed and self._would_fail(trials[passed], stall_ms):
            limit = "stall"
        elif not failed or self._blames_generator(trials[failed]):
            limit = "generator"
        else:
            limit = "throughput" if misses_rate(failed, trials[failed]) else "latency"
        return SearchResult(passed, failed, limit, stall_ms)

    def _bounds(self, trials: Trials) -> tuple[int | None, int | None]:
        """Return the highest measured request rate that was acceptable, and the lowest that was
        not. A rate is acceptable if the store reaches it within the p99 limit. Either is None if
        there is no such rate."""
        rates = trials.keys() - {0}
        passed = {rate for rate in rates if self.passes(rate, trials[rate])}
        return max(passed, default=None), min(rates - passed, default=None)

    def _would_fail(self, turns: list[Turn], stall_ms: float) -> bool:
        """Return whether the rounds `turns` may have met the p99 limit only by luck: they had no
        latency as long as `stall_ms`, a stall seen at another request rate, and one such stall
        would have pushed more than 1 % of their requests over the limit."""
        delayed_share = (stall_ms - self.p99_ms) / 1000 / (self.rounds * self.seconds)
        return delayed_share > 0.01 and stall_ms > max(turn.max_ms for turn in turns)

    def _blames_generator(self, turns: list[Turn]) -> bool:
        """Return whether the load generator, and not the server, may have caused a failed trial: it
        was using nearly a whole core, or it sent requests late enough to explain the p99."""
        p99 = all_latencies(turns).percentile_ms(0.99)
        busy = sum(turn.generator_cores >= BUSY_SHARE for turn in turns)
        late_p99 = Latencies.total(turn.delays for turn in turns).percentile_ms(0.99)
        return 2 * busy >= len(turns) or 2 * late_p99 > p99
