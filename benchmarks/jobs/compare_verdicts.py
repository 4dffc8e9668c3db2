"""Verdicts of `engine bench` for a job against itself, and against a version that is 30 % slower.

Each round compares both pairs in both ways, with default settings: as separate results with
`bench compare`, and in alternating rounds with `--against`. The slower version computes in `map`
for a further 30 % of the CPU time of a whole run with one worker. The table has the slowdown that
this has really caused.
"""

from __future__ import annotations

import json
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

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

SLOWDOWN = 0.3
FILES, LINES = 4, 25
VERDICTS = ("ok", "undecided", "worse")
JOB = """\
from time import thread_time
from engine.mapreduce import Job, Sum

class Words(Job):
    reduce = Sum()

    def map(self, document, line):
        end = thread_time() + {seconds}
        while thread_time() < end:
            pass
        for word in line.split():
            yield word, 1
"""


def bench(work: Path, *arguments: str) -> Any:
    command = [*engine_command(), "bench", *arguments, "--json"]
    shared = environment() | {"PYTHONPYCACHEPREFIX": str(work / "bytecode")}
    done = subprocess.run(command, cwd=work, env=shared, capture_output=True, check=False)
    if not done.stdout or (result := json.loads(done.stdout))["error"]:
        raise SystemExit(f"engine bench failed: {(done.stdout + done.stderr).decode()}")
    return result


def measure(work: Path, version: str, *flags: str) -> Any:
    result = bench(work, "mr", f"{version}.py", "text", "--scratch=.", "--no-html", *flags)
    (work / f"{version}.json").write_text(json.dumps(result))
    return result


def write_jobs(work: Path) -> None:
    (work / "text").mkdir()
    for number in range(FILES):
        (work / f"text/{number}.txt").write_text("to be or not to be\n" * LINES)
    for version in ("original", "same"):
        (work / f"{version}.py").write_text(JOB.format(seconds=0))
    seconds = measure(work, "original")["cases"][0]["metrics"]["cpu_seconds"]["median"]
    (work / "slower.py").write_text(JOB.format(seconds=SLOWDOWN * seconds / (FILES * LINES)))


def separate(work: Path) -> Iterator[tuple[str, Any]]:
    for version in ("same", "original", "slower"):
        measure(work, version)
    for version in ("same", "slower"):
        yield f"separate, {version}", bench(work, "compare", "original.json", f"{version}.json")


def alternating(work: Path) -> Iterator[tuple[str, Any]]:
    for version in ("same", "slower"):
        result = measure(work, version, "--against=original.py")
        yield f"alternating, {version}", result["comparison"]


PARTS = {"separate": separate, "alternating": alternating}


def main() -> int:
    parser = make_parser(__doc__, rounds=20)
    add_names(parser, "--parts", PARTS)
    options = parser.parse_args()
    print_computer()
    results = defaultdict(list)
    with work_folder(options.folder, "verdicts") as work:
        write_jobs(work)
        for turn, part in product(range(options.rounds), options.parts):
            for name, result in PARTS[part](work):
                print(f"round {turn + 1}, {name}: {result['verdict']}", flush=True)
                results[name].append(result)
        machine = describe(work)
    print(f"\n| rounds, job | {' | '.join(VERDICTS)} | time with 1 worker |\n|---|---|---|---|---|")
    targets = []
    for name, found in results.items():
        ok, undecided, worse = (sum(one["verdict"] == each for one in found) for each in VERDICTS)
        speeds = [one["changes"][0] for one in found]
        slowdown = median(speed["before"] / speed["after"] for speed in speeds) - 1
        print(f"| {name} | {ok} | {undecided} | {worse} | {slowdown:+.0%} |")
        if name.endswith("same"):
            targets.append(Target(f"{name}: false alarms", 100 * worse / len(found), 5, "%"))
        else:
            targets.append(Target(f"{name}: passed", 100 * ok / len(found), 0, "%"))
    print(f"\n{target_lines(targets)}")
    report = {"goals": target_values(targets), "comparisons": results}
    save_report(options.folder / "verdicts.json", machine, report)
    return 0
