"""Aggregations of batches against those of their rows, and the types of yielded keys."""

import math
import random
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace

import pytest
from mapreduce.orders import files_of
from support import ci_or_full, import_or_skip

from engine.errors import JobFailed
from engine.kernels.shuffle import sort_key
from engine.mapreduce import Aggregate, Count, Distinct, Job, Max, Mean, Min, Sum, Top, run

pa, pd = import_or_skip("pyarrow", "parquet"), import_or_skip("pandas", "test-extras")

NUMBERS = {
    pa.int8(): [-128, 0, 127],
    pa.int32(): [-1, 0, 7],
    pa.int64(): [-(1 << 63), (1 << 63) - 1, 0],
    pa.uint64(): [(1 << 64) - 1, 1],
    pa.bool_(): [True, False],
    pa.float32(): [0.1, -0.0, 0.0, math.nan, -math.inf],
    pa.float64(): [0.1, 1e100, -1e100, 5e-324, 1.7e308, -0.0],
    pa.decimal128(15, 2): [Decimal("-1.50"), 0, 3],
    pa.decimal128(38, 0): [10**38 - 1, 1 - 10**38, 1 << 64, 0],
}
ALL = NUMBERS | {
    pa.string(): ["", "\0", "a", "1234567", "12345678", "12345679"],
    pa.large_binary(): [b"", b"a" * 20],
    pa.dictionary(pa.int8(), pa.string()): ["b", "a"],
    pa.date32(): [date(1960, 1, 1), date(2026, 1, 1)],
    pa.timestamp("ns"): [-1000, 0, 1000],
}


def random_column(rng, choices, rows):
    kind = rng.choice(list(choices))
    items = rng.choices(rng.choices([*choices[kind], None], k=4), k=rows + 3)
    array = pa.array(items, kind)[3:]
    return pa.chunked_array([array[:1], array[1:]]) if rng.random() < 0.3 else array


def results(aggregation, pairs):
    groups = {}
    for key, value in pairs:
        groups.setdefault(sort_key(key), []).append(value)
    return {key: repr(next(aggregation(0, values))) for key, values in groups.items()}


def test_batches_give_the_results_of_their_rows():
    from engine.mapreduce.batch_pairs import pairs_of_columns

    seeds, reduced = ci_or_full(200, 5000), 0
    for seed in range(seeds):
        rng = random.Random(seed)
        rows = rng.choice([1, 40, 40, 300])
        keys = ("same", *(random_column(rng, ALL, rows) for _ in range(rng.randrange(3))))
        a, b, c = (random_column(rng, choices, rows) for choices in (NUMBERS, NUMBERS, ALL))
        others = (Count(), Min(), Max(), Max(key=str), Top(2), Distinct())
        aggregation, values = rng.choice(
            [
                (rng.choice([Sum(), Mean(), Min(), Max()]), a),
                (rng.choice([Sum(), Mean()]), (a, {"b": b, "one": 1}, b.to_pylist())),
                (Aggregate(b=Mean(), a=Sum()), pa.table({"a": a, "b": b, "c": c})),
                (Aggregate(Sum(), Mean(), *others), (a, b, *[c] * 6)),
            ]
        )
        found, by_rows = (
            list(pairs_of_columns([(keys, values)] * 2, SimpleNamespace(reduce=reduce)))
            for reduce in (aggregation, None)
        )
        assert results(aggregation, found) == results(aggregation, by_rows), seed
        reduced += len(found) < len(by_rows)
    assert reduced > seeds / 2


class ByRow(Job):
    reduce = Aggregate(total=Sum(), mean=Mean(), last=Max(), rows=Count())

    def map(self, document, row):
        yield row["k"], (row["x"], row["x"], row["x"], None)


class ByBatch(Job):
    reduce = ByRow.reduce

    def map_batch(self, document, batch):
        yield batch["k"], (batch["x"], batch["x"], batch["x"], None)


