"""Benchmark of threads against processes, under the interpreter that runs it.

Word count uses the kernels, which release the GIL, so threads run in parallel on every Python. The
inverted index is plain Python, which runs in parallel on threads only in free-threaded Python. Both
jobs run the same tasks on threads and on forked processes, as whole commands from files to files.
engine, whose workers are processes, runs beside them; only it has a journal and syncs its output.

The exit code is 1 if an output was wrong.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import competitors
import harness
import inputs
from competitors import PEERS, Inputs
from expected_output import compare
from harness import Competitor
from python_jobs import write_expected

FILES = 8
BASELINE = "processes"
Programs = dict[str, tuple[str, str]]
"""The file in `peers/` and its first argument, for "threads" and for "processes"."""
WORD_COUNT: Programs = {kind: ("kernel_pool.py", kind) for kind in ("processes", "threads")}
INDEX: Programs = {"processes": ("job_by_hand.py", "index"), "threads": ("job_threads.py", "index")}


def parse() -> argparse.Namespace:
    parser = harness.make_parser(__doc__, rounds=5)
    add = parser.add_argument
    add("--words-size", default="500M", help="input of word count (default %(default)s)")
    add("--index-size", default="12M", help="input of the index (default %(default)s)")
    add("--workers", type=int, default=2, help="threads or processes (default %(default)s)")
    add("--quick", action="store_true", help="small inputs and one run each, to test the programs")
    options = parser.parse_args()
    if options.quick:
        options.words_size, options.index_size, options.rounds = "100K", "100K", 0
    return options


def on_pool(name: str, program: tuple[str, str], workers: int, given: Inputs) -> Competitor:
    file, argument = program
    command = [sys.executable, str(PEERS / file), argument]
    return Competitor(
        name=name,
        kind="peer",
        workers=workers,
        command=competitors.program_command(command, workers, given),
        check=lambda folder: compare(sorted(folder.glob("answer/part-*")), given.expected),
    )


class Threads(harness.Workload):
    """Benchmark with one table for each job."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        self.tables: dict[str, list[dict[str, Any]]] = {}

    def execute(self) -> None:
        workers = self.options.workers
        corpus = self.corpus(self.options.words_size)
        engine = competitors.engine(workers, corpus.inputs)
        self.measure("word count with the kernels", corpus, corpus.inputs, WORD_COUNT, engine)

        corpus = self.corpus(self.options.index_size)
        given = Inputs(corpus.inputs.paths, self.work / "index.expected")
        write_expected("index", given.paths, given.expected)
        engine = competitors.job(f"{PEERS / 'job_classes.py'}:Index", workers, given)
        self.measure("index in plain Python", corpus, given, INDEX, engine)

    def corpus(self, size: str) -> inputs.Corpus:
        return inputs.generated(self.work, "natural", inputs.parse_size(size), FILES)

    def measure(
        self, job: str, corpus: inputs.Corpus, given: Inputs, programs: Programs, engine: Competitor
    ) -> None:
        pools = [on_pool(kind, one, self.options.workers, given) for kind, one in programs.items()]
        field = [*pools, on_pool("one thread", programs["threads"], 1, given), engine]
        rounds = harness.Rounds(self.options.rounds)
        results = harness.run_rounds(field, given.paths, corpus.bytes, self.work, rounds)
        self.wrong += [f"{job}, {r.name}: {r.answer}" for r in results if r.answer != "equal"]
        self.tables[f"{job}, {corpus.name}"] = rows_of(results)

    def report(self) -> dict[str, Any]:
        gil = getattr(sys, "_is_gil_enabled", lambda: True)()
        return {"gil": gil, "workers": self.options.workers, "tables": self.tables}


def rows_of(results: Sequence[harness.Result]) -> list[dict[str, Any]]:
    baseline = next(result.wall for result in results if result.name == BASELINE)
    return [
        {"name": one.name, "seconds": one.wall, "cpu": one.cpu, "ratio": one.wall / baseline}
        for one in results
    ]


def show(report: dict[str, Any], machine: dict[str, Any]) -> None:
    harness.print_machine(machine)
    print(f"* GIL: {'on' if report['gil'] else 'off'}\n* workers: {report['workers']}")
    for title, rows in report["tables"].items():
        print(f"\n| {title} | seconds | CPU seconds | time × {BASELINE} |\n|---|---:|---:|---:|")
        for row in rows:
            print("| {name} | {seconds:.3f} | {cpu:.3f} | {ratio:.2f} |".format_map(row))


if __name__ == "__main__":
    sys.exit(harness.run_and_report("threads", Threads, parse(), show))
