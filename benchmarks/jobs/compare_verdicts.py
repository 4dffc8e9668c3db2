"""Benchmark of how reliably `engine bench` detects a known slowdown, compared with hyperfine.

A job and a command of one CPU second are each compared with several slowed-down versions of
themselves, with default flags. The part `idle` runs one comparison at a time. The part `loaded`
runs one comparison more than there are cores, side by side, so that they disturb each other.
hyperfine gets as much time as `engine bench run` has taken.

The command has one process, except in the versions `parallel` and `serial`. The subject `revision`
is that command in a git repository, compared with `--against`. The subject `short` is `md5sum` of a
file that takes it 5 ms.
"""

from __future__ import annotations

import json
import os
import resource
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from statistics import fmean, median
from typing import Any

from harness.system_info import environment
from harness.targets import Target, target_lines, target_values
from harness.workload import (
    Workload,
    add_names,
    engine_command,
    make_parser,
    print_machine,
    run_and_report,
    warm_bytecode,
)

from engine.runtime.system import usable_cores
from jobs import verdict_work

CPU_SECONDS = 1.0
DELAY = 0.2
"""Share of the elapsed time by which the versions `sleep`, `fsync` and `serial` are slowed down."""
VERSIONS = ("same", "cpu10", "cpu20", "cpu30", "sleep", "fsync", "serial", "parallel")
"""The versions that are compared with the original. `same` and `parallel` have no slowdown;
`parallel` compares a command that has a process for each core with itself."""
SUBJECTS = {
    "job": {*VERSIONS} - {"cpu20", "parallel"},
    "command": {*VERSIONS} - {"cpu20"},
    "revision": {"same", "cpu10"},
    "short": {"same", "cpu20"},
}
SHORT_SECONDS = 0.005
VERDICTS = ("ok", "undecided", "worse")
JOB = """\
from engine.mapreduce import Job, Sum
from verdict_work import run_piece

class Pieces(Job):
    reduce = Sum()

    def map(self, document, line):
        run_piece(int(line), ".", {plan})
        yield line[:2], 1
"""
Plan = dict[str, float]


