"""Benchmark of how often `engine chaos --server` rightly judges correct and faulty clusters.

The systems are etcd as the manual describes it, the files in `cluster_files`, and the small Raft of
the tests with each of its planted mistakes. Every run has the default flags and a new seed. Run it
as an ordinary user.
"""

from __future__ import annotations

import json
import os
import re
import runpy
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from statistics import median
from tempfile import mkdtemp
from typing import Any, NamedTuple

import psutil
from harness.system_info import describe, environment
from harness.targets import Target, target_lines, target_values
from harness.workload import (
    add_names,
    engine_command,
    make_parser,
    print_computer,
    save_report,
    work_folder,
)

ROOT, FILES = Path(__file__).parents[2], Path(__file__).with_name("cluster_files")
RAFT = ROOT / "tests/testing/programs/clusters/small_raft.py"
MISTAKES = [*runpy.run_path(str(RAFT))["MISTAKES"]]
FOUND_SECONDS_MAX, RAFT_ROUNDS = 120, 3


class System(NamedTuple):
    code: str
    verdict: str
    """The verdict that the test should reach for this system: "ok" or "failed"."""
    mistake: str = ""


def systems() -> dict[str, System]:
    manual = (ROOT / "docs/instruments/clusters.md").read_text()
    etcd, raft = re.findall("```python\n(.*?)```", manual, re.DOTALL)[0], RAFT.read_text()
    return {
        "etcd": System(etcd, "ok"),
        "engine": System((FILES / "engine_store.py").read_text(), "ok"),
        "etcd-serializable": System(etcd.replace("able=False", "able=True"), "failed"),
        "etcd-no-fsync": System(etcd.replace('"etcd",', '"etcd", "--unsafe-no-fsync",'), "failed"),
        "pysyncobj": System((FILES / "sync_object.py").read_text(), "failed"),
        "sentinel": System((FILES / "redis_sentinel.py").read_text(), "failed"),
        "raft": System(raft, "ok"),
        **{mistake: System(raft, "failed", mistake) for mistake in MISTAKES},
    }


def note_recorder_peaks(run: psutil.Process, peaks: dict[int, int]) -> None:
    """Update `peaks` with the peak memory, in kB, of each node's launcher process, which records
    the node's file operations."""
    with suppress(psutil.Error, OSError, TypeError):  # a process has just ended
        for keeper in run.children():
            for helper in keeper.children():
                if any(word.endswith(".launcher") for word in helper.cmdline()):
                    status = Path(f"/proc/{helper.pid}/status").read_text()
                    peaks[helper.pid] = int(re.search(r"VmHWM:\s*(\d+)", status)[1])


def one_run(name: str, system: System, file: str, work: Path) -> dict[str, Any]:
    folder, peaks = Path(mkdtemp(prefix=f"{name}-", dir=work)), {}
    (folder / file).write_text(system.code)
    command = [*engine_command(), "chaos", "--server", file, "--json"]
    variables = environment(dict.fromkeys(("RAFT_MISTAKE", "QUEUE_MISTAKE"), system.mistake))
    variables["PATH"] = f"{Path(sys.executable).parent}:{variables['PATH']}"  # for `celery`
    began = time.monotonic()
    with open(folder / "report", "wb") as out:
        run = psutil.Popen(
            command, cwd=folder, env=variables, stdout=out, stderr=subprocess.DEVNULL
        )
        while run.poll() is None:
            note_recorder_peaks(run, peaks)
            with suppress(psutil.TimeoutExpired):
                run.wait(0.5)
    report, seconds = json.loads((folder / "report").read_text()), time.monotonic() - began
    verdict, reason = report.get("verdict", "error"), report.get("reason", report["error"])
    print(f"{name:18}{seconds:5.0f} s  {verdict}: {reason}", flush=True)
    is_in_time = verdict == "ok" or seconds <= FOUND_SECONDS_MAX
    return {
        "system": name,
        "verdict": verdict,
        "is_right": verdict == system.verdict and is_in_time and not report["left_out"],
        "seconds": seconds,
        "recorder_mb": sum(peaks.values()) * 1024 / 1e6,
        "reason": reason,
    }


def targets_of(runs: dict[str, list[dict[str, Any]]], known: dict[str, System]) -> list[Target]:
    targets, right = [], {name: [one["is_right"] for one in runs[name]] for name in runs}
    for name in (name for name in runs if name not in MISTAKES):
        share, verdict = 100 * sum(right[name]) / len(right[name]), known[name].verdict
        targets.append(
            Target(f"{name}: {verdict}", share, 100 if verdict == "ok" else 90, "%", True)
        )
    if runs.keys() >= set(MISTAKES):
        found = sum(all(right[name]) for name in MISTAKES)
        targets.append(Target("mistakes that every run finds", found, 7, "of 10", True))
    if "etcd" in runs:
        peak = max(one["recorder_mb"] for one in runs["etcd"])
        targets.append(Target("memory of etcd's three recorders", peak, 400, "MB"))
    return targets


def main() -> int:
    return judge("clusters", __doc__, systems())


def judge(title: str, description: str, known: dict[str, System]) -> int:
    """Test each system that the command line selects, and print and save the verdicts."""
    parser = make_parser(description, rounds=10)
    add_names(parser, "--systems", known)
    parser.add_argument("--at-once", type=int, default=1, help="number of concurrent runs")
    options = parser.parse_args()
    print_computer(f", user {os.geteuid()}")
    with (
        work_folder(options.folder, title) as work,
        ThreadPoolExecutor(options.at_once) as pool,
    ):
        started = [
            pool.submit(one_run, name, known[name], f"{title}.py", work)
            for number in range(options.rounds)
            for name in options.systems
            if name not in ("raft", *MISTAKES) or number < RAFT_ROUNDS
        ]
        results, machine = [one.result() for one in started], describe(work)
    runs = {name: [one for one in results if one["system"] == name] for name in options.systems}
    print("\n| system | verdicts | seconds: median; most |\n|---|---|---|")
    for name, own in runs.items():
        counts, seconds = Counter(one["verdict"] for one in own), [one["seconds"] for one in own]
        verdicts = ", ".join(f"{count} {verdict}" for verdict, count in counts.items())
        print(f"| {name} | {verdicts} | {median(seconds):.0f}; {max(seconds):.0f} |")
    targets = targets_of(runs, known)
    print(f"\n{target_lines(targets)}")
    report = {"goals": target_values(targets), "runs": results}
    save_report(options.folder / f"{title}.json", machine, report)
    return 0
