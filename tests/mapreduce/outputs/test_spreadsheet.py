"""`--spreadsheet` in LibreOffice, and formulas in plain CSV."""

import shutil
from datetime import date
from decimal import Decimal
from pathlib import Path
from xml.etree import ElementTree

import pytest
import support
from mapreduce.output_jobs import contents, emitting, killed_at, run, written

from engine.errors import RefusedError, UsageError
from engine.mapreduce import Job, Pipeline
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.outputs.output_reader import read_output
from engine.mapreduce.top_k import top_k

TEXTS = [
    *("=1+1", " =1+1", "\t=1+1", "\xa0=1+1", "+1+1", "-1+1", "@SUM(1)", '="a"&"b"', '"', "'x"),
    *("007", "7", " 7", "1" * 20, "1" * 300, "1e5", "1,000", "5%", "$5", "(5)", "1/2", "٣"),
    *("1-2", "2024-02-29", "12:30", "SEPT2", "Jan 5", "TRUE", "false", "#N/A", "NaN", "INF"),
    *("Größe 日本 😀", "a;=1+1", "a,=1+1", "a\t=1+1", "two\nlines", "=" + '"😀' * 200),
]
MARKED = ["=1+\n1", "'a\nb", "=" + "1+" * 2000 + "1", "1" * 4000]
"""Texts that do not fit into a formula."""
NUMBERS = [7, -7, 10**15 - 1, 0.5, -1e-07, 1e300, Decimal("-1.50")]
AS_TEXT = {
    10**15 + 1: "1000000000000001",
    Decimal("0.1234567890123456"): "0.1234567890123456",
    float("-inf"): "-Infinity",
    b"\xfb\x50\x35": "+1A1",
}
_OFFICE, _TABLE, _TEXT = (
    f"{{urn:oasis:names:tc:opendocument:xmlns:{name}:1.0}}" for name in ("office", "table", "text")
)


class Formulas(Pipeline):
    class Prefix(Job):
        def reduce(self, key, values):
            yield f"={key}", sum(values)

    steps = (WordCount, Prefix)


@pytest.fixture(autouse=True)
def folder():
    Path("in.txt").write_text("the whale and the sea\n")


def opened_in_libreoffice(*paths):
    """Return the rows of each file, with (type, value) for each cell."""
    if not shutil.which("soffice"):
        (pytest.fail if support.IN_CI else pytest.skip)("needs the package libreoffice-calc-nogui")
    profile = f"-env:UserInstallation={Path('profile').absolute().as_uri()}"
    # As in the dialog: any of three separators, and dates and booleans are detected. No encoding.
    options = "--infilter=CSV:44/59/9,34,,1,,1033,false,true"
    ran = support.run(["soffice", profile, "--headless", options, "--convert-to", "fods", *paths])
    assert ran.code == 0, ran.err
    trees = [ElementTree.parse(f"{Path(path).stem}.fods") for path in paths]
    return [[list(map(content_of, row)) for row in t.iter(f"{_TABLE}table-row")] for t in trees]


def content_of(cell):
    kind = cell.get(f"{_OFFICE}value-type")
    if kind == "float":
        return kind, float(cell.get(f"{_OFFICE}value"))
    for tab in cell.iter(f"{_TEXT}tab"):
        tab.text = "\t"
    shown = "\n".join("".join(line.itertext()) for line in cell.iter(f"{_TEXT}p"))
    return kind, cell.get(f"{_OFFICE}{kind}-value", shown)


