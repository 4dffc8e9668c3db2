"""Benchmark of the load generator of `engine bench kv`, against one in C at the same store.

For both a client is one outstanding request with a session of its own, and N clients use min(N,
100) connections to the leader; so each of 64 clients has its own. Both use the same 10 000 keys and
values of 256 bytes. They alternate in each round, and the result is the median of the rounds'
ratios. It is below 1 because the generator takes CPU time from a store on the same cores.
"""

from __future__ import annotations

from itertools import product
from statistics import median
from typing import Any

from harness.system_info import describe
from harness.workload import (
    make_parser,
    parse_counts,
    print_machine,
    progress,
    save_report,
    work_folder,
)

from engine.bench.stopwatch import rotated
from store.servers.base import PEERS, Store, build_c
from store.servers.engine_store import EngineStore

GOAL, GOAL_CLIENTS = 0.8, 64


def measure(store: EngineStore, load: str, clients: int, rounds: int, seconds: float) -> Any:
    runs = {"engine": EngineStore.run, "c": Store.run}
    turns: dict[str, list[dict[str, float]]] = {name: [] for name in runs}
    for turn in range(rounds):
        progress(f"{load}, {clients} clients: round {turn + 1}/{rounds}")
        for name in rotated([*runs], turn):
            store.find_leader()
            turns[name].append(runs[name](store, load, clients, seconds))
            assert "failed" not in turns[name][-1], turns[name][-1]
    ratios = [ours["ops"] / c["ops"] for ours, c in zip(*turns.values(), strict=True)]
    return {"load": load, "clients": clients, "ratios": ratios, "turns": turns}


def show(rows: list[Any]) -> None:
    print("| load | clients | engine/s | CPU us | C/s | CPU us | ratio (range) | goal |")
    print("|---" * 8 + "|")
    for row in rows:
        cells, ratios = [row["load"], str(row["clients"])], row["ratios"]
        for turns in row["turns"].values():
            cells.append(f"{median(turn['ops'] for turn in turns):,.0f}")
            cells.append(f"{median(turn['load_cores'] / turn['ops'] for turn in turns) * 1e6:.1f}")
        cells.append(f"{median(ratios):.2f} ({min(ratios):.2f}..{max(ratios):.2f})")
        verdict = f"{GOAL}: {'met' if median(ratios) >= GOAL else 'missed'}"
        print(f"| {' | '.join(cells)} | {verdict if row['clients'] == GOAL_CLIENTS else ''} |")
    print("\nCPU: time of the load generator for each request.\n")


def main() -> int:
    parser = make_parser(__doc__, rounds=9)
    parser.add_argument("--clients", type=parse_counts, default=(GOAL_CLIENTS,))
    parser.add_argument("--seconds", type=float, default=1.0, help="of each turn")
    options = parser.parse_args()
    with work_folder(options.folder, "generator") as work:
        store = EngineStore(work / "store", build_c(work / "load", PEERS / "load.c"))
        try:
            store.fill()
            store.run("put", 256, 2 * options.seconds)  # warms caches and segments of the log
            rows = [
                measure(store, load, clients, options.rounds, options.seconds)
                for clients, load in product(options.clients, ("put", "get"))
            ]
        finally:
            store.close()
        machine = describe(work)
    save_report(options.folder / "generator.json", machine, {"generator": rows})
    progress("")
    show(rows)
    print_machine(machine)
    return 0
