"""Lists and tables in memory as the inputs of `run`."""

import json
import os
import signal
import sys
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from pathlib import Path

import pytest
from support import import_or_skip
from support import run as run_command

from engine.errors import JobFailed, NotFoundError, RefusedError, UsageError
from engine.mapreduce import Job, JoinJob, Pipeline, Records, Sum, memory_parts, run
from engine.mapreduce.apps.wordcount import WordCount

pa = import_or_skip("pyarrow", "parquet")
np, pd, pl = (import_or_skip(name, "test-extras") for name in ("numpy", "pandas", "polars"))


@dataclass
class Point:
    x: int


class Copy(Job):
    def map(self, document, record):
        yield None, record


class Batches(Job):
    def map_batch(self, document, batch):
        yield None, batch


def inline(job, *inputs, **arguments):
    return list(run(job, *inputs, **{"on": "inline", "reducers": 1} | arguments))


def copied(*inputs, job=Copy, **arguments):
    return [record for _, record in inline(job, *inputs, **arguments)]


def test_list_keeps_its_items_and_their_order():
    items = [{"a": [1]}, ("b", 2), Decimal("1.50"), date(2026, 1, 2), Point(1), np.int8([1]), 0.5]
    assert repr(copied(items * 30, on="", workers=2)) == repr(items * 30)
    texts = ["two\nlines", "", "\0", "\ufeff<html>", None, b"\x1f\x8b", "x" * 200_000]
    assert copied(Records(texts)) == texts
    assert copied(range(3), (n for n in [3]), pd.Series([4]), pa.array([5])) == [*range(6)]
    assert copied(Records([])) == copied(Records([]), job=Batches) == copied(pd.DataFrame()) == []


def test_texts_are_paths_unless_they_are_wrapped():
    Path("a.txt").write_text("line\n")
    for paths in (["a.txt"], [("a.txt",), []], [Path().glob("*.txt")], pd.Series(["a.txt"])):
        assert copied(paths) == ["line"]
    assert copied(Records(["a.txt"]), "a.txt") == ["a.txt", "line"]
    with pytest.raises(NotFoundError, match=r"pass Records\(texts\)"):
        copied(["to be", "or not"])
    for mistake in (["a.txt", None], [None], [["a.txt"], [5]], [("a.txt", None)], {1: 2}):
        with pytest.raises(UsageError, match="is a path or a URL, not"):
            copied(mistake)


def test_tables_keep_their_types():
    columns = {
        "at": pa.array([1, None, 3000], pa.timestamp("ns", "Europe/Oslo")),
        "price": pa.array([Decimal("1.50"), None, 2], pa.decimal128(15, 2)),
        "n": pa.array([1, None, (1 << 64) - 1], pa.uint64()),
    }
    table = pa.table(columns)
    for data in (
        table,
        table.to_batches(),
        pl.from_arrow(table),
        table.to_pandas(types_mapper=pd.ArrowDtype),
    ):
        assert copied(data) == table.to_pylist()
        inline(Batches, data, out="out", output_format="parquet", force=True)
        assert pa.parquet.read_table("out/mr-out-0.parquet") == table
    assert os.listdir() == ["out"]
    frame = pd.DataFrame({"city": pd.Categorical(["a"]), "n": [1]}).set_index("city")
    assert copied(frame) == [{"city": "a", "n": 1}]


def test_settings_for_files_apply():
    class Some(Copy):
        records, parquet_columns = "parquet", ["b"]

    class Typed(Batches):
        records, batch_columns = "csv", {"b": float}

    rows = [{"a": 1, "b": 2}]
    assert copied(pd.DataFrame(rows), job=Some) == [{"b": 2}]
    assert repr(copied(pd.DataFrame(rows), rows, job=Typed)) == repr([{"b": 2.0}] * 2)
    assert copied(Records(["a"]), job=Batches) == [{"line": "a"}]


def test_batches_of_a_list_have_one_schema():
    class Schemas(Job):
        def map_batch(self, document, batch):
            yield None, str(batch.schema)

    rows = [{"n": 1}, {"n": None, "s": "a"}, {"n": 0.5}]
    assert set(copied(rows, job=Schemas)) == {"n: double\ns: string"}


def test_built_in_jobs_take_texts_and_fields():
    rows, wanted = [{"text": "to be"}, {"text": "be"}], [("be", 2), ("to", 1)]
    assert inline("wordcount", Records(["to be", "be"])) == wanted
    for data in (rows, pd.DataFrame(rows)):
        assert inline("wordcount", data, options={"field": "text"}) == wanted


