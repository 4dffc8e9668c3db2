"""`output_columns`: all rows of a job have one layout, whatever their partitions."""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass
from pathlib import Path

import pytest
from mapreduce.output_jobs import Span, emitting, run, written
from support import ci_or_full, engine

from engine.errors import JobFailed
from engine.mapreduce import Job
from engine.mapreduce.outputs import output_notes
from engine.mapreduce.outputs.output_committer import read_manifest
from engine.mapreduce.outputs.output_reader import read_output

ANN = {"id": 1, "email": "a@x", "city": "Oslo"}
WITHOUT_EMAIL = [(1, ANN), (2, {"id": 2, "city": "Lima"})]
EMAIL_FIRST = ("email", "id", "city")


@dataclass
class Stats:
    count: int
    mean: float


class Lengths(Job):
    output_columns = ("long", "word")

    def map(self, document, record):
        for word in record.split():
            self.increment("words")
            yield word, None

    def reduce(self, key, values):
        self.increment("keys")
        yield key, {"word": key, "long": True} if len(key) > 3 else {"word": key}


@pytest.fixture(autouse=True)
def folder():
    Path("in.txt").write_text("the whale and the sea\n")


def cells(rows):
    return [list(row.values()) for row in rows]


@pytest.mark.parametrize("reducers", [1, 3])
@pytest.mark.parametrize(
    ("columns", "pairs", "expected"),
    [
        (EMAIL_FIRST, WITHOUT_EMAIL, [["a@x", 1, "Oslo"], [None, 2, "Lima"]]),
        ("ab", [("k", {"b": 1}), ("l", {"a": "x"})], [[None, 1], ["x", None]]),
        ("ab", [("k", {}), ("l", {"b": 1})], [["k", None], ["l", 1]]),
        ("abc", [(("d", 1), {"b": 1, "c": 5}), (("d", 2), {})], [["d", 1, 5], ["d", 2, None]]),
        ("abc", [((1, 2), {"c": 3}), ((4, 5), {"b": 6})], [[[1, 2], None, 3], [[4, 5], 6, None]]),
        ("ab", [((1, 2), {"b": 2}), ((1, 2), {"b": 3})], [[[1, 2], 2], [[1, 2], 3]]),
        ("ab", [(None, (1, 2)), ("k", (3, 4))], [[None, [1, 2]], ["k", [3, 4]]]),
        # These need no second round.
        ("ab", [(3, {"b": 3}), (4, {"b": 1})], [[3, 3], [4, 1]]),
        ("ab", [("k", {"a": "k", "b": 1}), ("l", {"b": 2})], [["k", 1], ["l", 2]]),
        ("ab", [((1, 2), {"a": (1, 2)}), ((3, 4), {"b": 5})], [[[1, 2], None], [[3, 4], 5]]),
        ("ab", [("k", {}), ("l", {"z": 1})], [["k", {}], ["l", {"z": 1}]]),
        ("ab", [("k", {"a": "k", "z": 1})], [["k", {"a": "k", "z": 1}]]),
        ("ab", [("k", 1), (None, ("sum", 1))], [["k", 1], ["sum", 1]]),
        (("k", "low", "top"), [("k", Span(1, 2))], [["k", 1, 2]]),
        ({"k": str, "count": Stats}, [("k", Stats(1, 2))], [["k", {"count": 1, "mean": 2}]]),
    ],
)
def test_rows_of_a_job_have_one_layout(columns, pairs, expected, reducers):
    columns = tuple(columns) if isinstance(columns, str) else columns
    summary = run(emitting(pairs, columns), "jsonl", reducers=reducers)
    assert cells(read_output("out")) == expected
    assert (summary.warnings, summary.counters) == ((), {})
    assert not {"notes", "counters"} & read_manifest("out").keys()


@pytest.mark.parametrize(("form", "empty"), [("csv", ""), ("parquet", None)])
def test_missing_field_is_an_empty_cell_of_a_table(form, empty):
    assert [row["email"] for row in written(WITHOUT_EMAIL, form, EMAIL_FIRST)] == ["a@x", empty]


