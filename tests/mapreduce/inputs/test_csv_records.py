"""CSV inputs: dialects, unreadable records, and splits that agree with the `csv` module."""

from __future__ import annotations

import csv
import gzip
import random
from itertools import pairwise
from pathlib import Path

import pytest
from mapreduce.corpora import csv_of, write
from mapreduce.input_jobs import (
    Collect,
    entry_of,
    offset_of,
    range_blocks,
    reader_of,
    records,
    records_in,
    request,
)
from support import ci_or_full

from engine.errors import JobFailed, UsageError
from engine.mapreduce.client import run
from engine.mapreduce.inputs import blocks
from engine.mapreduce.inputs.records import csv_syntax
from engine.mapreduce.inputs.task_input import read_whole
from engine.mapreduce.loading.job_loader import create_job

ROWS = [{"name": "Lovelace, Ada", "note": 'a "b"'}, {"name": "Zoë", "note": ""}]
TEXT = 'name,note\n"Lovelace, Ada","a ""b"""\nZoë,\n'
SEMICOLONS = 'name;note\nLovelace, Ada;"a ""b"""\nZoë;\n'
SAVED = {
    "plain": TEXT.encode(),
    "no last newline": TEXT.encode()[:-1],
    "Excel": SEMICOLONS.replace("\n", "\r\n").encode("utf-8-sig"),
    "sep line": ("sep=:\r\n" + SEMICOLONS.replace(";", ":")).encode("utf-8-sig"),
    "Unicode text": SEMICOLONS.replace(";", "\t").replace("\n", "\r\n").encode("utf-16"),
    "bars": SEMICOLONS.replace(";", "|").encode(),
    "old Mac": TEXT.replace("\n", "\r").encode(),
    "doubled returns": TEXT.replace("\n", "\r\r\n").encode(),
    "gzip": gzip.compress(TEXT.encode("utf-16")),
    "empty rows": ("\n,\n" + TEXT.replace("\n", "\n\n,\n")).encode(),
    "empty columns": TEXT.replace("\n", ",,\n").encode(),
    "spaces": 'name, note\n"Lovelace, Ada", "a ""b"""\nZoë, \n'.encode(),
    "concatenated": TEXT.replace("Zoë", "\ufeffname,note\nZoë").encode("utf-8-sig"),
}


def untitled_job() -> Collect:
    return create_job(Collect, "Collect", (("csv-skip-lines", "0"),))


def cut_csv(path: str, step: int) -> list[int]:
    with open(path, "rb") as file:
        reader = reader_of(untitled_job()).reader("csv")
        return reader.split_ends(path, file, Path(path).stat().st_size, step)


def read_blocks(some) -> tuple[list, dict[int, str]]:
    """Return the records of blocks, and the reasons of the unreadable ones by their offsets."""
    job, found, reasons = Collect(), [], {}
    for block in some:
        bad = {}
        found += records_in(job, [block], bad.__setitem__)
        reasons |= {offset_of(job, block, index): bad[index] for index in bad}
    return found, reasons


def read_in_splits(path: str, step: int) -> tuple[list, dict[int, str]]:
    """Return what `read_blocks` finds in the ranges of a file; a stream must have the same."""
    job, ranges = untitled_job(), []
    for start, end in pairwise([0, *cut_csv(path, step)]):
        part = range_blocks(job, path, start, end)
        prefix = records_in(job, range_blocks(job, path, start, (start + end) // 2))
        assert prefix == records_in(job, part)[: len(prefix)]
        ranges += part
    found = read_blocks(ranges)
    assert read_blocks(read_whole(reader_of(job), entry_of(path), "", step)) == found
    return found


@pytest.mark.parametrize("form", SAVED)
def test_table_gives_the_same_records_however_it_was_saved(form):
    assert records(write("a.csv", SAVED[form])) == ROWS


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", []),
        ("a,b", []),
        ("\n\n", []),
        ("a\n1\n\na\n", [{"a": "1"}, {"a": "a"}]),
        ('"a\nb",c\n"1\r\n2",5" disk\n', [{"a\nb": "1\r\n2", "c": '5" disk'}]),
        ('a,b\r"1\n2",3\r', [{"a": "1\n2", "b": "3"}]),
        ('"a\rb",c\n"\r",3\n', [{"a\rb": "\r", "c": "3"}]),
        ("a;b, EUR\n1;2,5\n", [{"a": "1", "b, EUR": "2,5"}]),
        ("a,b;c\n1,2\n", [{"a": "1", "b;c": "2"}]),
        (",a,a,a_2\n1,2,3,4\n", [{"column_1": "1", "a": "2", "a_3": "3", "a_2": "4"}]),
        ("a,b,\n1,2,x\n3,4\n", [{"a": "1", "b": "2", "column_3": "x"}, {"a": "3", "b": "4"}]),
        (f"a,b\n{'x' * 200_000},\0\n", [{"a": "x" * 200_000, "b": "\0"}]),
    ],
    ids=range(12),
)
def test_unusual_tables(text, expected):
    limit = csv.field_size_limit()
    assert records(write("a.csv", text)) == expected
    assert csv.field_size_limit() == limit


