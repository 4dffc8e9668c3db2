"""Single runs of `engine mr run` and `engine count` for a benchmark, with or without timers
("probes") inside the job."""

from __future__ import annotations

import json
import os
import re
import sys
from hashlib import file_digest, sha256
from pathlib import Path
from typing import Any

from engine.bench.job_limits import FunctionTime, read_profile, read_tasks
from engine.bench.revision import Revision
from engine.bench.rounds import Program, Run, RunOutput, digest_of, run_folder
from engine.bench.stopwatch import (
    Launch,
    Measurement,
    TreeSampler,
    last_lines,
    measure,
    measure_alone,
)
from engine.errors import EngineError, JobFailed, UsageError
from engine.mapreduce.execution import probes
from engine.mapreduce.outputs.output_committer import listed_outputs, read_manifest
from engine.mapreduce.request import PROBE_VARIABLE
from engine.mapreduce.scheduling.failure_tracker import describe_exit
from engine.mapreduce.units import plural
from engine.record import Record

DEFAULT_WORKERS = "default workers"
_FALLBACK_NOTICE = rb"the job runs on one core, in this process, (since .*)"
_TIMES_OF_A_COUNT = rb"(?m)^((?:count|against): .*?) in [\d.]+ s \(.*"
_DEATHS_OF_A_COUNT = rb"(?m)^(?:count|against): .*?(\d+) workers? died"
_SUMMARY_BYTES_MAX = 1 << 16


class Row(Record):
    """Settings for measuring a job with one number of workers and one value of `--parameter`. They
    give one row of the benchmark's table."""

    prefix: str
    """Beginning of the row's name in a series, such as "size=8M, "; else ""."""
    flags: list[str]
    inputs: list[str]
    workers: int | None
    """Value of `--workers`, or None to leave the choice to the job."""
    work: Path
    """Folder outside which nothing is written."""
    revision: Revision | None = None
    """The revision in whose folder version A runs, if there is one."""


class JobProgram(Program):
    """A job to benchmark, started with `engine mr run` as a user would start it.

    `name` is "A" or "B" in a comparison, and otherwise "".
    """

    def __init__(self, name: str, row: Row, app: str | None) -> None:
        positionals = row.inputs if app is None else [app, *row.inputs]
        super().__init__(name, "", [word.rpartition("=")[2] for word in row.flags + positionals])
        # After `--`, the command imports its full parser, which takes as long as a small job.
        if any(word.startswith("-") for word in positionals):
            positionals = ["--", *positionals]
        self._arguments, self.prefix, self._work = row.flags + positionals, row.prefix, row.work
        self.is_default = row.workers is None
        self.workers = row.workers or 0
        """The number of workers. Without `--workers`, `find_workers` sets it."""
        self.name_row(DEFAULT_WORKERS if self.is_default else plural(self.workers, "worker"))
        # Byte code is cached, as in any installation, but not beside the job's files.
        self._environment = row.revision.environment() if row.revision else dict(os.environ)
        self.cwd = row.revision.cwd if row.revision and name == "A" else None
        if not self._environment.get("PYTHONPYCACHEPREFIX"):
            self._environment["PYTHONPYCACHEPREFIX"] = str(row.work / "bytecode")
        self._environment.pop("PYTHONDONTWRITEBYTECODE", None)

    def name_row(self, setting: str) -> None:
        """Name the job's row in the report after `setting`, such as "2 workers"."""
        self.setting, self.case = setting, self.prefix + setting
        self.label = f" with {self.case} ({self.name})" if self.name else f" with {self.case}"

    def find_workers(self, name: str) -> None:
        """Run the job once, and set `workers` to the number that it has chosen."""
        with run_folder(self._work) as folder:
            summary = _read_summary(name, folder, measure_alone(self._launch(folder, "")).code)
        self.workers = max(summary["workers"], summary.get("against", summary)["workers"])

    def compile_probes(self) -> None:
        """Compile the module with the timers to byte code in advance, so that its compilation is
        not measured as part of the job."""
        measure([sys.executable, "-Pc", f"import {probes.__name__}"], self._work, self._environment)

    def prepare(self, folder: Path, in_duet: bool) -> Launch:
        return self._launch(folder, "tasks" if in_duet else "")

    def read_output(self, name: str, folder: Path, measurement: Measurement) -> RunOutput:
        output = self._digest_output(folder, _read_summary(name, folder, measurement.code))
        notice = re.search(_FALLBACK_NOTICE, (folder / "stderr").read_bytes())
        fallback = notice[1].decode(errors="replace") if notice else ""
        return output._replace(tasks=read_tasks(folder), fallback=fallback)

    def time_stages(self, name: str) -> Run:
        """Run the job once with timers in its workers, which measure how long each stage takes."""
        sampler = TreeSampler(states=True)
        with run_folder(self._work) as folder:
            cost = measure_alone(self._launch(folder, "stages")._replace(watches=[sampler]))
            return Run(name, cost, self.read_output(name, folder, cost), sampler.samples, [])

    def profile(self, name: str) -> list[FunctionTime]:
        """Run the job once with a profiler in each worker."""
        with run_folder(self._work) as folder:
            _read_summary(name, folder, measure_alone(self._launch(folder, "profile")).code)
            return read_profile(folder)

    def _launch(self, folder: Path, probe: str) -> Launch:
        own = self._verb(folder)
        if not self.is_default:
            own.append(f"--workers={self.workers}")
        environment = self._environment | {PROBE_VARIABLE: f"{probe}:{folder}" if probe else ""}
        return Launch(
            [*_engine_command(), *own, *self._arguments], folder, environment, cwd=self.cwd
        )

    def _verb(self, folder: Path) -> list[str]:
        """Return the first arguments of `engine` for one run: the verb, and the flags that direct
        its output into `folder` and ask for its summary."""
        return ["mr", "run", f"--out={folder / 'out'}", "--json"]

    def _digest_output(self, folder: Path, summary: dict[str, Any]) -> RunOutput:
        manifest = read_manifest(str(folder / "out")) or {}
        has_result = "counters" in manifest or any(file["total"] for file in manifest["files"])
        digests = {name: digest_of(folder / "out" / name) for name in listed_outputs(manifest)}
        return RunOutput(summary["bytes"], digests, has_result, summary)


