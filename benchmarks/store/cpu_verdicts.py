"""Benchmark of how reliably `engine bench kv --against` detects a store that needs more CPU time.

A copy of this installation is compared, with default flags, with an equal copy and with one whose
replicas do extra work for each put. That work is calibrated to 15 % of the store's CPU time. The
part `idle` runs one comparison at a time. The part `loaded` runs one comparison more than there are
cores, side by side, so that they disturb each other.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sysconfig
import time
import venv
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

from harness.system_info import environment
from harness.targets import Target, target_lines, target_values
from harness.workload import Workload, add_names, make_parser, print_machine, run_and_report

import engine
import engine_cmd.main
from engine.runtime.system import usable_cores

EXTRA_SHARE = 0.15
VERSIONS = ("same", "cpu15")
PARTS = ("idle", "loaded")
VERDICTS = ("ok", "undecided", "worse")
FIRST_UNITS = 100
CALIBRATION_ROUNDS = (4, 20)
PLANTED = """

def _apply_slowly(self, body, apply=KvStateMachine.apply):
    revision = self.revision
    answers = apply(self, body)
    for _ in range({units} * (self.revision - revision)):
        pass
    return answers


KvStateMachine.apply = _apply_slowly
"""
"""Code that is appended to the state machine of a copy. Each put raises the revision by one."""
STATE_MACHINE = "engine/kv/state/state_machine.py"
PACKAGES = {"engine": engine.__file__, "engine_cmd": engine_cmd.main.__file__}
Result = dict[str, Any]


class CpuVerdicts(Workload):
    def prepare(self) -> None:
        """Install the copies, and scale the planted work until it costs `EXTRA_SHARE`."""
        self.pythons = {name: self.install(name) for name in ("original", *VERSIONS)}
        self.units = FIRST_UNITS
        for rounds in CALIBRATION_ROUNDS if "cpu15" in self.options.versions else ():
            self.plant()
            ratio = ratio_of(self.bench("cpu15", f"--rounds={rounds}"))
            print(f"calibration: {self.units} units cost {ratio - 1:.1%}", flush=True)
            if ratio < 1 + EXTRA_SHARE / 5:
                raise SystemExit("The planted work has no effect: the calibration has failed.")
            self.units = round(self.units * EXTRA_SHARE / (ratio - 1))
        self.plant()

    def install(self, name: str) -> str:
        """Create a virtual environment with its own copy of engine, and return its Python."""
        folder = self.work / name
        venv.create(folder, symlinks=True)
        for package, file in PACKAGES.items():
            shutil.copytree(Path(str(file)).parent, folder / "packages" / package)
        (site,) = folder.glob("lib/*/site-packages")
        libraries = f"import site; site.addsitedir({sysconfig.get_path('platlib')!r})"
        (site / "copy.pth").write_text(f"{folder / 'packages'}\n{libraries}\n")
        return str(folder / "bin/python")

    def plant(self) -> None:
        original, slowed = (
            self.work / name / "packages" / STATE_MACHINE for name in ("original", "cpu15")
        )
        slowed.write_text(original.read_text() + PLANTED.format(units=self.units))

    def bench(self, version: str, *flags: str) -> Result:
        command = [self.pythons[version], "-P", "-m", "engine_cmd.main", "bench", "kv"]
        command += ["--against", self.pythons["original"], "--dir", str(self.work), *flags]
        command += ["--json", "--no-html"]
        done = subprocess.run(command, env=environment(), capture_output=True, check=False)
        if not done.stdout or (report := json.loads(done.stdout))["error"]:
            raise SystemExit(f"engine bench failed: {(done.stdout + done.stderr).decode()}")
        return report["comparison"]

    def execute(self) -> None:
        self.results: list[Result] = []
        for part in self.options.parts:
            cases = product([part], range(self.options.rounds), self.options.versions)
            with ThreadPoolExecutor(usable_cores() + 1 if part == "loaded" else 1) as pool:
                self.results += pool.map(lambda case: self.compare(*case), cases)

    def compare(self, part: str, turn: int, version: str) -> Result:
        begin = time.monotonic()
        result = self.bench(version) | {"version": version, "part": part}
        result |= {"seconds": time.monotonic() - begin, "load": os.getloadavg()[0]}
        print(f"{part} {turn + 1}, {version}: {result['verdict']}", flush=True)
        return result

    def report(self) -> dict[str, Any]:
        goals = target_values(targets(self.results))
        return {"goals": goals, "units": self.units, "comparisons": self.results}


def ratio_of(result: Result) -> float:
    return 1 + result["changes"][0]["change"]


def count_of(verdict: str, results: list[Result]) -> int:
    return sum(result["verdict"] == verdict for result in results)


def targets(results: list[Result]) -> list[Target]:
    goals = []
    for version, verdict in zip(VERSIONS, ("ok", "worse"), strict=True):
        if found := [result for result in results if result["version"] == version]:
            share = 100 * count_of(verdict, found) / len(found)
            goals.append(Target(f"store, {version}: {verdict}", share, 90, "%", at_least=True))
    return goals


def show(report: dict[str, Any], machine: dict[str, Any]) -> None:
    columns = ["", *VERDICTS, "rounds", "seconds", "CPU time, median", "CPU time, range"]
    print(f"\n| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    for row in product(VERSIONS, PARTS):
        found = [one for one in report["comparisons"] if (one["version"], one["part"]) == row]
        if not found:
            continue
        ratios = [*map(ratio_of, found)]
        cells = [", ".join(row), *(str(count_of(verdict, found)) for verdict in VERDICTS)]
        cells += [f"{median(one[key] for one in found):.0f}" for key in ("rounds", "seconds")]
        cells += [f"{median(ratios):.2f}", f"{min(ratios):.2f} to {max(ratios):.2f}"]
        print(f"| {' | '.join(cells)} |")
    print(f"\n{target_lines(targets(report['comparisons']))}\n")
    print_machine(machine)


def main() -> int:
    parser = make_parser(__doc__, rounds=10)
    add_names(parser, "--parts", PARTS)
    add_names(parser, "--versions", VERSIONS)
    return run_and_report("cpu_verdicts", CpuVerdicts, parser.parse_args(), show)
