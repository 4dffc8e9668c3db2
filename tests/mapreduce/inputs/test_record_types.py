"""JSON lines, Parquet, pairs and records of a fixed size, and types by the names of files."""

from __future__ import annotations

import datetime
import decimal
import gzip
import sys
from itertools import pairwise
from pathlib import Path

import pytest
from mapreduce.corpora import write
from mapreduce.input_jobs import (
    Collect,
    collected,
    entry_of,
    range_blocks,
    reader_of,
    records,
    records_in,
    request,
)
from mapreduce.parquet_jobs import save_table
from support import import_or_skip

from engine.errors import JobFailed, UsageError
from engine.mapreduce.client import Request, run
from engine.mapreduce.inputs.records import parquet_records
from engine.mapreduce.outputs.pair_files import pair_encoder


def pair_lines(pairs: list) -> bytes:
    return b"".join(pair_encoder()(*pair) + b"\n" for pair in pairs)


def test_auto_reads_each_file_by_its_name():
    inputs = [
        write("a.CSV", b"x,y\n1,2\n"),
        write("b.tsv.gz", gzip.compress(b"x,y\tz\n1,2\t3\n")),
        write("c.ndjson", b'{"x": 1}\n'),
        write("d.jsonl.gz", gzip.compress('"é"\r\n'.encode("utf-16"))),
        write("e.pairs", pair_lines([(1, None)])),
        write("f.json", b"{}\n"),
    ]
    assert records(*inputs) == [
        {"x": "1", "y": "2"}, {"x,y": "1,2", "z": "3"}, {"x": 1}, "é", (1, None), "{}"
    ]  # fmt: skip
    assert [document for document, _ in collected()] == inputs


# --- JSON lines ----------------------------------------------------------------------------------


def test_json_lines_are_any_values_and_blank_lines_are_none():
    text = '\ufeff{"a": "x\u2028y"}\r\n\n  \n null \n\ufeff1.5\n2'
    assert records(write("a.jsonl", text.encode())) == [{"a": "x\u2028y"}, None, 1.5, 2]


@pytest.mark.parametrize("line", ['{"a": 1', "{} x", "[" * 100_000, "9" * 5000], ids=range(4))
def test_line_that_is_not_json_is_named_or_skipped(line):
    sys.set_int_max_str_digits(4300)  # the default, which `engine kv` in this process has lifted
    path = write("a.jsonl", f"1\n\n{line}\n2\n".encode())
    with pytest.raises(JobFailed, match=r"byte 3 of \S+ \(line 3: .* not one JSON value"):
        records(path)
    assert records(path, skip_bad=1) == [1, 2]


# --- binary records ------------------------------------------------------------------------------


@pytest.mark.parametrize("head", [b"\x1f\x8b\x08", b"\xff\xfe", b"%PDF-", b"a\r"])
def test_fixed_records_are_never_decoded(head):
    expected = [head.ljust(7, b"\0"), *(b"%07d" % n for n in range(20_000))]
    path = write("a.bin", b"".join(expected))
    assert records(path, records="fixed", record_bytes=7, encoding="cp1252") == expected


def test_wrong_record_size_is_refused():
    with pytest.raises(UsageError, match="has 5 bytes, which is not a multiple of the 2 bytes"):
        records(write("a.bin", b"12345"), records="fixed", record_bytes=2)
    with pytest.raises(UsageError, match="needs record_bytes"):
        records("a.bin", records="fixed")


@pytest.mark.parametrize("compress", [bytes, gzip.compress])
def test_pairs_are_not_taken_for_text(compress):
    pairs = [(0, "a\r\nb\r\n".encode("utf-16-le")), ("\r", b"\r\n"), ("\ufeff", 13)]
    assert records(write("a.pairs", compress(pair_lines(pairs))), encoding="cp1252") == pairs


def test_pairs_and_texts_are_not_mistaken_for_each_other():
    data = pair_lines([("a", 1), ("b", 2)])
    with pytest.raises(UsageError, match=r'a file of pairs, .* records = "pairs"'):
        run(Request("wordcount", (write("a.pairs", data),), "out"))
    for wrong in (b"a 1\n", data[:-1], data[:-2] + b"\n", b"\x92\xc1\n"):
        with pytest.raises(JobFailed, match="it is not a pair"):
            records(write("a.pairs", wrong))


