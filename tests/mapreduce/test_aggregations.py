"""Built-in aggregations: their results against exact arithmetic, wherever the values are merged."""

import math
from decimal import Decimal
from fractions import Fraction
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from mapreduce.orders import JOBS, files_of, write_orders
from support import ci_or_full, engine

from engine.errors import JobFailed, UsageError
from engine.kernels.shuffle import GroupReader, GroupTable, exact_key
from engine.mapreduce import (
    Aggregate,
    Count,
    CountDistinct,
    Distinct,
    Job,
    Max,
    Mean,
    Min,
    Sum,
    Top,
    run,
)

pytestmark = pytest.mark.forked_programs


def through_tables(aggregation, pairs, cuts):
    """Return the results after the pairs have passed a table, with a step before each of `cuts`."""
    table, segments = GroupTable(1, 1 << 20, "any", aggregation), []
    with open("run", "w+b") as file:
        for index in range(len(pairs) + 1):
            step = cuts.get(index, "") if index < len(pairs) else "write"
            if step == "combine" or (step and table.can_combine):
                table.combine(aggregation.combine)
            if step == "write":
                ((start, size, _),) = table.write_section(file.fileno(), file.seek(0, 2), 1, 0, 0)
                segments += [(file.fileno(), start, size)] * (size > 0)
            table.feed(lambda _, pair: [pair], "", pairs[index : index + 1], atomic=index % 2)
        groups = GroupReader(segments, job=1, partition=0, memory=1 << 20, codec="any")
        return dict(pair for group in groups for pair in aggregation.reduce(*group))


def exact_sum(values):
    if not any(type(value) is float for value in values):
        return sum(values) if values else None
    if special := [one for one in values if type(one) is float and not math.isfinite(one)]:
        return sum(special)
    try:
        return float(total := sum(map(Fraction, values)))
    except OverflowError:
        return math.inf if total > 0 else -math.inf


def ranked(values):
    return sorted((one + 0.0 if type(one) is float else one for one in values), key=exact_key)


def different(values):
    return list(dict.fromkeys(one if one == one else math.nan for one in ranked(values)))


REFERENCES = [
    (Sum(), exact_sum),
    (Mean(), lambda values: exact_sum(values) / len(values) if values else None),
    (Min(), lambda values: next(iter(ranked(values)), None)),
    (Max(), lambda values: next(reversed(ranked(values)), None)),
    (Top(3), lambda values: ranked(values)[::-1][:3]),
    (Distinct(), different),
    (CountDistinct(), lambda values: len(different(values))),
]
NUMBERS = (
    st.floats()
    | st.floats(-1e3, 1e3)
    | st.integers(-3, 3)
    | st.integers(-(1 << 70), 1 << 70)
    | st.sampled_from([1.0, -0.0, (1 << 63) - 1, -(1 << 63), (1 << 53) + 1, 5e-324, 1.7e308, None])
)
PAIRS = st.lists(st.tuples(st.sampled_from(["a", "a", "b", 7]), NUMBERS), max_size=45)
CUTS = st.dictionaries(st.integers(0, 45), st.sampled_from(["combine", "write"]), max_size=4)


@given(PAIRS, CUTS)
@example([("a", 1.7e308), ("a", 1.7e308), ("a", -1.7e308)], {2: "combine"})
@example([("a", 1e100), ("a", 1.0), ("a", 1e-100), ("a", -1e100), ("a", -1.0)], {})
@example([("a", (1 << 63) - 1)] * 3 + [("b", None)], {})
@example([("a", 1.0), ("a", 1), ("a", 0.5)], {1: "write"})
@settings(max_examples=ci_or_full(150, 5000))
def test_results_are_exact_wherever_values_are_merged(pairs, cuts):
    groups = {key: [v for k, v in pairs if k == key] for key, _ in pairs}
    assert through_tables(Count(), pairs, cuts) == {key: len(one) for key, one in groups.items()}
    for aggregation, reference in REFERENCES:
        found = through_tables(aggregation, pairs, cuts)
        for key, values in groups.items():
            wanted = repr(reference([value for value in values if value is not None]))
            assert repr(found[key]) == wanted, type(aggregation)
            assert repr(next(aggregation(key, values))[1]) == wanted


@given(PAIRS, CUTS)
@settings(max_examples=ci_or_full(30, 2000))
def test_columns_have_the_results_of_their_own_aggregations(pairs, cuts):
    columns = [Count(), *(aggregation for aggregation, _ in REFERENCES)]
    alone = [through_tables(aggregation, pairs, {}) for aggregation in columns]
    found = through_tables(Aggregate(*columns), [(key, [one] * 8) for key, one in pairs], cuts)
    assert repr(found) == repr({key: tuple(one[key] for one in alone) for key in alone[0]})
    for aggregation, wanted in zip(columns[1:3], alone[1:3], strict=True):
        found = through_tables(aggregation, [(key, (one, {"n": one})) for key, one in pairs], cuts)
        assert repr(found) == repr({key: (one, {"n": one}) for key, one in wanted.items()})


