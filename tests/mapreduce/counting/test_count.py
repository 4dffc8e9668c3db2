"""`engine count` and the function `count`, compared with a few lines of plain Python."""

import csv
import gzip
import json
import os
import random
import sys
from collections import Counter
from pathlib import Path

import pytest
from in_process import InProcess

from engine import mapreduce
from engine.errors import JobFailed, UsageError

WORDS = ["the", "The", "don't", "1,000", "null", "naïve", "слово", *(f"w{n}" for n in range(300))]


@pytest.fixture
def count(capsys):
    return InProcess(capsys, "count")


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


@pytest.fixture
def texts():
    """Words by the name of their file in `texts`."""
    rng, weights = random.Random(1), [1 / rank for rank in range(1, len(WORDS) + 1)]
    found = {name: rng.choices(WORDS, weights, k=900) for name in ("a.txt", "b.txt", "c,d.txt")}
    write({f"texts/{name}": " ".join(words) for name, words in found.items()})
    return found


def table_of(documents, size=1):
    grams = [
        [" ".join(one[at : at + size]) for at in range(len(one) - size + 1)] for one in documents
    ]
    counts = Counter(gram for one in grams for gram in one)
    spread, total = Counter(gram for one in grams for gram in set(one)), counts.total()
    return ranked((word, n, spread[word], n * 1e6 / total) for word, n in counts.items())


def ranked(rows):
    return sorted(rows, key=lambda row: (-row[1], row[0]))


def cells(rows):
    return [[f"{cell:.8}" if type(cell) is float else str(cell) for cell in row] for row in rows]


def read_csv(path, **dialect):
    with (gzip.open if path.endswith(".gz") else open)(path, "rt", newline="") as file:
        return list(csv.reader(file, **dialect))


HEADER = ["word", "count", "documents", "per_million"]


@pytest.mark.parametrize("name", ["f.csv", "F.CSV", "new/f.tsv", "f.csv.gz"])
def test_table_equals_plain_python(count, texts, name):
    ran = count("texts", "--out", name)
    assert (ran.code, ran.err) == (0, "")
    rows = read_csv(name, delimiter="\t" if "tsv" in name else ",")
    assert rows == [HEADER, *cells(table_of(texts.values()))]
    assert f"documents: 3 text\ntable in {os.path.abspath(name)}\n" in ran.out
    assert not list(Path().rglob(".*"))


def test_json_lines_go_to_stdout_and_the_summary_to_stderr(count, texts):
    ran = count("texts", "--format", "jsonl")
    rows = [json.loads(line) for line in ran.out.splitlines()]
    assert {tuple(row) for row in rows} == {tuple(HEADER)}
    assert cells(row.values() for row in rows) == cells(table_of(texts.values()))
    assert ran.err.startswith("count: ")


@pytest.mark.processes
def test_table_larger_than_memory_is_the_same_on_workers(count):
    rng = random.Random(2)
    documents = [[f"w{rng.randrange(90_000)}" for _ in range(30_000)] for _ in range(3)]
    write({f"texts/{at}.txt": " ".join(words) for at, words in enumerate(documents)})
    assert (
        count("texts", "--out", "f.csv", "--memory", 1, "--workers", 2, "--reducers", 3).code == 0
    )
    assert read_csv("f.csv")[1:] == cells(table_of(documents))


def test_per_million_counts_rare_ngrams_of_the_same_size(count, texts):
    count("texts", "--ngram", "1-2", "--min-count", 3, "--out", "f.csv")
    rows = ranked([*table_of(texts.values()), *table_of(texts.values(), 2)])
    assert read_csv("f.csv")[1:] == cells(row for row in rows if row[1] >= 3)


def test_groups_are_in_long_form(count, texts):
    count("texts", "--by", "document", "--top", 50, "--out", "f.csv")
    rows = [(name, *row) for name, words in texts.items() for row in table_of([words])[:50]]
    assert read_csv("f.csv") == [["document", *HEADER], *cells(rows)]


def test_field_named_like_a_column_is_the_column_group(count):
    write({"a.jsonl": '{"count": "x", "text": "a b a"}\n{"count": "y", "text": "a"}\n'})
    ran = count("a.jsonl", "--field", "text", "--by", "count", "--top", 1, "--json")
    assert [(row["group"], row["count"]) for row in json.loads(ran.out)["top"]] == [
        ("x", 2),
        ("y", 1),
    ]


def test_printed_rows_follow_top(count, texts):
    words = [row[0] for row in table_of(texts.values())]
    for flags, shown in (((), 10), (("--top", 3), 3), (("--top", "all"), None)):
        lines = count("texts", *flags).out.splitlines()
        assert [line.split()[-1] for line in lines[2:]] == ["word", *words[:shown]]


def test_comparison_equals_the_published_example(count):
    """The example is in Paul Rayson's calculator SigEff.xlsx: https://github.com/UCREL/SigEff."""
    published = {
        "Word5": (654, 654, +1447.8397076595088, 3.3219280948873626),
        "Word4": (7, 0, +33.570533819177186, 7.1292830169449664),
        "Word2": (340, 2500, +26.175757819087551, 0.44360665147561484),
        "Word6": (89, 536, +17.37740361806506, 0.73157233539598765),
        "Word3": (200, 2500, -9.8279282825777727, -0.32192809488736251),
        "Word1": (1500, 15000, 0, 0),
    }
    for side, size in enumerate((10_000, 100_000)):
        words = [word for word, row in published.items() for _ in range(row[side])]
        write({f"{side}.txt": " ".join(words + ["rest"] * (size - len(words)))})
    result = json.loads(count("0.txt", "--against", "1.txt", "--json").out)
    assert (result["words"], result["against"]["words"]) == (10_000, 100_000)
    rows = [row for row in result["top"] if row["word"] != "rest"]
    assert [row["word"] for row in rows] == list(published)
    for row, (a, b, *keyness) in zip(rows, published.values(), strict=True):
        assert [*row.values()][1:] == pytest.approx([a, b, a * 100, b * 10, *keyness], rel=1e-12)