class Verdicts(Workload):
    def prepare(self) -> None:
        """Calibrate this machine: measure the cost of a unit of computation, of an fsync and of
        start-up, from which each version's work is computed."""
        warm_bytecode()
        shutil.copy(verdict_work.__file__, self.work)
        (self.work / "text").mkdir()
        for number in range(verdict_work.PIECES):  # large enough for a split of its own
            (self.work / f"text/{number:02}.txt").write_text(f"{number:<200000}\n")
        begin = time.monotonic()
        verdict_work.sync(2000, str(self.work))
        self.sync_seconds = (time.monotonic() - begin) / 2000
        job = self.job("idle", {"units": 0})
        flags = [f"--workers={usable_cores()}", "--out=out", "--force"]
        self.fixed = {
            "job": self.cpu_of([*engine_command(), "mr", "run", job, "text", *flags]),
            "command": self.cpu_of(self.command(1, {"units": 0})),
        }
        busy = self.cpu_of(self.command(1, {"units": 100_000}))
        self.unit_seconds = (busy - self.fixed["command"]) / 100_000

    def cpu_of(self, command: list[str]) -> float:
        seconds = []
        for _ in range(5):
            before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
            self.run(command, self.work).check_returncode()
            seconds.append(sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before)
        return median(seconds)

    def run(self, command: list[str], folder: Path | str) -> subprocess.CompletedProcess[bytes]:
        shared = environment({"PYTHONPYCACHEPREFIX": str(self.work / "bytecode")})
        return subprocess.run(command, cwd=folder, env=shared, capture_output=True, check=False)

    def job(self, name: str, plan: Plan) -> str:
        path = self.work / f"{name}.py"
        path.write_text(JOB.format(plan=plan))
        return str(path)

    def command(self, processes: int, plan: Plan) -> list[str]:
        script = str(self.work / "verdict_work.py")
        return [sys.executable, "-I", script, str(processes), ".", json.dumps(plan)]

    def plan(self, subject: str, version: str, cores: int) -> Plan:
        """Return the amounts of computation, sleep and fsyncs that make up one version when it runs
        on `cores` cores."""
        work = CPU_SECONDS - self.fixed[subject]
        units, delay = work / self.unit_seconds, DELAY * (self.fixed[subject] + work / cores)
        if version == "serial":
            # In a job, the other workers go on beside the piece that runs alone.
            seconds = work / cores + delay if subject == "job" else delay * cores / (cores - 1)
            alone = seconds / self.unit_seconds
            return {"units": units - alone, "alone": alone}
        losses = {
            "cpu10": {"units": units + 0.1 * CPU_SECONDS / self.unit_seconds},
            "cpu30": {"units": units + 0.3 * CPU_SECONDS / self.unit_seconds},
            "sleep": {"sleep": delay * cores},
            "fsync": {"syncs": delay * cores / self.sync_seconds},
        }
        return {"units": units} | losses.get(version, {})

    def generate(self) -> None:
        self.pairs: dict[tuple[str, str], list[str]] = {}
        self.commands: dict[tuple[str, str], list[str]] = {}
        for pair in product(self.options.subjects, self.options.versions):
            subject, version = pair
            if version not in SUBJECTS[subject]:
                continue
            if subject == "short":
                self.commands[pair] = self.short_commands(version)
                self.pairs[pair] = ["run", *self.commands[pair]]
                continue
            is_parallel = subject == "job" or version in ("serial", "parallel")
            cores, kind = (
                usable_cores() if is_parallel else 1,
                "job" if subject == "job" else "command",
            )
            old, new = (self.plan(kind, name, cores) for name in ("same", version))
            if subject == "job":
                files = [self.job(f"job_{version}", new), str(self.work / "text")]
                self.pairs[pair] = ["mr", *files, "--against", self.job("old", old)]
                continue
            self.commands[pair] = [shlex.join(self.command(cores, plan)) for plan in (old, new)]
            self.pairs[pair] = ["run", *self.commands[pair]]
            if subject == "revision":
                self.make_repository(version, old, new)
                command = f'{shlex.quote(sys.executable)} verdict_work.py 1 . "$(< plan.json)"'
                self.pairs[pair] = ["run", command, "--against=main"]

    def short_commands(self, version: str) -> list[str]:
        def command(name: str, size: float) -> list[str]:
            (self.work / name).write_bytes(bytes(round(size)))
            return ["md5sum", str(self.work / name)]

        fixed, busy = (self.cpu_of(command("probe", size)) for size in (0, 10**7))
        size = 10**7 * (SHORT_SECONDS - fixed) / (busy - fixed)
        sizes = size, size * (1.2 if version == "cpu20" else 1)
        return [shlex.join(command(f"{version}-{n}", one)) for n, one in enumerate(sizes)]

    def make_repository(self, version: str, old: Plan, new: Plan) -> None:
        """Make a repository with the old plan in `main`, and the new one in the working tree."""
        (folder := self.work / f"repository-{version}").mkdir()
        shutil.copy(verdict_work.__file__, folder)
        (folder / "plan.json").write_text(json.dumps(old))
        git = "git -c user.name=benchmark -c user.email=benchmark@example.invalid"
        script = f"git init -b main && git add . && {git} commit --no-gpg-sign -m old"
        self.run(["sh", "-c", script], folder).check_returncode()
        (folder / "plan.json").write_text(json.dumps(new, indent=1))

    def execute(self) -> None:
        self.results: list[dict[str, Any]] = []
        for part in self.options.parts:
            cases = [
                (part, turn, *pair) for turn in range(self.options.rounds) for pair in self.pairs
            ]
            with ThreadPoolExecutor(usable_cores() + 1 if part == "loaded" else 1) as pool:
                self.results += pool.map(lambda case: self.compare(*case), cases)

    def compare(self, part: str, turn: int, subject: str, version: str) -> dict[str, Any]:
        arguments, begin = self.pairs[subject, version], time.monotonic()
        with tempfile.TemporaryDirectory(dir=self.work) as folder:
            place = self.work / f"repository-{version}" if subject == "revision" else folder
            flags = "--json", f"--html={folder}/page.html"
            done = self.run([*engine_command(), "bench", *arguments, *flags], place)
            if not done.stdout or (report := json.loads(done.stdout))["error"]:
                raise SystemExit(f"engine bench failed: {(done.stdout + done.stderr).decode()}")
            result = report["comparison"] | {"subject": subject, "version": version, "part": part}
            result |= {"seconds": time.monotonic() - begin, "load": os.getloadavg()[0]}
            if subject != "job" and turn < self.options.hyperfine and shutil.which("hyperfine"):
                pair = sum(case["metrics"]["seconds"]["median"] for case in report["cases"])
                runs = max(2, round(result["seconds"] / pair) - 1)
                result["hyperfine"] = self.hyperfine(self.commands[subject, version], runs, folder)
        print(f"{part} {turn + 1}, {subject}, {version}: {result['verdict']}", flush=True)
        return result

    def hyperfine(self, commands: list[str], runs: int, folder: str) -> float:
        flags = ["--shell=none", "--warmup=1", f"--runs={runs}", "--export-json=times.json"]
        self.run(["hyperfine", *flags, *commands], folder).check_returncode()
        old, new = json.loads(Path(folder, "times.json").read_text())["results"]
        return new["mean"] / old["mean"]

    def report(self) -> dict[str, Any]:
        return {"goals": target_values(targets(self.results)), "comparisons": self.results}


