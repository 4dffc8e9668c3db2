"""Benchmark of a change: the stores of several checkouts under the same load.

    python benchmarks/trees.py CHECKOUT CHECKOUT… [--clients 1] [--loads put,get] [--rounds 9]
                               [--seconds 1] [--quick] [--folder benchmarks/out]

Each CHECKOUT has compiled kernels, made by `make kernels` there. All run with this interpreter and
with the load generator of this checkout. Results are relative to the first CHECKOUT. With one
client, the mean time of a request is that of a lone write or read.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import harness
import psutil
from report import target_lines, target_values
from stores import EngineStore
from stores.base import WAIT_SECONDS
from stores.report import PROTOCOLS
from system_info import describe, output
from targets import lone_request_targets

from engine.kv.admin.cluster_control import get_statuses
from engine.kv.cluster_config import load_cluster

FIGURES = ("ops", "p50_ms", "p99_ms", "cpu_us")
PACKAGES = {"engine": "engine", "engine_cmd": "cmd", "engine_datasets": "datasets"}
"""Package -> its folder in a checkout."""


class CheckoutStore(EngineStore):
    """The store of a checkout, whose packages are found before the installed ones."""

    def __init__(self, checkout: Path, folder: Path) -> None:
        self.checkout = checkout
        self.packages = folder.with_name(f"{folder.name}-packages")
        self.packages.mkdir()
        for package, source in PACKAGES.items():
            (self.packages / package).symlink_to(checkout / source)
        super().__init__(folder)

    def start_replicas(self) -> str:
        self.resources.callback(self._kv, "down")
        self._kv("up", "--detach", "--no-restart")
        return str(self.folder)

    def _kv(self, *words: str) -> None:
        command = [sys.executable, "-P", "-m", "engine_cmd.main", "kv", *words, "--json"]
        command += ["--dir", str(self.folder)]
        env = {**os.environ, "PYTHONPATH": str(self.packages)}
        process = subprocess.Popen(command, env=env, process_group=0, stdout=subprocess.PIPE)
        try:
            out, _ = process.communicate()
        finally:  # an interruption waits for the command, since `down` misses a store that starts
            process.wait()
        assert not process.returncode or words[0] == "down", out

    def find_leader(self) -> None:
        """Find the replicas, and check that all have loaded the checkout's own kernels."""
        statuses = get_statuses(load_cluster(self.cluster), WAIT_SECONDS)
        self.pids = [status.pid for status in statuses.values()]
        for pid in self.pids:
            mapped = (Path(area.path) for area in psutil.Process(pid).memory_maps())
            roots = {path.parents[2] for path in mapped if path.match("engine/kernels/*.so")}
            assert roots == {self.checkout}, f"a replica of {self.checkout} runs code of {roots}"


def parse_checkout(text: str) -> Path:
    checkout = Path(text).resolve()
    if not any(checkout.glob("engine/kernels/*.so")):
        raise argparse.ArgumentTypeError(f"{text} has no kernels: run `make kernels` there")
    return checkout


def describe_checkout(checkout: Path) -> str:
    command = ["git", "-C", str(checkout), "describe", "--always", "--dirty"]
    return output(command) or checkout.name


def measure(options: argparse.Namespace, work: Path) -> list[dict[str, Any]]:
    """Measure all stores, which run at the same time, one after the other in each round."""
    stores: list[EngineStore] = []
    rows: list[dict[str, Any]] = []
    try:
        for number, checkout in enumerate(options.checkouts):
            stores.append(CheckoutStore(checkout, work / f"tree-{number}"))
            stores[-1].fill()
            for what in options.loads:  # warm caches and segments of the log
                stores[-1].measure(what, 64, options.seconds / 2)
        for what in options.loads:
            for clients in options.clients:
                turns: list[tuple[EngineStore, list[Any]]] = [(store, []) for store in stores]
                for turn in range(options.rounds):
                    number = f"round {turn + 1}/{options.rounds}"
                    harness.progress(f"{what}, {clients} clients: {number}")
                    for store, seen in harness.rotated(turns, turn):
                        seen.append(store.measure(what, clients, options.seconds))
                for checkout, (_, seen) in zip(options.checkouts, turns, strict=True):
                    row = {"load": what, "clients": clients}
                    row["checkout"] = describe_checkout(checkout)
                    row |= {name: median(one[name] for one in seen) for name in FIGURES}
                    rows.append(row | {"turns": seen})
    finally:
        for store in stores:
            store.close()
    return rows


def show(rows: list[dict[str, Any]], trees: int) -> None:
    head = "| load | clients | checkout | a second | p50 ms | p99 ms | CPU us | rate x first |"
    print(f"{head} time x first (range of the rounds) |\n|" + "---|" * 9)
    for at, row in enumerate(rows):
        first = rows[at - at % trees]
        ratio = row["ops"] / first["ops"]
        pairs = [a["ops"] / b["ops"] for a, b in zip(first["turns"], row["turns"], strict=True)]
        where = f"{row['load']} | {row['clients']} | {row['checkout']}"
        times = f"{row['p50_ms']:.3f} | {row['p99_ms']:.2f} | {row['cpu_us']:.1f}"
        ratios = f"{ratio:.2f} | {1 / ratio:.2f} ({min(pairs):.2f}..{max(pairs):.2f})"
        print(f"| {where} | {row['ops']:.0f} | {times} | {ratios} |")


def main() -> int:
    parser = harness.make_parser(__doc__, rounds=9)
    parser.add_argument("checkouts", metavar="CHECKOUT", nargs="+", type=parse_checkout)
    parser.add_argument("--clients", type=harness.parse_counts, default=(1,))
    parser.add_argument("--loads", type=partial(harness.parse_names, PROTOCOLS), default="put,get")
    parser.add_argument("--seconds", type=float, default=1.0, help="of each turn")
    parser.add_argument("--quick", action="store_true", help="one round of short turns")
    options = parser.parse_args()
    if options.quick:
        options.rounds, options.seconds = 1, min(options.seconds, 0.3)
    with harness.work_folder(options.folder, "trees") as work:
        rows = measure(options, work)
        machine = describe(work)
    goals = list(lone_request_targets(rows))
    results = {"trees": rows, "goals": target_values(goals)}
    harness.save_report(options.folder / "trees.json", machine, results)
    harness.progress("")
    show(rows, len(options.checkouts))
    print()
    harness.print_machine(machine)
    if goals:
        print("", target_lines(goals), sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
