"""Jobs that misbehave on demand: wait, hang, crash hard, raise. Their records are lines."""

import ctypes
import faulthandler
import fcntl
import os
import signal
from contextlib import suppress
from functools import cache
from pathlib import Path

from engine.mapreduce import Job


@cache
def pass_gate(document):
    """If the file `$GATE` exists, leave a trace beside it, and wait for its lock in one book."""
    with suppress(FileNotFoundError), open(os.environ["GATE"]) as gate:
        Path(f"{gate.name} {document} {os.getpid()}").touch()
        if document == "pg-grimm.txt":
            fcntl.flock(gate, fcntl.LOCK_SH)


class Gated(Job):
    """Counts words, and cannot end while the gate is closed."""

    split_bytes = 64 << 10

    def map(self, document, record):
        pass_gate(document)
        for word in record.split():
            yield word, 1

    def reduce(self, key, values):
        yield key, sum(values)


class Poison(Job):
    """`what` happens at every line that holds `marker`: raise, segfault, hang, or kill."""

    split_bytes = 64 << 10
    options = {"marker": "poison", "what": "raise"}

    def map(self, document, record):
        if self.settings["marker"] in record:
            self.suffer()
        for word in record.split():
            yield word, 1

    def suffer(self):
        what = self.settings["what"]
        if what == "raise":
            raise ValueError("this line is poison")
        if what == "segfault":
            faulthandler.disable()
            ctypes.string_at(0)
        if what == "hang":
            signal.pause()
        os._exit(3)

    def reduce(self, key, values):
        yield key, sum(values)


class Order(Job):
    """Values in the order of the input, whoever read which split."""

    split_bytes = 64 << 10

    def map(self, document, record):
        if record:
            yield record.split()[0], record

    def reduce(self, key, values):
        yield key, "|".join(values)