class OwnWords(WordCount):
    def map(self, document, text):
        yield from super().map(document, text)


BOOK = "x\n*** START OF THE PROJECT GUTENBERG EBOOK A ***\nits text\n"
TEXTS = [
    *("%PDF-1.4 <html> \0", "a cat sat", "the _dog", "ran_ off\n", "", "two\nlines\n\nand more"),
    *("Größe\r\nzählt", BOOK + "*** END OF THE PROJECT GUTENBERG EBOOK A ***\ny", "last one"),
]


@pytest.mark.parametrize(
    ("job", "options"),
    [
        ("wordcount", {}),
        ("wordcount", {"ngram": 2}),
        ("wordcount", {"ngram": "1-3", "words": "prose", "extract": True}),
        ("wordcount", {"ngram": 2, "word_pattern": r"\S+"}),
        ("wordcount", {"strip_gutenberg": True}),
        (OwnWords, {"ngram": 2}),
        ("index", {}),
        ("index", {"ngram": 2}),
        ("grep", {"pattern": "lines"}),
        ("grep", {"pattern": r"^\w+$"}),
    ],
)
def test_texts_are_records_as_in_a_file(job, options, monkeypatch):
    Path("input-1").write_text("".join(json.dumps({"text": text}) + "\n" for text in TEXTS))
    wanted = inline(job, "input-1", options=options | {"field": "text"})
    assert inline(job, Records(TEXTS), options=options) == wanted != []
    monkeypatch.setattr(memory_parts, "PART_BYTES", 20)
    assert inline(job, Records(TEXTS), options=options, on="", workers=2) == wanted


@pytest.mark.parametrize("words", ["marks", "prose"])
def test_texts_beside_a_file_and_in_large_numbers(words):
    Path("a.txt").write_text("one\ntwo")
    options = {"ngram": 2, "words": words}
    result = run("wordcount", "a.txt", Records(["a b " * 500] * 5000), options=options)
    assert dict(result) == {"one two": 1, "a b": 500 * 5000, "b a": 499 * 5000}
    assert result.summary.notes["documents"]["text"]["read"] == 5001
    assert inline("wordcount", Records([]), options=options) == []


def test_text_that_fills_a_task_is_counted():
    assert inline("wordcount", Records(["a " * (9 << 20), "b"])) == [("a", 9 << 20), ("b", 1)]


@pytest.mark.parametrize("item", [None, b"b", "\ud800"])
def test_item_that_is_no_text_is_named(item):
    with pytest.raises(UsageError, match="at index 1 of input-1"):
        inline("wordcount", Records(["a", item]))


def test_sort_refuses_a_text_of_several_lines():
    assert inline("sort", Records(["b\n", "a"])) == [("a", None), ("b", None)]
    with pytest.raises(UsageError, match=r"index 1 .* this text has several"):
        inline("sort", Records(["b", "c\na"]))


def test_field_is_read_from_lines_of_json():
    assert inline("wordcount", Records(['{"t": "a"}']), options={"field": "t"}) == [("a", 1)]


class Totals(Job):
    records, reduce = "pairs", Sum()


class Named(JoinJob):
    left_input, records = 2, "auto"

    def map_left(self, row):
        yield row["id"], row["name"]

    def map_right(self, key, value):
        yield key, value


class Both(Pipeline):
    steps = (Totals, Named)


def test_joins_pipelines_and_total_order():
    class Sorted(Totals):
        total_order = True

    names, sales = pd.DataFrame({"id": [1], "name": ["Ada"]}), [(1, 2), (1, 3), (2, 4)]
    assert inline(Named, sales, names) == [(1, ("Ada", 2)), (1, ("Ada", 3))]
    assert inline(Both, sales, names) == [(1, ("Ada", 5))]
    pairs = [(n, 1) for n in range(300)]
    assert inline(Sorted, pairs[::-1], reducers=3) == pairs


def test_few_records_reach_all_workers():
    class Meet(Job):
        def map(self, document, number):
            from engine.waiting import Deadline

            Path(f"worker-{os.getpid()}").touch()
            deadline = Deadline(300)
            while len(list(Path().glob("worker-*"))) < 2:
                assert deadline.wait()
            yield document, number

    assert list(run(Meet, range(20), workers=2)) == [("input-1", n) for n in range(20)]


