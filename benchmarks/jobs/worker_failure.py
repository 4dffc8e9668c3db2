"""Cost of a worker failure: a worker is killed at half of the input and replaced.

Clean and killed runs alternate and are observed in the same way: the harness polls how much each
worker has read (`read_chars` of the process), and in a killed run it sends SIGKILL to the one that
has read most, once half of the input has been read. *Noticed* is the time from the signal until the
dead process has been reaped, as seen from outside, independent of the coordinator's own report.
"""

from __future__ import annotations

import math
import os
import signal
import statistics
import time
from pathlib import Path

import psutil
from harness.rounds import Competitor, Result, Rounds, run_rounds

from jobs.competitors import engine
from jobs.inputs import Corpus
from jobs.report import Table

WORKERS = 4
POLL_SECONDS = 0.002
REAPING_SECONDS_MAX = 5.0


class RunWatcher:
    """Observer of runs that kills one worker of each run once all have read `kill_at_bytes`."""

    def __init__(self, workers: int, kill_at_bytes: float) -> None:
        self.workers, self.kill_at_bytes = workers, kill_at_bytes
        self.runs = 0
        self.detection_seconds: list[float] = []
        """Seconds from SIGKILL until the process was reaped, for each kill."""
        self._found: list[psutil.Process] = []
        self._armed = False

    def begin(self) -> None:
        """Reset the state for a new run."""
        self.runs += 1
        self._found = []
        self._armed = True

    def poll(self, root: psutil.Process) -> None:
        """Poll the workers; called repeatedly during a run. `root` is the launcher."""
        if len(self._found) < self.workers:
            self._found = find_workers(root)
        read = {process: read_bytes(process) for process in self._found}
        if self._armed and sum(read.values()) >= self.kill_at_bytes:
            self._armed = False
            self.detection_seconds.append(kill(max(read, key=lambda process: read[process])))
        time.sleep(POLL_SECONDS)


def find_workers(root: psutil.Process) -> list[psutil.Process]:
    """Return the processes of this tree whose title is that of a worker."""
    found = []
    for process in root.children(recursive=True):
        try:
            if "engine: worker" in " ".join(process.cmdline()):
                found.append(process)
        except psutil.Error:
            continue  # the process ended meanwhile
    return found


def read_bytes(process: psutil.Process) -> int:
    try:
        return int(process.io_counters().read_chars)
    except psutil.Error:
        return 0


def kill(process: psutil.Process) -> float:
    """Send SIGKILL and wait until the parent has reaped the process. Returns the seconds in
    between."""
    begin = time.monotonic()
    os.kill(process.pid, signal.SIGKILL)
    while time.monotonic() - begin < REAPING_SECONDS_MAX:
        try:
            os.kill(process.pid, 0)  # succeeds while the process is a zombie
        except ProcessLookupError:
            break
        time.sleep(POLL_SECONDS / 10)
    return time.monotonic() - begin


class WorkerFailure:
    """Clean and killed runs over one corpus."""

    def __init__(self, corpus: Corpus, work: Path, rounds: Rounds) -> None:
        self.corpus, self.work, self.rounds = corpus, work, rounds
        self.clean = RunWatcher(WORKERS, math.inf)
        self.killed = RunWatcher(WORKERS, corpus.bytes // 2)
        self.rows: list[Result] = []

    def execute(self) -> None:
        competitors = [
            self.make_competitor("clean", self.clean),
            self.make_competitor("one killed", self.killed),
        ]
        inputs = self.corpus.inputs.paths
        self.rows = run_rounds(competitors, inputs, self.corpus.bytes, self.work, self.rounds)

    def make_competitor(self, what: str, watcher: RunWatcher) -> Competitor:
        ours = engine(WORKERS, self.corpus.inputs, "--on", "local")

        def command(folder: Path) -> list[str]:
            watcher.begin()
            return ours.command(folder)

        return ours._replace(name=f"{ours.name}, {what}", command=command, watch=watcher.poll)

    def table(self) -> Table:
        noticed = self.killed.detection_seconds
        about = f"{self.corpus.about}; {len(noticed)} of {self.killed.runs} runs lost a worker"
        figures = {}
        if noticed:
            milliseconds = [1000 * seconds for seconds in noticed]
            median = figures["noticed"] = statistics.median(milliseconds)
            limits = f"{min(milliseconds):.1f}..{max(milliseconds):.1f}"
            about += f", noticed within {median:.1f} ms ({limits})"
        kind = f"killed {self.corpus.kind}"
        title = f"a worker killed, {self.corpus.name}"
        return Table(kind, title, about + ".", tuple(self.rows), figures)
