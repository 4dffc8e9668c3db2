"""Runs `engine` with a coordinator that the fault tests can observe, and that injects faults.

The settings are those of `faulty`, and `FAULT_ARGUMENT`. In `FAULT_FOLDER` it leaves `journal` (a
hard link, which outlives the job), `deleted` (paths of rejected files), `result` and, once the
outputs are complete, `publishing`; it then waits at `publish-gate`.
"""

import fcntl
import json
import os
import random
import signal
import sys
import threading
from contextlib import suppress
from pathlib import Path

import psutil

from engine.mapreduce import messages, runners
from engine.mapreduce.environments import coordinator, job_environment
from engine.mapreduce.scheduling import dispatcher
from engine.sansio import Received
from engine.storage import journal
from engine_cmd.main import main

FOLDER = Path(os.environ["FAULT_FOLDER"])
FAULT, PHASE = os.environ["FAULT"], os.environ["FAULT_PHASE"]
ARGUMENT = os.environ["FAULT_ARGUMENT"]
REPORTS = {"map": messages.Scanned, "shuffle": messages.Committed, "reduce": messages.Reduced}
ACCEPTED = messages.RunAccepted | messages.OutputAccepted


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def flip_bits(path):
    data = bytearray(Path(path).read_bytes())
    data[::32] = bytes(byte ^ 4 for byte in data[::32])
    Path(path).write_bytes(data)


class Observed(coordinator.CoordinatorEnvironment):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        (FOLDER / "journal").unlink(missing_ok=True)
        os.link(self.output.journal_path, FOLDER / "journal")
        self.records = list(self.plan.recovered.records)
        self.struck = False

    def write(self, writes):
        for write in writes:
            self.before_record(write.record)
            self.records.append(write.record)
        return super().write(writes)

    def before_record(self, record):
        pass

    def start(self, job):
        super().start(job)
        if isinstance(job.work, messages.DeleteFiles):
            with open(FOLDER / "deleted", "a") as file:
                file.writelines(f"{path}\n" for path in job.work.paths)

    def _publish(self, job, work):
        (FOLDER / "publishing").touch()
        with open(FOLDER / "publish-gate") as gate:
            fcntl.flock(gate, fcntl.LOCK_SH)
        super()._publish(job, work)


class Damaging(Observed):
    """Damages the first run (map), runs that reducers have read (shuffle), or the first part."""

    def before_record(self, record):
        trigger = messages.RunAccepted if PHASE == "map" else messages.OutputAccepted
        if isinstance(record, trigger) and not self.struck:
            self.struck = True
            runs = [one.path for one in self.records if isinstance(one, messages.RunAccepted)]
            path = runs[0] if PHASE == "shuffle" else record.path
            if FAULT == "flip":
                flip_bits(path)
            else:
                os.unlink(path)


class Duplicating(Observed):
    """Receives each report of a kind three times: twice at once, and in the next iteration."""

    late = ()

    def poll(self, frames, size):
        events = super().poll(frames, size)
        reports = [e for e in events if type(e) is Received and type(e.message) is REPORTS[PHASE]]
        late, self.late = self.late, reports
        return [*late, *events, *reports]


class OnFullDisk(Observed):
    """Has no space for the first record about a run."""

    def before_record(self, record):
        if PHASE == "map":
            journal.write_at = lambda *_: Path("/dev/full").write_bytes(b"record")


class Dying(Observed):
    """Is killed after a transition: "records N" (when the journal has so many about files, even
    within a group), "Publishing", "Published", or "publish STEP N" (the Nth time of that step)."""

    steps = ()

    def write(self, writes):
        for count, write in enumerate(writes, 1):
            records = [*self.records, *(one.record for one in writes[:count])]
            position = 2 * sum(isinstance(record, ACCEPTED) for record in records)
            position += isinstance(write.record, messages.JobCounted)
            if ARGUMENT in (f"records {position}", type(write.record).__name__):
                super().write(writes[:count])
                die()
        return super().write(writes)

    def crash_point(self, name):
        if name.startswith("publish"):
            self.steps += (name,)
            if f"{name} {self.steps.count(name)}" == ARGUMENT:
                die()


class Random(Observed):
    """Kills and pauses workers, damages files and dies at random, a few times."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.rng, self.processes, self.faults_left = random.Random(ARGUMENT), {}, 4

    def poll(self, frames, size):
        events = super().poll(frames, size)
        for event in events:
            if type(event) is Received and type(event.message) is messages.Join:
                self.processes[event.link.node] = psutil.Process(event.message.pid)
            elif type(event) is Received and self.faults_left and self.rng.random() < 0.25:
                self.faults_left -= 1
                self.inject(event.message)
        return events

    def inject(self, message):
        fault = self.rng.choice(["kill", "kill", "pause", "pause", "flip", "remove", "die"])
        node = self.rng.choice(sorted(self.processes))
        if fault == "kill":
            self.send_signal(node, signal.SIGKILL)
        elif fault == "pause":
            self.send_signal(node, signal.SIGSTOP)
            timer = threading.Timer(self.rng.random() / 4, self.send_signal, (node, signal.SIGCONT))
            timer.daemon = True
            timer.start()
        elif fault == "die":
            die()
        elif hasattr(message, "path"):
            with suppress(FileNotFoundError):
                (flip_bits if fault == "flip" else os.unlink)(message.path)

    def send_signal(self, node, number):
        with suppress(psutil.NoSuchProcess):
            self.processes[node].send_signal(number)


def run_and_keep_result(scheduler, environment, run_to_end=job_environment.run_to_end):
    result = run_to_end(scheduler, environment)
    (FOLDER / "result").write_text(json.dumps(dict(result.counters)))
    return result


ENVIRONMENTS = {
    "flip": Damaging,
    "remove": Damaging,
    "duplicate": Duplicating,
    "fill_disk": OnFullDisk,
    "die": Dying,
    "random": Random,
}
coordinator.CoordinatorEnvironment = ENVIRONMENTS.get(FAULT, Observed)
job_environment.run_to_end = run_and_keep_result
# Without a lease, a job with a straggler ends only because of copies.
runners.LEASE_SECONDS = float(os.environ.get("FAULT_LEASE", "3600"))
if os.environ.get("FAULT_NO_COPIES"):  # on an overloaded computer, one could pass the gate
    dispatcher.COPIES_MAX = 0
sys.exit(main(sys.argv[1:]))