class CountProgram(JobProgram):
    """An `engine count` command that writes its table to a file with the name `table`."""

    def __init__(self, row: Row, table: str) -> None:
        super().__init__("", row, None)
        self._table = table

    def _verb(self, folder: Path) -> list[str]:
        if self._table:
            return ["count", f"--out={folder / 'out' / self._table}", "--json"]
        return ["count", f"--scratch={folder}", "--json"]

    def _digest_output(self, folder: Path, summary: dict[str, Any]) -> RunOutput:
        del summary["top"]
        digests = {self._table: digest_of(folder / "out" / self._table)} if self._table else {}
        size = summary["bytes"] + summary.get("against", {}).get("bytes", 0)
        return RunOutput(size, digests, summary["rows"] > 0, summary)


class PrintingCount(CountProgram):
    """An `engine count` command that prints its table.

    With `--json` it would print the rows in another way, which is much slower for a long table. So
    only the warm-up has that flag, and its summary stands for the later runs. If flags choose the
    table's format, the warm-up needs the name of a `table` to write to; otherwise that is "".
    """

    @property
    def runs(self) -> list[Run]:
        return self.turns

    def read_output(self, name: str, folder: Path, measurement: Measurement) -> RunOutput:
        if not self.warm_ups:
            return super().read_output(name, folder, measurement)
        if measurement.code:
            raise _failure(name, folder, measurement.code)
        with (folder / "stdout").open("rb") as file:
            head = file.read(_SUMMARY_BYTES_MAX)
            digest = sha256(re.sub(_TIMES_OF_A_COUNT, rb"\1", head))
            digests = {"the table": file_digest(file, lambda: digest).hexdigest()}
        deaths = re.findall(_DEATHS_OF_A_COUNT, head + (folder / "stderr").read_bytes())
        output = self.warm_ups[0].output
        summary = output.summary | {"deaths": sum(map(int, deaths))}
        return output._replace(digests=digests, summary=summary, tasks=read_tasks(folder))

    def _verb(self, folder: Path) -> list[str]:
        return ["count", f"--scratch={folder}"] if self.warm_ups else super()._verb(folder)


def _failure(name: str, folder: Path, code: int) -> JobFailed:
    reason = last_lines(folder / "stderr") or "it printed no message"
    return JobFailed(f"The {name} ended with {describe_exit(code)}: {reason}.")


def _read_summary(name: str, folder: Path, code: int) -> dict[str, Any]:
    """Return the JSON summary that a run of a job has printed to `folder`/stdout. Raises the job's
    error if it has failed, and UsageError if its inputs were empty."""
    try:
        summary: dict[str, Any] = json.loads((folder / "stdout").read_bytes())
    except ValueError:
        raise _failure(name, folder, code) from None
    if summary["error"]:
        error = EngineError(summary["error"])
        error.exit_code = summary["exit_code"]
        error.add_note(summary["detail"])
        raise error
    if not summary["bytes"]:
        raise UsageError("The inputs are empty, so there is nothing to measure.")
    return summary


def _engine_command() -> list[str]:
    """Return the command that starts engine in the way in which this process was started."""
    script = getattr(sys.modules["__main__"], "__file__", None) or ""
    is_script = os.path.basename(script) == "engine"
    return [sys.executable, *([script] if is_script else ["-m", "engine_cmd.main"])]
