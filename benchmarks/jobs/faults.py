"""Cost of faults in a job with eight workers on two cores, for a Python job and for word count.

Runs with and without faults alternate, and all are observed in the same way:

* two killed: the two workers with the most CPU time get SIGKILL at half of the clean time;
* one stopped: from its start, one worker is stopped for 90 of every 100 ms, with and without copies
  of its tasks;
* coordinator killed: SIGKILL when its journal has a third of the splits, then `--resume`. Tasks
  *done again* are the attempts of the second coordinator beyond the tasks that the journal lacked.

The outputs of every run are compared with those of a run without faults.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
from harness.rounds import Competitor, Rounds, run_rounds
from harness.system_info import environment
from harness.workload import (
    HERE,
    Workload,
    engine_command,
    make_parser,
    print_machine,
    run_and_report,
    warm_bytecode,
)

from engine.errors import EngineError
from engine.mapreduce.scheduling.job_state import JobState
from engine.storage.journal import Journal
from engine.waiting import wait_until
from jobs.inputs import Corpus, generated, parse_size
from jobs.worker_failure import find_workers

WORKERS, CORES = 8, 2
POLL_SECONDS = 0.01
STOPPED_SECONDS, RUNNING_SECONDS = 0.09, 0.01
CLEAN, KILLED, STOPPED, NO_COPIES = "clean", "two killed", "one stopped", "one stopped, no copies"
TARGETS = {KILLED: 1.25, STOPPED: 1.15}
WITHOUT_COPIES = (
    "import sys, engine.mapreduce.scheduling.dispatcher as dispatcher, engine_cmd.main as command\n"
    "dispatcher.COPIES_MAX = 0\n"
    "sys.exit(command.main(sys.argv[1:]))"
)


class FaultInjector:
    """Observer of runs that injects one kind of fault, and counts the runs in which it did."""

    def __init__(self, fault: str, kill_after: float) -> None:
        self.fault, self.kill_after = fault, kill_after
        self.runs = self.struck_runs = 0
        self._workers: list[psutil.Process] = []
        self._started_at, self._struck = 0.0, False

    def begin(self) -> None:
        """Reset the state for a new run."""
        self.runs += 1
        self._workers, self._started_at, self._struck = [], time.monotonic(), False

    def poll(self, root: psutil.Process) -> None:
        """Called repeatedly during a run. `root` is the launcher."""
        with suppress(psutil.NoSuchProcess):
            if len(self._workers) < WORKERS:
                self._workers = find_workers(root)
            elif self.fault in (STOPPED, NO_COPIES):
                self._workers[0].suspend()
                self._count_strike()
                time.sleep(STOPPED_SECONDS)
                self._workers[0].resume()
                time.sleep(RUNNING_SECONDS)
                return
            elif self.fault == KILLED and not self._struck and self._is_time_to_kill():
                for worker in sorted(self._workers, key=lambda one: one.cpu_times().user)[-2:]:
                    worker.kill()
                self._count_strike()
        time.sleep(POLL_SECONDS)

    def _is_time_to_kill(self) -> bool:
        return time.monotonic() - self._started_at >= self.kill_after

    def _count_strike(self) -> None:
        self.struck_runs += not self._struck
        self._struck = True


class JobUnderFaults:
    """Runs a job on a corpus with each fault, and measures it."""

    def __init__(self, app: str, corpus: Corpus, work: Path) -> None:
        self.corpus, self.work = corpus, work
        paths = map(str, corpus.inputs.paths)
        self._words = ["mr", "run", app, *paths, "--workers", str(WORKERS), "--json", "--out"]
        out = work / "reference"
        reference = self._run(out)
        self.seconds: float = reference["seconds"]
        self._splits: int = reference["notes"]["splits"]
        self._expected = output_files(out)
        shutil.rmtree(out)

    def _run(self, out: Path, *flags: str) -> Any:
        command = [*engine_command(), *self._words, str(out), *flags]
        done = subprocess.run(command, check=True, stdout=subprocess.PIPE, env=environment())
        return json.loads(done.stdout)

    def _compare(self, folder: Path) -> str:
        return "equal" if output_files(folder / "answer") == self._expected else "other outputs"

    def measure_faults(self, rounds: Rounds) -> dict[str, Any]:
        """Return the median time of each kind of run, and its ratio to that of clean runs."""
        faults = (CLEAN, KILLED, STOPPED, NO_COPIES)
        injectors = [FaultInjector(fault, self.seconds / 2) for fault in faults]
        competitors = [self._make_competitor(injector) for injector in injectors]
        paths, size = self.corpus.inputs.paths, self.corpus.bytes
        results = run_rounds(competitors, paths, size, self.work, rounds)
        return {
            result.name: {
                "seconds": result.wall,
                "ratio": result.wall / results[0].wall,
                "cpu": result.cpu,
                "runs": injector.runs,
                "struck": injector.struck_runs,
                "answer": result.answer,
            }
            for result, injector in zip(results, injectors, strict=True)
        }

    def _make_competitor(self, injector: FaultInjector) -> Competitor:
        without_copies = injector.fault == NO_COPIES
        program = [sys.executable, "-c", WITHOUT_COPIES] if without_copies else engine_command()

        def command(folder: Path) -> list[str]:
            injector.begin()
            return [*program, *self._words, str(folder / "answer")]

        name = injector.fault
        return Competitor(name, "engine", WORKERS, command, self._compare, watch=injector.poll)

    def kill_coordinator(self) -> dict[str, Any]:
        """Kill and resume the job; return how many tasks were finished, and done again."""
        folder = self.work / "resumed"
        out = folder / "answer"
        command = [*engine_command(), *self._words, str(out)]

        def is_due() -> bool:
            state = read_job_state(out, folder / "journal", self._splits)
            return state is not None and 3 * state.tasks_done >= len(state.run_of)

        quiet = subprocess.DEVNULL  # the workers report that their coordinator has exited
        with subprocess.Popen(command, stdout=quiet, stderr=quiet, env=environment()) as process:
            assert wait_until(lambda: process.poll() is not None or is_due(), 60, poll=0.01)
            process.kill()
        state = read_job_state(out, folder / "journal", self._splits)
        if state is None:
            raise SystemExit("The job ended before it could be killed: choose a larger input.")
        finished = state.tasks_done + len(state.outputs)
        tasks = len(state.run_of) + state.partitions
        attempts = self._run(out, "--resume")["attempts"]
        again = attempts["committed"] + attempts["failed"] + attempts["lost"] - (tasks - finished)
        answer = self._compare(folder)
        shutil.rmtree(folder)
        return {"tasks": tasks, "finished": finished, "done_again": again, "answer": answer}


def output_files(out: Path) -> Any:
    """Return names, sizes and checksums of the outputs."""
    return json.loads((out / "manifest.json").read_text())["files"]


def read_job_state(out: Path, copy: Path, splits: int) -> JobState | None:
    """Return the state in a job's journal, or None. A copy is read, since opening may repair it."""
    try:
        journal, records = Journal.open(str(shutil.copy(out / ".job" / "journal", copy)))
    except (OSError, EngineError):
        return None
    journal.close()
    if not records:
        return None
    state = JobState(splits, records[0].partitions)
    for record in records[1:]:
        state.apply(record)
    return state


