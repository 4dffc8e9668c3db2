"""Tables that `map_batch` yields keep their schema and their values in the output."""

import json
from datetime import date
from decimal import Decimal
from pathlib import Path
from random import Random

import pytest
from mapreduce.orders import JOBS, files_of, write_orders
from mapreduce.output_jobs import killed_at
from support import ci_or_full, engine, first_seed, import_or_skip

from engine.errors import JobFailed
from engine.mapreduce import Job, Pipeline, hook, run
from engine.mapreduce.execution.executor import Executor
from engine.mapreduce.outputs.parquet_values import rows_of

pa = import_or_skip("pyarrow", "parquet")
parquet = import_or_skip("pyarrow.parquet", "parquet")


@pytest.fixture
def tables():
    pytest.importorskip("pyarrow", "27", "older versions cannot store all of these types")
    from mapreduce import random_tables

    return random_tables


class Copy(Job):
    records = "auto"

    def map_batch(self, document, batch):
        yield None, batch.filter([True] * len(batch))


def write(job, *inputs, form="parquet", **arguments):
    arguments = {"reducers": 1, "output_format": form} | arguments
    return run(job, *inputs, out="out", on="inline", force=True, **arguments)


def yielding(*items, columns=(), **arguments):
    """Run a job that yields one of the items for each input; the key None may be left out."""

    class Yields(Job):
        output_columns = columns

        def map_batch(self, document, batch):
            item = items[int(document)]
            yield item if isinstance(item, tuple) else (None, item)

    for number in range(len(items)):
        Path(str(number)).write_text("a\n")
    return write(Yields, map(str, range(len(items))), **arguments)


def output():
    """Return the table of the Parquet output, whose files must have one schema."""
    paths = sorted(Path("out").glob("*.parquet"))
    return pa.concat_tables(parquet.read_table(path) for path in paths)


def written():
    return [path.read_bytes() for path in sorted(Path("out").glob("mr-out-*"))]


@pytest.mark.parametrize("seed", range(ci_or_full(3, 30)))
def test_random_tables_of_all_types_come_back_equal(tables, seed):
    draw = Random(first_seed() + seed)
    kept = [*tables.SCALARS, *tables.OTHERS, *(tables.nested_type(draw) for _ in range(12))]
    given, stored = zip(*tables.REPLACED, strict=True)
    table = tables.random_table(draw, [*kept, *given], 40)

    def check():
        found = output()
        assert found.schema == pa.schema(zip(table.schema.names, [*kept, *stored], strict=True))
        for one, other in zip(found.columns, table.columns, strict=True):
            assert tables.exact_values(one) == tables.exact_values(other), other.type

    cut = draw.randrange(40)
    yielding(table[:cut], table[:0], *table[cut:].to_batches(), reducers=draw.choice([1, 4]))
    check()
    Path("out").rename("first")
    write(Copy, "first", reducers=2)
    check()


def test_large_file_has_other_encodings_and_the_same_values(tables):
    kinds = [kind for kind in tables.SCALARS if not pa.types.is_floating(kind)]  # NaN is not NaN
    table = tables.random_table(Random(first_seed()), [*kinds, pa.decimal256(18, 2), pa.uuid()], 90)
    yielding(large := pa.concat_tables([table] * 100).combine_chunks(), table, reducers=3)
    Path("out").rename("first")
    write(Copy, "first")
    assert output() == pa.concat_tables([large, table])


def test_types_that_parquet_lacks_follow_their_values():
    union = pa.UnionArray.from_sparse(pa.array([0, 1], "int8"), [pa.array([1, 2]), pa.array("ab")])
    gaps = pa.array([(1, 2, 3), None], pa.month_day_nano_interval())
    yielding(pa.table({"union": union, "gap": gaps, "n": pa.array([1, 2], "int8")}))
    wanted = {"union": ["1", "b"], "gap": [[1, 2, 3], None], "n": pa.array([1, 2], "int8")}
    assert output() == pa.table(wanted)