def test_dicts_are_added_by_their_names():
    pairs = [("k", {"b": 1}), ("k", {}), ("k", {"a": 2, "b": 3})]
    for cuts in ({}, {1: "write"}, {2: "combine"}):
        assert repr(through_tables(Sum(), pairs, cuts)) == repr({"k": {"b": 4, "a": 2}})


@pytest.mark.parametrize("aggregation", [Sum(), Count(), Mean(), Max(), Top(3), Distinct()])
def test_numbers_need_neither_python_nor_memory(aggregation):
    table = GroupTable(1, 1 << 20, "any", aggregation)
    table.feed(lambda _, number: [("key", number % 5), ("key", 0.5)], "", range(10_000))
    assert (table.can_combine, table.memory < 2000) == (False, True)


def aggregate(aggregation, values, **arguments):
    class Values(Job):
        reduce = aggregation

        def map(self, document, line):
            yield "key", values[int(line)]

    Path("in.txt").write_text("".join(f"{number}\n" for number in range(len(values))))
    return dict(run(Values, "in.txt", on="inline", reducers=1, **arguments))["key"]


def test_other_types_than_plain_numbers():
    cents = [Decimal("0.10"), Decimal("1e40"), 2, True, Decimal("-1e40")]
    assert str(aggregate(Sum(), cents)) == "3.10"
    assert aggregate(Mean(), [Decimal(1), Decimal(2), None]) == Decimal("1.5")
    assert aggregate(Min(), ["b", "a"]) == "a"
    assert not isinstance(Min(), Max)
    assert aggregate(Distinct(), [("b", 1), "a", ("b", 1)]) == ["a", ("b", 1)]
    rows = [{"price": price, "at": at} for at, price in enumerate([1, 5, 3, 5, 3])]
    assert [row["at"] for row in aggregate(Top(3, lambda row: row["price"]), rows)] == [1, 3, 2]
    assert aggregate(Min(key=len), ["cc", "b", "a"]) == "b"
    assert aggregate(Min(key=lambda row: row[0]), [(None,), (3,), (1,)]) == (1,)


@pytest.mark.parametrize(
    ("aggregation", "value", "sentence"),
    [
        (Sum(), "12.5", r"line 2: '1'.*Sum takes numbers, but a value is '12.5' of type str"),
        (Mean(), (1, "2"), "line 2: .*Mean takes numbers"),
        (Sum(), (1, 2), "for key 'key': its values are both tuples of 2 and single numbers"),
        (Aggregate(Sum()), (1,), "line 1: .*Aggregate has 1 columns, but a value is of type float"),
        (Top(2), {"a": 1}, "line 2: .*give it a function"),
        (Distinct(), {"a": 1}, "line 2: .*yield a tuple"),
        (
            Sum(),
            Decimal(1),
            "py, in reduce, for key 'key': its values are both floats and Decimals",
        ),
    ],
)
def test_wrong_value_is_explained(aggregation, value, sentence):
    with pytest.raises(JobFailed, match=sentence):
        aggregate(aggregation, [0.5, value])


def test_skipped_record_adds_nothing():
    class Both(Job):
        reduce = Sum()

        def map(self, document, line):
            yield "ones", 1
            yield line, int(line) if line.isdigit() else line

    Path("in.txt").write_text("5\nbad\n")
    assert dict(run(Both, "in.txt", on="inline", skip_bad=1)) == {"ones": 1, "5": 5}


@pytest.mark.parametrize(
    ("attributes", "sentence"),
    [
        ({"reduce": max}, r"write `reduce = Max\(\)`"),
        ({"reduce": Sum}, r"write `reduce = Sum\(\)`"),
        ({"reduce": Sum(), "combine": Sum()}, "it has combine, but no method reduce"),
    ],
)
def test_wrong_use_is_refused(attributes, sentence):
    Path("in.txt").write_text("a\n")
    job = type("Wrong", (Job,), {"map": lambda *_: (), "__module__": __name__, **attributes})
    with pytest.raises(UsageError, match=sentence):
        run(job, "in.txt")


def test_sums_of_ints_beyond_64_bits_and_in_many_runs():
    class Words(Job):
        reduce = Sum()

        def map(self, document, line):
            yield line, -int(line)
            yield "all", 1 << 62
            yield (1, "é"), 1
            yield "mixed", 0.5 if line == "29999" else 1

    Path("in.txt").write_text("".join(f"{number}\n" for number in range(30_000)))
    wanted = {f"{n} {-n}" for n in range(30_000)} | {f"all {30_000 << 62}", "(1, 'é') 30000"}
    lines = run(Words, "in.txt", out="out", memory=1 << 20, on="inline", reducers=2)
    assert set(lines) == wanted | {"mixed 29999.5"}


@pytest.mark.parametrize("name", ["Totals", "Means", "Largest", "Customers"])
def test_output_does_not_depend_on_the_workers(name):
    orders = write_orders(Path())
    for out, *flags in (("a", "--on", "inline"), ("b", "--workers", "3", "--memory", "1")):
        assert engine("mr", "run", f"{JOBS}:{name}", "orders.csv", "--out", out, *flags).code == 0
    assert files_of("a") == files_of("b")
    if name == "Totals":
        total = math.fsum(amount for _, city, amount in orders if city == "city1")
        assert f"city1 {total}\n".encode() in b"".join(files_of("a").values())