class JobFaults(Workload):
    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        self.corpora: dict[str, Corpus] = {}
        self.results: dict[str, Any] = {}

    def prepare(self) -> None:
        if hasattr(os, "sched_setaffinity"):
            os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])
        warm_bytecode()

    def generate(self) -> None:
        folder, options = self.options.folder / "corpora", self.options
        sizes = {str(HERE / "jobs/word_pairs.py"): options.python_size, "wordcount": options.size}
        self.corpora = {app: generated(folder, "natural", size) for app, size in sizes.items()}

    def execute(self) -> None:
        for app, corpus in self.corpora.items():
            job, name = JobUnderFaults(app, corpus, self.work), f"{Path(app).name}, {corpus.name}"
            runs, resumed = job.measure_faults(Rounds(self.options.rounds)), job.kill_coordinator()
            self.results[name] = {"runs": runs, "resumed": resumed}
            for fault, row in {**runs, "coordinator killed": resumed}.items():
                if row["answer"] != "equal":
                    self.wrong.append(f"{name}, {fault}: {row['answer']}.")

    def report(self) -> dict[str, Any]:
        return {"jobs": self.results}


def show(report: dict[str, Any], machine: dict[str, Any]) -> None:
    print_machine(machine)
    for name, job in report["jobs"].items():
        print(f"\n{name}, {WORKERS} workers on {CORES} cores\n")
        print("| run | seconds | CPU seconds | × clean | target | runs with the fault |")
        print("|---|--:|--:|--:|---|--:|")
        for fault, row in job["runs"].items():
            limit = TARGETS.get(fault)
            target = f"≤ {limit}: {'met' if row['ratio'] <= limit else 'missed'}" if limit else ""
            figures = f"{row['seconds']:.2f} | {row['cpu']:.2f} | {row['ratio']:.2f}"
            print(f"| {fault} | {figures} | {target} | {row['struck']} of {row['runs']} |")
        resumed = job["resumed"]
        print(
            f"\nCoordinator killed with {resumed['finished']} of {resumed['tasks']} tasks "
            f"finished, and resumed: {resumed['done_again']} done again (target: 0)."
        )


def main() -> int:
    parser = make_parser(__doc__, rounds=3)
    parser.add_argument("--size", type=parse_size, default="1G", help="input of word count")
    parser.add_argument("--python-size", type=parse_size, default="12M", help="of the Python job")
    parser.add_argument("--quick", action="store_true", help="small inputs, one run of each kind")
    options = parser.parse_args()
    if options.quick:
        options.size, options.python_size, options.rounds = 100_000_000, 2_000_000, 0
    return run_and_report("faults", JobFaults, options, show)
