"""Benchmark of jobs in plain Python, an inverted index and n-grams, against other frameworks.

All competitors call the same map, combine and reduce functions (peers/job_functions.py) with the
same number of workers. Each is a whole command from files to files, and each output is compared
with that of a single loop. A Python job spends its time in these functions, so the overhead of a
framework shows against the hand-written program, which adds next to nothing to them: `x limit`.

Dask, Ray and Spark get the map task of the hand-written program, which combines in a dictionary.
Only engine limits its memory and syncs its output. mrjob, Dask and Spark do not sort theirs.

The exit code is 1 if an output of engine was wrong; a missed target is only reported.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from harness.rounds import Competitor
from harness.workload import add_names, make_parser

from jobs import competitors, inputs, report
from jobs.competitors import PEERS, Inputs, Peer
from jobs.expected_output import compare
from jobs.peers.job_functions import JOBS
from jobs.table_workload import TableWorkload

SIZES = {"index": "24M", "ngrams": "7M"}
"""Default input sizes, with which engine takes a few seconds."""
FILES = 8
BY_HAND = Peer("multiprocessing by hand", "job_by_hand.py")
FRAMEWORKS = (
    Peer("mrjob", "job_mrjob.py", "mrjob.job"),
    Peer("Dask bag", "job_dask.py", "dask.bag"),
    Peer("Ray Core", "job_ray.py", "ray", "unshare"),
    Peer("Spark RDD", "job_spark.py", "pyspark", "java"),
)
OWN_NETWORK = ("unshare", "--map-root-user", "--net")


def parse() -> argparse.Namespace:
    parser = make_parser(__doc__, rounds=5)
    add_names(parser, "--jobs", JOBS)
    add = parser.add_argument
    add("--only", default="", help="competitors whose name contains one of these, by comma")
    add("--size", help=f"of the input, such as 100M (default {SIZES})")
    add("--workers", type=int, default=2, help="of each competitor (default %(default)s)")
    add("--peers-python", default=sys.executable, metavar="PATH", help="where peers are installed")
    add("--patience", type=float, default=20, help="seconds for the rounds of a competitor")
    add("--timeout", type=float, default=90, help="seconds after which a run is stopped")
    add("--quick", action="store_true", help="small inputs and one run each, to test the programs")
    options = parser.parse_args()
    options.only = [word.strip() for word in options.only.split(",") if word.strip()]
    if options.quick:
        options.size, options.rounds = options.size or "500K", 0
    return options


def write_expected(job: str, paths: Sequence[Path], expected: Path) -> int:
    """Compute a job's expected output with one loop and one dictionary, without `combine`, and
    write it to a file. Return the number of keys."""
    functions = JOBS[job]
    groups: defaultdict[str, list[Any]] = defaultdict(list)
    for path in paths:
        document = path.name
        for line in path.read_bytes().decode().split("\n"):
            for key, value in functions.map(document, line):
                groups[key].append(value)
    pairs = (pair for key, values in groups.items() for pair in functions.reduce(key, values))
    expected.write_bytes(b"".join(sorted(f"{key} {value}\n".encode() for key, value in pairs)))
    return len(groups)


class PythonJobs(TableWorkload):
    """Benchmark of jobs written in Python. It prints a table of timings for each job."""

    def execute(self) -> None:
        for job in self.options.jobs:
            self.add_table(self.measure(job))

    def measure(self, job: str) -> report.Table:
        options = self.options
        size = inputs.parse_size(options.size or SIZES[job])
        corpus = inputs.generated(self.work, "natural", size, FILES)
        given = Inputs(corpus.inputs.paths, self.work / f"{job}.expected")
        keys = write_expected(job, given.paths, given.expected)
        app = f"{PEERS / 'job_classes.py'}:{job.title()}"
        offers = [("engine", partial(competitors.job, app, options.workers, given))]
        offers += [
            (one.name, partial(self.peer, one, job, given)) for one in (BY_HAND, *FRAMEWORKS)
        ]
        about = f"{corpus.about}; {keys:,} keys; {options.workers} workers."
        return report.Table("python job", job, about, self.compete(offers, given))

    def peer(self, peer: Peer, job: str, given: Inputs) -> Competitor | str:
        """Return the competitor, or the reason why it is missing."""
        by_hand = peer is BY_HAND
        build = self.build._replace(python=sys.executable) if by_hand else self.build
        program = competitors.command_prefix(peer, build)
        if isinstance(program, str):
            return program
        if peer.program == OWN_NETWORK[0]:
            if subprocess.run([*OWN_NETWORK, "true"], capture_output=True, check=False).returncode:
                return "it needs a network namespace, which this user cannot create"
            program = [*OWN_NETWORK, *program]
        return Competitor(
            name=peer.name,
            kind="limit" if by_hand else "peer",
            workers=self.options.workers,
            command=competitors.program_command([*program, job], self.options.workers, given),
            check=lambda folder: compare(sorted(folder.glob("answer/part-*")), given.expected),
            extra={"PYTHONPATH": str(PEERS)},
        )


def main() -> int:
    return PythonJobs.main("python_jobs", parse())