def test_output_depends_neither_on_batches_nor_on_workers():
    numbers = [(-1.1) ** (n % 500) for n in range(9000)]
    table = pa.table({"k": [0, 1, 2] * 3000, "x": numbers})
    arguments = {"output_format": "jsonl", "reducers": 1}
    first, *_ = run(ByBatch, table, out="a", workers=2, **arguments)
    run(ByRow, table, out="b", on="inline", memory=1 << 20, **arguments)
    assert files_of("a")["mr-out-0.jsonl"] == files_of("b")["mr-out-0.jsonl"]
    total = math.fsum(numbers[::3])
    assert [*first.values()] == [0, total, total / 3000, max(numbers[::3]), 3000]


def run_batches(function, *stores, reduce=Sum(), **arguments):  # noqa: B008
    attributes = {"map_batch": lambda _, name, batch: function(batch), "reduce": reduce}
    job = type("Some", (Job,), attributes | {"__module__": __name__})
    for number, column in enumerate(stores):
        pd.DataFrame({"store": column}, dtype=object).to_parquet(f"{number}.parquet")
    job.records = "parquet"
    return run(job, "*.parquet", reducers=1, **arguments or {"on": "inline"})


def test_wrong_column_is_explained():
    with pytest.raises(JobFailed, match=r"in map_batch, .*Sum takes numbers, but a value is 'a'"):
        run_batches(lambda batch: [(1, (batch[0], batch[0]))], ["a"])
    with pytest.raises(JobFailed, match="Aggregate has 4 columns, but a value has 2"):
        run_batches(lambda batch: [(1, (batch[0], batch[0]))], [1], reduce=ByRow.reduce)


@pytest.mark.parametrize(
    "pairs",
    [
        lambda frame: [(frame["store"], 1)],
        lambda frame: [(("a", frame["store"].to_numpy()), 1)],
        lambda frame: [(frame, 1)],
        lambda frame: [(list(frame.itertuples(index=False, name=None)), 1)],
        lambda frame: [(key, len(rows)) for key, rows in frame.groupby("store")],
    ],
)
def test_keys_that_pandas_makes_floats_stay_in_their_groups(pairs):
    result = run_batches(lambda batch: pairs(batch.to_pandas()), [7, 8], [None, 7])
    counts = {repr(key).strip("(',a )"): count for key, count in result}
    assert (counts["7"], counts["8"], result.summary.warnings) == (2, 1, ())


@pytest.mark.parametrize(
    ("one", "other", "types"),
    [
        (7, "7", "number in some batches and str"),
        (1, True, "bool in some batches and number"),
        (datetime(2026, 1, 1), datetime(2026, 1, 1, tzinfo=UTC), "and datetime with time zone"),
    ],
)
def test_keys_of_another_type_in_another_batch_are_refused(one, other, types):
    def pairs(batch):
        yield ("a", batch[0]), 1

    with pytest.raises(JobFailed, match=rf"^Some, line \d+: the keys .*{types} in others"):
        run_batches(pairs, [one], [None, other], workers=2, out="out")
    assert not list(Path().glob("out/*"))
    assert len(list(run_batches(pairs, [one], [other], reduce=None))) == 2


def test_keys_with_steady_types_are_accepted():
    def pairs(batch):
        yield batch.to_pandas()["store"].astype("Int64"), 1
        if len(batch) == 2:
            yield pa.array(["a"]), 1
        yield ["b" if len(batch) == 2 else 8], 1

    result = run_batches(pairs, [7], [None, 7], [None])
    assert (dict(result), result.summary.warnings) == ({None: 2, "a": 1, "b": 1, 7: 2, 8: 2}, ())


def test_two_tuples_are_refused():
    pair = ("a", "b"), (1, 2)
    with pytest.raises(JobFailed, match=r"write `yield list\(keys\), list\(values\)`"):
        run_batches(lambda batch: [pair], [0])
    result = run_batches(lambda batch: [([pair[0]], [pair[1]])], [0])
    assert (list(result), result.summary.warnings) == ([pair], ())
