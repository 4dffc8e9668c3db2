"""`--field`: the text of JSON lines, CSV and Parquet for wordcount, index, grep and subclasses."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path
from random import Random
from typing import ClassVar

import pytest
from mapreduce import corpora
from mapreduce.corpora import (
    MISSING,
    PythonCount,
    command,
    compress,
    counts,
    csv_of,
    json_lines,
    parquet_of,
    run_inline,
    tar_of,
    write,
    zip_of,
)
from support import engine_command, import_or_skip

from engine.errors import JobFailed, UsageError
from engine.mapreduce import Job, Pipeline, count, run
from engine.mapreduce.apps.grep import Grep
from engine.mapreduce.apps.index import Index
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.outputs.output_reader import read_output

TEXTS = ["one two\nthree", 'two, "été"', "", "𐐀 two\\none\r\n\ttwo"]
ROWS = [{"id": f"id{number}", "text": text} for number, text in enumerate(TEXTS)]
COUNTS = corpora.count_ngrams(TEXTS)
FIELD = {"field": "text"}


class PythonIndex(Index):
    def map(self, document, record):
        yield from super().map(document, record)


class PythonGrep(Grep):
    def map(self, document, record):
        yield from super().map(document, record)


JOBS = ["wordcount", "index", "grep", PythonCount, PythonIndex, PythonGrep]
COUNTING_JOBS = ["wordcount", PythonCount]


def check_job(job, name: str, texts: list[str], field: str = "text", **arguments):
    """Compare the result of one of `JOBS` for a file with that for its texts, and return it."""
    options, expected = {"field": field}, sorted(corpora.count_ngrams(texts).items())
    if job in ("index", PythonIndex):
        expected = sorted(corpora.index_of((name, text) for text in texts).items())
    elif job in ("grep", PythonGrep):
        options["pattern"] = "two|été"
        lines = [(name, line) for text in texts for line in corpora.lines_of(text)]
        expected = corpora.grep_of(lines, options["pattern"])
    result = run_inline(job, name, options=options, **arguments)
    assert list(result) == expected
    return result


def table(suffix: str, rows: list[dict] = ROWS) -> bytes:
    """Return a file of rows in the format of a suffix."""
    if suffix == "parquet":
        return parquet_of({name: [row[name] for row in rows] for name in rows[0]})
    if suffix == "jsonl":
        return json_lines(rows).encode()
    return csv_of(rows, delimiter="\t" if suffix == "tsv" else ",").encode()


# --- formats -------------------------------------------------------------------------------------


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "tsv", "parquet"])
@pytest.mark.parametrize("job", JOBS)
def test_jobs_read_the_field(job, suffix):
    result = check_job(job, write(f"a.{suffix}", table(suffix)), TEXTS)
    assert (result.counters, result.summary.warnings) == ({}, ())


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "tsv", "parquet"])
def test_format_is_found_without_a_suffix_and_in_containers(suffix):
    data = table(suffix)
    write("in/part-00000", data)
    write("in/c4.00000-of-01024.json.gz" if suffix == "jsonl" else "in/a.gz", compress(data, "gz"))
    write("in/a.zip", zip_of([(f"a.{suffix}", data)]))
    write("in/a.tar", tar_of([(f"a.{suffix}.zst", compress(data, "zst")), ("b", data)]))
    write("in/empty", b"")
    assert counts("in", **FIELD) == corpora.count_ngrams(5 * TEXTS)


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
def test_standard_input(suffix):
    line = "mr run wordcount - --field text --top 9 --json --on inline"
    data = compress(table(suffix), "gz") if suffix == "jsonl" else table(suffix)
    printed = subprocess.check_output(engine_command(*line.split()), input=data)
    assert dict(json.loads(printed)["top"]) == COUNTS


@pytest.mark.parametrize("job", JOBS)
def test_json_escapes_and_keys_give_the_result_of_json(job):
    lines = [
        r'{"a": {"b": "two\u00e9t\u00E9\ntwo\/\b\f\t\"\\n \ud801\udc00x"}}',
        r'{"a": {"b": "two\ud801 lone\udc00two\u0000nul"}}',
        r'  { "b" : "no", "\u0061" : { "c" : {"b": "no"}, "b" : "escaped key" } } ',
        r'{"a": {"b": "first"}, "x": [NaN, -1e9, "\"a\":"], "a": {"b": "no", "b": "last two"}}',
    ]
    texts = [json.loads(line)["a"]["b"] for line in lines]
    texts = [text.encode("utf-16", "surrogatepass").decode("utf-16", "replace") for text in texts]
    check_job(job, write("a.jsonl", "\ufeff" + "\r\n\n".join(lines)), texts, "a.b")


@pytest.mark.parametrize("kind", ["string", "large_string", "string_view", "binary", "dictionary"])
@pytest.mark.parametrize("job", COUNTING_JOBS)
def test_parquet_types_with_nulls(job, kind):
    pyarrow, values = import_or_skip("pyarrow", "parquet"), [None, *TEXTS, None]
    if kind == "dictionary":
        column = pyarrow.array(values).dictionary_encode()
    else:
        column = pyarrow.array(values, getattr(pyarrow, kind)())
    write("a.parquet", parquet_of({"text": column}, compression="zstd", row_group_size=4))
    assert check_job(job, "a.parquet", TEXTS).counters == {MISSING: 2}


@pytest.mark.parametrize("job", COUNTING_JOBS)
def test_nested_parquet_column_and_name_with_a_dot(job):
    nested = [{"b": {"c": text, "d": "no"}} for text in TEXTS] + [None, {"b": None}]
    write("a.parquet", parquet_of({"a": nested, "x.y": [*TEXTS, None, None]}))
    write("a.csv", csv_of([{"id": "no", "x.y": text} for text in TEXTS]))
    assert check_job(job, "a.parquet", TEXTS, "a.b.c").counters == {MISSING: 2}
    assert check_job(job, "a.parquet", TEXTS, "x.y").counters == {MISSING: 2}
    check_job(job, "a.csv", TEXTS, "x.y")


@pytest.mark.parametrize("job", COUNTING_JOBS)
def test_ngrams_stop_at_the_end_of_a_record(job):
    write("a.jsonl", json_lines([{"text": "a b\nc\n\nd e"}, {"text": "f g"}]))
    assert counts("a.jsonl", job=job, ngram=2, **FIELD) == {"a b": 1, "b c": 1, "d e": 1, "f g": 1}


@pytest.mark.parametrize("rows", [1, 20_000])
@pytest.mark.parametrize("suffix", ["csv", "parquet", "md"])
def test_file_without_the_field_is_refused_or_skipped(suffix, rows):
    write("in/a.jsonl", table("jsonl"))
    others = [{"body": f"no {number}"} for number in range(rows)]
    write(f"in/b.{suffix}", table(suffix, others))
    message = rf"b\.{suffix} has no (column 'text'.* 'body'|fields).* --skip-unreadable"
    for place in ({"on": "inline"}, {"workers": 2}):
        with pytest.raises(UsageError, match=message):
            run("wordcount", "in", options=FIELD, **place)
        result = run("wordcount", "in", options=FIELD, skip_unreadable=True, **place)
        (warning,) = result.summary.warnings
        assert (dict(result), "left out 1 document" in warning) == (COUNTS, True)
    if suffix != "md":
        assert counts("in", field="text\nbody")["no"] == rows


def test_case_of_a_csv_column_matters_only_between_two_columns():
    assert counts(write("a.csv", "ID,TEXT\nno,one\n"), **FIELD) == {"one": 1}
    assert counts(write("a.csv", "TEXT,text\nno,one\n"), **FIELD) == {"one": 1}


def test_column_that_occurs_twice_is_refused():
    write("a.csv", "text,text\none,two\n")
    with pytest.raises(JobFailed, match="`--csv-skip-lines 1 --csv-columns text,text_2`"):
        counts("a.csv", **FIELD)
    assert counts("a.csv", **FIELD, **{"csv-skip-lines": 1, "csv-columns": "a,text"}) == {"two": 1}


def test_options_of_a_program_may_be_booleans_and_none():
    assert counts(write("a.txt", "A a"), fold_case=True, field=None, stop_words=None) == {"a": 2}


def test_empty_field_name_and_job_without_fields_are_refused(capsys):
    with pytest.raises(UsageError, match="--field is empty"):
        counts(write("a.jsonl", table("jsonl")), field="")
    done = command(capsys, "sort a.jsonl --out out --field text")
    assert (done.code, "has no option 'field'" in done.err) == (2, True)


# --- lists, and several fields ------------------------------------------------------------------

CHATS = [
    {"m": [{"role": "user", "content": "one two"}, {"role": "bot", "content": "two"}], "s": ["a"]},
    {"m": [], "s": None},
    {"m": [None, {"role": "user", "content": "été"}, {"role": "x"}], "s": ["b c", None, "two"]},
]


@pytest.mark.parametrize(
    ("field", "texts"),
    [
        ("m.content", ["one two\n\ntwo", "été"]),
        ("m[].content", ["one two\n\ntwo", "été"]),
        ("m.0.content", ["one two"]),
        ("m[1].content", ["two", "été"]),
        ("s", ["a", "b c\n\ntwo"]),
        ("s.2", ["two"]),
        ("s\nm.content\ns", ["a\n\none two\n\ntwo", "b c\n\ntwo\n\nété"]),
    ],
)
@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_path_goes_through_lists(suffix, field, texts):
    name = write(f"a.{suffix}", table(suffix, CHATS))
    for job in JOBS:
        assert check_job(job, name, texts, field).counters == {MISSING: 3 - len(texts)}
    assert counts(name, field=field, ngram=2) == corpora.count_ngrams(texts, 2)
    if suffix == "jsonl":  # which the kernel then leaves to Python
        write(name, table(suffix, CHATS) + b"bad\n")
        check_job("grep", name, texts, field, skip_bad=1)


@pytest.mark.parametrize("kind", ["list_", "large_list", "fixed", "nested"])
@pytest.mark.parametrize("is_compliant", [False, True])
def test_kinds_of_parquet_lists_beside_a_map(kind, is_compliant):
    pyarrow = import_or_skip("pyarrow", "parquet")
    item, text = pyarrow.struct([("n", pyarrow.int8()), ("0", pyarrow.string())]), pyarrow.string()
    rows = [[{"0": one}, {"0": "two"}] for one in TEXTS]
    if kind == "nested":
        column = pyarrow.array([[row, None] for row in rows], pyarrow.list_(pyarrow.list_(item)))
    else:
        shape = pyarrow.list_(item, 2) if kind == "fixed" else getattr(pyarrow, kind)(item)
        column = pyarrow.array(rows, shape)
    columns = {"map": pyarrow.array([[("k", "no")]] * 4, pyarrow.map_(text, text)), "a": column}
    write(
        "a.parquet", parquet_of(columns, use_compliant_nested_type=is_compliant, row_group_size=3)
    )
    check_job("wordcount", "a.parquet", TEXTS, "a.0.0.0" if kind == "nested" else "a.0.0")


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
def test_repeated_flag_reads_all_its_fields(suffix, capsys):
    write("a", table(suffix, [{"a": "one", "b": "two", "c": "no"}]))
    done = command(capsys, "wordcount a --field a --field b --top 9 --json")
    assert (dict(json.loads(done.out)["top"]), done.err) == ({"one": 1, "two": 1}, "")


# --- missing fields ------------------------------------------------------------------------------


@pytest.mark.parametrize("job", JOBS)
def test_records_without_the_field_are_counted(job):
    others = [
        {},
        {"text": None},
        {"text": float("nan")},
        {"text": [{}]},
        {"a": ROWS[0]},
        ["text"],
        "text",
    ]
    result = check_job(job, write("a.jsonl", json_lines([*ROWS[:2], *others, *ROWS[2:]])), TEXTS)
    assert (result.counters, result.summary.warnings) == ({MISSING: len(others)}, ())


@pytest.mark.parametrize("bad", ["", "bad\n"])
def test_numbers_and_booleans_are_text_as_they_are_written(bad):
    write("a.jsonl", '{"t": 1984}\n{"t": [1.50, true, NaN]}\n' + bad)
    result = run_inline("grep", "a.jsonl", options={"field": "t", "pattern": "."}, skip_bad=1)
    assert sorted(line for _, line in result) == ["1.50", "1984", "true"]


def test_parquet_column_of_numbers_or_nulls():
    write("a.parquet", parquet_of({"year": [1984], "error": [None]}))
    assert counts("a.parquet", job="grep", field="year", pattern=".") == {"a.parquet": "1984"}
    assert counts("a.parquet", field="error") == {}


@pytest.mark.parametrize("job", COUNTING_JOBS)
def test_object_is_a_bad_record_unless_a_key_of_it_is_named(job):
    write("a.jsonl", json_lines([{"t": "one"}, {"t": [{"text": "two", "type": "no"}]}]))
    with pytest.raises(JobFailed, match=r"line 2: .* 't' is an object; .* such as 't\.text'"):
        counts("a.jsonl", job=job, field="t")
    assert check_job(job, "a.jsonl", ["one"], "t", skip_bad=1).summary.skipped == 1
    check_job(job, "a.jsonl", ["one", "two"], "t\nt.text")


def test_escape_of_an_undecoded_byte_is_refused_or_replaced():
    write("a.jsonl", json.dumps({"text": "caf\udce9 noir", "id": "one"}))
    with pytest.raises(JobFailed, match=r"line 1: .* --replace-invalid"):
        counts("a.jsonl", **FIELD)
    check_job("wordcount", "a.jsonl", ["caf noir"], replace_invalid=True)
    check_job("wordcount", "a.jsonl", ["one"], "id")


@pytest.mark.parametrize(
    ("suffix", "field", "found"),
    [
        ("csv", "texts", "has text in 'id', 'text'"),
        ("jsonl", "Text", "line 1 of .* has text in 'text', "),
        ("jsonl", "list.1.a", r"has text in 'list\.a', "),
        ("parquet", "absent", r"has text in 'id', 'text', 'list\.a';"),
        ("parquet", "list", r"has a list of struct in 'list' and text in 'list\.a', "),
        ("parquet", "text.a", "has text in 'id', 'text'"),
    ],
)
@pytest.mark.parametrize("job", COUNTING_JOBS)
def test_job_in_which_no_record_has_the_field_fails_and_names_others(job, suffix, field, found):
    rows = [row | {"number": 1, "list": [{"a": "two"}]} for row in ROWS]
    write(f"in/a.{suffix}", table(suffix, rows))
    with pytest.raises((JobFailed, UsageError), match=found):
        run_inline(job, "in", options={"field": field}, out="out")
    assert not list(Path().glob("out/*"))


def test_only_a_single_field_may_be_absent_with_skip_unreadable():
    write("a.jsonl", json_lines(ROWS))
    assert check_job("grep", "a.jsonl", [], "error", skip_unreadable=True).counters == {MISSING: 4}
    with pytest.raises(JobFailed, match=r"No record has text in the field 'error'.* --skip-unr"):
        count("a.jsonl", field="error", on="inline")
    with pytest.raises(JobFailed, match=r"No record has text in the field 'error'.* --field\.$"):
        run_inline("wordcount", "a.jsonl", options={"field": "text\nerror"}, skip_unreadable=True)


def test_field_that_only_the_last_file_has_or_that_is_empty_is_no_error():
    write("in/a.jsonl", json_lines([{"id": 1}]))
    write("in/b.jsonl", json_lines([{"text": ""}]))
    assert counts("in", **FIELD) == counts(write("empty.jsonl", ""), **FIELD) == {}


def test_records_are_counted_as_documents():
    write("a.jsonl", json_lines([*ROWS, {}]) + "bad\n")
    documents = run_inline("wordcount", "a.jsonl", options=FIELD, skip_bad=1).summary.notes
    expected = {"read": 3, "stripped": 0, "skipped": 2, "empty": 1}
    assert documents["documents"] == {"JSON record": expected}


def test_missing_fields_of_many_files_and_workers_are_counted(monkeypatch, capsys):
    corpora.cut_small(monkeypatch, Random(1))
    for number in range(40):
        data = json_lines([*ROWS, {}] * (100 if number < 2 else 1)).encode()
        write(f"in/{number:02}.json", compress(data, "gz") if number % 2 else data)
    result = run("wordcount", "in", options=FIELD, workers=2, out="out")
    assert (result.counters, result.summary.warnings) == ({MISSING: 238}, ())
    assert f"{MISSING}: 238" in command(capsys, "wordcount in --field text --top 1").out


# --- malformed records ---------------------------------------------------------------------------

BAD_JSON = ['{"text": "no"', '{"text": "no"} x', r'{"text": "\x"}', '{"text": "no", "a": tru}']


@pytest.mark.parametrize("packing", ["", "gz", "tar"])
@pytest.mark.parametrize("job", ["wordcount", "index", "grep", PythonCount])
def test_malformed_json_fails_with_file_and_line(job, packing, monkeypatch):
    rng = Random(f"{job}{packing}")
    corpora.cut_small(monkeypatch, rng)
    data = (json_lines(ROWS * 50) + f"\n{rng.choice(BAD_JSON)}\n" + json_lines(ROWS)).encode()
    packed = {"": data, "gz": compress(data, "gz"), "tar": tar_of([("b.jsonl", data)])}
    name = write("a.json", packed[packing])
    shown = os.path.abspath(name) + "/b.jsonl" * (packing == "tar")
    with pytest.raises(JobFailed) as raised:
        check_job(job, name, [], out="out")
    assert f"{shown} (line 202: " in str(raised.value)
    assert "--skip-bad" in str(raised.value)
    assert not list(Path().glob("out/*"))


@pytest.mark.parametrize("job", JOBS)
def test_skip_bad_skips_as_many_malformed_records_as_it_allows(job):
    write("a.jsonl", json_lines(ROWS[:2]) + "\n".join([*BAD_JSON, "{}", json_lines(ROWS[2:])]))
    result = check_job(job, "a.jsonl", TEXTS, skip_bad=4)
    assert (result.summary.skipped, result.counters) == (4, {MISSING: 1})
    assert len(result.summary.samples) == 4
    with pytest.raises(JobFailed, match="line 6: "):
        check_job(job, "a.jsonl", TEXTS, skip_bad=3)


def test_malformed_first_line_of_a_json_file_can_be_skipped():
    write("a.json.gz", compress(b'rest of a line"}\n' + table("jsonl"), "gz"))
    assert check_job("wordcount", "a.json.gz", TEXTS, skip_bad=1).summary.skipped == 1


@pytest.mark.parametrize("row", ["id,no,extra", "short", 'id,"no"x', 'id,"not closed'])
@pytest.mark.parametrize("job", COUNTING_JOBS)
def test_malformed_csv_fails_with_file_and_line_or_is_skipped(job, row):
    write("a.csv", f"{csv_of(ROWS)}{row}\r\n")
    with pytest.raises(JobFailed, match=r"a\.csv \(line 8: "):
        check_job(job, "a.csv", TEXTS)
    assert check_job(job, "a.csv", TEXTS, skip_bad=1).summary.skipped == 1


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
@pytest.mark.parametrize("job", COUNTING_JOBS)
def test_bytes_that_are_not_utf8_are_refused_or_separate_words(job, suffix):
    data = table(suffix, [{"id": "a", "text": "one?two"}]).replace(b"e?t", b"e\xfft")
    data = parquet_of({"text": [b"one\xfftwo"]}) if suffix == "parquet" else data
    with pytest.raises(UsageError, match="is not UTF-8"):
        check_job(job, write(f"a.{suffix}", data), ["one two"])
    result = check_job(job, f"a.{suffix}", ["one two"], replace_invalid=True)
    assert "replaced invalid bytes" in result.summary.warnings[0]


# --- JSON lines without --field ------------------------------------------------------------------


# --- subclasses ----------------------------------------------------------------------------------


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
def test_subclass_that_sets_records_gets_them(suffix):
    class Rows(WordCount):
        records = suffix

        def map(self, document, record):
            yield from super().map(document, record["text"])

    class Column(WordCount):
        records = suffix

    assert counts(write("data.txt", table(suffix)), job=Rows) == COUNTS
    assert counts("data.txt", job=Column, **FIELD) == COUNTS
    with pytest.raises(JobFailed, match=r"needs text, not a dict.*--field"):
        counts("data.txt", job=Column)


def test_subclass_that_sets_records_and_a_default_field_runs_in_the_kernel():
    class Tweets(WordCount):
        records, csv_delimiter = "csv", ":"
        options: ClassVar = WordCount.options | FIELD

    result = run_inline(Tweets, write("a.jsonl", csv_of(ROWS, delimiter=":")))
    assert (dict(result), result.summary.notes["native"]) == (COUNTS, True)


def test_subclass_of_grep_that_searches_in_another_way_gets_all_lines():
    class AnyCase(Grep):
        def __init__(self, **settings):
            super().__init__(**settings)
            self._search = re.compile(self.settings["pattern"], re.IGNORECASE).search

    assert counts(write("a.txt", "hello\n"), job=AnyCase, pattern="HELLO") == {"a.txt": "hello"}


def test_subclass_that_reads_whole_files_is_obeyed():
    class Files(Grep):
        records = "files"

    write("a.txt", "one\ntwo\n")
    assert counts("a.txt", job=Files, pattern="one\ntwo") == {"a.txt": "one\ntwo\n"}
    with pytest.raises(UsageError, match="which have no fields"):
        counts("a.txt", job=Files, pattern="one", **FIELD)


def test_subclass_may_replace_the_options():
    class Own(WordCount):
        options: ClassVar = {"fold_case": "yes", "words": "marks"}

    assert counts(write("a.txt", "One one\n"), job=Own) == {"one": 2}


class ByCount(Job):
    def map(self, word, count):
        yield count, word

    def reduce(self, count, words):
        yield count, sorted(words)


class CountThenGroup(Pipeline):
    steps = (WordCount, ByCount)


def test_first_step_of_a_pipeline_takes_the_options():
    write("a.jsonl", json_lines([{"text": "a b a b c"}, {}, {"text": "x a b c x a"}]))
    options = FIELD | {"ngram": 2, "min_count": 2, "stop_words": write("stop", "x")}
    result = run_inline(CountThenGroup, "a.jsonl", options=options)
    assert list(result) == [(2, ["b c"]), (3, ["a b"])]
    assert (result.counters, result.summary.warnings) == ({MISSING: 1}, ())


@pytest.mark.parametrize("form", ["text", "csv", "jsonl", "parquet", "pairs"])
def test_output_formats_have_the_ngrams_of_a_field(form, capsys):
    write("a.parquet", table("parquet"))
    flags = f"--field text --ngram 2 --format {form} --out out --top 99 --json"
    done = command(capsys, f"wordcount a.parquet {flags}")
    expected = corpora.count_ngrams(TEXTS, 2)
    assert dict(json.loads(done.out)["top"]) == expected
    rows = [row.rsplit(" ", 1) if form == "text" else row for row in read_output("out")]
    rows = [row.values() if isinstance(row, dict) else row for row in rows]
    assert {key: int(count) for key, count in rows} == expected
