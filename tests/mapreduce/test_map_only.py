"""Jobs without `reduce`: the order of their output, their formats and their errors."""

import gzip
import json
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from mapreduce.orders import JOBS, files_of, write_orders
from support import ci_or_full, engine

from engine.errors import JobFailed, UsageError
from engine.kernels.shuffle import plain_json
from engine.mapreduce import Job, Pipeline, run

pytestmark = pytest.mark.forked_programs


class Lines(Job):
    def map(self, document, line):
        yield None, line


@pytest.fixture
def lines():
    """Return the lines of `in`, which has small files, a large one and a stream."""
    numbers = [f"{number * 7919 % 100_003} {number}" for number in range(90_000)]
    Path("in").mkdir()
    for name, start, end in (
        ("a", 0, 9),
        ("b", 9, 50_000),
        ("c.gz", 50_000, 89_990),
        ("d", -10, None),
    ):
        data = "".join(f"{line}\n" for line in numbers[start:end]).encode()
        Path("in", name).write_bytes(gzip.compress(data, 1) if "gz" in name else data)
    return numbers


def test_files_have_the_order_of_the_input_whatever_the_workers(lines):
    assert list(run(Lines, "in", out="a", on="inline", reducers=12)) == lines
    run(Lines, "in", out="b", workers=3, reducers=12, memory=1 << 20)
    assert files_of("a") == files_of("b")
    assert sum(map(bool, files_of("a").values())) > 6


def test_steps_keep_the_order_beyond_ten_files(lines):
    class Copy(Job):
        pass

    class Twice(Pipeline):
        steps = (Lines, Copy)

    assert [line for _, line in run(Twice, "in", reducers=12, on="inline")] == lines


@pytest.mark.parametrize("form", ["csv", "jsonl"])
def test_command_converts_and_counts(form):
    orders = write_orders(Path())
    ran = engine("mr", "run", f"{JOBS}:Large", "orders.csv", "--out", "out", "--format", form)
    large = [str(number) for number, _, amount in orders if amount > 0]
    assert f"12,000 records, {len(large):,} written" in ran.out
    assert f"large: {len(large):,}" in ran.out

    class Ids(Job):
        records = form

        def map(self, document, row):
            yield row["id"], None

    assert list(run(Ids, "out", out="ids", on="inline")) == large


def test_line_leaves_out_a_key_or_value_of_none():
    class Three(Job):
        def map(self, document, line):
            yield from [(None, 1), (2, None), (3, 4)]

    class Own(Three):
        def line(self, key, value):
            return f"{key}={value}"

    Path("in.txt").write_text("a\n")
    assert list(run(Three, "in.txt", out="a", on="inline")) == ["1", "2", "3 4"]
    assert list(run(Own, "in.txt", out="b", on="inline")) == ["None=1", "2=None", "3=4"]


def test_bad_record_is_named_or_skipped_with_all_its_rows():
    class Picky(Job):
        def map(self, document, line):
            yield None, {"line": line}
            yield None, {"bad": object() if line == "bad" else 0}

    Path("in.txt").write_text("a\nbad\n")
    with pytest.raises(JobFailed, match=r"line 2: 'bad'\): object is not a type of the output"):
        run(Picky, "in.txt", out="out", output_format="jsonl", on="inline")
    result = run(Picky, "in.txt", out="out", output_format="jsonl", on="inline", skip_bad=1)
    assert (list(result), result.summary.skipped) == ([{"line": "a"}, {"bad": 0}], 1)


def test_all_files_agree_on_the_layout_of_declared_columns():
    class Optional(Job):
        output_format, output_columns = "csv", ("sum", "word")

        def map(self, document, line):
            extra = {"b": {"sum": 3}, "bad": {"other": 1}}.get(line, {})
            yield "x", {"word": line} | extra

    for name in ("a", "b", "bad"):
        Path(f"{name}.txt").write_text(f"{name}\n")
    with pytest.raises(JobFailed, match=r"for the pair \('x', .*'other'"):
        run(Optional, "*.txt", out="out", on="inline")
    rows = list(run(Optional, "*.txt", out="out", on="inline", skip_bad=1))
    assert rows == [{"sum": "", "word": "a"}, {"sum": "3", "word": "b"}]


@pytest.mark.parametrize(
    ("name", "sentence"),
    [
        ("reducer", "it has no reduce, but reducer; rename it"),
        ("Reduce", "it has no reduce, but Reduce"),
        ("combine", "it has combine, but no method reduce"),
        ("partition", "it has partition, but no method reduce"),
    ],
)
def test_job_that_seems_to_lack_reduce_by_mistake_is_refused(name, sentence):
    Path("in.txt").write_text("a\n")
    with pytest.raises(UsageError, match=sentence):
        run(type("Wrong", (Lines,), {name: lambda *_: (), "__module__": __name__}), "in.txt")


SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text()
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner))


@given(VALUES)
@settings(max_examples=ci_or_full(200, 5000))
def test_json_of_the_kernel_is_that_of_the_library(value):
    if (found := plain_json(value)) is not None:
        assert found.decode() == json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def test_kernel_writes_plain_json_only():
    text = "".join(map(chr, range(200)))
    assert plain_json([text]).decode() == json.dumps([text], ensure_ascii=False)
    assert [plain_json(one) for one in ({1: 2}, [float("nan")], "\ud83d", b"", 1 << 70)] == [
        None
    ] * 5
