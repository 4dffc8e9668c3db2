"""Single runs of `engine mr run` and `engine count` for a benchmark, with or without timers
("probes") inside the job."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any

from engine.bench.job_limits import FunctionTime, read_profile, read_tasks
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

_FALLBACK_NOTICE = rb"the job runs on one core, in this process, (since .*)"


class JobProgram(Program):
    """A job to benchmark, started with `engine mr run` as a user would start it.

    `arguments` are the words after `mr run`, and `case` is the name of its row in the report.
    `name` is "A" or "B" in a comparison, and otherwise "". Nothing is written outside `work`.
    """

    def __init__(
        self, name: str, case: str, arguments: Sequence[str], workers: int, work: Path
    ) -> None:
        label = f" with {case} ({name})" if name else f" with {case}"
        super().__init__(name, label, [word.rpartition("=")[2] for word in arguments])
        self.case, self.workers, self._arguments, self._work = case, workers, arguments, work
        # Byte code is cached, as in any installation, but not beside the job's files.
        self._environment = dict(os.environ)
        if not os.environ.get("PYTHONPYCACHEPREFIX"):
            self._environment["PYTHONPYCACHEPREFIX"] = str(work / "bytecode")
        self._environment.pop("PYTHONDONTWRITEBYTECODE", None)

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
        own = [*self._verb(folder), f"--workers={self.workers}", "--json"]
        environment = self._environment | {PROBE_VARIABLE: f"{probe}:{folder}" if probe else ""}
        return Launch([*_engine_command(), *own, *self._arguments], folder, environment)

    def _verb(self, folder: Path) -> list[str]:
        """Return the first arguments of `engine` for one run: the verb, and the flags that direct
        its output into `folder`."""
        return ["mr", "run", f"--out={folder / 'out'}"]

    def _digest_output(self, folder: Path, summary: dict[str, Any]) -> RunOutput:
        manifest = read_manifest(str(folder / "out")) or {}
        has_result = "counters" in manifest or any(file["total"] for file in manifest["files"])
        digests = {name: digest_of(folder / "out" / name) for name in listed_outputs(manifest)}
        return RunOutput(summary["bytes"], digests, has_result, summary)


class CountProgram(JobProgram):
    """An `engine count` command to benchmark. It writes its result to a file with the name `table`,
    or prints it if `table` is ""."""

    def __init__(
        self, case: str, arguments: Sequence[str], workers: int, work: Path, table: str
    ) -> None:
        super().__init__("", case, arguments, workers, work)
        self._table = table

    def _verb(self, folder: Path) -> list[str]:
        if self._table:
            return ["count", f"--out={folder / 'out' / self._table}"]
        return ["count", f"--scratch={folder}"]

    def _digest_output(self, folder: Path, summary: dict[str, Any]) -> RunOutput:
        digests = {"the table": sha256(json.dumps(summary.pop("top")).encode()).hexdigest()}
        if self._table:
            digests[self._table] = digest_of(folder / "out" / self._table)
        size = summary["bytes"] + summary.get("against", {}).get("bytes", 0)
        return RunOutput(size, digests, summary["rows"] > 0, summary)


def _read_summary(name: str, folder: Path, code: int) -> dict[str, Any]:
    """Return the JSON summary that a run of a job has printed to `folder`/stdout. Raises the job's
    error if it has failed, and UsageError if its inputs were empty."""
    try:
        summary: dict[str, Any] = json.loads((folder / "stdout").read_bytes())
    except ValueError:
        reason = last_lines(folder / "stderr") or "it printed no message"
        raise JobFailed(f"The {name} ended with {describe_exit(code)}: {reason}.") from None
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
