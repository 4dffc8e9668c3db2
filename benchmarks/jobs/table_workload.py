"""Base of the benchmarks whose results are tables of competitors, checked against the targets."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from harness import system_info
from harness.rounds import Result, Rounds, run_rounds
from harness.targets import Target
from harness.workload import Workload, run_workload, warm_bytecode, work_folder

from jobs import competitors, report
from jobs.targets import check_targets


class TableWorkload(Workload):
    """Base class of benchmarks whose results are tables of competitors. A subclass's `execute`
    calls `add_table`, and records in `missing` the competitors that cannot run."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        python = getattr(options, "peers_python", sys.executable)
        self.build = competitors.Build(python, work, system_info.environment()["PATH"])
        self.tables: list[report.Table] = []
        self.missing: competitors.Missing = {}

    def prepare(self) -> None:
        warm_bytecode()

    def compete(
        self, offers: Sequence[competitors.Candidate], given: competitors.Inputs
    ) -> tuple[Result, ...]:
        """Measure the competitors that can run, with the rounds and limits of the options."""
        options, size = self.options, sum(path.stat().st_size for path in given.paths)
        selected, missing = competitors.select_runnable(offers, options.only)
        self.missing |= missing
        rounds = Rounds(options.rounds, options.timeout, options.patience)
        return tuple(run_rounds(selected, given.paths, size, self.work, rounds))

    def targets(self) -> tuple[Target, ...]:
        return check_targets(self.tables)

    def add_table(self, table: report.Table) -> None:
        self.tables.append(table)
        self.wrong += report.wrong_answers(table)
        print(report.table_lines(table), end="\n\n", flush=True)

    @classmethod
    def main(cls, name: str, options: argparse.Namespace) -> int:
        """Run the benchmark, write its results to `name`.json, and return the exit code."""
        with work_folder(options.folder, name) as work:
            workload = cls(options, work)
            machine = system_info.describe(work, workload.build.python)
            print(report.machine_lines(machine), end="\n\n", flush=True)
            code = run_workload(workload)
        results = report.Results(
            machine, tuple(workload.tables), workload.targets(), workload.missing
        )
        report.finish(results, options.folder / f"{name}.json")
        return code
