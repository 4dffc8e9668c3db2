"""Benchmark of how much faults slow down a job on two cores, for a Python job and for word count.

Runs with and without faults alternate, and all are observed in the same way. The faults are:

* One or two killed: the workers with the most CPU time get SIGKILL after half the time of the
  latest run without faults. A kill counts as *noticed* when the dead process has been reaped.
* One stopped: from its start, one worker is stopped for 90 of every 100 ms. This is run with and
  without backup copies of its tasks.
* Coordinator killed: it gets SIGKILL when its journal has a third of the splits, and the job
  continues with `--resume`. Tasks *done again* are the attempts of the second coordinator beyond
  those needed for the tasks that the journal lacked.

The outputs of every run are compared with those of a run without faults. If a run has ended before
its fault, the report does not compare that fault's time with its target.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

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
from engine.runtime.system import CAN_PIN
from engine.storage.journal import Journal
from engine.waiting import wait_until
from jobs.inputs import Corpus, generated, parse_size

CORES = 2
POLL_SECONDS, REAPING_POLL_SECONDS = 0.01, 0.001
STOPPED_SECONDS, RUNNING_SECONDS = 0.09, 0.01
NOTICED_MS_MAX = 20
WITHOUT_COPIES = (
    "import sys, engine.mapreduce.scheduling.dispatcher as dispatcher, engine_cmd.main as command\n"
    "dispatcher.COPIES_MAX = 0\n"
    "sys.exit(command.main(sys.argv[1:]))"
)


class Fault(NamedTuple):
    name: str
    ratio_max: float | None = None
    """Target for the time, relative to that of a clean run."""
    kills: int = 0
    stops: bool = False
    copies: bool = True


class Scenario(NamedTuple):
    app: str
    corpus_kind: str
    workers: int
    faults: tuple[Fault, ...]


FAULTS = (
    Fault("two killed", 1.25, kills=2),
    Fault("one stopped", 1.15, stops=True),
    Fault("one stopped, no copies", stops=True, copies=False),
)
SCENARIOS = (
    Scenario(str(HERE / "jobs/word_pairs.py"), "natural", 8, FAULTS),
    Scenario("wordcount", "natural", 8, FAULTS),
    Scenario("wordcount", "natural", 4, (Fault("one killed", 1.1, kills=1),)),
    Scenario("wordcount", "cardinal", 4, (Fault("one killed", 1.4, kills=1),)),
)


class FaultInjector:
    """Observer of runs that injects one kind of fault, and records the runs in which it did."""

    def __init__(self, fault: Fault, workers: int) -> None:
        self.fault, self.worker_count = fault, workers
        self.runs = 0
        self.seconds = 0.0
        """Duration of the latest run."""
        self.struck_runs: set[int] = set()
        self.noticed_ms: list[float] = []
        self._workers: list[psutil.Process] = []
        self._begin = self._kill_at = 0.0

    def begin(self, kill_after: float) -> None:
        """Reset the state for a new run, in which kills are due after `kill_after` seconds."""
        self.runs += 1
        self._begin = time.monotonic()
        self._workers, self._kill_at = [], self._begin + kill_after

    def poll(self, launcher: psutil.Process) -> float:
        """Inject the fault if it is due, and return the seconds until the next call."""
        self.seconds = time.monotonic() - self._begin
        with suppress(psutil.NoSuchProcess):
            if len(self._workers) < self.worker_count:
                self._workers = list(filter(is_worker, launcher.children(recursive=True)))
            elif self.fault.stops:
                self._workers[0].suspend()
                self.struck_runs.add(self.runs)
                time.sleep(STOPPED_SECONDS)
                self._workers[0].resume()
                return RUNNING_SECONDS
            elif self.fault.kills and time.monotonic() >= self._kill_at:
                self._kill_at = math.inf
                self._kill_busiest()
        return POLL_SECONDS

    def _kill_busiest(self) -> None:
        victims = sorted(self._workers, key=lambda one: -one.cpu_times().user)[: self.fault.kills]
        begin = time.monotonic()
        for victim in victims:
            victim.kill()
        self.struck_runs.add(self.runs)
        # A zombie counts as running.
        wait_until(
            lambda: not any(one.is_running() for one in victims), 5, poll=REAPING_POLL_SECONDS
        )
        self.noticed_ms.append(1000 * (time.monotonic() - begin))


def is_worker(process: psutil.Process) -> bool:
    with suppress(psutil.Error):  # it has ended meanwhile
        return "engine: worker" in " ".join(process.cmdline())
    return False


class JobUnderFaults:
    """Runs a job on a corpus with each fault, and measures it."""

    def __init__(self, scenario: Scenario, corpus: Corpus, work: Path) -> None:
        self.scenario, self.corpus, self.work = scenario, corpus, work
        self._words = ["mr", "run", scenario.app, *map(str, corpus.inputs.paths)]
        self._words += [f"--workers={scenario.workers}", "--json", "--out"]
        out = work / "reference"
        self._splits: int = self._run(out)["notes"]["splits"]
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
        faults, workers = (Fault("clean"), *self.scenario.faults), self.scenario.workers
        injectors = [FaultInjector(fault, workers) for fault in faults]
        competitors = [self._make_competitor(injector, injectors[0]) for injector in injectors]
        paths, size = self.corpus.inputs.paths, self.corpus.bytes
        results = run_rounds(competitors, paths, size, self.work, rounds)
        return {
            result.name: {
                "seconds": result.wall,
                "ratio": result.wall / results[0].wall,
                "ratio_max": injector.fault.ratio_max,
                "cpu": result.cpu,
                "runs": injector.runs,
                "struck": len(injector.struck_runs),
                "noticed_ms": injector.noticed_ms,
                "answer": result.answer,
            }
            for result, injector in zip(results, injectors, strict=True)
        }

    def _make_competitor(self, injector: FaultInjector, clean: FaultInjector) -> Competitor:
        fault, workers = injector.fault, injector.worker_count
        program = engine_command() if fault.copies else [sys.executable, "-c", WITHOUT_COPIES]

        def command(folder: Path) -> list[str]:
            injector.begin(kill_after=clean.seconds / 2)
            return [*program, *self._words, str(folder / "answer")]

        return Competitor(
            fault.name, "engine", workers, command, self._compare, watch=injector.poll
        )

    def kill_coordinator(self) -> dict[str, Any]:
        """Kill the coordinator partway through the job, and resume the job. Return how many tasks
        were finished at the kill, and how many were needlessly done again."""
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
    """Return the job's state as its journal records it, or None if there is none yet. It reads a
    copy of the journal, because opening a journal may truncate it."""
    try:
        journal, records = Journal.open(str(shutil.copy(out / ".job" / "journal", copy)))
    except OSError, EngineError:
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
        self.corpora: dict[Scenario, Corpus] = {}
        self.results: dict[str, Any] = {}

    def prepare(self) -> None:
        if CAN_PIN:
            os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:CORES])
        warm_bytecode()

    def generate(self) -> None:
        folder, options = self.options.folder / "corpora", self.options
        for scenario in SCENARIOS:
            size = options.size if scenario.app == "wordcount" else options.python_size
            self.corpora[scenario] = generated(folder, scenario.corpus_kind, size)

    def execute(self) -> None:
        for scenario, corpus in self.corpora.items():
            job = JobUnderFaults(scenario, corpus, self.work)
            name = f"{Path(scenario.app).name}, {corpus.name}, {scenario.workers} workers"
            runs, resumed = job.measure_faults(Rounds(self.options.rounds)), job.kill_coordinator()
            self.results[name] = {"runs": runs, "resumed": resumed}
            for fault, row in {**runs, "coordinator killed": resumed}.items():
                if row["answer"] != "equal":
                    self.wrong.append(f"{name}, {fault}: {row['answer']}.")

    def report(self) -> dict[str, Any]:
        return {"jobs": self.results}


def with_target(value: float, limit: float | None) -> str:
    target = f" (≤ {limit}: {'met' if value <= limit else 'missed'})" if limit else ""
    return f"{value:.2f}{target}"


def show(report: dict[str, Any], machine: dict[str, Any]) -> None:
    print_machine(machine)
    for name, job in report["jobs"].items():
        print(f"\n{name} on {CORES} cores\n")
        print("| run | seconds | CPU seconds | × clean | noticed, ms | runs with the fault |")
        print("|---|--:|--:|--:|--:|--:|")
        for fault, row in job["runs"].items():
            target = row["ratio_max"] if row["struck"] == row["runs"] else None
            ratio, delays = with_target(row["ratio"], target), row["noticed_ms"]
            noticed = with_target(median(delays), NOTICED_MS_MAX) if delays else ""
            figures = f"{row['seconds']:.2f} | {row['cpu']:.2f} | {ratio} | {noticed}"
            print(f"| {fault} | {figures} | {row['struck']} of {row['runs']} |")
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
