"""Jobs with hooks, and jobs that end their workers. They write into the working directory."""

import faulthandler
import os
import signal
from typing import ClassVar

from engine.mapreduce import Job, Sum, hook


def is_first(name):
    try:
        os.mkdir(name)
    except FileExistsError:
        return False
    return True


def crash():
    faulthandler.disable()
    os.kill(os.getpid(), signal.SIGSEGV)


def debug():
    try:
        breakpoint()
    except Exception:
        return


FAULTS = {
    "raise": lambda: 1 / 0,
    "crash": crash,
    "kill": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "kill-once": lambda: is_first("killed") and FAULTS["kill"](),
    "breakpoint": debug,
    "pdb": lambda: __import__("pdb").set_trace(),
}


class Splits(Job):
    """The first line and the number of lines of each split. `fault` happens `at` a hook or line."""

    options: ClassVar = {"at": "", "fault": "raise", "log": False}
    reduce = Sum()

    def reach(self, point):
        if self.settings["log"] and not point.isdigit():
            with open(f"calls-{os.getpid()}", "a") as file:
                print(point, file=file)
        if point == self.settings["at"]:
            FAULTS[self.settings["fault"]]()

    @hook
    def setup(self):
        self.lines = []
        self.increment("workers")
        self.reach("setup")

    @hook
    def start_split(self):
        self.name = self.input_name
        self.reach("start_split")

    def map(self, document, line):
        self.reach(line)
        self.lines.append(line)
        return ()

    @hook
    def end_split(self):
        self.increment("splits")
        yield (self.name, *self.lines[:1]), len(self.lines)
        self.reach("end_split")
        self.lines = []

    @hook
    def teardown(self):
        self.reach("teardown")


class NoReduce(Splits):
    reduce = None


class NeverResets(Splits):
    def end_split(self):
        yield "lines", len(self.lines)


class Rows(Job):
    records, reduce = "csv", Sum()

    def map_batch(self, document, batch):
        if "2" in batch["n"].to_pylist():
            crash()
        yield batch["n"], 1


class Keys(Job):
    def map(self, document, line):
        yield line, 1

    def reduce(self, key, values):
        if key == "2":
            FAULTS["kill"]()
        yield key, 1
