"""Jobs that write given pairs, and helpers for the tests of outputs. They read `in.txt`."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from support import import_or_skip

from engine.mapreduce import Job, Pipeline, client
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.outputs.output_reader import read_output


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


class Killed(BaseException):
    pass


def kill_at(monkeypatch, point):
    def crash_point(self, name):
        if name == point:
            self.output.interrupted = True  # keeps the files, as a kill does
            raise Killed

    monkeypatch.setattr(
        "engine.mapreduce.environments.job_environment.JobEnvironment.crash_point", crash_point
    )
