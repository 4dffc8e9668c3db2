"""CPU time of every kernel, alone or against another build, such as one with other compiler flags.

A round starts one process for each build, both on the same core. They run each workload once to
compare their results, and then take turns in the order ABBA. The ratio of a round is the median of
its paired ratios. The table has the median of all rounds with a confidence interval, because the
memory layout of a process can change its speed by several percent. To see the noise, compare a
build with itself. Both builds need the same Python and the same interfaces. `--rounds 0` only
compares the results.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack
from math import comb
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any

from harness.system_info import environment
from harness.workload import HERE, Workload, make_parser, print_machine, progress, run_and_report

TURNS = 6
"""Timed runs of each workload in one process."""


class Build:
    """A process of `kernels.worker`, which has the engine of its interpreter."""

    def __init__(self, python: str, pattern: str, work: Path, stack: ExitStack) -> None:
        command = [python, "-P", "-m", "kernels.worker", str(work), pattern]
        variables = environment({"PYTHONPATH": str(HERE), "PYTHONHASHSEED": "0"})
        pipe, self.python = subprocess.PIPE, python
        process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=variables)
        self.process = stack.enter_context(process)
        self.location, self.names = self.receive()

    def receive(self) -> Any:
        if not (line := self.process.stdout.readline()):
            raise SystemExit(f"The workloads failed with {self.python}: see the error above.")
        return json.loads(line)

    def ask(self, action: str, name: str) -> Any:
        print(action, name, file=self.process.stdin, flush=True)
        return self.receive()


class Kernels(Workload):
    def execute(self) -> None:
        options = self.options
        pythons = [sys.executable, *filter(None, [options.against])]
        self.times: dict[str, list[float]] = defaultdict(list)
        self.ratios: dict[str, list[float]] = defaultdict(list)
        for number in range(max(1, options.rounds)):
            step = -1 if number % 2 else 1
            with ExitStack() as stack:
                order = [Build(one, options.only, self.work, stack) for one in pythons[::step]]
                builds = order[::step]
                self.locations = [build.location for build in builds]
                self.names = builds[0].names
                for name in self.names:
                    progress(f"round {number + 1}: {name}")
                    digests = {build.ask("check", name) for build in order}
                    if len(digests) > 1 or None in digests:
                        self.wrong.append(f"The results of {name} differ or are empty.")
                    if options.rounds:
                        self.measure(name, builds, order)

    def measure(self, name: str, builds: list[Build], order: list[Build]) -> None:
        turns = [
            {build: build.ask("time", name) for build in order[:: 1 if turn % 2 else -1]}
            for turn in range(TURNS)
        ]
        self.times[name] += [turn[builds[0]] for turn in turns]
        if len(builds) > 1:
            self.ratios[name].append(median(turn[builds[0]] / turn[builds[1]] for turn in turns))

    def report(self) -> dict[str, Any]:
        seconds = {name: median(times) for name, times in self.times.items()}
        return {
            "builds": self.locations,
            "checked": self.names,
            "seconds": seconds,
            "ratios": self.ratios,
        }


def interval(ratios: list[float]) -> str:
    """Return the sign test's interval of at least 90 % for the median; it needs five values."""
    count, ordered = len(ratios), sorted(ratios)
    rank = sum(20 * sum(comb(count, i) for i in range(k + 1)) <= 2**count for k in range(count))
    return f"{ordered[rank - 1]:.3f} to {ordered[-rank]:.3f}" if rank else "-"


def show(report: dict[str, Any], machine: dict[str, Any]) -> None:
    ratios = report["ratios"]
    columns = ["workload", "ms", *(["this / other", "90 % interval"] if ratios else [])]
    print(" against ".join(report["builds"]), end="\n\n")
    print(f"| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    for name, seconds in report["seconds"].items():
        compared = f" {median(ratios[name]):.3f} | {interval(ratios[name])} |" if ratios else ""
        print(f"| {name:32} | {seconds * 1000:5.2f} |{compared}")
    print()
    if ratios:
        print(f"* geometric mean: {geometric_mean(map(median, ratios.values())):.3f}")
    print_machine(machine, ("when", "cpu", "load", "python"))


def main() -> int:
    parser = make_parser(__doc__, rounds=8)
    parser.add_argument("--against", metavar="PYTHON", help="interpreter with the other build")
    parser.add_argument("--only", metavar="PATTERN", default="", help="regular expression of names")
    return run_and_report("kernels", Kernels, parser.parse_args(), show)
