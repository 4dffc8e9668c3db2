"""The benchmarks of `make bench`, one after the other, with their targets and the manual's picture.

    python benchmarks/run_all.py [--quick | --full] [--run NAME,…] [--porcupine PROGRAM] [OPTION …]

Other options go to the word count. Each benchmark is a process of its own, and saves its results
below `--folder`; a quick run uses the subfolder `quick`, and never replaces the picture of the
manual. The exit code is 1 if a benchmark failed or an output was wrong; a missed target is only
reported.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

from figures import MANUAL_PICTURE, draw_saved, read_results
from harness.targets import read_targets, target_lines
from harness.workload import HERE, parse_names
from run import MODULES

HEADLINES = ("wordcount", "corpora", "store", "checker")
"""The benchmarks that run by default. Each has `--quick`."""
FULL_OPTIONS = {
    "wordcount": "--corpora books,repeated,natural,cardinal --large-size 10G",
    "corpora": "--large",
    "count": "--rounds 3",
    "everyday": "--patience 120",
    "tables": "--rounds 3",
    "hyperfine": "--size 128M",
    "store": "--kills 3 --keys 1000000",
    "costs": "--rounds 5",
    "crowds": "--lanes 1 --rounds 3",
    "queues": "--seconds 2 --jobs 1500 --faults 2",
    "clusters": "--at-once 2",
    "workers": "--at-once 3",
}
"""Options with which `--full` runs the benchmarks. A few tables of docs/benchmarks.md need other
options, such as a downloaded input, and give their own command."""


def parse() -> tuple[argparse.Namespace, list[str]]:
    """Return the options, and the remaining arguments, which are for word count."""
    parser = argparse.ArgumentParser(
        description=__doc__.splitlines()[0],
        epilog="Other options, such as --texts and --large-size, are passed to the word count.",
        allow_abbrev=False,
    )
    add, size = parser.add_argument, parser.add_mutually_exclusive_group().add_argument
    size("--quick", action="store_true", help="small inputs and short turns")
    size("--full", action="store_true", help="all benchmarks, with their large inputs")
    about = f"of {','.join(MODULES)} (default: {','.join(HEADLINES)}; all with --full)"
    add("--run", type=partial(parse_names, tuple(MODULES)), help=about)
    add("--porcupine", metavar="PROGRAM", help="see checker/speed.py")
    add("--folder", type=Path, default=HERE / "out", help="on a real disk")
    options, rest = parser.parse_known_args()
    options.run = options.run or (tuple(MODULES) if options.full else HEADLINES)
    if rest and "wordcount" not in options.run:
        parser.error(f"unrecognized arguments: {' '.join(rest)}")
    if options.quick and not set(options.run) <= set(HEADLINES):
        parser.error(f"--quick is only for {', '.join(HEADLINES)}; start others with run.py")
    if options.quick:
        options.folder /= "quick"
    return options, rest


def run_benchmark(name: str, options: argparse.Namespace, word_count_options: list[str]) -> bool:
    """Run a benchmark. Returns whether it succeeded."""
    command = [sys.executable, str(HERE / "run.py"), name, "--folder", str(options.folder)]
    command += ["--quick"] if options.quick else []
    command += FULL_OPTIONS.get(name, "").split() if options.full else []
    if name == "wordcount":
        command += word_count_options
    elif name == "checker" and options.porcupine:
        command += ["--porcupine", options.porcupine]
    print(f"\n## {name}\n", flush=True)
    (options.folder / f"{name}.json").unlink(missing_ok=True)  # it must not pass for a new result
    begin = time.monotonic()
    code = subprocess.call(command)
    outcome = f"failed with exit code {code} after" if code else "took"
    print(f"\n{name} {outcome} {time.monotonic() - begin:.0f} s.", flush=True)
    return code == 0


def main() -> int:
    options, rest = parse()
    options.folder.mkdir(parents=True, exist_ok=True)
    failed = [name for name in options.run if not run_benchmark(name, options, rest)]
    saved = [read_results(options.folder / f"{name}.json") for name in options.run]
    goals = read_targets(goal for results in saved for goal in results.get("goals", ()))
    print("\n## All benchmarks", target_lines(goals), sep="\n\n", end="\n\n")
    may_publish = not failed and not options.quick and {"wordcount", "store"} <= set(options.run)
    print(draw_saved(options.folder, MANUAL_PICTURE if may_publish else None) or "Nothing to draw.")
    if failed:
        print(f"These benchmarks failed: {', '.join(failed)}.", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
