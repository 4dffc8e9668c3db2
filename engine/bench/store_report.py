"""Rows, conclusions and plots of a store's benchmark."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from statistics import median

from engine.bench.results import Case, Metric
from engine.bench.store_benchmark import StoreCase
from engine.bench.store_workload import MIXES, Turn
from engine.web.plots import Plot, Series, format_number

Turns = dict[StoreCase, list[Turn]]

RATE_SHARE = 0.95
"""Share of a fixed rate below which it counts as not reached."""


def _median(turns: list[Turn], figure: Callable[[Turn], float]) -> float:
    return median(map(figure, turns))


def _throughput(turns: list[Turn]) -> float:
    return _median(turns, lambda turn: turn.per_second)


def _is_generator_bound(turns: list[Turn]) -> bool:
    return 2 * sum(turn.generator_was_limit for turn in turns) >= len(turns)


def _misses_rate(case: StoreCase, turns: list[Turn]) -> bool:
    """Return whether the server fell behind the requested rate. Even a server that keeps up
    finishes one latency late, so the latency of the first answers is taken off the duration."""

    def rate(turn: Turn) -> float:
        latency = next((longest for count, longest in turn.timeline if count), 0.0) / 1000
        return turn.operations / max(turn.seconds - latency, turn.slot_seconds)

    return any(turn.unsent for turn in turns) or _median(turns, rate) < RATE_SHARE * case.rate


def _has_fault(turns: list[Turn]) -> bool:
    return turns[0].fault_at is not None


def rows(results: Turns) -> list[Case]:
    return [_row(case, turns) for case, turns in results.items()]


def _row(case: StoreCase, turns: list[Turn]) -> Case:
    metrics = [
        Metric("ops_per_second", "ops/s", [turn.per_second for turn in turns], "higher"),
        Metric("p50_ms", "p50 ms", [turn.p50_ms for turn in turns], "lower"),
        Metric("p99_ms", "p99 ms", [turn.p99_ms for turn in turns], "lower"),
        Metric("p999_ms", "p99.9 ms", [turn.p999_ms for turn in turns]),
        Metric("max_ms", "max ms", [max(turn.max_ms for turn in turns)]),
    ]
    if _has_fault(turns):
        failovers = [turn.failover_ms for turn in turns]
        metrics.append(Metric("failover_ms", "failover ms", failovers, "lower"))
    notes = {
        "rate not reached": _misses_rate(case, turns),
        "limited by the load generator": _is_generator_bound(turns),
    }
    details = {
        **case._asdict(),
        "operations": sum(turn.operations for turn in turns),
        "unsent": sum(turn.unsent for turn in turns),
        "retried": sum(turn.retried for turn in turns),
        "generator_cores": _median(turns, lambda turn: turn.generator_cores),
        "generator_late_ms": _median(turns, lambda turn: turn.late_ms),
        "generator_was_limit": _is_generator_bound(turns),
    }
    return Case(case.name, metrics, "; ".join(note for note in notes if notes[note]), details)


def _fastest(results: Turns) -> StoreCase:
    return max(results, key=lambda case: _throughput(results[case]))


def findings(results: Turns) -> Iterator[str]:
    if failovers := [t.failover_ms for ts in results.values() if _has_fault(ts) for t in ts]:
        yield (
            f"After kill -9 of the leader, requests waited for {format_number(median(failovers))} "
            f"ms (median of {len(failovers)}; at most {format_number(max(failovers))} ms), and "
            "none failed."
        )
    for mix in dict.fromkeys(case.mix for case in results):
        best = _fastest({case: turns for case, turns in results.items() if case.mix == mix})
        p99 = format_number(_median(results[best], lambda turn: turn.p99_ms))
        yield (
            f"{mix} ({MIXES[mix].summary}): up to {_throughput(results[best]):,.0f} operations a "
            f"second, with a p99 of {p99} ms ({best.name})."
        )
    if not any(map(_is_generator_bound, results.values())):
        cores = max(_median(turns, lambda turn: turn.generator_cores) for turns in results.values())
        yield f"The load generator was not the limit: it used at most {cores:.0%} of a core."


def warnings(results: Turns) -> Iterator[str]:
    if count := sum(map(_is_generator_bound, results.values())):
        yield (
            f"The load generator was the limit in {count} of {len(results)} cases: it used a whole "
            "core or sent requests late, so the server can do better than these rows show."
        )
    if count := sum(_misses_rate(case, turns) for case, turns in results.items()):
        yield (
            f"The rate was not reached in {count} of {len(results)} cases, so their latencies grow "
            "with --seconds: give a lower --rate, or more --clients."
        )
    if count := sum(turn.retried for turns in results.values() for turn in turns):
        yield (
            f"{count:,} requests were sent again, because a leader changed, a shard moved, a "
            "connection broke or an answer took over a second."
        )


def plots(results: Turns) -> list[Plot]:
    """Return latency against throughput, and the timeline of the fastest case's last round."""
    case = _fastest(results)
    turn = results[case][-1]
    marks = () if turn.fault_at is None else ((turn.fault_at, "leader killed"),)
    slots = [((n + 0.5) * turn.slot_seconds, *slot) for n, slot in enumerate(turn.timeline)]
    # At the end the clients only wait for their last answers, which is no drop of throughput.
    last_wait = next((latency for _, count, latency in slots[::-1] if count), 0.0) / 1000
    whole = slots[: max(1, int((turn.seconds - last_wait) / turn.slot_seconds))]
    rates = Series(case.name, [(at, count / turn.slot_seconds) for at, count, _ in whole])
    longest = Series(case.name, [(at, latency) for at, count, latency in slots if count])
    return [
        _latency_plot(results, "p50", lambda turn: turn.p50_ms),
        _latency_plot(results, "p99", lambda turn: turn.p99_ms),
        Plot("Timeline of throughput", "seconds", "operations a second", [rates], marks),
        Plot("Timeline of the longest latency", "seconds", "ms", [longest], marks, log_y=True),
    ]


def _latency_plot(results: Turns, name: str, latency: Callable[[Turn], float]) -> Plot:
    """Return a curve for each workload, over the numbers of clients or over the rates."""
    curves: dict[str, list[tuple[float, float]]] = {}
    for case in sorted(results, key=lambda case: (case.clients, case.rate)):
        curve = case._replace(rate=0).name if case.rate else case.workload
        point = _throughput(results[case]), _median(results[case], latency)
        curves.setdefault(curve, []).append(point)
    series = [Series(*curve) for curve in curves.items()]
    title = f"Latency ({name}) against throughput"
    return Plot(title, "operations a second", f"{name} ms", series, log_y=True)
