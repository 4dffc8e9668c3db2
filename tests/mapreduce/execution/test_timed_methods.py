"""With a record timeout, `combine` and `partition` are wrapped: results and errors stay."""

from __future__ import annotations

import signal
from typing import ClassVar

import pytest
from support import WATCHDOG

from engine.errors import JobFailed
from engine.mapreduce import Job, run


class Counts(Job):
    options: ClassVar = {"fault": ""}

    def map(self, document, record):
        yield from ((word, 1) for word in record.split())

    def combine(self, key, values):
        if self.settings["fault"] == "hang":
            signal.pause()
        if self.settings["fault"] == "raise":
            raise ValueError("no good")
        yield key, sum(values)

    def partition(self, key, partitions):
        return 0

    def reduce(self, key, values):
        yield key, sum(values)


@pytest.fixture
def text(tmp_path):
    (tmp_path / "text").write_text("a b a\n")
    return tmp_path / "text"


def test_results_are_the_same(text):
    with run(Counts, text, record_timeout=WATCHDOG) as result:
        assert list(result) == [("a", 2), ("b", 1)]


def test_exception_is_reported_with_line_and_key(text):
    with pytest.raises(JobFailed, match=r"methods.py, line \d+, in combine, for key 'a': ValueE"):
        run(Counts, text, record_timeout=WATCHDOG, options={"fault": "raise"})


@pytest.mark.processes
def test_hang_is_reported(text):
    with pytest.raises(JobFailed, match="combine took longer than --record-timeout 1 "):
        run(Counts, text, record_timeout=1, options={"fault": "hang"})
