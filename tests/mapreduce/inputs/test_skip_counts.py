"""`--skip-bad` counts the records that are really lost, in every kind of job."""

import pytest
from mapreduce.corpora import write
from support import import_or_skip

from engine.errors import JobFailed
from engine.mapreduce import Job, JoinJob, Sum, run


class Rows(Job):
    reduce = Sum()

    def map(self, document, row):
        yield "rows", 1


class Batches(Job):
    reduce = Sum()
    batch_columns = {"a": str}  # noqa: RUF012

    def map_batch(self, document, batch):
        yield "rows", len(batch)


class Join(JoinJob):
    left_input = 1

    def map_left(self, row):
        yield row["a"], 1

    map_right = map_left


GOOD, NO_QUOTE, NO_END, NO_START = '{"a": "x"}', '{"a": "x}', '{"a": "x"', '"a": "x"}'
NESTED = '"items": [{"b": 1}, {"b": 2}], "c": {"d": [{}]}'
CASES = {
    "two quotes": ("json", f"[{GOOD}, {NO_QUOTE}, {f'{GOOD}, ' * 30}{NO_QUOTE}]", 32),
    "two brackets": ("json", f"[{GOOD},\n{NO_END},\n{f'{GOOD},\n' * 30}{NO_START}]", 31),
    "bad value": ("json", f'[{GOOD}, {{"a": x, {NESTED}}}]', 1),
    "no line ends": ("jsonl", f"{GOOD}\n{GOOD * 30}\n", 30),
    "returns in JSON": ("jsonl", f"{GOOD}\n{f'{GOOD}\r' * 30}\n", 30),
    "many errors": ("jsonl", f"{GOOD}\n{'{x}' * 300}\n", 300),
    "cut line": ("jsonl", f'{GOOD}\n{{{NESTED}, "e": [{{}}, {{}}, {{"f', 1),
    "open quote": ("csv", 'a,b\nx,1\n"y,1\n' + "y,1\n" * 30, 31),
    "stray quotes": ("csv", 'a\tb\nx\t1\n"y\t1\ny\t1\ny"\t1\n', 3),
    "returns in CSV": ("csv", "a,b\nx,1\n" + "y,1\r" * 30 + "\n", 30),
}


@pytest.mark.parametrize("base", [Rows, Batches, Join, "wordcount"])
@pytest.mark.parametrize("case", CASES)
def test_records_that_ran_together_count_one_by_one(case, base):
    records, text, lost = CASES[case]
    inputs, job, options = [write(f"a.{records}", text.encode())], base, {"field": "a"}
    if base is Batches:
        import_or_skip("pyarrow", "parquet")
    if base is Join:
        inputs.append(write(f"b.{records}", b"a\nx\n" if records == "csv" else GOOD.encode()))
    if base != "wordcount":
        job, options = type("Own", (base,), {"records": records, "__module__": __name__}), {}
    arguments = {"on": "inline", "reducers": 1, "options": options}
    with pytest.raises(JobFailed, match="cannot be read"):
        run(job, *inputs, skip_bad=lost - 1, **arguments)
    result = run(job, *inputs, skip_bad=lost, **arguments)
    assert ([value for _, value in result], result.summary.skipped) in (
        ([1], lost),
        ([(1, 1)], lost),
    )


def test_skipped_key_of_a_join_counts_all_its_records():
    class Ratios(Join):
        how = "right"

        def map_right(self, row):
            yield row["a"], row["n"]

        def join(self, key, left, right):
            yield key, 1 / right

    left, right = [{"a": "x"}], [{"a": None, "n": n} for n in range(9)] + [{"a": "x", "n": 1}]
    with pytest.raises(JobFailed, match="each of the 9 records of this key"):
        run(Ratios, left, right, on="inline", skip_bad=8)
    result = run(Ratios, left, right, on="inline", skip_bad=9)
    assert (list(result), result.summary.skipped, result.summary.distinct) == ([("x", 1)], 9, 1)
    assert len(result.summary.samples) == 1