def test_libreoffice_keeps_text_as_text_and_numbers_as_numbers():
    expected = [
        *((text, ("string", text)) for text in TEXTS),
        *((text, ("string", f"'{text}")) for text in MARKED),
        *((number, ("float", float(number))) for number in NUMBERS),
        *((value, ("string", text)) for value, text in AS_TEXT.items()),
        (True, ("boolean", "true")),
        (date(2024, 2, 29), ("date", "2024-02-29")),
    ]
    job = emitting([(value, "end") for value, _ in expected], ("=2+2", "007"))
    assert not run(job, "", spreadsheet=True, reducers=1).warnings
    run(job, "csv", "plain", reducers=1)
    shutil.copy("plain/mr-out-0.csv", "plain.csv")
    (header, *rows), plain = opened_in_libreoffice("out/mr-out-0.csv", "plain.csv")
    assert header == [("string", "=2+2"), ("string", "007")]
    assert rows == [[cell, ("string", "end")] for _, cell in expected]
    assert plain[0][:2] == [("float", 4), ("float", 7)], "LibreOffice converts nothing"
    assert list(read_output("out")) == list(read_output("plain"))


def test_formulas_are_within_the_limits_of_excel():
    written([(None, "=" + text * 3499) for text in '"😀'], "", ("a",), spreadsheet=True, reducers=1)
    for line in Path("out/mr-out-0.csv").read_text().splitlines()[1:]:
        formula = line[1:-1].replace('""', '"').encode("utf-16-le")
        assert 2 * 7000 < len(formula) <= 2 * 8192
        assert max(map(len, formula.split(b"&\0"))) <= 2 * 255


@pytest.mark.parametrize("compress", ["", "gzip"])
def test_files_get_the_same_columns(compress):
    pairs = [("007", {"=x": "1"}), ("b", {"y": 2})]
    rows = written(pairs, "csv", spreadsheet=True, compress=compress)
    assert rows == [{"key": "007", "=x": "1", "y": ""}, {"key": "b", "=x": "", "y": "2"}]
    if not compress:
        header = b'\xef\xbb\xbfkey,"=""=x""",y\n'
        first = header + b'"=""007""","=""1""",\n'
        assert sorted(contents("out").values()) == [header, first, header + b"b,,2\n"]


def test_pipeline_top_and_resume():
    assert not run(Formulas, "", spreadsheet=True, on="local", fork=True, workers=2).warnings
    assert top_k("out", 1) == [("=the", 2)]
    assert run(Formulas, "csv", spreadsheet=True, resume=True).notes == {"complete": True}
    with pytest.raises(RefusedError, match="other --format"):
        run(Formulas, "csv", resume=True)
    assert not run(Formulas, "csv", force=True).warnings


def test_small_word_count_as_the_input_of_another_job():
    assert (
        support.engine("mr", "run", "wordcount", "in.txt", "--out", "a", "--spreadsheet").code == 0
    )
    assert Path("a/mr-out-0.csv").read_bytes().startswith(b"\xef\xbb\xbfkey,value\n")
    for name in ("a", "a/*.csv", "a/mr-out-0.csv", shutil.make_archive("a", "tar", "a")):
        with pytest.raises(UsageError, match=r"was written with --spreadsheet.*--format csv"):
            run("wordcount", "", inputs=(name,), force=True)


@pytest.mark.parametrize(("form", "out"), [("jsonl", "out"), ("", "kv://127.0.0.1:1?prefix=a/")])
def test_other_formats_are_refused(form, out):
    with pytest.raises(UsageError, match="--spreadsheet"):
        run("wordcount", form, out, spreadsheet=True)


# --- plain CSV -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text", ["=1+1", "+a", "-1+1", "@SUM(1)", " \t=A", "\n=A", "-1,1", "-1\n1"]
)
def test_plain_csv_is_exact(text):
    summary = run(emitting([("k", text)] * 3), "csv")
    cell = f'"{text}"' if {",", "\n"} & set(text) else text
    assert set(contents("out").values()) == {f"key,value\nk,{cell}\n".encode()}
    assert (summary.counters, summary.warnings) == ({}, ())


def test_killed_job_keeps_its_format():
    Path("in.txt").write_text("=A1\n")
    with killed_at("publish renamed"):
        run("sort", "csv")
    with pytest.raises(RefusedError, match="its --format"):
        run("sort", "csv", resume=True, spreadsheet=True)
    run("sort", "csv", resume=True)
    assert [row["key"] for row in read_output("out")] == ["=A1"]
