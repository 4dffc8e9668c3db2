"""Kill test of a job: an undisturbed run, runs under faults, experiments, and the verdict."""

from __future__ import annotations

import errno
import os
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import product
from typing import Any

from engine.errors import JobFailed, UsageError
from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.inputs.input_files import check_unchanged, public_name
from engine.mapreduce.outputs.output_committer import read_manifest
from engine.mapreduce.request import Request, default_memory
from engine.mapreduce.store_url import is_store_url
from engine.mapreduce.units import format_duration, plural
from engine.runtime.system import usable_cores
from engine.storage.files import remove_tree
from engine.terminal import quote
from engine.testing.kill_tests.job_chaos import experiments
from engine.testing.kill_tests.job_chaos.accesses import Access, read_accesses
from engine.testing.kill_tests.job_chaos.call_trace import CLOCK, Call, read_trace
from engine.testing.kill_tests.job_chaos.differences import RunResult, first_difference, result_of
from engine.testing.kill_tests.job_chaos.experiments import CONTROL, REPEAT, Experiment
from engine.testing.kill_tests.job_chaos.fault_plan import (
    COORDINATOR,
    KILL,
    PAUSE,
    TRANSPORTS,
    WORKER,
    Fault,
    plan_faults,
)
from engine.testing.kill_tests.job_chaos.file_contents import Content
from engine.testing.kill_tests.job_chaos.findings import explain
from engine.testing.kill_tests.job_chaos.job_run import JobRun, RunTimedOut, run_all
from engine.testing.kill_tests.job_chaos.side_files import (
    Writes,
    describe_side_files,
    read_side_files,
)
from engine.testing.kill_tests.job_chaos.unseen_effects import describe_unseen, unseen_accesses
from engine.testing.kill_tests.job_chaos.variation import Variation

TIMEOUT_SECONDS, TIMEOUT_FACTOR = 120.0, 30
"""A run times out after `TIMEOUT_SECONDS` plus `TIMEOUT_FACTOR` times the number of workers times
the duration of the run without faults."""
_OUTCOMES = {
    True: "same result",
    False: "DIFFERENT result",
    None: "the job stops at a time limit of its own, which is no finding",
}
UNEXPLAINED: dict[str, Any] = {
    "name": "unknown",
    "method": None,
    "step": None,
    "text": "no experiment on the job's methods explains this",
    "advice": "Look for effects outside the job, such as files that a killed task leaves behind; "
    "if it has none, this is a bug in engine: please report it.",
}
STOPPED = {
    "text": "not known, since the test was stopped before it had confirmed one",
    "advice": "Repeat the test, and let it finish.",
}


def check_request(request: Request, folder: str) -> None:
    """Raise UsageError if a job is not suited for a kill test, for example because it reads a pipe,
    or if the evidence folder lies inside one of its inputs."""
    if request.out:
        raise UsageError(
            "A kill test writes only into a folder of its own, never to an output, a URL or a "
            "store: leave out --out, or keep that folder with --evidence."
        )
    for name in request.inputs:
        is_pipe = os.path.exists(name) and not os.path.isfile(name) and not os.path.isdir(name)
        if is_pipe or name in ("-", "/dev/stdin") or is_store_url(name):
            raise UsageError(
                f"The job runs many times, and {public_name(name)} would not give the same records "
                "each time: save them in a file first."
            )
    if request.scratch is not None and not os.path.isdir(request.scratch):
        raise UsageError(f"--scratch {request.scratch}: no such directory; make it first.")
    if not folder:
        return
    for name in filter(os.path.isdir, request.inputs):
        if os.path.realpath(folder).startswith(os.path.join(os.path.realpath(name), "")):
            raise UsageError(f"{folder} is inside the input {name}: name another --evidence.")


