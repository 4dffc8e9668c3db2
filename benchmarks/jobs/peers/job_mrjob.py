"""A job on the local runner of mrjob, which starts a process for each task.

usage: job_mrjob.py JOB WORKERS OUTPUT_FOLDER INPUT...
"""

import os
import sys
from collections.abc import Iterable, Iterator
from typing import Any

from job_functions import JOBS, Pair
from mrjob.compat import jobconf_from_env
from mrjob.job import MRJob
from mrjob.protocol import RawValueProtocol


class Job(MRJob):
    OUTPUT_PROTOCOL = RawValueProtocol

    def mapper_init(self) -> None:
        self.document = os.path.basename(jobconf_from_env("mapreduce.map.input.file"))

    def mapper(self, _: None, line: str) -> Iterator[Pair]:
        return FUNCTIONS.map(self.document, line)

    def combiner(self, key: str, values: Iterable[Any]) -> Iterator[Pair]:
        return FUNCTIONS.combine(key, values)

    def reducer(self, key: str, values: Iterable[Any]) -> Iterator[tuple[None, str]]:
        for name, value in FUNCTIONS.reduce(key, values):
            yield None, f"{name} {value}"


def main(job: str, workers: str, output: str, *inputs: str) -> None:
    flags = ["--runner", "local", "--no-conf", "--quiet", "--no-bootstrap-mrjob"]
    flags += ["--num-cores", workers, "--cmdenv", f"JOB={job}", "--output-dir", output]
    flags += ["--local-tmp-dir", os.path.dirname(output)]
    with Job([*flags, *inputs]).make_runner() as runner:
        runner.run()


if __name__ == "__main__":
    if "JOB" in os.environ:  # mrjob starts this file again for each task
        FUNCTIONS = JOBS[os.environ["JOB"]]
        Job.run()
    else:
        main(*sys.argv[1:])
