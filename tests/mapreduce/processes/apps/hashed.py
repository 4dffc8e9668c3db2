"""Counts words under their hash, as people do with Spark or Dask: all workers must agree on it."""

import time
from collections import Counter

from engine.mapreduce import Job


class Hashed(Job):
    keys = "integer"
    split_bytes = 64 << 10
    options = {"seconds": 0.0}

    def map(self, document, line):
        # The slowness is the subject: it keeps the job alive long enough to be killed.
        time.sleep(self.settings["seconds"])
        for word in line.split():
            yield hash(word), word

    def reduce(self, number, words):
        yield from sorted(Counter(words).items())
