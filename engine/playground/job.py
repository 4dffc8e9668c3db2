"""Job of the playground: the word count in Python, slowed down so that there is time for faults."""

from __future__ import annotations

from collections.abc import Iterator

from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.inputs.splits import SPLIT_BYTES_MIN
from engine.mapreduce.job import Pair
from engine.waiting import pause

BYTES_PER_SECOND = SPLIT_BYTES_MIN
"""Speed at which a worker reads its input: one task per second, so that the progress is steady."""
STEP_BYTES = 4096
"""Bytes of input that a worker reads between two sleeps."""


class SlowWordCount(WordCount):
    """Word count in which each worker reads about `BYTES_PER_SECOND`, and sleeps in between."""

    native = ""
    split_bytes = SPLIT_BYTES_MIN
    _bytes_since_pause = 0

    def map(self, document: str, record: str) -> Iterator[Pair]:
        """Yield (word, 1) for each word of a line, pausing to keep to `BYTES_PER_SECOND`."""
        self._bytes_since_pause += len(record) + 1
        if self._bytes_since_pause >= STEP_BYTES:
            pause(self._bytes_since_pause / BYTES_PER_SECOND)
            self._bytes_since_pause = 0
        return super().map(document, record)
