"""Check of the stopwatch: `engine bench mr` against `hyperfine`, on the same word count.

The two take turns, and each measures the whole command several times in a turn. The figure is the
median of the ratios of their medians, so a drift of the machine affects both alike.
"""

from __future__ import annotations

import argparse
import json
import shlex
import shutil
import subprocess
from pathlib import Path
from statistics import median

from harness.system_info import environment
from harness.targets import Target, target_lines
from harness.workload import engine_command, make_parser, parse_counts, print_computer, work_folder

from engine.bench.stopwatch import rotated
from engine.runtime.system import usable_cores
from jobs import inputs


def output_of(*command: str | Path) -> str:
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{command[0]} failed: {done.stdout}{done.stderr}")
    return done.stdout


def by_engine(job: list[str], workers: int, runs: int, work: Path) -> float:
    flags = [f"--workers={workers},{workers}", f"--rounds={runs}", f"--scratch={work}"]
    command = [*engine_command(), "bench", "mr", *job, *flags, "--json", "--no-html"]
    return float(json.loads(output_of(*command))["cases"][0]["metrics"]["seconds"]["median"])


def by_hyperfine(job: list[str], workers: int, runs: int, work: Path) -> float:
    out, saved = work / "out", work / "hyperfine.json"
    command = [*engine_command(), "mr", "run", *job, f"--workers={workers}", f"--out={out}"]
    flags = ["--shell=none", "--warmup=1", f"--runs={runs}", f"--export-json={saved}"]
    remove = shlex.join(["rm", "-rf", str(out)])
    output_of("hyperfine", *flags, "--prepare", remove, shlex.join(command))
    return float(json.loads(saved.read_text())["results"][0]["median"])


def compare(options: argparse.Namespace, job: list[str], workers: int, work: Path) -> Target:
    ratios = []
    for turn in range(options.rounds):
        order = rotated([by_engine, by_hyperfine], turn)
        seconds = {tool: tool(job, workers, options.runs, work) for tool in order}
        ours, theirs = seconds[by_engine], seconds[by_hyperfine]
        print(f"--workers {workers}: engine bench mr {ours:.3f} s, hyperfine {theirs:.3f} s")
        ratios.append(ours / theirs)
    text = f"--workers {workers}, difference from hyperfine (ratio {median(ratios):.3f})"
    return Target(text, 100 * abs(median(ratios) - 1), 5, "%")


def main() -> int:
    parser = make_parser(__doc__, rounds=15)
    parser.add_argument("--runs", type=int, default=3, help="of each tool in a round")
    parser.add_argument("--size", type=inputs.parse_size, default="512M", help="of the text")
    counts = tuple(sorted({1, usable_cores()}))
    parser.add_argument("--workers", type=parse_counts, default=counts, help="such as 1,8")
    options = parser.parse_args()
    if not shutil.which("hyperfine"):
        parser.error("hyperfine is missing (Debian: hyperfine)")
    print_computer()
    with work_folder(options.folder, "hyperfine") as work:
        text = inputs.generated(work, "natural", options.size).inputs.expected.parent
        job = ["wordcount", str(text)]
        print(target_lines([compare(options, job, count, work) for count in options.workers]))
    return 0