def by_pair(results: list[dict[str, Any]]) -> dict[tuple[str, str], list[dict[str, Any]]]:
    pairs = defaultdict(list)
    for result in results:
        pairs[result["subject"], result["version"]].append(result)
    return pairs


def counts_of(results: list[dict[str, Any]]) -> list[int]:
    return [sum(result["verdict"] == verdict for result in results) for verdict in VERDICTS]


def targets(results: list[dict[str, Any]]) -> list[Target]:
    goals = []
    for (subject, version), found in by_pair(results).items():
        ok, _, worse = (100 * count / len(found) for count in counts_of(found))
        if (subject, version) == ("short", "same"):
            ok = 100 * fmean(one["verdict"] == "ok" and one["seconds"] <= 10 for one in found)
        name, is_same = f"{subject}, {version}", version in ("same", "parallel")
        goals.append(Target(f"{name}: ok", ok, 90 if is_same else 0, "%", at_least=is_same))
        bounds = {"same": 5, "parallel": 5, "cpu10": 90, "cpu20": 90, "cpu30": 100}
        bound = bounds.get(version, 90 if subject == "job" else None)
        goals.append(Target(f"{name}: worse", worse, bound, "%", at_least=not is_same))
    return goals


def span(ratios: list[float]) -> str:
    return f"{min(ratios):.2f} to {max(ratios):.2f}" if ratios else "-"


def ratios_of(results: list[dict[str, Any]], metric: str) -> list[float]:
    """Return B ÷ A in the last row of each comparison that has this metric."""
    last = [{one["metric"]: one["change"] for one in result["changes"]} for result in results]
    return [1 + changes[metric] for changes in last if metric in changes]


def real_time(results: list[dict[str, Any]]) -> str:
    """Return the median ratio B ÷ A of the elapsed times when each version runs alone, which shows
    how large the planted slowdown really was."""
    ratios = ratios_of(results, "seconds") + [
        1 / one for one in ratios_of(results, "mb_per_second")
    ]
    return f"{median(ratios):.2f}" if ratios else "-"


def show(report: dict[str, Any], machine: dict[str, Any]) -> None:
    columns = [
        "",
        *VERDICTS,
        "rounds",
        "seconds",
        "real time",
        "CPU time",
        "critical path",
        "hyperfine",
    ]
    print(f"\n| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    for pair, found in by_pair(report["comparisons"]).items():
        cells = [", ".join(pair), *map(str, counts_of(found))]
        cells += [f"{median(one[key] for one in found):.0f}" for key in ("rounds", "seconds")]
        cells.append(real_time([one for one in found if one["part"] == "idle"]))
        cells += [span(ratios_of(found, metric)) for metric in ("cpu_seconds", "path_seconds")]
        cells.append(span([one["hyperfine"] for one in found if "hyperfine" in one]))
        print(f"| {' | '.join(cells)} |")
    print(f"\n{target_lines(targets(report['comparisons']))}\n")
    print_machine(machine)


def main() -> int:
    parser = make_parser(__doc__, rounds=10)
    add_names(parser, "--parts", ("idle", "loaded"))
    add_names(parser, "--subjects", tuple(SUBJECTS))
    add_names(parser, "--versions", VERSIONS)
    about = "rounds of each part in which hyperfine runs too (default %(default)s)"
    parser.add_argument("--hyperfine", type=int, default=2, metavar="N", help=about)
    if usable_cores() < 2:
        parser.error("lost parallelism needs two cores")
    return run_and_report("verdicts", Verdicts, parser.parse_args(), show)