@pytest.mark.parametrize("seed", range(ci_or_full(2, 20)))
@pytest.mark.parametrize("form", ["csv", "jsonl", "spreadsheet"])
def test_text_of_a_table_is_that_of_its_rows(tables, form, seed):
    draw = Random(first_seed() + seed)
    kinds = [*tables.SCALARS, *tables.OTHERS, *(kind for kind, _ in tables.REPLACED)]
    kinds += [tables.nested_type(draw) for _ in range(8)]
    wide = tables.random_table(draw, kinds, 30, nanoseconds=False)
    flags = {"form": "csv", "spreadsheet": True} if form == "spreadsheet" else {"form": form}
    for table in (wide, pa.table({'"\n': [None, *tables.TEXTS]})):
        batches = table.to_batches(8)
        wanted = yielding(*map(rows_of, batches), **flags).summary, written()
        summary = yielding(*batches, **flags).summary
        assert written() == wanted[1]
        assert (summary.warnings, summary.distinct) == (wanted[0].warnings, len(table))


def test_text_has_nanoseconds():
    columns = {
        "at": pa.array([-1], pa.timestamp("ns", "+01:00")),
        "time": pa.array([1], pa.time64("ns")),
        "spans": pa.array([[1_500_000_001, 10**18 + 1]], pa.list_(pa.duration("ns"))),
    }
    at, time = "1970-01-01T00:59:59.999999999+01:00", "00:00:00.000000001"
    spans = '[1.500000001,"1000000000.000000001"]'
    for form, cell in (("csv", spans), ("jsonl", json.loads(spans))):
        result = yielding(pa.table(columns), form=form)
        assert list(result) == [{"at": at, "time": time, "spans": cell}]
        assert not result.summary.warnings


SMALL = pa.table({"n": pa.array([1, 2], "int8"), "at": pa.array([1, 2], "timestamp[ns]")})


def test_schema_is_kept_when_no_row_is_left():
    yielding([], SMALL[:0], reducers=4)
    assert output() == SMALL[:0]
    yielding([], SMALL[:0], reducers=4, form="csv")
    assert written() == [b"n,at\n"] * 4
    yielding([], SMALL[:0], reducers=2, form="jsonl")
    assert written() == [b""] * 2


def test_frames_and_columns_keep_their_types():
    _, polars = (import_or_skip(name, "test-extras") for name in ("pandas", "polars"))
    frame, (n, at) = SMALL.to_pandas(), SMALL.columns
    for item, wanted in [
        (frame, SMALL),
        (frame.set_index("n"), SMALL),
        (polars.from_arrow(SMALL), SMALL),
        (SMALL.to_struct_array(), SMALL),
        ({"n": n.to_numpy(), "at": frame["at"], "c": "x"}, SMALL.append_column("c", [["x"] * 2])),
        ({"e": n.to_numpy()[None]}, pa.table({"e": pa.array([[1, 2]], pa.list_(n.type, 2))})),
        ((n, at), SMALL.rename_columns(["key", "value"])),
        ((n, SMALL), SMALL.add_column(0, "key", n)),
        (pa.table([n, n, at], ["", "a", "a"]), pa.table([n, n, at], ["", "a", "a_2"])),
    ]:
        yielding(item)
        assert output() == wanted


def test_categories_of_all_batches_may_exceed_their_index():
    kind = pa.dictionary(pa.int8(), pa.string())
    names = [str(number) for number in range(200)]
    yielding(*(pa.table({"c": pa.array(some, kind)}) for some in (names[:100], names[100:])))
    assert output()["c"].to_pylist() == names
    Path("out").rename("first")
    write(Copy, "first")
    assert output()["c"].to_pylist() == names


def test_output_columns_choose_the_order_or_the_types():
    yielding(SMALL, [{"more": "x"}], columns=("at", "more", "n"))
    assert output()[:2] == SMALL.select(["at", "n"]).add_column(1, "more", pa.nulls(2, "string"))
    yielding(SMALL.select(["n"]), columns={"n": float})
    assert output() == pa.table({"n": [1.0, 2.0]})
    with pytest.raises(JobFailed, match="lacks 'at'"):
        yielding(SMALL, columns=("a", "b", "n"))


