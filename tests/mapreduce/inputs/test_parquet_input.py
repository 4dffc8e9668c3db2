"""Parquet files as other programs write them, and the columns that a job names."""

from __future__ import annotations

import base64
import gzip
import json
import random
from collections import Counter
from copy import deepcopy
from datetime import date, datetime
from pathlib import Path

import pytest
from documented_examples import run_page
from mapreduce.corpora import counts, tar_of, write
from mapreduce.input_jobs import entry_of, reader_of
from mapreduce.parquet_jobs import Rows, run_rows, save_table
from support import import_or_skip

from engine.errors import UsageError
from engine.mapreduce import Job, JoinJob
from engine.mapreduce.execution.executor import Executor
from engine.mapreduce.inputs.records import parquet_records
from engine.mapreduce.outputs.output_reader import read_output

arrow = import_or_skip("pyarrow", "parquet")


def test_examples_of_the_manual(capsys):
    run_page(Path(__file__).resolve().parents[3] / "docs/jobs/parquet.md", capsys)
    assert Path("examples.py").exists()


# --- times ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("store_schema", [False, True])
def test_int96_timestamps_keep_their_century(store_schema):
    times = [datetime.min, datetime(1677, 1, 1), datetime(2026, 1, 5, 1, 2, 3, 4), datetime.max]
    rows = [{"t": one, "list": [one], "struct": {"t": one}} for one in times]
    columns = {name: [row[name] for row in rows] for name in rows[0]}
    options = {"use_deprecated_int96_timestamps": True, "store_schema": store_schema}
    assert run_rows(save_table("a.parquet", columns, **options)) == rows


# --- rows and names ------------------------------------------------------------------------------


@pytest.mark.parametrize("claimed", [b"\x80\x80\x00", b"\x82\x80\x00", b"\xfe\xff\x7f"])
def test_rows_are_those_of_the_row_groups_whatever_the_footer_says(claimed):
    words = [f"w{'abcdefghij'[n % 10]}" for n in range(12_000)]
    path = Path(save_table("a.parquet", {"n": range(12_000), "w": words}, row_group_size=5000))
    count = b"\x16\xc0\xbb\x01\x19"  # 12,000 in Thrift, before the list of row groups
    assert path.read_bytes().count(count) == 1
    path.write_bytes(path.read_bytes().replace(count, b"\x16" + claimed + b"\x19"))
    assert len(reader_of(Rows()).cut(entry_of(path), 20_000)) > 2
    packed = write("b.parquet.gz", gzip.compress(path.read_bytes()))
    assert [row["n"] for row in run_rows(path, packed, split_bytes=1)] == [*range(12_000)] * 2
    assert counts(path, field="w") == dict.fromkeys(words, 1200)


class BatchWords(Job):
    records = "parquet"

    def map_batch(self, document, batch):
        for word in batch["w"].to_pylist():
            yield word, 1

    def reduce(self, word, ones):
        yield word, sum(ones)


def save_words(group_rows: int) -> tuple[str, list[str]]:
    """Write a file whose footer has nested types; return it and its column of words."""
    words = ["".join(random.Random(n).choices("abcdef", k=12)) for n in range(20_000)]
    columns = {"w": words, "t": [[datetime(2026, 1, 1)]] * len(words)}
    columns["n"] = arrow.array([1] * len(words), arrow.int8())
    return save_table("a.parquet", columns, row_group_size=group_rows), words


@pytest.mark.parametrize(
    ("group_rows", "is_stream"), [(20_000, True), (19_000, True), (9999, False)]
)
def test_file_with_one_large_row_group_is_a_stream(monkeypatch, group_rows, is_stream):
    entry, reader = entry_of(save_words(group_rows)[0]), reader_of(Rows())
    assert reader.cut(entry, 20_000, shares_chunks=True)
    monkeypatch.setattr(parquet_records, "_STREAM_BYTES_MIN", 100_000)
    assert (reader.cut(entry, 20_000, shares_chunks=True) is None) == is_stream
    assert reader.cut(entry, 20_000), "the tasks of Spark cannot share a stream"


