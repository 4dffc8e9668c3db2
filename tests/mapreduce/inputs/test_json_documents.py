"""JSON arrays and indented documents, for `--field` and for `records = "json"`."""

import json
from random import Random

import pytest
from mapreduce import corpora
from mapreduce.corpora import compress, count_ngrams, counts, run_inline, write
from support import import_or_skip

from engine.errors import JobFailed
from engine.mapreduce import Job, count, run
from engine.mapreduce.inputs.records import json_documents

ROWS = [{"id": n, "text": f'word{"s" * (n % 7)} "],}}\\\n café'} for n in range(300)]
COUNTS = count_ngrams(row["text"] for row in ROWS)
FORMS = {
    "array": json.dumps(ROWS),
    "indented array": "\ufeff" + json.dumps(ROWS, indent=2).replace("\n", "\r\n"),
    "array of lines": "[" + ",\n".join(map(json.dumps, ROWS)) + "]\n",
    "leading commas": "[" + "\n,".join(map(json.dumps, ROWS)) + "\n]",
    "two arrays": json.dumps(ROWS[:9], indent=1) + json.dumps(ROWS[9:]),
    "documents": "\n".join(json.dumps(row, indent="\t") for row in ROWS),
    "joined documents": "".join(map(json.dumps, ROWS)),
    "lines": corpora.json_lines(ROWS),
}


class Records(Job):
    records = "json"

    def map(self, document, record):
        yield record["id"], record["text"]

    def reduce(self, key, values):
        yield key, list(values)


@pytest.mark.parametrize("name", ["a.json", "a.jsonl", "a.gz"])
@pytest.mark.parametrize("form", FORMS)
def test_records_are_read_in_blocks_of_any_size(form, name, monkeypatch):
    corpora.cut_small(monkeypatch, Random(form + name))
    data = FORMS[form].encode()
    write(name, compress(data, "gz") if name == "a.gz" else data)
    result = run_inline("wordcount", name, options={"field": "text"})
    assert (dict(result), result.summary.warnings) == (COUNTS, ())
    assert result.summary.notes["documents"]["JSON record"]["read"] == len(ROWS)
    assert dict(run_inline(Records, name)) == {row["id"]: [row["text"]] for row in ROWS}


def test_workers_share_a_large_array():
    write("a.json", json.dumps(ROWS * 300, indent=1))
    result = run("wordcount", "a.json", options={"field": "text"}, workers=2)
    assert dict(result) == {word: 300 * count for word, count in COUNTS.items()}


def test_dot_names_the_strings_of_an_array():
    assert counts(write("a", '["one two", "two"]'), field=".") == {"one": 1, "two": 2}


def test_lines_that_are_arrays_stay_records():
    write("a.jsonl", corpora.json_lines([[{"a": "one"}, {"a": "no"}], [{"a": "two"}]]))
    assert counts("a.jsonl", field="0.a") == {"one": 1, "two": 1}


def test_malformed_record_is_located_in_the_file_and_can_be_skipped(monkeypatch):
    corpora.cut_small(monkeypatch, Random(1))
    text = json.dumps(ROWS, indent=1).replace('"id": 200,', '"id": 200,,')
    start = text.rindex("{", 0, text.index(",,"))
    line = text.count("\n", 0, start) + 1
    place = rf"byte {start} of \S+ \(line {line}: .*not valid JSON: .* in its line 2"
    with pytest.raises(JobFailed, match=place):
        counts(write("a.json", text), field="text")
    assert len(list(run_inline(Records, "a.json", skip_bad=1))) == len(ROWS) - 1


@pytest.mark.parametrize(
    ("text", "what"), [('[{"text": "a"},\n', "an array"), ('[\n{"text": "a', "the value .* line 2")]
)
def test_file_that_is_cut_off_fails(text, what):
    with pytest.raises(JobFailed, match=f"the JSON ends within {what}"):
        counts(write("a.json", text), field="text")


@pytest.mark.parametrize("indent", [None, 1])
def test_large_document_is_read_in_parts_unless_it_is_needed_whole(indent, monkeypatch):
    monkeypatch.setattr(json_documents, "PART_BYTES", 1000)
    monkeypatch.setattr(json_documents, "RECORD_BYTES_MAX", 4000)
    write("a.json", json.dumps({"v": 1, "data": {"rows": ROWS}, "text": "no"}, indent=indent))
    result = run_inline("wordcount", "a.json", options={"field": "data.rows.text"})
    assert dict(result) == COUNTS
    assert (result.counters, result.summary.warnings) == ({}, ())
    assert result.summary.notes["documents"]["JSON record"]["read"] == 1
    for job, options in (("wordcount", {"field": "data.rows.0.text"}), (Records, {})):
        with pytest.raises(JobFailed, match="begins in line 1 is longer than 64 MiB"):
            run_inline(job, "a.json", options=options)


def test_records_around_large_ones_are_counted_once_and_a_part_is_not_skipped(monkeypatch):
    monkeypatch.setattr(json_documents, "PART_BYTES", 1000)
    records = [{"rows": ROWS[:1]}, {"rows": ROWS[1:150]}, {"rows": ROWS[150:]}, {}, {"rows": []}]
    write("a.json", text := json.dumps(records))
    result = run_inline("wordcount", "a.json", options={"field": "rows.text"})
    assert (dict(result), result.counters) == (COUNTS, {corpora.MISSING: 2})
    assert result.summary.notes["documents"]["JSON record"]["read"] == 3
    write("a.json", text.replace('"id": 200', '"id": x'))
    with pytest.raises(JobFailed, match="too large to be skipped: it is not valid JSON"):
        run_inline("wordcount", "a.json", options={"field": "rows.text"}, skip_bad=9)


@pytest.mark.parametrize("options", [{}, {"by": "document"}, {"by": "folder", "ngram": 2}])
def test_record_in_parts_is_one_document(options, monkeypatch):
    import_or_skip("pyarrow", "parquet")
    write("a.json", json.dumps([{"rows": rows} for rows in (ROWS[:2], ROWS, ROWS[9:], ROWS[:1])]))
    whole = count("a.json", field="rows.text", arrow=True, on="inline", **options)
    corpora.cut_small(monkeypatch, Random(1))
    monkeypatch.setattr(json_documents, "PART_BYTES", 1000)
    for place in ({"on": "inline"}, {"workers": 2}):
        assert count("a.json", field="rows.text", arrow=True, **place, **options) == whole


@pytest.mark.parametrize("form", FORMS)
def test_batches_have_the_records(form):
    import_or_skip("pyarrow", "parquet")

    class Sum(Job):
        records, batch_columns = "json", {"id": int}

        def map_batch(self, document, batch):
            yield "sum", sum(batch["id"].to_pylist())

        def reduce(self, key, values):
            yield key, sum(values)

    assert dict(run_inline(Sum, write("a.json", FORMS[form]))) == {"sum": sum(range(len(ROWS)))}