@pytest.mark.parametrize("reducers", [1, 5])
def test_different_schemas_are_unified(reducers):
    cases = {
        "gap": (pa.nulls(1), pa.array([1], "int8"), pa.array([None, 1], "int8")),
        "ints": (pa.array([-1], "int8"), pa.array([255], "uint8"), pa.array([-1, 255], "int16")),
        "large": ([-1], pa.array([1 << 63], "uint64"), pa.array([-1, 1 << 63], pa.decimal128(20))),
        "floats": ([7], [0.5], [7, 0.5]),
        "prices": ([Decimal("0.10")], [0.5], [0.1, 0.5]),
        "decimals": ([Decimal("10.5")], [Decimal("1.25")], [Decimal("10.50"), Decimal("1.25")]),
        "at": (
            pa.array([1], "timestamp[us]"),
            SMALL["at"][:1],
            pa.array([1000, 1], "timestamp[ns]"),
        ),
        "nested": ([[{"a": 1}, None]], [[{"b": "x"}]], [[{"a": 1}, None], [{"b": "x"}]]),
        "coded": (pa.array(["a"]).dictionary_encode(), ["b"], ["a", "b"]),
        "nulls": (pa.nulls(1, "string").dictionary_encode("encode"), ["b"], [None, "b"]),
        "mixed": ([date(2026, 1, 2)], [[1]], ["2026-01-02", "[1]"]),
    }
    first, second, both = (pa.table({n: one[i] for n, one in cases.items()}) for i in range(3))
    empty = pa.table({"ints": pa.array([], "string")})
    yielding(empty, first, second.append_column("late", [[True]]), reducers=reducers)
    assert output() == both.append_column("late", [[None, True]])


@pytest.mark.parametrize("reducers", [1, 5])
@pytest.mark.parametrize("number", [(1 << 53) + 1, Decimal("0.12345678901234567891")])
def test_value_that_the_common_type_would_change_fails_the_job(reducers, number):
    with pytest.raises(JobFailed, match=r"column 'n' .* double, .* cast the column to one type"):
        yielding(pa.table({"n": [number]}), pa.table({"n": [0.5]}), reducers=reducers)


@pytest.mark.parametrize("reducers", [1, 5])
@pytest.mark.parametrize("form", ["parquet", "csv", "jsonl"])
def test_rows_between_tables_keep_their_place(form, reducers):
    rows = [{"a": "x" * 300_000}, {"b": "y" * 300_000}, {"a": "z"}]  # each in several pieces
    items = (pa.Table.from_pylist(rows[:1]), rows[1:2], pa.Table.from_pylist(rows[2:]))
    result = yielding(*items, form=form, reducers=reducers, compress="gzip")
    assert [{name: cell for name, cell in row.items() if cell} for row in result] == rows
    assert result.summary.distinct == 3


def test_views_of_an_input_can_be_filtered(tables):
    given, plain = zip(*tables.REPLACED[:5], strict=True)
    wanted = tables.random_table(Random(1), plain, 20)
    schema = pa.schema(zip(wanted.schema.names, given, strict=True))
    parquet.write_table(pa.table(wanted.to_pydict(), schema), "in.parquet")
    assert parquet.read_schema("in.parquet") == schema
    write(Copy, "in.parquet")
    assert output() == wanted


def test_unnamed_columns_with_values_are_kept():
    Path("a.csv").write_text("id,,name,,\n1,x,Ada,,\n")
    Path("b.csv").write_text("id,,name,,\n2,y,Bo,note,\n3,z,Cy\n")
    write(Copy, "a.csv", "b.csv", form="csv")
    assert written() == [b"id,column_2,name,column_4\n1,x,Ada,\n2,y,Bo,note\n3,z,Cy,\n"]
    named = type("Named", (Copy,), {"batch_columns": {"column_4": str}})
    assert [row["column_4"] for row in write(named, "a.csv", "b.csv")] == ["", "note", ""]


def test_skipped_record_takes_back_the_tables_of_its_batch():
    class Picky(Copy):
        def map_batch(self, document, batch):
            yield None, batch
            assert 1 not in batch["n"].to_pylist()

    parquet.write_table(SMALL, "in.parquet")
    summary = write(Picky, "in.parquet", skip_bad=1).summary
    assert (output(), summary.skipped) == (SMALL[1:], 1)


def test_table_at_the_end_of_a_split_keeps_its_types():
    class Last(Copy):
        @hook
        def end_split(self):
            yield None, SMALL

    parquet.write_table(SMALL, "in.parquet")
    write(Last, "in.parquet")
    assert output() == pa.concat_tables([SMALL] * 2)


