"""Rows, conclusions and warnings of a store's benchmark."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from statistics import median
from typing import Any

from engine.bench.results import NO_FIGURE, Case, Metric, Table, format_figure
from engine.bench.store_benchmark import StoreCase, Turns, trials_of
from engine.bench.store_cpu import cpu_metric
from engine.bench.store_latencies import Latencies, operations_needed
from engine.bench.store_search import RateSearch, SearchResult, Trials
from engine.bench.store_workload import (
    KINDS,
    MIXES,
    Turn,
    all_latencies,
    latencies_of,
    misses_rate,
    throughput,
)

PERCENTILES = (("p50_ms", "p50", 0.5), ("p99_ms", "p99", 0.99), ("p999_ms", "p99.9", 0.999))
"""The latency percentiles that tables show, each as (JSON key, heading, fraction)."""
STALL_MS = 100
"""Shortest stall that the report mentions."""


def _median(turns: list[Turn], figure: Callable[[Turn], float]) -> float:
    return median(map(figure, turns))


def _once(figure: float) -> str:
    """Format a figure that was measured only once."""
    return Metric("", "", [figure]).figure()


def _is_generator_bound(turns: list[Turn]) -> bool:
    return 2 * sum(turn.generator_was_limit for turn in turns) >= len(turns)


def _has_fault(turns: list[Turn]) -> bool:
    return turns[0].fault_at is not None


def _is_mixed(case: StoreCase) -> bool:
    return 0 < MIXES[case.mix].reads < 1


def rows(results: Turns) -> list[Case]:
    return [_row(case, turns) for case, turns in results.items()]


def _rate(turns: list[Turn]) -> Metric:
    return Metric("ops_per_second", "ops/s", [turn.per_second for turn in turns], "higher")


def _cpu(turns: list[Turn]) -> Metric | None:
    """Return the server's CPU time for each operation, if it is known for most of the rounds."""
    samples = [turn.cpu_us_per_op for turn in turns if turn.cpu_us_per_op is not None]
    return cpu_metric(samples) if 2 * len(samples) > len(turns) else None


def _longest(turns: list[Turn], kinds: Sequence[str] = KINDS) -> Metric:
    rounding = _percentiles(turns, kinds)[-1].rounding
    return Metric("max_ms", "max ms", [latencies_of(turns, *kinds).max_ms], rounding=rounding)


def _failover(turns: list[Turn]) -> Metric:
    return Metric("failover_ms", "failover ms", [turn.failover_ms for turn in turns], "lower")


def _percentiles(turns: list[Turn], kinds: Sequence[str] = KINDS) -> list[Metric]:
    """Return the percentiles. Those of the tail are rounded alike, so that they stay in order."""
    rounds = [latencies_of([turn], *kinds) for turn in turns]
    total = Latencies.total(rounds)
    middle, *tail = (
        Metric(
            key,
            f"{name} ms",
            [latencies.percentile_ms(share) for latencies in rounds],
            "lower" if share <= 0.99 else "",
            overall=total.percentile_ms(share),
            too_few=total.reliable_ms(share) is None,
        )
        for key, name, share in PERCENTILES
    )
    return [middle, *(one._replace(rounding=tail[0].spread) for one in tail)]


def _figures(latencies: Latencies) -> dict[str, float | None]:
    return {
        "operations": latencies.count,
        **{key: latencies.reliable_ms(share) for key, _, share in PERCENTILES},
        "max_ms": latencies.max_ms if latencies.count else None,
    }


def _row(case: StoreCase, turns: list[Turn]) -> Case:
    metrics = [_rate(turns), *_percentiles(turns), _longest(turns)]
    if _has_fault(turns):
        metrics.append(_failover(turns))
    if cpu := _cpu(turns):
        metrics.append(cpu)
    notes = {
        "rate not reached": misses_rate(case.rate, turns),
        "limited by the load generator": _is_generator_bound(turns),
    }
    details = {
        **case._asdict(),
        "operations": sum(turn.operations for turn in turns),
        **{kind: _figures(latencies_of(turns, kind)) for kind in KINDS},
        "unsent": sum(turn.unsent for turn in turns),
        "retried": sum(turn.retried for turn in turns),
        "generator_cores": _median(turns, lambda turn: turn.generator_cores),
        "generator_late_ms": _median(turns, lambda turn: turn.late_ms),
        "generator_was_limit": _is_generator_bound(turns),
    }
    return Case(case.name, metrics, "; ".join(note for note in notes if notes[note]), details)