def test_one_large_row_group_is_decoded_once_for_all_chunks(monkeypatch):
    (name, words), tasks = save_words(20_000), []
    monkeypatch.setattr(parquet_records, "_STREAM_BYTES_MIN", 100_000)
    scan = Executor.scan
    monkeypatch.setattr(Executor, "scan", lambda self, task: tasks.append(task) or scan(self, task))
    assert [row["w"] for row in run_rows(name, split_bytes=1)] == words
    assert len(tasks) > 2
    assert counts(name, field="w") == counts(name, job=BatchWords) == Counter(words)
    assert all(task.chunk_bytes for task in tasks)


def test_empty_row_groups_are_passed_over():
    table = arrow.table({"n": range(30_000)})
    with import_or_skip("pyarrow.parquet", "parquet").ParquetWriter("a.parquet", table.schema) as w:
        for part in (table[:0], table[:20_000], table[:0], table[20_000:], table[:0]):
            w.write_table(part)
    assert run_rows("a.parquet", split_bytes=1) == table.to_pylist()


def test_columns_with_one_name_are_numbered():
    table = arrow.table([[1], [2], [3]], ["a", "a", "a_2"])
    assert run_rows(save_table("a.parquet", table)) == [{"a": 1, "a_3": 2, "a_2": 3}]


# --- maps ----------------------------------------------------------------------------------------


def uses_of_map(prices):
    """Return the results of what jobs do with a dict, and with the list of pairs of 0.2."""
    as_dict = prices["NO"], prices.get("SE"), "NO" in prices, [*prices.keys()], {**prices}
    as_pairs = [f"{key}={value}" for key, value in prices], dict(prices), prices[0], prices[1:]
    tests = ("PE", 2) in prices, ("PE", 1) in prices, prices != [], [*reversed(prices)]
    return as_dict, as_pairs, tests, json.dumps(deepcopy(prices)), isinstance(prices, dict)


def test_map_is_a_dict_and_a_list_of_pairs_in_map_and_in_reduce():
    def reduce(self, key, rows):
        yield key, uses_of_map(rows[0]["m"])

    pairs, plain = [("NO", 1), ("PE", 2)], {"NO": 1, "PE": 2}
    column = arrow.array([pairs], arrow.map_(arrow.string(), arrow.int8()))
    (row,) = run_rows(save_table("a.parquet", {"m": column}), reduce=reduce)
    expected = (
        (1, None, True, ["NO", "PE"], plain),
        (["NO=1", "PE=2"], plain, pairs[0], pairs[1:]),
        (True, False, True, pairs[::-1]),
        '{"NO": 1, "PE": 2}',
        True,
    )
    assert uses_of_map(row["m"]) == expected
    assert list(read_output("out")) == [(1, expected)]
    assert plain == row["m"] == pairs


def test_maps_can_be_sorted_and_hashed_in_reduce_like_tuples_of_pairs():
    def map_(self, document, row):
        yield "", row["m"]

    def reduce(self, key, maps):
        yield maps, (max(maps), len(set(maps)))

    a, b = [("a", 2)], [("b", 1)]
    path = save_table(
        "a.parquet", {"m": arrow.array([b, a, b], arrow.map_(arrow.string(), arrow.int8()))}
    )
    run_rows(path, map=map_, reduce=reduce, secondary_sort=True)
    assert list(read_output("out")) == [([a, b, b], (b, 2))]


def test_map_of_structs_with_a_field_of_nulls_is_read():
    kind = arrow.map_(arrow.string(), arrow.struct([("a", arrow.null())]))
    maps = [[(key, {"a": None}) for key in "abc"], None, [("d", None)]] * 3
    rows = run_rows(save_table("a.parquet", {"m": arrow.array(maps, kind)}))
    assert [row["m"] for row in rows] == maps


def test_keys_of_maps_may_be_numbers_repeated_or_nested():
    def column(key_type, pairs):
        return arrow.array([pairs], arrow.map_(key_type, arrow.string()))

    columns = {
        "numbers": column(arrow.int8(), [(1, "a"), (0, "b"), (1, "last")]),
        "lists": column(arrow.list_(arrow.int8()), [([1], "a")]),
    }
    (row,) = run_rows(save_table("a.parquet", columns))
    assert (row["numbers"][0], dict(row["numbers"])) == ("b", {1: "last", 0: "b"})
    assert row["lists"] == [([1], "a")]


# --- encryption ----------------------------------------------------------------------------------