# --- Parquet -------------------------------------------------------------------------------------


def test_parquet_rows_are_dicts_of_python_values():
    pyarrow = import_or_skip("pyarrow", "parquet")
    moment = datetime.datetime(2020, 1, 2, 3, 4, 5, 6)
    row = {"n": None, "d": decimal.Decimal("1.5"), "s": {"a": 1}, "t": moment}
    columns = {name: [value] for name, value in row.items()}
    path = save_table(
        "a.parquet", columns | {"t": pyarrow.array([moment], pyarrow.timestamp("ns"))}
    )
    (found,) = records_in(Collect(), range_blocks(Collect(), path, 0, Path(path).stat().st_size))
    assert found == row
    assert type(found["t"]) is datetime.datetime
    assert records(path, write("b.parquet.gz", gzip.compress(Path(path).read_bytes()))) == [row] * 2
    assert records(save_table("a.parquet", {"a": pyarrow.array([], pyarrow.int8())})) == []


@pytest.mark.parametrize("group_rows", [150, 7000, 20_000])
@pytest.mark.parametrize("distinct", [20_000, 3])
def test_parquet_splits_are_small_and_can_be_read_in_any_order(group_rows, distinct):
    rows = [{"n": n * distinct // 20_000, "text": "x" * 500} for n in range(20_000)]
    columns = {name: [row[name] for row in rows] for name in rows[0]}
    path, job = save_table("a.parquet", columns, row_group_size=group_rows), Collect()
    spans = list(pairwise([0, *reader_of(job).cut(entry_of(path), 64 << 10)]))
    documents = reader_of(job)

    def read(start, end):
        return list(documents.read_range(entry_of(path), "", start, end, 0))

    blocks = {span: read(*span) for span in spans[::2] + spans[::-1]}
    parts = {span: records_in(job, blocks[span]) for span in spans}
    assert [row for span in spans for row in parts[span]] == rows
    assert max(map(len, parts.values())) * 500 < 1.1 * job.split_bytes
    assert sum(block.size for span in spans for block in blocks[span]) == spans[-1][1]
    place = documents.reader("parquet").place(blocks[spans[1]][0], 2)
    assert place == f"row {len(parts[spans[0]]) + 3}"
    prefix = records_in(job, read(spans[1][0], sum(spans[1]) // 2))
    assert prefix == parts[spans[1]][: len(prefix)] != []


def test_large_row_group_is_decoded_once(monkeypatch):
    path, opened = save_table("a.parquet", {"n": range(30_000)}), []
    open_group = parquet_records._Cursor._open_group
    monkeypatch.setattr(
        parquet_records._Cursor, "_open_group", lambda *given: opened.append(open_group(*given))
    )
    assert run(request(path)).notes["splits"] > 2
    assert len(opened) == 1


def test_parquet_errors_name_the_file_and_the_remedy(monkeypatch):
    pyarrow = import_or_skip("pyarrow", "parquet")
    path = save_table("a.parquet", {"day": pyarrow.array([0, 10**8], pyarrow.date32())})
    with pytest.raises(JobFailed, match=r"row 2 of \S+a.parquet .* cannot represent"):
        records(path)
    assert records(path, skip_bad=1) == [{"day": datetime.date(1970, 1, 1)}]
    with pytest.raises(UsageError, match=r'a Parquet file, .* records = "parquet"'):
        records(path, records="csv")
    with pytest.raises(UsageError, match=r'not a Parquet file .*records = "csv"'):
        records(write("b.csv", b"a,b\n"), records="parquet")
    with pytest.raises(JobFailed, match=r"c.parquet: the Parquet file is damaged"):
        records(write("c.parquet", Path(path).read_bytes()[:-9]))
    monkeypatch.setitem(sys.modules, "pyarrow.parquet", None)
    with pytest.raises(UsageError, match=r"without pyarrow; install it with: .* 'pyarrow>="):
        records(path)