@pytest.mark.parametrize("reducers", [1, 3])
@pytest.mark.parametrize(
    ("columns", "good", "bad"),
    [
        (("id", "email"), [], (2, {"id": 2, "email": "b@x", "note": "n"})),
        (("id", "email"), [], (2, {"email": "b@x", "note": "n"})),
        (("id", "email"), [(1, {"email": "a@x"})], (2, {"note": "n"})),
        (("email",), [], (None, {"email": "b@x", "note": "n"})),
        (("day", "id", "email"), [(("d", 1), {"email": "a@x"})], (("d", 2), {"id": 2, "note": 0})),
        (EMAIL_FIRST, [(1, ANN)], (2, ANN | {"note": "n"})),
    ],
)
def test_unknown_field_is_named_or_skipped(columns, good, bad, reducers):
    with pytest.raises(JobFailed, match=rf"key '00000{len(good)}'.* which lacks 'note'; name all"):
        written([*good, bad], "jsonl", columns, reducers=reducers)
    assert not os.path.exists("out")
    rows = written([*good, bad], "jsonl", columns, reducers=reducers, skip_bad=1)
    assert [row["email"] for row in rows] == ["a@x"] * len(good)


@pytest.mark.parametrize(
    ("columns", "pair"),
    [
        (("k", "high", "top"), ("k", Span(1, 2))),
        (("high", "low", "n"), (Span(1, 2), 3)),
        (("high", "low", "n"), (Span(1, 2), {"n": 3})),
    ],
)
def test_field_of_a_named_tuple_is_not_written_under_another_name(columns, pair):
    with pytest.raises(JobFailed, match=r"the field '(low|high)' of .* would be written to the"):
        written([pair], "csv", columns)


def test_dicts_stay_whole_if_only_some_have_the_name_of_the_column():
    pairs = [("k", {"a": 2, "b": 1, "z": 1}), ("l", {"z": 1})]
    assert not run(emitting(pairs, ("a", "b")), "jsonl").warnings
    assert cells(read_output("out")) == [list(pair) for pair in pairs]


def test_records_with_their_key_are_not_written_whole():
    pairs = [(("Monday", key), record) for key, record in WITHOUT_EMAIL]
    with pytest.raises(JobFailed, match="which lacks 'city'"):
        written(pairs, "csv", ("day", "id", "email"))


def test_second_round_on_workers_counts_each_key_once():
    summary = run(Lengths, "csv", on="local", fork=True, workers=2)
    assert (summary.counters, summary.warnings) == ({"keys": 4, "words": 5}, ())
    expected = [["", "and"], ["", "sea"], ["", "the"], ["true", "whale"]]
    assert sorted(cells(read_output("out"))) == expected


KILLED_JOB = """
import os
from engine.mapreduce import Job, client

os.calls, publish = 0, client.OutputDirectory.publish

def step():  # engine sees none of this, or a resume would start over
    os.calls += 1
    if os.calls == int(os.environ._data[b"KILL_AT"]):
        os.kill(os.getpid(), 9)

def publish_and_step(*arguments):
    lost = publish(*arguments)
    step()
    return lost

client.OutputDirectory.publish = publish_and_step

class Lengths(Job):
    output_columns = ("long", "word")

    def map(self, document, record):
        for word in record.split():
            yield word, None

    def reduce(self, key, values):
        step()
        yield key, {"word": key, "long": True} if len(key) > 3 else {"word": key}
"""


@pytest.mark.parametrize("step", ci_or_full([4, 5, 9], range(1, 11)))
def test_job_is_resumed_after_a_kill_in_either_round(step):
    """Each round has five steps: four keys, and the attempt to publish."""
    Path("killed.py").write_text(KILLED_JOB)
    command = ["mr", "run", "killed.py", "in.txt", "--out=out", "--format=csv", "--on=inline"]
    assert engine(*command, env=os.environ | {"KILL_AT": str(step)}).code == -signal.SIGKILL
    resumed = engine(*command, "--resume", env=os.environ | {"KILL_AT": "0"})
    assert (resumed.code, resumed.err) == (0, "")
    assert sorted(row["long"] for row in read_output("out")) == ["", "", "", "true"]


def test_job_whose_rows_never_agree_ends(monkeypatch):
    monkeypatch.setattr(output_notes, "load_layout", lambda *_: None)
    with pytest.raises(JobFailed, match="before it could be published"):
        run(Lengths, "csv")
