"""Benchmark of everyday jobs against DuckDB, `multiprocessing` and Spark.

Sums are compared with DuckDB, a filter with `multiprocessing`, and a word count on a standalone
Spark cluster with Spark's own DataFrame functions.

`words` and `bigrams` find runs of any letters with `find_words`, and `regex` those of ASCII with a
regular expression.

Each competitor is a whole command from files to files, and each output is compared with that of a
single loop. Only engine sorts and syncs its output. The cluster has a worker with one core for each
of `--workers`, on 127.0.0.1, and both competitors start a session of their own on it.

The exit code is 1 if an output of engine was wrong; a missed target is only reported.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path

from harness import system_info
from harness.rounds import Competitor
from harness.workload import add_names, make_parser

from engine.waiting import Deadline
from jobs import competitors, inputs, report
from jobs.competitors import PEERS, Candidate, Inputs, Peer
from jobs.expected_output import compare
from jobs.table_workload import TableWorkload

TEXT_JOBS = ("words", "regex", "bigrams")
SIZES = dict.fromkeys(TEXT_JOBS, "30M") | {"cities": "100M", "filter": "100M", "spark": "2G"}
CLASSES = {
    "words": {"engine": "Words"},
    "regex": {"engine": "WordsByPattern"},
    "bigrams": {"engine": "Bigrams"},
    "cities": {"engine, by record": "Cities", "engine, in batches": "CitiesInBatches"},
    "filter": {"engine": "Filter"},
}
DUCKDB = Peer("DuckDB", "everyday_duckdb.py", "duckdb")
BY_HAND = Peer("multiprocessing by hand", "filter_by_hand.py")
FRAME = Peer("Spark DataFrame", "cluster_frame.py", "pyspark", "java")
START_SECONDS = 120


def parse() -> argparse.Namespace:
    parser = make_parser(__doc__, rounds=5)
    add_names(parser, "--jobs", SIZES)
    add = parser.add_argument
    add("--size", help=f"of the input, such as 100M (default {SIZES})")
    add("--workers", type=int, default=2, help="of each competitor (default %(default)s)")
    add("--patience", type=float, default=400, help="seconds for the rounds of a competitor")
    add("--quick", action="store_true", help="small inputs and one run each, to test the programs")
    parser.set_defaults(only=(), timeout=1800)
    options = parser.parse_args()
    if options.quick:
        options.size, options.rounds = options.size or "300K", 0
    return options


# --- inputs --------------------------------------------------------------------------------------


def write_sums(sums: Counter[str], path: Path) -> None:
    path.write_text("".join(sorted(f"{key} {total}\n" for key, total in sums.items())))


def text_input(job: str, size: int, work: Path) -> Inputs:
    given = inputs.generated(work, "natural", size, 1).inputs
    if job == "words":
        return given
    (path,), counts = given.paths, Counter[str]()
    pattern = re.compile("[A-Za-z]+" if job == "regex" else r"[^\W\d_]+")
    for words in map(pattern.findall, path.read_text().split("\n")):
        counts.update(words if job == "regex" else map(" ".join, pairwise(words)))
    write_sums(counts, work / "expected")
    return Inputs((path,), work / "expected")


def orders(count: int) -> Iterable[tuple[int, str, str, int]]:
    """Yield number, city, product and amount of orders in 5,000 cities."""
    draw = random.Random(5).random
    for number in range(count):
        yield number, f"city{draw() * 5000:.0f}", f"p{draw() * 300:.0f}", int(draw() * 10_000)


def table_input(job: str, size: int, work: Path) -> Inputs:
    path, names = work / "orders", ("id", "city", "product", "amount")
    sums, passed = Counter[str](), []
    with path.open("w") as file:
        if job == "cities":
            print(*names, sep=",", file=file)
            for number, city, product, amount in orders(size // 26):
                file.write(f"{number},{city},{product},{amount}\n")
                sums[city] += amount
            write_sums(sums, work / "expected")
        else:
            encode = json.JSONEncoder(separators=(",", ":")).encode
            for order in orders(size // 62):
                file.write(line := encode(dict(zip(names, order, strict=True))) + "\n")
                if order[3] >= 7500:
                    passed.append(line)
            (work / "expected").write_text("".join(sorted(passed)))
    return Inputs((path,), work / "expected")


# --- the cluster ---------------------------------------------------------------------------------


@contextmanager
def standalone_cluster(workers: int, folder: Path) -> Iterator[str]:
    """Yield the address of a master whose workers have registered."""
    spec = find_spec("pyspark")
    assert spec is not None
    assert spec.origin is not None
    home, log = Path(spec.origin).parent, folder / "master.log"
    environment = system_info.environment({"SPARK_HOME": str(home), "SPARK_LOCAL_IP": "127.0.0.1"})
    environment["SPARK_MASTER_OPTS"] = "-Dspark.master.rest.enabled=false"

    def start(name: str, *arguments: str) -> None:
        command = [home / "bin/spark-class", f"org.apache.spark.deploy.{name}", "--port", "0"]
        command += ["--host", "127.0.0.1", "--webui-port", "0", *arguments]
        process = subprocess.Popen(command, stdout=file, stderr=file, env=environment)
        stack.enter_context(process)
        stack.callback(process.terminate)

    def logged(pattern: str, count: int) -> list[str]:
        deadline = Deadline(START_SECONDS, poll=0.2)
        while len(found := re.findall(pattern, log.read_text())) < count:
            if not deadline.wait():
                raise SystemExit(f"Spark's cluster has not started: {log.read_text()[-2000:]}")
        return found

    with log.open("w") as file, ExitStack() as stack:
        start("master.Master")
        (address,) = logged(r"Starting Spark master at (\S+)", 1)
        for number in range(workers):
            start("worker.Worker", "-c", "1", "-d", str(folder / f"worker-{number}"), address)
        logged("Registering worker", workers)
        yield address


# --- the benchmark -------------------------------------------------------------------------------


class Everyday(TableWorkload):
    """Benchmark of everyday jobs. It prints a table of timings for each job."""

    def execute(self) -> None:
        for job in self.options.jobs:
            size = inputs.parse_size(self.options.size or SIZES[job])
            if job != "spark":
                self.measure_locally(job, size)
            elif isinstance(reason := competitors.command_prefix(FRAME, self.build), str):
                self.missing[FRAME.name] = reason
            else:
                self.measure_on_spark(size)

    def measure_locally(self, job: str, size: int) -> None:
        workers = self.options.workers
        given = (text_input if job in TEXT_JOBS else table_input)(job, size, self.work)

        def ours(name: str, cls: str) -> Competitor | str:
            if "batches" in name and not find_spec("pyarrow"):
                return "`pyarrow` not found; install the extra `parquet`"
            app = f"{PEERS / 'everyday_jobs.py'}:{cls}"
            return competitors.job(app, workers, given)._replace(name=name)

        peer = BY_HAND if job == "filter" else DUCKDB
        offers: list[Candidate] = [
            (name, partial(ours, name, cls)) for name, cls in CLASSES[job].items()
        ]
        offers.append((peer.name, partial(self.peer, peer, [job, str(workers)], given, "answer*")))
        self.measure(job, offers, given)

    def measure_on_spark(self, size: int) -> None:
        given = inputs.generated(self.work, "natural", size).inputs
        with standalone_cluster(self.options.workers, self.work) as master:
            flags = ("--on", master, "--conf", f"spark.pyspark.python={sys.executable}")
            ours = competitors.job("wordcount", self.options.workers, given, *flags)
            theirs = partial(self.peer, FRAME, [master], given, "answer/part-*")
            self.measure("spark", [("engine", lambda: ours), (FRAME.name, theirs)], given)

    def peer(self, peer: Peer, words: list[str], given: Inputs, parts: str) -> Competitor | str:
        """Return the competitor, or the reason why it is missing."""
        if isinstance(program := competitors.command_prefix(peer, self.build), str):
            return program
        return Competitor(
            peer.name,
            "peer",
            self.options.workers,
            lambda folder: [*program, *words, str(folder / "answer"), *map(str, given.paths)],
            lambda folder: compare(sorted(folder.glob(parts)), given.expected),
        )

    def measure(self, job: str, offers: Sequence[Candidate], given: Inputs) -> None:
        size = sum(path.stat().st_size for path in given.paths)
        about = f"{size / 1e6:,.0f} MB; {self.options.workers} workers."
        self.add_table(report.Table("everyday", job, about, self.compete(offers, given)))


def main() -> int:
    return Everyday.main("everyday", parse())