def tables(results: Turns) -> Iterator[Table]:
    """Yield one table of read latencies and one of write latencies, for the cases that mix reads
    and writes."""
    headings = ["", "operations", *(f"{name} ms" for _, name, _ in PERCENTILES), "max ms", ""]
    for kind in KINDS:
        lines = []
        for case in filter(_is_mixed, results):
            turns = results[case]
            count = latencies_of(turns, kind).count
            cells = [metric.text() for metric in _percentiles(turns, [kind])]
            longest = _longest(turns, [kind]).text() if count else NO_FIGURE
            lines.append([case.name, f"{count:,}", *cells, longest, ""])
        if lines:
            yield Table(f"Only the {kind}", [headings, *lines])


def answer(results: Turns) -> Iterator[str]:
    """Yield the first sentences of the report: the time of a failover, and the best rate."""
    if faulted := [turn for turns in results.values() if _has_fault(turns) for turn in turns]:
        failover = _failover(faulted)
        yield (
            f"After kill -9 of the leader, requests waited for {failover.figure()} ms (median of "
            f"{len(faulted)}; at most {format_figure(max(failover.samples), failover.noise)} ms), "
            "and none failed."
        )
    yield _headline(results)


def findings(results: Turns) -> Iterator[str]:
    best = _fastest(results)
    for mix in dict.fromkeys(case.mix for case in results if case.mix != best.mix):
        yield _headline({case: turns for case, turns in results.items() if case.mix == mix})
    if not any(map(_is_generator_bound, results.values())):
        cores = max(_median(turns, lambda turn: turn.generator_cores) for turns in results.values())
        yield f"The load generator was not the limit: it used at most {cores:.0%} of a core."


def _fastest(results: Turns) -> StoreCase:
    return max(results, key=lambda case: throughput(results[case]))


def _headline(results: Turns) -> str:
    """Return a sentence with the throughput, p99 and CPU time of the fastest case in `results`."""
    case = _fastest(results)
    turns = results[case]
    speed = f"up to {_rate(turns).figure()} operations a second"
    if misses_rate(case.rate, turns):
        speed = f"only {_rate(turns).figure()} of the requested {case.rate:,} operations a second"
    elif case.rate:
        speed = f"kept up with the requested rate of {case.rate:,} a second"
    costs = f"{_p99(turns)}{_cpu_text(turns, ' and')}"
    return f"Mix {case.mix} ({MIXES[case.mix].summary}): {speed}, with {costs} ({case.name})."


def _cpu_text(turns: list[Turn], link: str) -> str:
    cpu = _cpu(turns)
    return f"{link} {cpu.figure()} µs of the server's CPU time for each operation" if cpu else ""


def _p99(turns: list[Turn]) -> str:
    _, p99, _ = _percentiles(turns)
    if p99.too_few:
        return "too few operations for a p99"
    bound = "at least " if any(turn.unsent for turn in turns) else ""
    return f"a p99 of {bound}{p99.figure()} ms"


