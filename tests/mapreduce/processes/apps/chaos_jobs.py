"""Jobs for `engine mr chaos`: correct ones that look suspicious, and ones with a planted fault."""

import datetime
import email.utils
import gzip
import logging
import math
import os
import queue
import random
import sqlite3
import tempfile
import time
import uuid
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import ClassVar

from engine.mapreduce import Job, JoinJob, Pipeline

# --- correct -------------------------------------------------------------------------------------


class Count(Job):
    def map(self, document, line):
        self.increment("lines")
        for word in line.split():
            yield word, 1

    def combine(self, word, counts):
        self.increment("calls of combine")
        yield word, sum(counts)

    def reduce(self, word, counts):
        self.increment("words")
        yield word, sum(counts)


@cache
def stem(word):
    return word[:3]


@dataclass
class Place:
    document: str
    day: datetime.datetime


class Suspicious(Job):
    """Has caches, a set, a clock, random numbers and a reused list, none of which shows."""

    def __init__(self, **settings):
        super().__init__(**settings)
        self.calls, self.value = 0, []

    def map(self, document, line):
        self.calls += 1
        print(datetime.datetime.now(), time.strftime("%X"), random.random(), self.calls)
        logging.getLogger("job").warning("%s at %s", line, email.utils.formatdate())
        with suppress(queue.Empty):
            queue.Queue().get(timeout=0.001)
        place = Place(document, datetime.datetime(2020, 1, 1 + len(line) % 28))
        for word in set(line.split()):
            self.value[:] = [random.Random(line).randrange(9), place]
            yield stem(word) + word, self.value

    def combine(self, word, values):
        assert all(type(value) is tuple for value in values)
        yield from ((word, list(value)) for value in values)

    def reduce(self, word, values):
        """Depends on the order of the values, which is that of the input."""
        yield word, " ".join(f"{number}{place.document}{place.day:%d}" for number, place in values)


class Mean(Job):
    def map(self, document, line):
        for word in line.split():
            yield word, (len(line), 1)

    def combine(self, word, parts):
        yield word, [sum(column) for column in zip(*parts, strict=True)]

    def reduce(self, word, parts):
        yield word, math.fsum(part[0] for part in parts) / sum(part[1] for part in parts)


class ByCount(Job):
    def map(self, word, count):
        yield count, word

    def reduce(self, count, words):
        self.increment("counts")
        yield count, " ".join(words)


class Histogram(Pipeline):
    steps = [Count, ByCount]
    total_order = True


class Shared(JoinJob):
    left_input = 1

    def map_left(self, line):
        yield line.split()[0], len(line)

    map_right = map_left


class Fragile(Count):
    """Needs --skip-bad: one record raises an exception, and another one ends its worker."""

    def map(self, document, line):
        yield from super().map(document, line)
        if line.startswith("that"):
            raise ValueError(line)
        if line.startswith("whether"):
            os.abort()


# --- planted faults ------------------------------------------------------------------------------


class Lines(Job):
    """Each line with the result of `value`."""

    def map(self, document, line):
        yield line, self.value(line)

    def reduce(self, line, values):
        yield line.replace("\n", " "), list(values)


class Clock(Lines):
    def value(self, line):
        return time.time()


class Year(Lines):
    def value(self, line):
        return datetime.datetime.now(datetime.UTC).year


class Today(Lines):
    def value(self, line):
        return datetime.date.today()


class MailDate(Lines):
    def value(self, line):
        return email.utils.formatdate()[:16]


class Compressed(Lines):
    def value(self, line):
        return gzip.compress(line.encode(), mtime=None).hex()


class Sample(Lines):
    def value(self, line):
        return random.random() < 0.2


class Unique(Lines):
    def value(self, line):
        return uuid.uuid4()


def run_folder():
    """Return the folder of the current run, whose log is the standard output."""
    return os.path.basename(os.path.dirname(os.readlink("/proc/self/fd/1")))


class RarelyDifferent(Lines):
    """Differs by chance in one experiment, whose condition is not the cause."""

    def value(self, line):
        return run_folder() == "seeds-1"


class SetOrder(Lines):
    def value(self, line):
        return next(iter({"left", "right"}))


lines_seen = 0


class GlobalCounter(Lines):
    def value(self, line):
        global lines_seen
        lines_seen += 1
        return lines_seen


class OwnCounter(Lines):
    number = 0

    def value(self, line):
        self.number += 1
        return self.number


class Heading(Lines):
    """Keeps the last heading, which a second call for the same line does not change."""

    heading = ""

    def value(self, line):
        if line.startswith("to be"):
            self.heading = line
        return self.heading


class FirstDocument(Lines):
    records = "files"

    def value(self, text):
        return vars(self).setdefault("first", self.input_name)


class NumberedFiles(OwnCounter):
    records = "files"


