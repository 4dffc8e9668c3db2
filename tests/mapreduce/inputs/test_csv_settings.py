"""Settings for CSV, what is detected without them, and the messages that name them."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from random import Random

import pytest
from documented_examples import run_page
from mapreduce import corpora
from mapreduce.corpora import PythonCount, command, compress, counts, run_inline, write
from mapreduce.input_jobs import Rows, leave_killed_job, request
from mapreduce.web_servers import Answer
from support import engine_command

from engine.errors import JobFailed, RefusedError, UsageError
from engine.mapreduce import Job, JoinJob, Pipeline, client, run
from engine.mapreduce.inputs.records import csv_layout

CITIES = [{"city": "Oslo", "amount": "1"}, {"city": "Lima", "amount": "2"}]
TABLE = "city,amount\nOslo,1\nLima,2\n"
FILMS = 'id\ttitle\tyear\n1\t"Unfinished\t1999\n2\tPlain\t2000\n3\tThe 12"\t2001\n4\tLast\t2002\n'


class ByCity(Rows):
    records = "auto"

    def map(self, document, row):
        yield row["city"], row["amount"]


def read(text: str | bytes, name: str = "a.csv", job=Rows, **flags) -> tuple[list, str]:
    """Return the rows of a file, and the warnings."""
    options = {f"csv-{flag.replace('_', '-')}": value for flag, value in flags.items()}
    with run_inline(job, write(name, text), options=options) as result:
        return [row for _, row in result], "\n".join(result.summary.warnings)


def test_examples_of_the_manual(capsys):
    run_page(Path(__file__).parents[3] / "docs/jobs/csv.md", capsys)


# --- settings ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "value", "flag", "text"),
    [
        ("delimiter", "\t", "tab", "city\tamount\nOslo\t1\nLima\t2\n"),
        ("delimiter", " ", " ", 'city amount\n"Oslo" 1\nLima 2\n'),
        ("quote", "'", "'", "'city',amount\n'Oslo',1\nLima,'2'\n"),
        ("escape", '"', '"', TABLE),
        ("skip_lines", 3, "3", f'a,b\n"\n\n{TABLE}'),
        ("comment", "--", "--", '--a,"\ncity,amount\nOslo,1\n--,"b\nLima,2\n--'),
        ("columns", ["city", "amount"], "city, amount", "\ufeffOslo;1\nLima;2\n"),
        ("columns", ("city", "amount"), "city,amount", TABLE),
    ],
)
def test_attribute_and_flag_give_the_same_rows(name, value, flag, text):
    job = type("Dialect", (Rows,), {f"csv_{name}": value})
    assert read(text, job=job) == read(text, **{name: flag}) == (CITIES, "")


def test_flag_replaces_the_attribute_and_keeps_the_others():
    class Own(Rows):
        csv_delimiter, csv_comment, csv_skip_lines = ":", "%", 5

    assert read(f"%\n{TABLE}%", job=Own, delimiter=",", skip_lines=0) == (CITIES, "")


def test_escape_before_an_ordinary_character_is_plain_text():
    rows, _ = read('a,b\nC:\\temp,"the \\"big\\" C:\\\\"\n\\N,x\\,y\\', escape="\\")
    assert rows == [{"a": "C:\\temp", "b": 'the "big" C:\\'}, {"a": "\\N", "b": "x,y\\"}]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"quote": "no"}, "--csv-quote must be .* or \"none\", not 'no'"),
        ({"quote": ""}, "--csv-quote must be"),
        ({"escape": "\\\\"}, "--csv-escape must be one ASCII"),
        ({"delimiter": "§"}, "--csv-delimiter must be one ASCII"),
        ({"skip_lines": "-1"}, "--csv-skip-lines must be a number"),
        ({"comment": " "}, "--csv-comment must be"),
        ({"columns": "a,a"}, "--csv-columns must be .* distinct"),
        ({"columns": ["a", "b"]}, "--csv-columns must be"),
        ({"delimiter": "'", "quote": "'"}, "cannot be the delimiter"),
    ],
)
def test_invalid_flag_is_refused(flags, message):
    with pytest.raises(UsageError, match=message):
        read(TABLE, **flags)


def test_settings_that_match_nothing(capsys):
    with pytest.raises(UsageError, match="csv_columns must be a list"):
        read(TABLE, job=type("Text", (Rows,), {"csv_columns": "ab"}))
    with pytest.raises(JobFailed, match="ends after line 3, but 9 lines"):
        read(TABLE, skip_lines=9)
    with pytest.raises(JobFailed, match=r"KeyError: 'city'; .* --csv-delimiter"):
        read(TABLE, job=ByCity, delimiter=";")
    done = command(capsys, "wordcount a.csv --top 1 --csv-quote none")
    assert (done.code, "no columns of CSV, so --csv-quote has no effect" in done.err) == (2, True)
    line = '{"city": "Oslo", "amount": 1}'
    assert read(line, "a.jsonl", ByCity, quote="none") == ([1], "")


def test_constructor_may_set_a_setting():
    class Set(Rows):
        def __init__(self, csv_skip_lines=1):
            super().__init__()
            self.csv_skip_lines = csv_skip_lines

    assert read(f"a,b\n{TABLE}", job=Set) == (CITIES, "")


# --- with other features -------------------------------------------------------------------------


class Second(Job):
    def reduce(self, key, values):
        yield key, list(values)


class TwoSteps(Pipeline):
    steps = (ByCity, Second)
    csv_skip_lines = 1


class Join(JoinJob):
    records, left_input = "csv", "left.tsv"

    def map_left(self, row):
        yield row["city"], row["name"]

    def map_right(self, row):
        yield row["city"], row["amount"]


def test_first_step_of_a_pipeline_takes_attributes_and_flags():
    write("a.csv", "x:y\n" + TABLE.replace(",", ":"))
    result = run_inline(TwoSteps, "a.csv", options={"csv-delimiter": ":"})
    assert (dict(result), result.summary.warnings) == ({"Oslo": ["1"], "Lima": ["2"]}, ())


def test_sides_of_a_join_have_their_own_dialects():
    write("left.tsv", 'city\tname\nOslo\t"The" tiger\n')
    write("right.csv", '# sales\ncity;amount\n"Oslo";1\n')
    assert list(run_inline(Join, "left.tsv", "right.csv")) == [("Oslo", ('"The" tiger', "1"))]


def test_workers_read_ranges_and_shared_chunks_with_the_flags():
    data = b"Title\n" + b"'a\\'\n#':b\n#'\n" * 10_000
    inputs = write("a.csv", data), write("b.csv.gz", compress(data, "gz"))
    write(
        "c.csv.gz", compress(b"\n#" + Random(1).randbytes(100_000).hex().encode() + data[5:], "gz")
    )
    options = {"csv-delimiter": ":", "csv-quote": "'", "csv-escape": "\\", "csv-comment": "#"}
    options |= {"csv-skip-lines": 1, "csv-columns": "text,other", "field": "text"}
    result = run("wordcount", *inputs, "c.csv.gz", options=options, workers=2)
    assert (dict(result), result.summary.warnings) == ({"a": 30_000}, ())


def test_compressed_file_at_a_url_is_read_with_the_flags(web):
    body = compress(b"Title\nOslo:1\nLima:2\n", "gz")
    options = {"csv-skip-lines": 1, "csv-columns": "city,amount", "csv-delimiter": ":"}
    web.answer = lambda _: Answer(body, headers={"ETag": '"1"'})
    result = run_inline(ByCity, f"{web.url}/a.csv.gz", options=options)
    assert dict(result) == {"Oslo": "1", "Lima": "2"}


def test_flags_make_csv_of_standard_input_with_a_field():
    line = engine_command("mr", "run", "wordcount", "-", "--top", 1, "--on", "inline")
    line += ["--field", "b", "--csv-columns", "a,b"]
    done = subprocess.run(line, input=b"x,y\nx,y\n", capture_output=True, check=True)
    assert (done.stdout.splitlines()[-1], done.stderr) == (
        b"2  y",
        b"engine: documents: 2 CSV row\n",
    )


def test_resume_with_another_flag_is_refused():
    leave_killed_job(request(write("a.csv", TABLE), **{"csv-skip-lines": 1}))
    with pytest.raises(RefusedError, match="its options were"):
        client.run(request("a.csv", resume=True))


# --- titles and comments -------------------------------------------------------------------------


@pytest.mark.parametrize("delimiter", ",;\t")
@pytest.mark.parametrize(
    "above",
    [
        "# exported on Monday\n",
        '# a "quote, and, more\r\n#\r\n\r\n',
        "# long\n" * 5000,
        "// note\n",
        "# Exported\n# Monday{0} 3 May\n",
        "Sales 2026\n",
        "Sales|2026\n",
        'Disks 3.5"\n\n',
        '"Sales" of 2026\n# note\n\n',
        "Sales{0}\n{0}\n",
    ],
    ids=range(10),
)
def test_lines_above_an_evident_header_are_left_out(above, delimiter):
    above = above.format(delimiter)
    assert read(above + TABLE.replace(",", delimiter)) == (CITIES, "")


@pytest.mark.parametrize(
    ("text", "row"),
    [
        ("Staff\n\nname;city\nAda;Oslo\n", {"name": "Ada", "city": "Oslo"}),
        ("Account;12\n\nday;to;sum\nMon;Ada;1,5\n", {"day": "Mon", "to": "Ada", "sum": "1,5"}),
        ("##format=4\n#CHROM\tPOS\nchr1\t7\n", {"#CHROM": "chr1", "POS": "7"}),
        ("Account,12,\n,,\nday,to,sum\nMon,Ada,1\n", {"day": "Mon", "to": "Ada", "sum": "1"}),
        ("# note\namount\n1\n", {"amount": "1"}),
    ],
)
def test_other_evident_headers(text, row):
    assert read(text)[0] == [row]


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ("#,name\n#1,a\n2,b\nsum,c\n", {"#": "#1", "name": "a"}),
        ("#,tags\na;b,x\nc;1,y\n", {"#": "a;b", "tags": "x"}),
        ("# x,y\n1,2\n", {"# x": "1", "y": "2"}),
        ("#id,name\nx,Ada\n1,Bob\n", {"#id": "x", "name": "Ada"}),
        ("#id,name\n1,Ada\n#2,Bob\n", {"#id": "1", "name": "Ada"}),
        ("% done,name\n1,Ada\n" * 2, {"% done": "1", "name": "Ada"}),
        ("name,unit\nsize,m\n1,2\n", {"name": "size", "unit": "m"}),
        ("a,b,\n1,2,x\n3,4,y\n", {"a": "1", "b": "2", "column_3": "x"}),
        ('text\n"a\n\nb, c\nd, e"\n', {"text": "a\n\nb, c\nd, e"}),
        ('name\n"Lovelace, Ada"\n"Hopper, Grace"\n', {"name": "Lovelace, Ada"}),
    ],
)
def test_first_line_that_fits_the_rows_is_the_header(text, first):
    rows, warning = read(text)
    assert (rows[0], warning) == (first, "")


@pytest.mark.parametrize(
    "text", ["Staff\nname;city\nAda;Oslo\n", "# Monday, 3 May\nname,city\nAda,Oslo\n"]
)
def test_doubtful_title_is_refused_unless_a_setting_or_the_field_decides(text):
    with pytest.raises(JobFailed, match=r"use --csv-skip-lines 1 .* otherwise --csv-skip-lines 0"):
        read(text)
    assert len(read(text, skip_lines=0)[0]) == 2
    assert read(text, skip_lines=1) == ([{"name": "Ada", "city": "Oslo"}], "")
    assert counts("a.csv", field="city") == {"Oslo": 1}


def test_field_confirms_a_doubtful_header():
    assert counts(write("a.csv", "tags\nred|blue\nsize|big\n"), field="tags")["red"] == 1
    assert counts(write("a.csv", "city,12\nOslo,5\n"), field="city") == {"Oslo": 1}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("Staff\nname,city\nAda,Oslo\n", "'Staff', which is a title.* --csv-skip-lines 1 "),
        ("amount\n1,5\n2,5\n", "or read one column with --csv-delimiter tab"),
        ("# note\n#order,to\n#1,Ada\n#2,Bob\n3,Cy\n4,Di\n", "--csv-skip-lines 1 "),
        ("Made,today\na,b,c\n1,2,3\n", "or a title .* --csv-skip-lines 1 "),
        (f"{TABLE}# the end\n", "comments, use --csv-comment '#' "),
        ('id,name\n1,"the \\"big\\" one"\n', r"use --csv-escape '\\' "),
        ('id\tname\n1\t"the \\"big\\" one"\n', r"use --csv-escape '\\' "),
        ('id,name\n1,"Blue" returns\n', r"use --csv-quote none \(in a job: csv_quote = 'none'\)"),
        ('id\tname\n1\t"a""b"\n2\t"Blue" returns\n', "use --csv-quote none"),
        ("id\tname\n" + "1\ta\n" * 9000 + '2\t"Blue" returns\n', "use --csv-quote none"),
        ("id,name\n1,'Lovelace, Ada'\n", 'use --csv-quote "\'"'),
        ("id\tname\n" + '1\t"a"\n' * 3 + '2\t"5" disk"\n', "use --csv-quote none"),
    ],
    ids=range(12),
)
def test_message_names_the_setting(text, message):
    with pytest.raises(JobFailed, match=message):
        read(text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("Account;1234\nOwner;Ada\n\nday;sum\n01.02.2026;1,5\n", "--csv-skip-lines 3 "),
        ("Sales, May 2026\n\nname,sum\na,1\n", "--csv-skip-lines 2 "),
        ("# export\nx;y\n1;2 # or 3;4\n5;6\n", "--csv-comment '#' "),
        ("Name, first;Sum, EUR\nA, B;1,5\n", "commas and semicolons fit"),
    ],
)
def test_doubtful_header_that_fits_the_rows_is_refused(text, message):
    with pytest.raises(JobFailed, match=message):
        read(text)


@pytest.mark.parametrize(
    "text",
    [
        "1,20.5\n2,20.6\n",
        "1,2,3\n4,5,6\n",
        "Ada,12\nGrace,5\n",
        "Ada,12\n",
        "Ada,NA,12\nGrace,3,5\nCy,4,\n",
        "Ada;10.12.1815\nGrace;09.12.1906\n",
        "Ada,1815,1852\nGrace,1906,1992\n",
    ],
)
def test_first_row_that_looks_like_data_is_refused(text):
    with pytest.raises(JobFailed, match=r"looks like a row.* --csv-columns .* --csv-skip-lines 0"):
        read(text)
    names = ",".join("abc"[: len(re.split("[,;]", text.partition("\n")[0]))])
    assert len(read(text, columns=names)[0]) == text.count("\n")
    assert len(read(text, skip_lines=0)[0]) == text.count("\n") - 1


@pytest.mark.parametrize(
    "text",
    [
        "2025,2026\n1,2\n",
        "country,2010,2000,1990\nPeru,29,26,22\n",
        "country,1/22/20\nPeru,0\n",
        "country,area,2020\nPeru,1.3,33\n",
        ",0,1\n0,5,7\n",
        "name,1\nAda,yes\n",
        f"{TABLE}\n{TABLE}",
        f"{TABLE}\nx,y\nz,3\n",
    ],
)
def test_evident_headers_and_empty_lines_are_no_reason_for_doubt(text):
    assert read(text) == read(text, skip_lines=0)


def test_first_row_with_the_given_names_in_another_order_is_refused():
    with pytest.raises(JobFailed, match=r"use --csv-skip-lines 1 .* otherwise --csv-skip-lines 0"):
        read(TABLE, columns="amount,city")
    assert len(read(TABLE, columns="amount,city", skip_lines=0)[0]) == 3


def test_header_below_comments_may_have_no_rows():
    assert read("##format=4\n#CHROM\tPOS\n") == ([], "")


@pytest.mark.parametrize(
    "text",
    [
        "# of items,city\nn/a,Oslo\n3,Lima\n",
        'tags\n""\na|b\nc|d\n',
        "tags\n\na|b\na|b\n",
        "#tags\nred|blue\ngreen|red\n",
        "tags\nred|blue\nsize|42\nsize|44\n",
        "comment\ngood\n\nok; thanks\nbad; slow\n",
        "name,\nAda,\nCy,note\nDi,5\n",
    ],
)
def test_table_that_only_resembles_one_with_a_title_loses_no_rows(text):
    expected = read(text, skip_lines=0)
    try:
        found = read(text)
    except JobFailed as error:
        found = "otherwise --csv-skip-lines 0" in str(error) and expected
    assert found == expected


@pytest.mark.parametrize("mark", ["#", "//", " #", "%", "--"])
def test_comments_around_the_header_get_the_advice_that_reads_the_file(mark):
    random = Random(mark)
    texts = [" note", "note", " Monday, 3 May", " 20;7", ' a "quote', "", " a|b|c"]
    for _ in range(12):
        table = random.choice([TABLE, "name,city\nAda,Oslo\nBob,Lima\n", "amount\n1\n2\n"])
        table, text = table.replace(",", random.choice(",;\t")), ""
        for line in table.splitlines(keepends=True):
            text += "".join(f"{mark}{one}\n" for one in random.sample(texts, random.randint(1, 3)))
            text += line
        with pytest.raises(JobFailed, match=f"--csv-comment '{mark}' "):
            read(text)
    assert read(text, comment=mark) == read(table)


def test_header_that_begins_like_a_comment_is_not_lost_silently():
    text = f"#{TABLE}# note\n"
    with pytest.raises(JobFailed, match="together with --csv-columns"):
        read(text)
    with pytest.raises(JobFailed, match="or the comment '#city,amount'; name the columns"):
        read(text, comment="#")
    assert read(text, comment="#", columns="city,amount") == (CITIES, "")
    assert read(f"#old,names\n{TABLE}", comment="#", skip_lines=0) == (CITIES, "")


def test_row_that_may_be_a_comment_is_refused():
    text = f'# note\n{TABLE}"#Rome","3\n# 4"\n'
    assert len(read(text)[0]) == 3
    message = r"line 7: .* --csv-comment '#' .* --csv-skip-lines 1;"
    with pytest.raises(JobFailed, match=message):
        read(text := f"{text}#Rome,3\n")
    with pytest.raises(JobFailed, match=message):
        counts("a.csv", field="city")
    assert (len(read(text, comment="#")[0]), len(read(text, skip_lines=1)[0])) == (3, 4)


# --- quotes --------------------------------------------------------------------------------------


def test_tabs_with_quotes_that_can_only_be_plain_text():
    rows, warning = read(FILMS + '5\t"Blue" returns\t1999\n6\t"Red"\t1994\n', "a.tsv")
    titles = ['"Unfinished', "Plain", 'The 12"', "Last", '"Blue" returns', '"Red"']
    assert ([row["title"] for row in rows], warning) == (titles, "")


@pytest.mark.parametrize("delimiter", "\t,")
@pytest.mark.parametrize("job", [Rows, "wordcount", "index", PythonCount])
def test_rows_that_a_quote_has_merged_are_refused(job, delimiter, monkeypatch):
    corpora.cut_small(monkeypatch, Random(1))
    header, _, body = FILMS.partition("\n")
    before = f"{header}\n" + "0\tx\t0\n" * 3000
    write(
        "a.csv",
        (before + body.replace("Plain\t2000\n", "Plain\t2000\n\n")).replace("\t", delimiter),
    )
    options = {} if job is Rows else {"field": "title"}
    with pytest.raises(JobFailed, match=r"line 3002: .* look like rows; .*--csv-quote none"):
        run_inline(job, "a.csv", options=options)
    assert run_inline(job, "a.csv", options=options, skip_bad=3).summary.skipped == 3


def test_quote_after_a_space_inside_a_field_does_not_hide_merged_rows():
    with pytest.raises(JobFailed, match=r"line 3: .* look like rows"):
        read('id, title\n1, a "b\n2, "Unfinished\n3, Plain\n4, The 12"\n')


def test_setting_for_quotes_ends_the_doubt():
    for quote, number in (("none", 4), ('"', 2)):
        rows, warning = read(FILMS, "a.tsv", quote=quote)
        assert (len(rows), warning) == (number, "")
    assert "Plain" in counts("a.tsv", field="title", **{"csv-quote": "none"})


@pytest.mark.parametrize(
    "text",
    [
        'a,b\n1,"x\ny"\n',
        'a\n"x\ny\nz"\n',
        'a,b\n1,"Dear Ada\nyes, please"\n',
        'a,b\n1,"x\ny,z\ny,z"\n2,"a ""b"""\n',
        'a,b\n1,"x\ny,z\ny,z"\n2,"a, b"\n',
    ],
)
def test_ordinary_line_breaks_in_quotes_are_read(text):
    assert read(text)[1] == ""


