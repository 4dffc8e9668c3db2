"""Benchmark of the CPU time of every compiled kernel, alone or against another build of engine.

The other build may have other compiler flags, for example, but needs the same Python and the same
interfaces. A round starts one process for each build. The processes run each workload once to
compare their results, and then repeat it at the same time on one core (`harness/duets.py`). Each
round has new processes, because the memory layout of a process can change its speed by several
percent. `--rounds 0` only compares the results.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack
from itertools import zip_longest
from operator import methodcaller
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any

from harness.duets import add_against, compare_costs, duet, pin
from harness.system_info import environment
from harness.workload import HERE, Workload, make_parser, print_machine, progress, run_and_report


class Build:
    """One build of engine under test: a `kernels.worker` process, started with the interpreter in
    which that build is installed."""

    def __init__(self, python: str, pattern: str, work: Path, stack: ExitStack) -> None:
        command = [python, "-P", "-m", "kernels.worker", str(work), pattern]
        variables = environment({"PYTHONPATH": str(HERE), "PYTHONHASHSEED": "0"})
        pipe, self.python = subprocess.PIPE, python
        process = subprocess.Popen(
            command, stdin=pipe, stdout=pipe, text=True, env=variables, start_new_session=True
        )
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
        self.seconds: dict[str, list[list[float]]] = defaultdict(list)
        for turn in range(max(1, options.rounds)):
            with ExitStack() as stack:
                builds = [Build(python, options.only, self.work, stack) for python in pythons]
                pin([build.process.pid for build in builds], turn)
                self.locations = [build.location for build in builds]
                self.names = builds[0].names
                for name in self.names:
                    progress(f"round {turn + 1}: {name}")
                    digests = set(duet(methodcaller("ask", "check", name), builds, turn))
                    if len(digests) > 1 or None in digests:
                        self.wrong.append(f"The results of {name} differ or are empty.")
                    if options.rounds:
                        seconds = duet(methodcaller("ask", "time", name), builds, turn)
                        self.seconds[name].append(seconds)

    def report(self) -> dict[str, Any]:
        return {"builds": self.locations, "checked": self.names, "seconds": self.seconds}


def show(report: dict[str, Any], machine: dict[str, Any]) -> None:
    seconds = report["seconds"]
    changes = compare_costs(seconds) if seconds and len(report["builds"]) > 1 else []
    columns = ["workload", "ms", *(["this / other", "noise", "verdict"] if changes else [])]
    print(" against ".join(report["builds"]), end="\n\n")
    print(f"| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    for name, change in zip_longest(seconds, changes):
        cells = [f"{name:32}", f"{1000 * median(one[0] for one in seconds[name]):5.2f}"]
        if change:
            noise = "" if change.noise is None else f"±{change.noise:.1%}"
            cells += [f"{change.after:.3f}", noise, change.remark()]
        print(f"| {' | '.join(cells)} |")
    print()
    if changes:
        print(f"* geometric mean: {geometric_mean(change.after for change in changes):.3f}")
    print_machine(machine, ("when", "cpu", "load", "python"))


def main() -> int:
    parser = make_parser(__doc__, rounds=8)
    add_against(parser)
    parser.add_argument("--only", metavar="PATTERN", default="", help="regular expression of names")
    return run_and_report("kernels", Kernels, parser.parse_args(), show)