class OwnGenerator(Lines):
    generator = random.Random(42)

    def value(self, line):
        return self.generator.random()


class SeedsOnce(Lines):
    def __init__(self, **settings):
        super().__init__(**settings)
        random.seed(42)

    def value(self, line):
        return random.random()


class Buffered(Lines):
    """Its buffer is empty again after the last line."""

    buffer = []

    def value(self, line):
        self.buffer.append(line)
        if len(self.buffer) == 5:
            self.buffer.clear()
        return len(self.buffer)


class Frequent(Count):
    def combine(self, word, counts):
        if sum(counts) >= 3:
            yield word, sum(counts)

    reduce = combine


class MeanOfMeans(Job):
    def map(self, document, line):
        for word in line.split():
            yield "length", len(word)

    def reduce(self, key, values):
        yield key, sum(values) / len(values)

    combine = reduce


class FloatSum(MeanOfMeans):
    def map(self, document, line):
        for number, word in enumerate(line.split()):
            yield word[0] < "n", len(line) / (number + 7)

    def combine(self, key, values):
        total = 0.0
        for value in values:
            total += value
        yield key, total

    reduce = combine


class ReliesOnCombine(Count):
    def reduce(self, word, counts):
        yield word, counts[0]


class RandomReduce(Mean):
    def reduce(self, word, parts):
        yield word, random.choice(range(1000))


class SetInReduce(Job):
    def map(self, document, line):
        for word in set(line.split()):
            yield len(word), word

    def reduce(self, length, words):
        yield length, " ".join(set(words))


class Rank(Mean):
    rank = 0

    def reduce(self, word, parts):
        self.rank += 1
        yield word, self.rank


class CountsItsStart(Count):
    """Only a counter is wrong."""

    has_begun = False

    def map(self, document, line):
        self.increment("starts", not self.has_begun)
        self.has_begun = True
        yield from super().map(document, line)


class Stamp(ByCount):
    def map(self, word, count):
        yield count, f"{word}@{time.time()}"


class LateFault(Pipeline):
    steps = [Count, Stamp]


class Claims(Count):
    """Skips the lines that it has seen before, according to files outside the job."""

    options = {"folder": ""}

    def map(self, document, line):
        path = os.path.join(self.settings["folder"], f"{run_folder()} {line}")
        if not os.path.exists(path):
            os.mkdir(path)
            yield from super().map(document, line)


class RunningMaximum(Count):
    longest = 0

    def reduce(self, word, counts):
        self.longest = max(self.longest, len(word))
        yield word, self.longest


# --- elapsed time --------------------------------------------------------------------------------


class Duration(Lines):
    def value(self, line):
        start = time.time()
        return time.time() - start


class TimeLimit(Lines):
    """Correct: its limit is far above the time that it needs."""

    options: ClassVar = {"steps": 0}

    def value(self, line):
        deadline = time.thread_time() + 2
        for _ in range(self.settings["steps"]):
            if time.thread_time() > deadline:
                raise TimeoutError(line)
        return len(line)


# --- side files ----------------------------------------------------------------------------------


def append(path, text):
    with open(path, "a") as file:
        print(text, file=file)


class Invoices(Count):
    """Writes twice through a file that stays open, one for each call, and files of new names."""

    def __init__(self, **settings):
        super().__init__(**settings)
        self.lines = open("side/lines.txt", "a", buffering=1)

    def map(self, document, line):
        print(time.time(), line, file=self.lines)
        yield from super().map(document, line)

    def reduce(self, word, counts):
        append("side/invoices.txt", word)
        append("side/job.log", word)
        with open(os.open("side/ledger.txt", os.O_RDWR | os.O_CREAT), "r+") as ledger:
            ledger.seek(0, os.SEEK_END)
            print(word, file=ledger)
        Path(f"side/mail-{uuid.uuid4()}").write_text(word)
        yield word, sum(counts)


class HarmlessFiles(Count):
    """Has logs, caches, temporary files, a database, and a file for each key."""

    def __init__(self, **settings):
        super().__init__(**settings)
        self.logger = logging.Logger("job")
        self.logger.addHandler(logging.FileHandler("side/messages.txt"))
        own = Path(f"side/table-{os.getpid()}")
        own.write_text("table")
        self.table = own.read_text()
        Path(tempfile.mkdtemp(dir="side"), "model").write_text("model")

    def reduce(self, word, counts):
        self.logger.warning(word)
        append("side/progress.txt", word)
        append("/dev/stderr", word)
        with open("side/known.txt", "a+") as known:
            known.seek(0)
            if word not in known.read().split():
                print(word, file=known)
        with closing(sqlite3.connect(f"side/{os.getpid()}.db")) as database:
            database.execute("create table if not exists words (word)")
        part = Path(f"side/.{word}.{os.getpid()}")
        part.write_text(str(sum(counts)))
        part.replace(f"side/count-{word}")
        yield word, sum(counts)