def save_encrypted(name: str, *, plaintext_footer: bool) -> str:
    encryption = import_or_skip("pyarrow.parquet.encryption", "parquet")

    class Keys(encryption.KmsClient):
        def wrap_key(self, key, identifier):
            return base64.b64encode(key)

    settings = encryption.EncryptionConfiguration(
        footer_key="a", column_keys={"b": ["secret"]}, plaintext_footer=plaintext_footer
    )
    factory = encryption.CryptoFactory(lambda _: Keys())
    properties = factory.file_encryption_properties(encryption.KmsConnectionConfig(), settings)
    columns = {"n": range(20_000), "secret": ["x"] * 20_000}
    return save_table(name, columns, encryption_properties=properties)


@pytest.mark.parametrize("plaintext_footer", [False, True])
def test_encrypted_file_is_refused_by_name(plaintext_footer):
    path = save_encrypted("a.parquet", plaintext_footer=plaintext_footer)
    packed = write("b.parquet.gz", gzip.compress(Path(path).read_bytes()))
    for read in (
        lambda: run_rows(path, split_bytes=1),
        lambda: run_rows(packed),
        lambda: run_rows(path, parquet_columns=["secret"]),
        lambda: counts(path, field="secret"),
    ):
        with pytest.raises(
            UsageError, match=r"parquet(.gz)? is an encrypted Parquet file.*decrypt"
        ):
            read()


def test_plain_columns_of_an_encrypted_file_can_be_named():
    path = save_encrypted("a.parquet", plaintext_footer=True)
    rows = run_rows(path, parquet_columns=["n"], split_bytes=1)
    assert rows == [{"n": n} for n in range(20_000)]


def test_text_that_begins_like_an_encrypted_file_is_not_called_one():
    with pytest.raises(UsageError, match="is not a Parquet file"):
        run_rows(write("a.parquet", "PARENT,CHILD\n"))


# --- parquet_columns -----------------------------------------------------------------------------


def test_only_named_columns_are_decoded_and_in_their_order():
    beyond_python = arrow.array([10**8], arrow.date32())
    nested = arrow.StructArray.from_arrays([arrow.array([date.min]), beyond_python], ["a", "b"])
    path = save_table("a.parquet", {"bad": beyond_python, "x.y": [1], "s": nested, "n": [2]})
    (row,) = run_rows(path, parquet_columns=("n", "s.a", "x.y"))
    assert list(row.items()) == [("n", 2), ("s", {"a": date.min}), ("x.y", 1)]


def test_column_that_only_some_files_have_is_none_in_the_others():
    for number in range(4):
        save_table(
            f"in/{number}.parquet", {"n": [number]} | ({"new": ["x"]} if number == 2 else {})
        )
    expected = [{"new": value} for value in (None, None, "x", None)]
    assert run_rows("in", parquet_columns=["new"]) == expected
    members = [(path.name, path.read_bytes()) for path in sorted(Path("in").iterdir())]
    assert run_rows(write("in.tar", tar_of(members)), parquet_columns=["new"]) == expected


def test_join_names_the_columns_of_both_tables_even_of_an_empty_one():
    class Join(JoinJob):
        records, left_input, how = "parquet", "left.parquet", "right"

        def map_left(self, row):
            yield row["id"], row["city"]

        def map_right(self, row):
            yield row["id"], row["amount"]

    left = save_table("left.parquet", arrow.table({"id": [1], "city": ["Oslo"]})[:0])
    right = save_table("right.parquet", {"id": [1], "amount": [5]})
    run_rows(left, right, base=Join, parquet_columns=["id", "city", "amount"])
    assert list(read_output("out")) == [(1, (None, 5))]


@pytest.mark.parametrize(
    ("columns", "text"),
    [
        (["n", "N"], "names 'N', which no input has; choose from 'n', 's', 's.a', 'day'"),
        (["s.b"], "names 's.b', which no input has"),
        ("n", "must be a list of names"),
        ([0], "must be a list of names"),
    ],
)
def test_column_that_no_input_has_is_refused_with_those_that_exist(columns, text):
    save_table("in/day=1/a.parquet", {"n": [1], "s": [{"a": 1}]})
    with pytest.raises(UsageError, match=f"^Rows: parquet_columns {text}"):
        run_rows("in", parquet_columns=columns)
    assert not Path("out").exists()


def test_named_columns_without_parquet_are_refused():
    with pytest.raises(UsageError, match="no input is read as Parquet"):
        run_rows(write("a.csv", "n\n1\n"), parquet_columns=["n"])
