"""Jobs of the tests on Spark, which copy this file beside the modules and files that it uses."""

import faulthandler
import os
import signal
import sys
import time
from collections import Counter
from datetime import date
from decimal import Decimal
from pathlib import Path
from zlib import crc32

from engine.mapreduce import Job, JoinJob, Pipeline, Stream, hook


class Ordered(Job):
    """A checksum of the values of each key, which depends on their order and on the hash seed."""

    shipped_files = ("../tables",)

    def __init__(self, **settings):
        super().__init__(**settings)
        self.left_out = set(Path(self.shipped_path("../tables/stop.txt")).read_text().split())

    def map(self, document, line):
        from words.splitting import split

        self.increment("lines")
        for word in split(line):
            if word not in self.left_out:
                yield word, f"{self.input_name} {line}"

    def reduce(self, word, lines):
        self.increment("words")
        yield word, (crc32("\n".join(lines).encode()), hash(word))


class Origin(Job):
    """The files from which the job, the engine and a kernel were imported."""

    def map(self, document, line):
        assert not {"pyarrow", "pyspark"} & sys.modules.keys(), "this is a copy of Spark's worker"
        yield __file__, None

    def reduce(self, file, _):
        yield file, ""
        for name in ("engine", "engine.kernels.shuffle", "msgpack"):
            yield sys.modules[name].__file__, ""


class Logged(Job):
    """Logs the hooks of its processes in the file of the option `hooks`."""

    def log(self, event):
        with open(self.settings["hooks"], "a") as file:
            file.write(f"{os.getpid()} {event}\n")

    @hook
    def setup(self):
        self.lines = 0
        self.log("setup")

    @hook
    def teardown(self):
        self.log("teardown")


class LinesOfSplits(Logged):
    options = {"hooks": os.devnull}
    split_bytes = 64 << 10

    def map(self, document, line):
        self.lines += 1
        yield from ()

    @hook
    def end_split(self):
        self.increment(self.input_name)
        yield self.input_name, self.lines
        self.lines = 0

    def reduce(self, name, counts):
        yield name, list(counts)


class Count(Job):
    def map(self, document, line):
        yield from Counter(line.split()).items()

    def combine(self, word, counts):
        yield word, sum(counts)

    def reduce(self, word, counts):
        self.increment("words")
        yield word, sum(counts)


class ByCount(Job):
    total_order = True
    secondary_sort = True

    def map(self, word, count):
        yield (-count, date(2000, 1, len(word) % 28 + 1), Decimal(count) / 8), word

    def reduce(self, key, words):
        yield key, " ".join(words)


class Ranking(Pipeline):
    steps = (Count, ByCount)


class Orders(JoinJob):
    records = "auto"
    left_input = "users.csv"

    def map_left(self, row):
        yield row["id"], row["name"]

    def map_right(self, order):
        yield order["user"], order["item"]


class PartitionedOrders(Orders):
    left_input = "users*"
    output_format = "parquet"

    def map_left(self, row):
        yield row["id"], row

    def join(self, key, user, item):
        yield None, {**user, "item": item}


class Shell(Stream):
    shipped_files = ("first.sh",)
    options = {"map": "./first.sh", "reduce": "uniq -c"}
    combine = "sed s/^/${mapreduce_map_input_file##*/}/"


class Bad(Logged):
    """Fails at the line `bad`, in the way that an option names, and logs each such call."""

    options = {"how": "raise", "log": os.devnull, "hooks": os.devnull}

    def map(self, document, line):
        if line == "bad":
            with open(self.settings["log"], "a") as log:
                log.write("called\n")
            if self.settings["how"] == "crash":
                faulthandler.disable()
                os.kill(os.getpid(), signal.SIGSEGV)
            if self.settings["how"] == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            if self.settings["how"] == "debug":
                breakpoint()
            while self.settings["how"] == "hang":
                signal.pause()
            int(line)
        yield line, 1

    def reduce(self, line, ones):
        yield line, sum(ones)


class Gated(Job):
    """Logs its tasks in the folder `gates`. Maps wait for a second executor, reduces for `open`."""

    options = {"gates": ""}

    @hook
    def setup(self):
        self.has_waited = False

    def wait(self, task, is_open):
        gates = Path(self.settings["gates"])
        if self.settings["gates"] and not self.has_waited:
            self.has_waited = True
            worker = next(part for part in Path(__file__).parts if part.startswith("work-"))
            (gates / f"{task} {worker} {os.getpid()}").touch()
            while not is_open([name.split() for name in os.listdir(gates)]):
                time.sleep(0.02)

    def map(self, document, line):
        self.wait(f"map {document}", lambda log: len({entry[-2] for entry in log}) > 1)
        self.increment("lines")
        for word in line.split():
            yield word, line

    def reduce(self, word, lines):
        self.wait("reduce -", lambda log: ["open", "-", "-"] in log)
        self.increment("words")
        yield word, crc32("\n".join(lines).encode())


class OptionalField(Job):
    output_columns = ("sum", "word")

    def map(self, document, record):
        yield record, None

    def reduce(self, key, values):
        yield key, {"word": key} | ({"sum": "=1+2"} if key == "three" else {})
