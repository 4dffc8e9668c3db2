"""Runs of `engine mr run` for a benchmark: timed rounds, and runs with probes in the workers."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Callable, Sequence
from hashlib import file_digest
from itertools import product
from pathlib import Path
from typing import Any

from engine.bench.job_limits import FunctionTime, TaskTime, read_profile, read_tasks
from engine.bench.stopwatch import (
    Measurement,
    TreeSample,
    TreeSampler,
    last_lines,
    measure,
    rotated,
)
from engine.errors import EngineError, JobFailed, UsageError
from engine.mapreduce.execution import probes
from engine.mapreduce.execution.worker_start import PROBE_VARIABLE
from engine.mapreduce.outputs.output_committer import listed_outputs, read_manifest
from engine.mapreduce.scheduling.failure_tracker import describe_exit
from engine.mapreduce.units import format_duration, plural
from engine.record import Record
from engine.storage.files import remove_tree

_FALLBACK_NOTICE = rb"the job runs on one core, in this process, (since .*)"


class JobRun(Record):
    """One run of the command."""

    name: str
    measurement: Measurement
    samples: list[TreeSample]
    summary: dict[str, Any]
    """The JSON object that it has printed."""
    digests: dict[str, str]
    """SHA-256 of each output file, by its name."""
    has_result: bool
    """True if the run has a row of output or a counter."""
    fallback: str = ""
    """The reason why the job ran without workers, from "since" to the end of its sentence."""


class JobRuns(Record):
    """All runs of a benchmark. Only `rounds` are timed, since probes slow a job down."""

    warm_ups: list[JobRun]
    rounds: dict[int, list[JobRun]]
    """Runs by their number of workers."""
    probed: JobRun
    """A run with the largest number of workers, whose tasks are in `tasks`."""
    tasks: list[TaskTime]
    profile: list[FunctionTime] | None
    baseline: dict[int, list[JobRun]] | None = None
    """Runs of another version of the job, each right before or after its partner in `rounds`."""

    @property
    def timed(self) -> list[JobRun]:
        return [run for runs in self.rounds.values() for run in runs]

    @property
    def difference(self) -> str:
        return find_difference(self.warm_ups + self.timed)


class JobRunner:
    """Runs a job as a user would; `arguments` follow `mr run`. It writes only below `work`."""

    def __init__(
        self, arguments: Sequence[str], work: Path, progress: Callable[[str], None], label: str = ""
    ) -> None:
        """`label` ends the name of each run."""
        self._label = label
        self._arguments, self._work, self._progress = arguments, work, progress
        # Byte code is cached, as in any installation, but not beside the job's files.
        self._environment = dict(os.environ)
        if not os.environ.get("PYTHONPYCACHEPREFIX"):
            self._environment["PYTHONPYCACHEPREFIX"] = str(work / "bytecode")
        self._environment.pop("PYTHONDONTWRITEBYTECODE", None)

    def run_all(
        self,
        counts: Sequence[int],
        rounds: int,
        *,
        profile: bool,
        baseline: JobRunner | None = None,
    ) -> JobRuns:
        """Run the job with these numbers of workers, in turns with `baseline`. Raises the job's
        error if a run fails."""
        versions = [baseline, self] if baseline else [self]
        warm_ups = {one: [one.run("warm-up", count) for count in counts[::-1]] for one in versions}
        timed: dict[JobRunner, dict[int, list[JobRun]]] = {
            one: {workers: [] for workers in counts} for one in versions
        }
        seconds = sum(run.measurement.wall for runs in warm_ups.values() for run in runs)
        for turn in range(rounds):
            left, seconds = f", about {format_duration(seconds * (rounds - turn))} left", 0.0
            for workers, version in product(rotated(counts, turn), rotated(versions, turn)):
                run = version.run(f"round {turn + 1} of {rounds}", workers, left)
                timed[version][workers].append(run)
                seconds += run.measurement.wall
        probed, tasks = self.time_stages(counts[-1])
        if profile:
            self.run("profile", counts[-1], probe="profile")
        functions = read_profile(self._work) if profile else None
        others = timed[baseline] if baseline else None
        return JobRuns(warm_ups[self], timed[self], probed, tasks, functions, others)

    def time_stages(self, workers: int) -> tuple[JobRun, list[TaskTime]]:
        """Run the job once with a timer in each worker."""
        # Compiling the probes during their run would count as planning.
        measure([sys.executable, "-Pc", f"import {probes.__name__}"], self._work, self._environment)
        return self.run("timing of the stages", workers, probe="stages"), read_tasks(self._work)

    def run(self, purpose: str, workers: int, left: str = "", probe: str = "") -> JobRun:
        """Run the job once, and delete its output. `left` is added to the progress line."""
        name = f"{purpose} with {plural(workers, 'worker')}{self._label}"
        self._progress(name + left)
        out = self._work / "out"
        own = [f"--workers={workers}", f"--out={out}", "--json"]
        command = [*_engine_command(), "mr", "run", *own, *self._arguments]
        environment = self._environment | {PROBE_VARIABLE: probe and f"{probe}:{self._work}"}
        sampler = TreeSampler(states=probe == "stages", proportional=not probe)
        measurement = measure(command, self._work, environment, watch=sampler)
        summary = self._read_summary(name, measurement.code)
        manifest = read_manifest(str(out)) or {}
        has_result = "counters" in manifest or any(file["total"] for file in manifest["files"])
        names = sorted(listed_outputs(manifest))
        digests = {file: _digest(out / file) for file in names}
        remove_tree(str(out))
        notice = re.search(_FALLBACK_NOTICE, (self._work / "stderr").read_bytes())
        fallback = notice[1].decode(errors="replace") if notice else ""
        return JobRun(name, measurement, sampler.samples, summary, digests, has_result, fallback)

    def _read_summary(self, name: str, code: int) -> dict[str, Any]:
        try:
            summary: dict[str, Any] = json.loads((self._work / "stdout").read_bytes())
        except ValueError:
            reason = last_lines(self._work / "stderr") or "it printed no message"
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


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return file_digest(file, "sha256").hexdigest()


def find_difference(runs: list[JobRun]) -> str:
    """Return a clause that names two runs whose outputs or counters differ, or ""."""
    first, *others = runs
    for run in others:
        files = sorted(name for name, _ in first.digests.items() ^ run.digests.items())
        if files or first.summary.get("counters") != run.summary.get("counters"):
            what = f"{files[0]} differs" if files else "the counters differ"
            return f"{what} between the {first.name} and the {run.name}"
    return ""