# --- headers -------------------------------------------------------------------------------------


@pytest.mark.parametrize("job", [Rows, "wordcount", "index"])
@pytest.mark.parametrize("name", ["a.csv", "a.csv.gz"])
def test_malformed_header_is_refused(job, name, monkeypatch):
    corpora.cut_small(monkeypatch, Random(1))
    data = "city,Größe\n".encode("cp1252") + b"Oslo,1\n" * 2000
    write(name, compress(data, "gz") if "gz" in name else data)
    options = {} if job is Rows else {"field": "city"}
    with pytest.raises(UsageError, match=r"is not UTF-8 .* --encoding cp1252"):
        run_inline(job, name, options=options)
    assert list(run_inline(job, name, options=options, replace_invalid=True))


def test_repeated_names_take_a_linear_number_of_steps():
    steps = []

    class Counted(str):
        def __format__(self, form):
            steps.append(1)
            return str(self)

    names = csv_layout._column_names([Counted("a")] * 1000 + ["a_7"])
    assert (names[5:7], len(set(names))) == (("a_6", "a_8"), 1001)
    assert len(steps) <= 1001


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.csv", TABLE.upper(), "KeyError: 'city'; the record has 'CITY'"),
        ("a.csv", "Oslo,a\nLima,b\n", "KeyError: 'city'; .*--csv-columns"),
        ("a.jsonl", '{"City ": 1}', "KeyError: 'city'; the record has 'City '"),
        ("a.jsonl", '[{"city": 1}]', 'whole JSON array; .*records = "json"'),
        ("part-0.json", '{"city": 1}', 'string indices .*; read JSON lines with records = "jsonl"'),
        ("a.json", '[\n {"city": 1}\n]', 'string indices .*records = "json"'),
    ],
)
def test_error_in_map_names_its_cause_in_the_input(name, text, message):
    with pytest.raises(JobFailed, match=message):
        read(text, name, ByCity)
