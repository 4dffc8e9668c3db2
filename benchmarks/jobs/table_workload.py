"""Base of the benchmarks whose results are tables of competitors, checked against the targets."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from harness import system_info
from harness.workload import Workload, run_workload, warm_bytecode, work_folder

from jobs import competitors, report
from jobs.targets import check_targets


class TableWorkload(Workload):
    """Benchmark whose `execute` calls `add_table`, and puts absent competitors into `missing`."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        python = getattr(options, "peers_python", sys.executable)
        self.build = competitors.Build(python, work, system_info.environment()["PATH"])
        self.tables: list[report.Table] = []
        self.missing: competitors.Missing = {}

    def prepare(self) -> None:
        warm_bytecode()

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
        tables = tuple(workload.tables)
        results = report.Results(machine, tables, check_targets(tables), workload.missing)
        report.finish(results, options.folder / f"{name}.json")
        return code