def test_formulas_are_protected_only_for_spreadsheets(count):
    write({"a.txt": "=1+1 007 TRUE a;b plain"})
    ran = count("a.txt", "--word-pattern", r"\S+", "--out", "f.csv")
    assert (ran.err, read_csv("f.csv")[2][0]) == ("", "=1+1")
    ran = count("a.txt", "--word-pattern", r"\S+", "--out", "s.csv", "--spreadsheet")
    assert ran.err == ""
    words = [row[0] for row in read_csv("s.csv")]
    assert words == ['\ufeff"word"', '="007"', '="=1+1"', '="TRUE"', "a;b", "plain"]
    assert '\n"a;b",' in Path("s.csv").read_text()


def test_existing_file_is_replaced_only_by_force(count, texts):
    write({"mine.csv": "mine"})
    os.symlink("mine.csv", "f.csv")
    count.fails(6, "f.csv exists", "texts", "--out", "f.csv")
    count.fails(6, "mine.csv exists", "texts", "--out", "f.csv", "--resume")
    count.fails(6, "f.csv exists and is not the page", "texts", "--html", "f.csv")
    count.fails(3, "absent", "absent", "--out", "f.csv", "--force")
    assert Path("mine.csv").read_text() == "mine"
    assert count("texts", "--out", "f.csv", "--force").code == 0
    assert read_csv("mine.csv")[0] == HEADER
    assert sorted(os.listdir()) == ["f.csv", "mine.csv", "texts"]


@pytest.mark.parametrize(
    ("code", "text", "words"),
    [
        (2, "a later run would read it", "texts --out texts/new/f.csv"),
        (2, "a later run would read it", ". --html f.html"),
        (2, "a later run would read it", "texts/a.txt --against t*/** --out texts/x/f.csv"),
        (2, "would replace an input", "texts/a.txt --out texts/a.txt --format csv --force"),
        (2, "would replace an input (texts)", "texts --out texts/a.txt --force"),
        (2, "ends in .csv, .tsv", "texts --out counts"),
        (2, "give one of csv, tsv", "texts --out f.csv --format pairs"),
        (2, "a local file", "texts --out texts --format csv"),
        (2, "a local file", "texts --html s3://bucket/f.html"),
        (2, "leave out .gz", "texts --out f.parquet.gz"),
        (2, "--spreadsheet writes CSV", "texts --out f.tsv --spreadsheet"),
        (2, "both name f.csv", "texts --out f.csv --html f.csv"),
        (2, "leave out --by", "texts --against texts --by document"),
        (2, "not a whole number above 0", "texts --top 0"),
        (3, "absent", "texts --against absent --out f.csv"),
        (1, "No words were found in texts", "texts --word-pattern zzz --out f.csv"),
    ],
)
def test_mistake_is_one_sentence_and_leaves_nothing(count, texts, code, text, words):
    before = sorted(Path().rglob("*"))
    count.fails(code, text, *words.split())
    assert sorted(Path().rglob("*")) == before


@pytest.mark.parametrize(
    "words",
    [". --out .f.csv", ". --out f.csv --include *.txt", "texts/*.txt --out texts/f.csv"],
)
def test_table_that_no_input_selects_may_be_beside_the_inputs(count, texts, words):
    for _ in range(2):
        assert json.loads(count(*words.split(), "--force", "--json").out)["words"] == 2700


def test_missing_pyarrow_is_reported_before_any_work(count, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    count.fails(2, "Parquet needs pyarrow; install it with", "absent", "--out", "f.parquet")
    with pytest.raises(UsageError, match="needs pyarrow"):
        mapreduce.count("absent", arrow=True)


def test_job_refuses_a_format_without_files(capsys, texts):
    run = InProcess(capsys, "mr", "run", "wordcount", "texts")
    run.fails(2, "use `engine count`", "--top", 5, "--format", "csv")
    assert run("--out", "freq.csv", "--top", 5, "--format", "csv").err == ""


def test_job_reports_documents_only_if_some_were_not_plain(capsys, texts):
    run = InProcess(capsys, "mr", "run", "wordcount", "texts", "--top", "1", "--skip-unreadable")
    assert run().err == ""
    Path("texts/cut.gz").write_bytes(b"\x1f\x8b\x08" + bytes(7) + b"\xff" * 20)
    ran = run()
    assert "(1 skipped), 3 text\n" in ran.err
    assert "documents" not in ran.out


@pytest.mark.processes
def test_function_returns_a_counter(texts):
    found = mapreduce.count(Path("texts"))
    assert type(found) is Counter
    assert list(found.items()) == [row[:2] for row in table_of(texts.values())]
    lower = [word.lower() for word in texts["a.txt"]]
    found = mapreduce.count("texts", lower=True, ngram=(2, 2), by="document", include="a*", top=4)
    assert found == {("a.txt", row[0]): row[1] for row in table_of([lower], 2)[:4]}
    found = mapreduce.count("texts", stop_words=WORDS[1:], on="inline")
    assert list(found) == ["the"]
    with pytest.raises(UsageError, match="lowr"):
        mapreduce.count("texts", lowr=True)
    with pytest.raises(JobFailed, match="No words"):
        mapreduce.count("texts", word_pattern="zzz", on="inline")