def test_delimiter_of_the_job_replaces_detection():
    write("a.csv", "a:b,c\n1:2,3\n")
    assert records("a.csv", csv_delimiter=":") == [{"a": "1", "b,c": "2,3"}]
    with pytest.raises(UsageError, match="csv_delimiter must be one ASCII character"):
        records("a.csv", csv_delimiter="\\t")


def test_output_of_a_job_is_read_verbatim():
    rows = records(write("mr-out-0.csv", "key,value\n,\nkey,value\n"), csv_delimiter=";")
    assert rows == [{"key": "", "value": ""}, {"key": "key", "value": "value"}]


def test_splits_agree_with_the_csv_module_for_any_quotes(monkeypatch):
    monkeypatch.setattr(csv_syntax, "_WINDOW_BYTES", 12)
    monkeypatch.setattr(csv_syntax, "_CHUNK_BYTES", 7)
    for seed in range(ci_or_full(80, 20_000)):
        rng = random.Random(seed)
        body = "".join(rng.choices('",\nx ', [rng.randint(1, 6), 4, 3, 4, 1], k=100))
        spaces = bool(seed % 2)
        text = ("a, b\n" if spaces else "a,b\n") + body
        # Without `strict`, the module continues after an error, and shows where records end.
        lines = text.splitlines(keepends=True)
        reader = csv.reader(lines, skipinitialspace=spaces)
        expected = [len("".join(lines[: reader.line_num])) for _ in reader]
        path = write("a.csv", text)
        assert cut_csv(path, 1) == (expected[1:] or expected), seed
        step = rng.randint(5, 60)
        assert set(cut_csv(path, step)) <= set(expected), seed
        assert read_in_splits(path, step) == read_in_splits(path, 1000), seed


def test_large_file_whose_fields_look_like_rows_is_split_and_read():
    rng = random.Random(1)
    notes = ["", "x", "1,2\n" * 6000, '"\n"', "\n", ',"']
    rows = [
        {"id": str(n), "note": rng.choices(notes, [50, 50, 1, 20, 20, 20])[0]} for n in range(3000)
    ]
    path = write("a.csv", csv_of(rows))
    assert run(request(path)).notes["splits"] >= 3
    assert records(path) == rows
    assert read_in_splits(path, 20_000) == (rows, {})


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        ("3", "it has 1 field, but the header 'a,b' has 2"),
        ("3,4,5", "it has 3 fields"),
        ('"3"x,4', "text follows a closing quote"),
        ("3\r3,4", "carriage return"),
        ('3,"4\n5,6', "a quote is not closed, and the record spans 2 lines"),
    ],
)
def test_unreadable_record_is_named_or_skipped(row, reason):
    path = write("a.csv.gz", gzip.compress(f'a,b\n\n"1\n",2\n{row}\n'.encode()))
    with pytest.raises(JobFailed, match=rf"byte 12 of \S+/a.csv.gz \(line 5: .*{reason}"):
        records(path)
    assert records(path, skip_bad=len(row.splitlines())) == [{"a": "1\n", "b": "2"}]


def test_each_row_that_an_open_quote_swallows_counts_as_bad():
    write("a.csv", 'a,b\n1,2\n3,"4\n' + "5,6\n\n" * 1000)
    with pytest.raises(JobFailed, match=r"line 4: .* each line of which counts: a quote is not"):
        records("a.csv", skip_bad=1)
    assert run(request("a.csv", skip_bad=1001)).skipped == 1001


def test_files_that_cannot_be_split_are_refused_by_their_own_name(monkeypatch):
    monkeypatch.setattr(blocks, "RECORD_BYTES_MAX", 1000)
    monkeypatch.setattr(Collect, "split_bytes", 1)
    for text, message in [
        ('a,b\n1,"2\n' + "3,4\n" * 50_000, "the record around byte .* quote .* not closed"),
        ("Report,,\n,,\na,b,c\n", "begins with 'Report,,', which is a title"),
        ('"a"x,b\n', "the header cannot be read"),
        ('{"a": 1}\n', 'is JSON, not CSV; .*"jsonl"'),
    ]:
        with pytest.raises(JobFailed, match=f"/a.csv.gz:? {message}"):
            records(write("a.csv.gz", gzip.compress(text.encode())))
