"""Counts words under their hash, as people do with Spark or Dask: all workers must agree on it."""

from collections import Counter

from slow import pass_gate

from engine.mapreduce import Job
from engine.mapreduce.execution import executor

executor.COMMIT_COST_FACTOR = 0  # one run per split


class Hashed(Job):
    keys = "integer"
    split_bytes = 64 << 10

    def map(self, document, line):
        pass_gate(document)
        for word in line.split():
            yield hash(word), word

    def reduce(self, number, words):
        yield from sorted(Counter(words).items())
