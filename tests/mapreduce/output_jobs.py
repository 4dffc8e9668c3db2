"""Jobs that write given pairs, and helpers for the tests of outputs. They read `in.txt`."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from mapreduce.input_jobs import Killed
from support import import_or_skip

from engine.mapreduce import Job, Pipeline, client
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.environments.job_environment import JobEnvironment
from engine.mapreduce.outputs.output_reader import read_output
from engine.mapreduce.step_folder import LocalStepFolder


class TwoSteps(Pipeline):
    class Same(Job):
        def reduce(self, key, values):
            yield key, sum(values)

    steps = (WordCount, Same)


class Span(NamedTuple):
    low: int
    high: int


def run(job, form, out="out", inputs=("in.txt",), **fields):
    if form == "parquet":
        import_or_skip("pyarrow", "parquet")
    app, cls = (job, None) if isinstance(job, str) else (f"{job.__module__}:{job.__name__}", job)
    fields = {"reducers": 3, "on": "inline", **fields}
    return client.run(client.Request(app, inputs, out, job=cls, output_format=form, **fields))


def emitting(pairs, columns=()):
    """Return a job that yields pair N from the key N, which is in partition N if there is one."""

    class Emit(Job):
        output_columns = columns

        def map(self, document, record):
            for number in range(len(pairs)):
                yield f"{number:06}", None

        def partition(self, key, partitions):
            return min(int(key), partitions - 1)

        def reduce(self, key, values):
            yield pairs[int(key)]

    return Emit


def written(pairs, form, columns=(), **fields):
    run(emitting(pairs, columns), form, force=True, **fields)
    return list(read_output("out"))


def contents(folder):
    return {path.name: path.read_bytes() for path in Path(folder).glob("mr-out-*")}


def output_lines(folder="out"):
    """Return the lines of all files of a text output, sorted."""
    return sorted(b"".join(contents(folder).values()).decode().splitlines())


@contextmanager
def killed_at(point):
    """Expect that the job of the block is killed at a crash point, and keep its files."""

    def crash_point(self, name):
        if name == point:
            self.output.interrupted = True
            raise Killed

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(JobEnvironment, "crash_point", crash_point)
        patch.setattr(LocalStepFolder, "close", lambda folder, _, keep: folder._lock.close())
        with pytest.raises(Killed):
            yield