def remarks(results: Turns) -> Iterator[str]:
    """Yield the report's sentences about the longest time without an answer, and about figures
    that are left out."""
    if lacking := [turns for turns in results.values() if not _cpu(turns)]:
        rows = f" in {len(lacking)} of {len(results)} rows" if len(lacking) < len(results) else ""
        problems = dict.fromkeys(turn.cpu_problem for turns in lacking for turn in turns)
        for problem in filter(None, problems):
            yield f"The server's CPU time is unknown{rows}: {problem}."
    stalls = []
    for case, turns in results.items():
        # The wait for an answer of a server that is always slow is no stall.
        shortest = max(STALL_MS, 2 * all_latencies(turns).percentile_ms(0.1))
        stalls += [(t.stall_ms, n, case) for n, t in enumerate(turns, 1) if t.stall_ms >= shortest]
    if stalls and not any(map(_has_fault, results.values())):
        stall, number, case = max(stalls)
        advice = " A stall delays only one request of each client; give a --rate to count it fully."
        yield (
            f"No answer arrived for at least {stall:,.0f} ms in round {number} of {case.name}."
            f"{'' if case.rate else advice}"
        )
    counts = [all_latencies(turns).count for turns in results.values()]
    for case in filter(_is_mixed, results):
        counts += [latencies_of(results[case], kind).count for kind in KINDS]
    fewest = min(counts)
    for _, name, share in PERCENTILES:
        if fewest < (needed := operations_needed(share)):
            yield (
                f"A dash means too few operations: a {name} needs {needed:,}, and the smallest row "
                f"has {fewest:,}, so raise --seconds or --rounds by a factor of "
                f"{math.ceil(needed / max(fewest, 1)):,}."
            )
            break


def load_warnings(results: Turns) -> Iterator[str]:
    """Yield warnings that the load generator was the bottleneck, or that a requested rate was not
    reached. They are separate from `warnings` because a search for the highest rate overloads on
    purpose."""
    if count := sum(map(_is_generator_bound, results.values())):
        yield (
            f"The load generator was the limit in {count} of {len(results)} cases: it used a whole "
            "core or sent requests late, so the server can do better than these rows show."
        )
    if count := sum(misses_rate(case.rate, turns) for case, turns in results.items()):
        yield (
            f"The rate was not reached in {count} of {len(results)} cases, so their latencies grow "
            "with --seconds: give a lower --rate, or more --clients."
        )


def warnings(results: Turns) -> Iterator[str]:
    every = [turn for turns in results.values() for turn in turns]
    unseen = max(turn.warm_up_max_ms for turn in every)
    if unseen > max(STALL_MS, 2 * max(turn.max_ms for turn in every)):
        yield (
            f"A request took {_once(unseen)} ms during a warm-up, which the figures leave out: "
            "raise --seconds to see whether the server stalls now and then."
        )
    if count := sum(turn.unsent for turn in every):
        yield (
            f"{count:,} planned operations were never sent. The tables count each with the time "
            "for which it had waited when its round ended, so the real latencies are higher."
        )
    if count := sum(turn.retried for turn in every):
        yield (
            f"{count:,} requests were sent again, because a leader changed, a shard moved, a "
            "connection broke or an answer took over a second."
        )


def search_json(search: RateSearch, case: StoreCase, results: Turns) -> dict[str, Any]:
    outcome = search.outcome(trials_of(results, case))
    values = outcome._asdict() if outcome else dict.fromkeys(SearchResult._fields)
    return {"name": case.name, "finished": outcome is not None, **values}


def search_finding(search: RateSearch, case: StoreCase, results: Turns) -> str:
    trials, goal = trials_of(results, case), f"a p99 of {search.p99_ms:g} ms"
    outcome = search.outcome(trials)
    if outcome is None:
        return f"{case.name}: the search for a rate that keeps {goal} has not finished."
    if outcome.rate is None:
        result = f"none of the measured rates keeps {goal}; a lower one needs more --seconds"
    else:
        seconds = len(trials[outcome.rate]) * search.seconds
        result = (
            f"the highest rate that kept {goal} for {seconds:g} s is {outcome.rate:,} operations "
            f"a second{_cpu_text(trials[outcome.rate], ', with')}"
        )
    return f"{case.name}: {result}. {_search_limit(outcome, trials)}"


def _search_limit(outcome: SearchResult, trials: Trials) -> str:
    if outcome.limit == "stall":
        return (
            f"That may be luck, since no answer arrived for {outcome.stall_ms:,.0f} ms at another "
            "rate: raise --seconds until every rate meets such stalls."
        )
    if outcome.limit == "generator" or outcome.failed_rate is None:
        return "The load generator was the limit, so the server may do better."
    if outcome.limit == "throughput":
        return f"A rate of {outcome.failed_rate:,} was not reached; more --clients may reach it."
    return f"A rate of {outcome.failed_rate:,} had {_p99(trials[outcome.failed_rate])}."