def test_errors_name_the_record_and_leave_no_files():
    class Inverse(Job):
        def map(self, document, number):
            yield None, 1 / number

    with pytest.raises(JobFailed, match=r"index 70 of input-1 \("):
        copied(range(-70, 30), job=Inverse, out="out")
    assert copied([1, 0, 2], job=Inverse, skip_bad=1) == [1, 0.5]
    for job, data, sentence in [
        (Copy, [1, object()], "at index 1 of input-1 cannot be sent"),
        (Copy, pd.DataFrame({"mixed": [1, "a"]}), "column mixed"),
        (Copy, pa.table({"t": pa.array([1], pa.time64("ns"))}), "lose its nanoseconds"),
        (Totals, Records(["ab"]), "has the record 'ab'"),
    ]:
        with pytest.raises((UsageError, JobFailed), match=sentence):
            copied(data, job=job, scratch=".")
    assert os.listdir() == []


def test_skipped_record_names_its_input():
    class Inverse(Job):
        def map(self, document, number):
            yield None, 1 / number

    assert "'input-1: record at index 1" in repr(
        run(Inverse, [1, 0], on="inline", skip_bad=1).summary
    )


EXACT, MORNING = pd.Timestamp(1, tz="Europe/Oslo"), datetime(2020, 1, 1, 5)


@pytest.mark.parametrize(
    ("given", "wanted"),
    [
        ([EXACT, pd.NaT], [EXACT, None]),
        ([pd.NA, pd.Timedelta(1)], [None, pd.Timedelta(1)]),
        ([date(2020, 1, 1), MORNING], [datetime(2020, 1, 1), MORNING]),
        ([np.nan, "a"], [None, "a"]),
        ([{"a": [EXACT]}, None, {}], [{"a": [EXACT]}, None, {"a": None}]),
    ],
)
def test_values_that_become_a_batch_stay_exact(given, wanted):
    class Values(Job):
        def map_batch(self, document, batch):
            yield None, batch["value"]

    class Steps(Pipeline):
        steps = (Copy, Values)

    assert copied([{"value": one} for one in given], job=Values) == wanted
    assert copied(pd.DataFrame({"value": given}, dtype=object), job=Values) == wanted
    assert copied(Records(given), job=Steps) == wanted


def test_only_the_declared_fields_of_a_list_must_fit():
    class Declared(Batches):
        records, batch_columns = "auto", {"t": pa.timestamp("ns", "UTC")}

    rows = [{"t": EXACT, "x": x} for x in (1, 2, "a", 3)]
    assert copied(rows, job=Declared) == [{"t": EXACT}] * 4
    with pytest.raises(UsageError, match="column 'x' has 'a' at index 2"):
        copied(rows, job=Batches)


def test_indexes_masks_and_dicts_are_not_misread():
    frame = pd.DataFrame({"v": [1]}, index=["a"])
    assert copied(frame) == [{"index": "a", "v": 1}]
    assert copied(frame.set_index("v", drop=False)) == [{"v": 1}]
    assert copied(np.ma.array([1, 2], mask=[0, 1])) == [1, None]
    for data, sentence in [
        (frame["v"], "would lose its index"),
        (frame.rename_axis("v"), "both named 'v'"),
        ({"v": [1]}, "for a dict of columns"),
        (pl.DataFrame({"v": [object()]}), "'v' has the type Object"),
    ]:
        with pytest.raises(UsageError, match=sentence):
            copied(data)
    Path("a").write_text("line\n")
    assert copied({"a": [1]}) == copied(pd.Series({"label": "a"})) == ["line"]


def test_empty_table_gives_only_declared_columns():
    class Declared(Batches):
        output_columns = ("n",)

    for job, names in ((Batches, ["key", "value"]), (Declared, ["n"])):
        inline(job, pa.table({"n": [1]})[:0], out="out", output_format="parquet", force=True)
        assert pa.parquet.read_schema("out/mr-out-0.parquet").names == names


KILLED = """
import os, sys
from engine.mapreduce import Job, run

class Killed(Job):
    def map(self, document, number):
        yield "sum", number

    def reduce(self, key, numbers):
        if not os.path.exists("killed"):
            open("killed", "w").close()
            os.kill(os.getpid(), 9)
        yield key, sum(numbers)

print(*run(Killed, [1, int(sys.argv[1])], out="out", on="inline", resume=True))
"""


def test_killed_job_is_resumed_only_with_equal_data():
    Path("job.py").write_text(KILLED)
    killed, other, same = (run_command([sys.executable, "job.py", last]) for last in "232")
    assert killed.code == -signal.SIGKILL
    assert "its inputs were different" in other.err
    assert (same.out, list(Path().glob(".engine*"))) == ("sum 3\n", [])
    assert inline(Copy, [1], out="done") == inline(Copy, [1], out="done", resume=True)
    with pytest.raises(RefusedError, match="other inputs"):
        inline(Copy, [2], out="done", resume=True)
