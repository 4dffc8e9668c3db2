"""An index of words and their lines, with a fault at a chosen point of the map, shuffle or reduce.

The fault is set by the environment, so that the job and its manifest are the same without it:
`FAULT_FOLDER` has the gate and the logs, `FAULT_PHASE` is the point, `FAULT` what happens there.
"""

import ctypes
import faulthandler
import fcntl
import os
import resource
import signal
from pathlib import Path

from engine.mapreduce import Job
from engine.mapreduce.execution import executor
from engine.mapreduce.job_reads import ReadRecorder

ReadRecorder.add = lambda *_: None  # a resume would notice that the fault is gone

MARKED_WORD = "marked"
FOLDER = Path(os.environ["FAULT_FOLDER"])
FAULT, PHASE = os.environ["FAULT"], os.environ["FAULT_PHASE"]
if os.environ.get("FAULT_SMALL_RUNS"):  # one run per split
    executor.COMMIT_COST_FACTOR = 0


class Faulty(Job):
    def map(self, document, record):
        log(f"map {document}")
        self.increment("lines")
        for word in record.split():
            yield word, f"{document}:{record[:3]}"
        if MARKED_WORD in record:
            reach("map")

    def partition(self, key, partitions):
        if key == MARKED_WORD.encode():
            reach("shuffle")
        return sum(key) % partitions

    def reduce(self, key, values):
        log(f"reduce {key}")
        self.increment("words")
        yield key, ",".join(values)
        if key == MARKED_WORD:
            reach("reduce")


class Unstable(Faulty):
    def line(self, key, value):
        return f"{key} {os.getpid()}"


def log(text):
    with open(FOLDER / f"calls-{os.environ['FAULT_RUN']}", "a") as file:
        file.write(text + "\n")


def reach(phase):
    if phase == PHASE and FAULT in globals():
        globals()[FAULT]()


def is_first():
    """Return whether no worker has reached the point before; the first one leaves its pid."""
    try:
        os.symlink(str(os.getpid()), FOLDER / "victim")
    except FileExistsError:
        return False
    return True


# --- faults of the first worker that reaches the point ---


def wait():
    """Wait until the test opens the gate, then report at once."""
    if is_first():
        with open(FOLDER / "worker-gate") as gate:
            fcntl.flock(gate, fcntl.LOCK_SH)
        executor.COMMIT_COST_FACTOR = 0


def spin():
    if is_first():
        loop()


def escape():
    """Raise an exception that no handler of the worker catches."""
    if is_first():
        raise GeneratorExit


def lose_core():
    """Spin at the lowest priority, on a core that a child process uses until the job's end."""
    if is_first():
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
        worker = os.getpid()
        if not os.fork():
            while os.getppid() == worker and not (FOLDER / "publishing").exists():
                pass
            os._exit(0)
        os.nice(19)
        loop()


# --- faults of every worker that reaches the point ---


def poison():
    raise ValueError("this is poison")


def hang():
    signal.pause()


def loop():
    while True:
        pass


def crash():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    faulthandler.disable()
    ctypes.string_at(0)


def allocate():
    bytearray(1 << 60)


def fill_disk():
    """Redirect the open run or part to a device on which every write fails with ENOSPC."""
    if PHASE == "map":
        return  # the coordinator fills the journal's disk; a run is open here only after a spill
    with open("/dev/full", "wb") as full:
        for link in list(Path("/proc/self/fd").iterdir()):
            name = link.resolve().name
            if name.startswith("part-" if PHASE == "reduce" else "run-"):
                os.dup2(full.fileno(), int(link.name))
