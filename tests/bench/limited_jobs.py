"""Jobs for `engine bench mr`, each of which spends nearly all its time in one part."""

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import ClassVar

from engine.mapreduce import Job, JoinJob, Mean, Pipeline, hook


def burn(seconds):
    """Use this much CPU time, so that a busy machine slows all parts alike."""
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass


class Lines(Job):
    """Counts equal lines."""

    options: ClassVar = {"seconds": 0.0}

    def map(self, document, line):
        yield line, 1

    def reduce(self, key, values):
        yield key, len(values)


class Ballast(Lines):
    def __init__(self, **settings):
        super().__init__(**settings)
        self.ballast = b"x" * 50_000_000


class SlowStart(Lines):
    def __init__(self, **settings):
        super().__init__(**settings)
        burn(self.settings["seconds"])


class SlowMap(Lines):
    def map(self, document, line):
        yield self.cheap(line), 1
        burn(self.settings["seconds"])

    def cheap(self, line):
        return line


class SlowOperator(Lines):
    """Its time is in one instruction before a `yield`, and after a first batch of pairs."""

    def map(self, document, line):
        for _ in range(300):
            yield line, 1
        yield line, -1.5 in range(4_000_000)


class LargeValues(Lines):
    def map(self, document, line):
        large = [[{"n": (1, "text")}]] * 130_000
        yield line, large


class SlowReduce(Lines):
    def reduce(self, key, values):
        burn(self.settings["seconds"])
        yield key, len(values)


class Blocked(Lines):
    """Waits uninterruptibly, as for a slow disk: `posix_spawn` does, until the FIFO is opened."""

    options: ClassVar = {"seconds": 0.0, "fifo": ""}

    def map(self, document, line):
        fifo = self.settings["fifo"]
        if not (opener := os.fork()):
            burn(self.settings["seconds"])
            os.open(fifo, os.O_WRONLY)
            os._exit(0)
        opening = [(os.POSIX_SPAWN_OPEN, 0, fifo, os.O_RDONLY, 0)]
        os.waitpid(os.posix_spawnp("true", ["true"], os.environ, file_actions=opening), 0)
        os.waitpid(opener, 0)
        yield line, 1


class Meeting(Lines):
    """Maps only once two workers of its run are in `map`."""

    options: ClassVar = {"folder": ""}

    def map(self, document, line):
        folder, run = Path(self.settings["folder"]), os.getppid()
        (folder / f"{run}-{os.getpid()}").touch()
        while len(list(folder.glob(f"{run}-*"))) < 2:
            time.sleep(0.01)
        yield line, 1


class Ignoring(Lines):
    """Its time is in parsing records, of which it uses nothing."""

    records = "jsonl"

    def map(self, document, record):
        return ()


class Summing(Lines):
    """Its methods call each other."""

    def combine(self, key, values):
        yield next(self.reduce(key, values=values))

    def reduce(self, key, values):
        yield key, sum(values)


class Averaging(Lines):
    reduce = Mean()

    def map(self, document, line):
        yield "length", len(line)


class Delegating(Lines):
    """Its `setup` waits for another job."""

    @hook
    def setup(self):
        job = ["jobs.py:SlowMap", "lines.txt", f"--set=seconds={self.settings['seconds']}"]
        command = [sys.executable, "-m", "engine_cmd.main", "mr", "run", "--on=inline", "--top=1"]
        subprocess.run([*command, *job], check=True)


class Joining(JoinJob):
    left_input = "more.txt"

    def map_left(self, line):
        yield line, 1

    map_right = map_left

    def join(self, line, left, right):
        yield line, left + right


class SlowStep(SlowReduce):
    records = "pairs"

    def map(self, key, value):
        yield key, value


class SlowSecondStep(Pipeline):
    steps = (Summing, SlowStep)


class PidInOutput(Lines):
    def map(self, document, line):
        yield os.getpid(), 1


class PidInCounter(Lines):
    def map(self, document, line):
        self.increment("pids", os.getpid())
        yield line, 1


class Failing(Lines):
    def map(self, document, line):
        yield line, 1 // 0


class Endless(Lines):
    options: ClassVar = {"started": ""}

    def map(self, document, line):
        Path(self.settings["started"]).touch()
        time.sleep(600)
        yield line, 1
