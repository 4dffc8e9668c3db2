"""Benchmark of the Redis gateway, against the native load generator at the same store.

`redis-benchmark` (of the package redis-tools) connects to the gateway of the leader, with values of
256 bytes and 10 000 keys. 64 connections with one outstanding request each are compared with
`engine bench kv` with as many clients. The same connections with 16 requests in a pipeline, so 1024
outstanding, are compared with 1000 clients. The two alternate in each round, and the result is the
ratio of medians. There are three replicas on this computer, with fdatasync.

The gateway is nearly as fast as the native client, because it puts all commands that its
connections send in one loop iteration into one frame. TLS is not measured: expect about half as
many commands per second, and more than a millisecond of CPU for each new connection.
"""

from __future__ import annotations

import csv
import shutil
import subprocess
from contextlib import closing
from statistics import median
from typing import Any, ClassVar

from harness.system_info import describe
from harness.workload import make_parser, print_machine, progress, save_report, work_folder

from store.servers import EngineStore

CONNECTIONS, PIPELINE = 64, 16
GOALS = {("set", 1): 0.85, ("get", 1): 0.85, ("set", PIPELINE): 0.75, ("get", PIPELINE): 0.60}
NATIVE = {("set", 1): ("put", 64), ("get", 1): ("get", 64),
          ("set", PIPELINE): ("put", 1000), ("get", PIPELINE): ("get", 1000)}  # fmt: skip


class GatewayStore(EngineStore):
    """The cluster under test, with a Redis gateway in each replica."""

    options: ClassVar[dict[str, Any]] = {"redis": True}

    def redis(self, command: str, pipeline: int, requests: int) -> float:
        """Run `redis-benchmark` and return requests per second."""
        port = str(self.temporary.redis_ports[self.temporary.leader()])
        words = ["redis-benchmark", "-p", port, "-t", command, "-c", str(CONNECTIONS), "-d", "256"]
        words += ["-r", "10000", "-n", str(requests), "-P", str(pipeline), "--csv"]
        done = subprocess.run(words, capture_output=True, text=True, check=True)
        rows = [row for row in csv.reader(done.stdout.splitlines()) if row[0].lower() == command]
        return float(rows[0][1])


def measure(store: GatewayStore, rounds: int, seconds: float) -> dict[str, Any]:
    native: dict[tuple[str, int], list[float]] = {way: [] for way in GOALS}
    redis: dict[tuple[str, int], list[float]] = {way: [] for way in GOALS}
    for turn in range(rounds):
        for command, pipeline in GOALS:
            way = command, pipeline
            progress(f"round {turn + 1}/{rounds}: {command}, pipelines of {pipeline}")
            native[way].append(store.measure(*NATIVE[way], seconds)["ops"])
            wanted = int(seconds * (redis[way] or native[way])[-1])
            redis[way].append(store.redis(*way, wanted))
    return {
        f"{command} -P {pipeline}": {
            "native": median(native[command, pipeline]),
            "redis": median(redis[command, pipeline]),
            "ratio": median(redis[command, pipeline]) / median(native[command, pipeline]),
            "goal": goal,
            "turns": {"native": native[command, pipeline], "redis": redis[command, pipeline]},
        }
        for (command, pipeline), goal in GOALS.items()
    }


def main() -> int:
    parser = make_parser(__doc__, rounds=5)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each turn, about")
    options = parser.parse_args()
    if not shutil.which("redis-benchmark"):
        parser.error("redis-benchmark is not here: install redis-tools")
    with work_folder(options.folder, "gateway") as work:
        with closing(GatewayStore(work / "store")) as store:
            store.fill()
            for way in GOALS:
                store.measure(*NATIVE[way], 1.0)
                store.redis(*way, 20_000)
            found = measure(store, options.rounds, options.seconds)
        machine = describe(work)
    save_report(options.folder / "gateway.json", machine, {"gateway": found})
    progress("")
    print("| redis-benchmark | a second | native | ratio | goal |\n|---|---|---|---|---|")
    for name, row in found.items():
        figures = f"{row['redis']:.0f} | {row['native']:.0f} | {row['ratio']:.2f} | {row['goal']}"
        print(f"| {name} | {figures} |")
    print_machine(machine, machine)
    return 0
