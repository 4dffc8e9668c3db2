"""The jobs that write the outputs of the archives, and one that reads them."""

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

from engine.mapreduce import Job

VALUES = [
    None, True, -1, 1 << 70, 0.1, float("inf"), "", "é\n", b"\0\xff", (1, ("a",)), [1, [2]],
    {"a": {1: 2}}, {1, 2}, frozenset({3}), date(2020, 2, 29), time(1, 2, 3, 4), timedelta(1, 2, 3),
    datetime(2020, 1, 2, tzinfo=UTC), datetime(2020, 7, 1, tzinfo=ZoneInfo("Europe/Berlin")),
    Decimal("1.10"), UUID(int=7),
]  # fmt: skip


def describe(record):
    """Return a text that shows the value and the type of a record."""
    if isinstance(record, tuple) and hasattr(record[-1], "dtype"):
        record = *record[:-1], str(record[-1].dtype), record[-1].tolist()
    return ascii(record)


class Words(Job):
    def map(self, document, line):
        for word in line.split():
            yield word, 1

    def reduce(self, word, counts):
        yield word, sum(counts)


class Table(Words):
    def reduce(self, word, counts):
        yield word, {"count": sum(counts), "share": len(word) / 8, "quoted": f'"{word}",\n'}


class Values(Job):
    def map(self, document, line):
        import numpy

        yield from enumerate([*VALUES, numpy.arange(6, dtype="float32").reshape(2, 3)])

    def reduce(self, number, values):
        yield number, values[0]


class Read(Job):
    """Describes the records of an output."""

    records = "lines"

    def map(self, key, record):
        yield describe((key, record) if self.records == "pairs" else record), 1

    def reduce(self, text, counts):
        yield text, sum(counts)
