"""The records of a field as documents, with the values of the field that groups them."""

from datetime import date
from itertools import pairwise

import pytest
from mapreduce.corpora import parquet_of, write

from engine.errors import JobFailed
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.execution.field_text import field_documents
from engine.mapreduce.execution.input_report import InputReport
from engine.mapreduce.inputs.blocks import Reading
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import InputFile, file_identity
from engine.mapreduce.inputs.input_warnings import check_inputs, input_warnings
from engine.mapreduce.inputs.task_input import read_whole

LINES = """{"text": "a", "g": 1.50}
{"g": "none"}
{"text": ["b", "c"], "g": [true, "x"]}
{"text": "", "g": null}
"""


def read(path, group):
    """Return (text, group) of each document, and the warnings."""
    documents = DocumentReader(Reading("auto", field="text", group_field=group))
    report, found = InputReport(documents, 1), []
    for block in read_whole(documents, InputFile(path, file_identity(path)), "", 1 << 20):
        reader = documents.reader(block.document.format)
        text, ends, groups = field_documents(WordCount(), reader, block, report)
        texts = (text[start : end - 2].decode() for start, end in pairwise([0, *ends]))
        found += zip(texts, groups, strict=True)
    check_inputs(report.notes())
    return found, input_warnings(report.notes())


@pytest.mark.parametrize("bad", ["", "bad\n"])
def test_json_values_are_written_as_in_the_file(bad):
    found, warnings = read(write("a.jsonl", bad + LINES), "g")
    assert found == [("a", "1.50"), ("b\n\nc", "true, x"), ("", "")]
    assert "have no value in the field 'g'" in warnings[1]


def test_csv_column_and_partition_column():
    path = write("day=1/a.csv", "text,g\na,x\nb,\n")
    assert read(path, "g") == ([("a", "x"), ("b", "")], [])
    assert read(path, "day") == ([("a", "1"), ("b", "1")], [])


@pytest.mark.parametrize(
    ("value", "label"),
    [(7, "7"), (True, "true"), (date(2020, 1, 2), "2020-01-02"), ([1, 2], "1, 2"), ("é", "é")],
)
def test_parquet_values(value, label):
    write("a.parquet", parquet_of({"text": [None, "a", "b"], "g": [value, value, None]}))
    assert read("a.parquet", "g")[0] == [("a", label), ("b", "")]


def test_group_that_no_record_has_fails():
    with pytest.raises(JobFailed, match=r"No record has a value in the field 'G'.*correct --by"):
        read(write("a.jsonl", LINES), "G")