class JobChaos:
    """Kill test of one job. Each run gets a subfolder of the empty `folder`, which is deleted if
    the run gives the expected result."""

    def __init__(
        self, request: Request, folder: str, patience: float, progress: Callable[[str], None]
    ) -> None:
        workers = request.workers or max(2, usable_cores())
        memory = request.memory or default_memory(workers)
        self._request = request._replace(
            on="spawn" if request.on == "spawn" else "local",
            workers=workers,
            memory=memory,
            scratch=None,
        )
        self._folder, self._workers = folder, workers
        self._patience, self._progress = patience, progress
        self._conditions = Variation("", time.time_ns())
        """Clock and seeds of the control run, the baseline that each experiment varies."""
        self._reference = JobRun(self._request, os.path.join(folder, "undisturbed"))
        self._runs: list[dict[str, Any]] = []
        self._experiments: list[dict[str, Any]] = []
        self._undecided: list[str] = []
        self._differing: tuple[JobRun, JobRun] | None = None
        """Two runs with different results, of which the first has succeeded."""
        self._finding: tuple[Experiment, list[Call]] | None = None
        """The experiment that explains why two runs gave different results, and its trace."""
        self._control_calls: list[Call] = []
        self._side_files: dict[str, Writes] = {}
        self._contents: dict[str, Content | None] = {}
        self._unseen: list[Access] = []
        self.stopped_by: int | None = None
        """The signal that has ended the test early."""

    def run(
        self, seeds: Iterable[int], *, with_experiments: bool = True, may_repeat: Sequence[str] = ()
    ) -> dict[str, Any]:
        """Run the job without faults, with the faults of each seed, and in experiments; return the
        report. Raises the job's own error if it fails without faults.

        `may_repeat` are paths or globs of files to which the job may write twice, and the
        addresses of servers that may get a request twice.
        """
        reference = self._reference
        run_all([reference])
        if reference.error is not None:
            raise reference.error
        self._note_fallback(reference)
        self._progress(f"undisturbed run: {format_duration(reference.seconds)}")
        expected = result_of(reference)
        self._note_effects(reference)
        manifest = read_manifest(reference.request.out) or {}
        if not any(file["total"] for file in manifest["files"]) and "counters" not in manifest:
            self._undecided.append("The job has no output and no counters: nothing was compared.")
        try:
            for seed in seeds:
                if self._differing is None:
                    self._inject_faults(seed, expected)
            self._note_missed_faults()
            app = self._request.app
            if with_experiments and (app == "stream" or app not in BUILT_IN):
                self._run_experiments(expected)
        except RunTimedOut as error:
            self._undecided.append(f"{error}: the job hangs, or needs a higher --patience.")
        except KeyboardInterrupt as stop:
            self.stopped_by = getattr(stop, "exit_code", 128 + signal.SIGINT) - 128
        side_files = describe_side_files(self._side_files, may_repeat)
        self._undecided += [
            f"Repeated tasks write twice to {one['paths'][0]}: yield this data as output, or "
            "replace one file for each key; if duplicates do no harm, name it with --may-repeat."
            for one in side_files
            if one["written_twice"] and not one["harmless"]
        ]
        unseen = describe_unseen(self._unseen, may_repeat)
        self._undecided += [
            f"The test cannot see what a repeated task does, since {one['text']}: if the job only "
            f"reads there, or duplicates do no harm, add `--may-repeat {quote(one['name'])}`."
            for one in unseen
            if not one["harmless"]
        ]
        return self._report(manifest) | {"side_files": side_files, "unseen_effects": unseen}

    def _note_effects(self, run: JobRun) -> None:
        """Note what a run did outside its output."""
        journal, name = read_accesses(run.folder), os.path.basename(run.folder)
        self._side_files[name] = read_side_files(journal, run.folder, self._contents)
        self._unseen += unseen_accesses(journal, sees_programs=run.sees_programs)

    def _run_all(self, runs: list[JobRun]) -> list[RunResult]:
        """Execute the runs and return their results. Raises an error if the results cannot be
        compared, for example because an input changed or the disk is full."""
        timeout = TIMEOUT_SECONDS + TIMEOUT_FACTOR * self._workers * self._reference.seconds
        run_all(runs, self._workers, self._patience * timeout)
        for run in runs:
            error = str(run.error or "").lower()
            has_changed = "changed while the job ran" in error or "changed since" in error
            if has_changed or run.definition not in ({}, self._reference.definition):
                name = _changed_file(self._request.app, self._reference.definition, run.definition)
                raise JobFailed(f"There is no verdict: {name} changed during the test.")
            if "no space left" in error:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), run.folder)
            if run.error is not None and not (run.variation or run.hits or run.definition):
                raise JobFailed(
                    f"There is no verdict, since the job does not start a second time: {run.error}"
                )
            self._note_fallback(run)
        return [result_of(run) for run in runs]

    def _note_fallback(self, run: JobRun) -> None:
        """Make the verdict "undecided" instead of "ok" if the job ran in one process, where no
        fault could hit a worker."""
        start = "The job ran in one process, where no fault can hit a worker"
        if run.fallback and not any(text.startswith(start) for text in self._undecided):
            self._undecided.append(f"{start}, since it {run.fallback}.")

    # --- faults ---

    def _inject_faults(self, seed: int, expected: RunResult) -> None:
        splits = self._reference.splits
        steps = [
            {"splits": len(splits[step]), "partitions": self._request.reducers}
            for step in range(1, self._reference.steps + 1)
        ]
        for number, faults in enumerate(plan_faults(seed, steps), 1):
            name, transport = f"seed-{seed}-{number}", TRANSPORTS[number - 1]
            run = JobRun(
                self._request, os.path.join(self._folder, name), faults, transport=transport
            )
            entry: dict[str, Any] = {
                "name": name,
                "seed": seed,
                "transport": transport,
                "equal": None,
            }
            self._runs.append(entry)
            try:
                entry["equal"] = self._run_all([run]) == [expected]
            finally:
                entry["faults"] = _describe_faults(run)
            if not entry["equal"]:
                self._differing = self._reference, run
            self._note_effects(run)
            hits = plural(len(run.hits), "fault")
            self._progress(f"{name}: {hits} over {transport}, {_OUTCOMES[entry['equal']]}")
            if not run.hits:
                self._undecided.append(f"No fault hit the job in {name}.")
            if not entry["equal"]:
                return
            remove_tree(run.folder)

    def _note_missed_faults(self) -> None:
        """Make the verdict "undecided" unless kills and pauses hit workers and the coordinator."""
        faults = [fault for run in self._runs for fault in run["faults"]]
        hits = {(one["kind"], one["target"]) for one in faults if one["hit"]}
        kinds = product((KILL, PAUSE), (WORKER, COORDINATOR))
        missed = [f"{kind} of a {target}" for kind, target in kinds if (kind, target) not in hits]
        if faults and missed and not self._differing and not self._reference.fallback:
            self._undecided.append(f"No {' and no '.join(missed)} took place: try another --seed.")

    # --- experiments ---

    def _run_experiments(self, expected: RunResult) -> None:
        control, result = self._run_control(expected)
        if result.has_failed:
            reason = f"the job fails with one worker and a virtual clock: {control.error}"
            self._undecided.append(f"No experiment was possible, since {reason}")
            return
        calls = self._control_calls = read_trace(control.folder)
        steps, is_stream = self._reference.steps, self._reference.has_only_commands
        tick_ns = self._conditions.tick_ns
        waiting = list(experiments.experiments(calls, tick_ns, steps, is_stream=is_stream))
        while waiting:
            batch, waiting = waiting[: self._workers], waiting[self._workers :]
            for experiment, (run, found) in zip(batch, self._try(batch), strict=True):
                at_limit = found.has_failed and experiment.cause == experiments.ELAPSED_TIME
                is_equal = None if at_limit else found == result
                self._experiments.append({"name": experiment.name, "equal": is_equal})
                if is_equal is False:
                    self._differing = control, run  # in case that the next runs do not end
                self._progress(f"experiment {experiment.name}: {_OUTCOMES[is_equal]}")
                if is_equal is False:
                    self._differing = control, self._find_cause(experiment, run, result)
                    return
                remove_tree(run.folder)
        if result == expected:
            remove_tree(control.folder)
        elif self._differing is None:
            self._differing = self._reference, control

    def _run_control(self, expected: RunResult) -> tuple[JobRun, RunResult]:
        """Run the job with one worker, fixed seeds and a virtual clock, as the baseline for
        experiments that each change one condition. Return the run and its result.

        If the job reads the clock and the result is not the expected one, try again with a virtual
        clock that advances more slowly.
        """
        control, result = self._try([CONTROL])[0]
        if result != expected and any(call.method == CLOCK for call in read_trace(control.folder)):
            slow, found = self._try([experiments.SLOW_CONTROL])[0]
            if found == expected or result.has_failed:
                self._conditions = self._conditions._replace(tick_ns=experiments.SHORT_TICK_NS)
                remove_tree(control.folder)
                return slow, found
            remove_tree(slow.folder)
        return control, result

    def _find_cause(self, experiment: Experiment, run: JobRun, control: RunResult) -> JobRun:
        """Confirm why an experiment gave a different result, record the finding, and return the run
        that shows it.

        The experiment's condition counts as the cause only if the results with and without it can
        both be repeated.
        """
        self._finding = REPEAT, read_trace(run.folder)
        if experiment.cause == REPEAT.cause:
            return run
        result = result_of(run)
        alone = experiments.hash_seed_alone(experiment)
        if alone and (narrowed := self._try([alone])[0])[1] != control:
            experiment, (run, result) = alone, narrowed
        numbers = range(1, experiments.CONFIRMATIONS + 1)
        again = self._try([one.again(n) for n in numbers for one in (experiment, CONTROL)])
        if [found for _, found in again] == [result, control] * len(numbers):
            self._finding = experiment, read_trace(again[0][0].folder)
            for repeated, _ in again:
                remove_tree(repeated.folder)
        return run

    def _try(self, batch: Sequence[Experiment]) -> list[tuple[JobRun, RunResult]]:
        runs = []
        for experiment in batch:
            folder = os.path.join(self._folder, experiment.name)
            variation = self._conditions._replace(folder=folder, **experiment.changes)
            runs.append(
                JobRun(self._request._replace(workers=1), folder, experiment.faults, variation)
            )
        return list(zip(runs, self._run_all(runs), strict=True))

    # --- report ---

    def _report(self, manifest: dict[str, Any]) -> dict[str, Any]:
        difference = cause = None
        if self._differing is not None:
            first, second = self._differing
            control, varied = self._control_calls, self._finding[1] if self._finding else []
            # Rows are compared only after the last run: reading Parquet starts threads, after which
            # this process must not fork.
            difference = first_difference(first, second, control + varied)
            difference["runs"] = [os.path.basename(run.folder) for run in self._differing]
            difference["transports"] = [run.transport for run in self._differing]
            one, other = difference["runs"]
            used = f"The run {one} used {first.transport}, and {other} used {second.transport}."
            cause = UNEXPLAINED | {"evidence": [used]}
            if self.stopped_by:
                cause |= STOPPED
            elif self._finding is not None:
                steps = self._reference.steps
                cause = explain(self._finding[0], control, varied, steps, difference)
        if difference:
            verdict = "failed"
        elif self._undecided:
            verdict = "undecided"
        else:
            verdict = "ok"
        return {
            "verdict": verdict,
            "workers": self._workers,
            "steps": self._reference.steps,
            "bytes": manifest["bytes"],
            "records": manifest["records"],
            "keys": manifest["keys"],
            "counters": manifest.get("counters", {}),
            "runs": self._runs,
            "experiments": self._experiments,
            "difference": difference,
            "cause": cause,
            "undecided": self._undecided,
        }


def _changed_file(app: str, before: dict[str, Any], now: dict[str, Any]) -> str:
    """Return a phrase such as "the input a.txt" that names what has changed between two runs of a
    job. `before` and `now` identify each run's inputs and code. If `now` is empty, compare the
    inputs in `before` with the files on disk."""
    for name, identity in (before | now).items():
        if now and before.get(name) != now.get(name):
            return f"the input {public_name(name)}" if name else f"the code of {app}"
        try:
            if name:
                check_unchanged(name, tuple(identity))
        except JobFailed:
            return f"the input {name}"
    return "the job or an input"


def _describe_faults(run: JobRun) -> list[dict[str, Any]]:
    """Return the faults of a run for the report: those that hit, in their order, then the rest."""

    def describe(fault: Fault, seconds: Any = None, process: Any = None, pid: Any = None) -> Any:
        hit = {"hit": pid is not None, "seconds": seconds, "process": process, "pid": pid}
        return fault._asdict() | hit

    return [*(describe(*hit) for hit in run.hits), *map(describe, run.pending)]
