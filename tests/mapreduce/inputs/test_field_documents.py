"""The records of a field as documents, with the values of the field that groups them."""

from datetime import date
from itertools import pairwise

import pytest
from mapreduce.corpora import json_lines, parquet_of, write

from engine.errors import JobFailed, UsageError
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.execution.field_text import field_documents
from engine.mapreduce.execution.input_report import InputReport
from engine.mapreduce.inputs.blocks import Reading
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import InputFile, file_identity
from engine.mapreduce.inputs.input_warnings import check_inputs
from engine.mapreduce.inputs.task_input import read_whole

LINES = """{"text": "a", "g": 1.50}
{"g": "none"}
{"text": ["b", "c"], "g": [true]}
{"text": "", "g": null}
"""


def read(path, group):
    """Return (text, group) of each document."""
    documents = DocumentReader(Reading("auto", field="text", group_field=group))
    report, found = InputReport(documents, 1), []
    for block in read_whole(documents, InputFile(path, file_identity(path)), "", 1 << 20):
        reader = documents.reader(block.document.format)
        text, ends, groups = field_documents(WordCount(), reader, block, report)
        texts = (text[start : end - 2].decode() for start, end in pairwise([0, *ends]))
        found += zip(texts, groups, strict=True)
    check_inputs(report.notes())
    return found


@pytest.mark.parametrize("bad", ["", "bad\n"])
def test_json_values_are_written_as_in_the_file(bad):
    found = read(write("a.jsonl", bad + LINES), "g")
    assert found == [("a", "1.50"), ("b\n\nc", "true"), ("", "")]


def test_csv_column_and_partition_column():
    path = write("day=1/a.csv", "text,g\na,x\nb,\n")
    assert read(path, "g") == [("a", "x"), ("b", "")]
    assert read(path, "day") == [("a", "1"), ("b", "1")]


@pytest.mark.parametrize(
    ("value", "label"),
    [(7, "7"), (True, "true"), (date(2020, 1, 2), "2020-01-02"), ([1], "1"), ("é", "é")],
)
def test_parquet_values(value, label):
    write("a.parquet", parquet_of({"text": [None, "a", "b"], "g": [value, value, None]}))
    assert read("a.parquet", "g") == [("a", label), ("b", "")]


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
def test_several_values_are_refused_unless_they_are_chosen_or_joined(name):
    rows = [
        {"text": None, "g": ["x", "y"]},
        {"text": "a", "g": ["x, y"]},
        {"text": "b", "g": ["x", "z"]},
    ]
    columns = {key: [row[key] for row in rows] for key in rows[0]}
    write(name, json_lines(rows) if name == "a.jsonl" else parquet_of(columns))
    with pytest.raises(JobFailed, match=r"(line|row) 3 of .* several values.* `--by 'g\[\]'`"):
        read(name, "g")
    assert read(name, "g.0") == [("a", "x, y"), ("b", "x")]
    assert read(name, "g[]") == [("a", "x, y"), ("b", "x, z")]


def test_object_cannot_name_a_group():
    write("a.jsonl", json_lines([{"text": "a", "g": "x"}, {"text": "b", "g": {"id": 1}}]))
    with pytest.raises(JobFailed, match=r"line 2 of .* 'g' is an object; .* 'g\.id'"):
        read("a.jsonl", "g")


def test_table_without_the_column_of_the_groups_is_refused():
    with pytest.raises(UsageError, match=r"a\.csv has no column 'h'.* correct --by"):
        read(write("a.csv", "text,g\na,x\n"), "h")


def test_group_that_no_record_has_fails():
    with pytest.raises(JobFailed, match=r"No record has a value in the field 'G'.*correct --by"):
        read(write("a.jsonl", LINES), "G")