def test_nanoseconds_that_python_values_would_lose_are_refused():
    class Grouped(Copy):
        def reduce(self, key, rows):
            yield key, len(rows)

    class Steps(Pipeline):
        steps = (Copy, type("Same", (Job,), {}))

    parquet.write_table(pa.table({"at": pa.array([1], "time64[ns]")}), "in.parquet")
    for job in (Copy, Grouped, Steps):
        with pytest.raises(JobFailed, match=r"a column of time64\[ns] would lose its nanoseconds"):
            run(job, "in.parquet", on="inline", reducers=1)
    parquet.write_table(pa.table({"at": pa.array([1000, None], "time64[ns]")}), "in.parquet")
    assert not run(Copy, "in.parquet", on="inline", reducers=1).summary.warnings


def test_later_step_declares_the_types_of_its_batches_or_infers_them():
    import_or_skip("pandas", "test-extras")
    table = pa.table({"name": ["a"], "n": SMALL["n"][:1], "at": SMALL["at"][:1]})

    class Second(Job):
        def map_batch(self, document, batch):
            yield None, batch["value"]

    class Typed(Second):
        batch_columns = {"value": pa.struct(table.schema)}  # noqa: RUF012

    parquet.write_table(table, "in.parquet")
    loose, typed = (type("Steps", (Pipeline,), {"steps": (Copy, one)}) for one in (Second, Typed))
    assert not write(loose, "in.parquet").summary.warnings
    assert output().to_pylist() == table.to_pylist()
    assert not write(typed, "in.parquet").summary.warnings
    assert output() == table


def test_row_groups_are_whole_batches_and_only_repeated_values_get_a_dictionary():
    class Counted(Copy):
        def map_batch(self, document, batch):
            self.increment(str(len(batch)))
            yield None, batch

    ids = pa.Array.from_buffers(
        pa.int64(), 600_000, [None, pa.py_buffer(Random(1).randbytes(5 << 20))]
    )
    table = pa.table({"id": ids, "same": pa.repeat("a", len(ids))})
    parquet.write_table(table, "in.parquet", row_group_size=50_000)
    assert write(Counted, "in.parquet").counters == {"50000": 12}
    assert output() == table
    group = parquet.read_metadata("out/mr-out-0.parquet").row_group(0)
    assert [group.column(index).has_dictionary_page for index in (0, 1)] == [False, True]
    small = type("Small", (Counted,), {"split_bytes": 1 << 20})
    assert "50000" not in write(small, "in.parquet").counters


@pytest.mark.parametrize("form", ["parquet", *ci_or_full([], ["csv", "jsonl"])])
def test_bytes_do_not_depend_on_workers_or_their_deaths(form):
    ids, _, amounts = zip(*write_orders(Path(), 30_000), strict=True)
    cities = pa.chunked_array(pa.array(map(str, ids[n::2])).dictionary_encode() for n in (0, 1))
    parquet.write_table(pa.table({"id": ids, "city": cities, "amount": amounts}), "in.parquet")
    write(f"{JOBS}:Tables", "in.parquet", form=form, reducers=5)
    Path("victim").touch()
    flags = ("--workers", "3", "--reducers", "5", "--memory", "1M", "--format", form)
    ran = engine("mr", "run", f"{JOBS}:Tables", "in.parquet", "--out", "other", *flags)
    assert (ran.code, Path("victim").exists()) == (0, False), ran.err
    assert files_of("other") == files_of("out")


def test_job_that_was_killed_while_it_published_resumes(monkeypatch):
    write_orders(Path())
    write(job := f"{JOBS}:Tables", "orders.csv", reducers=3)
    arguments = {"out": "other", "output_format": "parquet", "reducers": 3}
    with killed_at("publish renamed"):
        run(job, "orders.csv", on="local", workers=1, **arguments)
    scanned, scan = [], Executor.scan
    monkeypatch.setattr(Executor, "scan", lambda *given: scanned.append(1) or scan(*given))
    run(job, "orders.csv", on="inline", resume=True, **arguments)
    assert not scanned
    assert files_of("other") == files_of("out")
