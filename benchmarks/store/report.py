"""Results of the store benchmark as rows, targets and Markdown."""

from __future__ import annotations

import os
import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from harness.targets import Target, read_targets, target_lines
from harness.workload import print_machine

from engine.bench.store_workload import BUSY_SHARE
from store.failover import GOALS as FAILOVER_GOALS

PROTOCOLS = ("put", "get", "mix")
CLIENTS = (1, 16, 64, 256, 1000)
LOAD_CORES_MAX = BUSY_SHARE
"""If the load generator used more CPU than this, it may have been the bottleneck."""
STORE_RATES = {
    ("put", "etcd"): {16: 2.5, 64: 6, 256: 9, 1000: 14},
    ("put", "redis"): {16: 1, 64: 1, 256: 1, 1000: 1},
    ("get", "etcd"): {64: 5, 1000: 15},
    ("get", "redis"): {256: 0.75, 1000: 0.75},
}
"""Targets for throughput: (load, peer) -> number of clients -> minimum ratio of engine's operations
per second to the peer's."""
OPERATIONS = {"put": "write", "get": "read"}

Turns = Mapping[tuple[str, str, int], Sequence[Mapping[str, float]]]
"""The results of all runs, by (store, load, number of clients). Each has `ops`, `p50_ms`, `p99_ms`
and `cpu_us`, and for most stores `load_cores`."""


def over_rounds(name: str, values: Sequence[float]) -> float:
    """Combine the values of a figure from all rounds: by their median, but for a percentile by
    their maximum.

    The maximum is an upper bound of the percentile over all requests, while the median would hide a
    round with a stall.
    """
    return max(values) if name in ("p50_ms", "p99_ms") else statistics.median(values)


def rows(turns: Turns, clients: Sequence[int]) -> Iterator[dict[str, Any]]:
    """Yield one row for each protocol, number of clients and store, engine first."""
    stores = list(dict.fromkeys(who for who, _, _ in turns))
    for protocol in PROTOCOLS:
        for many in clients:
            ours = None
            for who in stores:
                made = turns.get((who, protocol, many))
                if not made:
                    continue
                row: dict[str, Any] = {"protocol": protocol, "clients": many, "store": who}
                for what in ("ops", "p50_ms", "p99_ms", "cpu_us", "load_cores"):
                    values = [one[what] for one in made if what in one]
                    row[what] = over_rounds(what, values) if values else None
                if who == "ours":
                    ours = row["ops"]
                elif ours:
                    row["ours_over"] = ours / row["ops"]
                    row["goal"] = STORE_RATES.get((protocol, who), {}).get(many)
                row["turns"] = [dict(one) for one in made]
                yield row


def store_targets(rows: Sequence[Mapping[str, Any]]) -> Iterator[Target]:
    """Yield a `Target` for each bound in `STORE_RATES`, with the ratio measured in `rows`."""
    ratios = {(row["protocol"], row["store"], row["clients"]): row.get("ours_over") for row in rows}
    for (load, peer), bounds in STORE_RATES.items():
        for clients, bound in bounds.items():
            who = "1 client" if clients == 1 else f"{clients:,} clients"
            text = f"{OPERATIONS[load]}s per second of {who}, relative to {peer}"
            yield Target(text, ratios.get((load, peer, clients)), bound, "x", at_least=True)


def busy_load(row: Mapping[str, Any]) -> bool:
    return (row["load_cores"] or 0) > LOAD_CORES_MAX


def throughput_lines(found: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    if not found:
        return
    cores = os.cpu_count() or 1
    head = "| clients | store | ops/s | p50 ms | p99 ms | CPU us | load, cores | ours/peer | n |"
    for protocol in dict.fromkeys(row["protocol"] for row in found):
        yield f"### {protocol}\n\n{head}\n{'|---' * 9}|"
        for row in found:
            if row["protocol"] != protocol:
                continue
            load = "inside"
            if row["load_cores"] is not None:
                mark = " **busy**" if busy_load(row) else ""
                load = f"{row['load_cores']:.2f} ({row['load_cores'] / cores:.0%}){mark}"
            ratio = f"{row['ours_over']:.2f}" if "ours_over" in row else ""
            yield (
                f"| {row['clients']} | {row['store']} | {row['ops']:.0f} | {row['p50_ms']:.2f} "
                f"| {row['p99_ms']:.1f} | {row['cpu_us']:.1f} | {load} | {ratio} "
                f"| {len(row['turns'])} |"
            )
        yield ""
    yield (
        "Percentiles are those of the worst round. "
        "CPU: CPU time of all servers of a store per operation. Load: cores that the load "
        "generator used, and its share of the machine; **busy** is more than "
        f"{LOAD_CORES_MAX:g} cores. Generators in Go can use several cores: busy means that they "
        "competed with the servers for CPU, not that they were the bottleneck."
    )


def summary_lines(found: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield a table of engine's rates and its ratios to each peer, by the number of clients."""
    if not found:
        return
    titles = {"put": "writes/s", "get": "linearizable reads/s", "mix": "mixed requests/s"}
    cells: dict[tuple[str, str], dict[int, str]] = {}
    for row in found:
        cell = f"{row['ours_over']:.2f}" if "ours_over" in row else f"{row['ops']:,.0f}"
        cells.setdefault((row["protocol"], row["store"]), {})[row["clients"]] = cell
    head = [titles[protocol] if who == "ours" else f"× {who}" for protocol, who in cells]
    yield f"### Summary\n\n| clients | {' | '.join(head)} |\n{'|---' * (len(head) + 1)}|"
    for clients in dict.fromkeys(row["clients"] for row in found):
        line = " | ".join(column.get(clients, "") for column in cells.values())
        yield f"| {clients:,} | {line} |"


def failover_lines(failovers: Mapping[str, Mapping[str, Sequence[float]]]) -> Iterator[str]:
    if not failovers:
        return
    head = "| store | the leader is | median ms | max | goals | each |"
    yield f"### Failover\n\n{head}\n{'|---' * 6}|"
    for who, by_blow in failovers.items():
        for how, taken in by_blow.items():
            median, most = FAILOVER_GOALS[how] if who == "ours" else (None, None)
            goals = ", ".join(str(goal) for goal in (median, most) if goal)
            each = " ".join(f"{one:.0f}" for one in taken)
            middle = statistics.median(taken)
            yield f"| {who} | {how} | {middle:.0f} | {max(taken):.0f} | {goals} | {each} |"


def show(report: Mapping[str, Any], machine: Mapping[str, Any]) -> None:
    for line in throughput_lines(report["throughput"]):
        print(line)
    print()
    for line in failover_lines(report["failover_ms"]):
        print(line)
    for name, value in report["million"].items():
        print(f"\n{name}: {value:.1f}")
    print("\n### Guarantees\n")
    for name, about in report["stores"].items():
        version = f" ({about['version']})" if about["version"] else ""
        print(f"* {name}{version}: {about['guarantee']}.")
        if about["idle_cores"] is not None:
            print(f"  Used {about['idle_cores']:.3f} cores when idle.")
    for name, why in report["missing"].items():
        print(f"* **{name} was not measured, or not completely**: {why}")
    print("\n### Machine\n")
    print_machine(machine)
    if report["throughput"]:
        print("", *summary_lines(report["throughput"]), sep="\n")
        print("", target_lines(read_targets(report["goals"])), sep="\n")
