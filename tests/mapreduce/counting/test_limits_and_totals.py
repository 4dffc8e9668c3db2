"""`--min-documents`, and the totals from which the table's shares are computed."""

import json
import re
from pathlib import Path

import pytest
from in_process import InProcess

from engine import mapreduce
from engine.errors import UsageError

FILES = {
    "texts/x/1.txt": "name name name name the cat",
    "texts/x/2.txt": "the cat sat",
    "texts/y/3.txt": "the dog sat",
    "other/4.txt": "the dog ran",
    "stop.txt": "the",
}


@pytest.fixture
def count(capsys):
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    return InProcess(capsys, "count", "texts")


def result_of(count, *flags):
    return json.loads(count("--json", "--top", "all", *flags).out)


@pytest.mark.parametrize("flags", ["", "--ngram 1-2", "--by folder", "--min-count 3"])
def test_min_documents_leaves_out_rows_and_changes_no_share(count, flags):
    rows = result_of(count, *flags.split())["top"]
    kept = [row for row in rows if row["documents"] >= 2]
    assert 0 < len(kept) < len(rows)
    assert result_of(count, *flags.split(), "--min-documents", 2)["top"] == kept
    assert result_of(count, *flags.split(), "--min-documents", 2, "--top", 1)["top"] == kept[:1]


def test_min_documents_of_a_comparison_is_for_both_corpora_together(count):
    rows = result_of(count, "--against", "other")["top"]
    kept = [row for row in rows if row["word"] in ("the", "cat", "sat", "dog")]
    assert result_of(count, "--against", "other", "--min-documents", 2)["top"] == kept


def test_page_lists_only_words_within_the_limits(count):
    count("--html", "p.html", "--min-documents", 2)
    listed = re.findall("</svg><bdi>(.*?)</bdi>", Path("p.html").read_text())
    assert listed == ["the", "cat", "sat"]


def test_function_takes_min_documents(count):
    assert mapreduce.count("texts", min_documents=3, on="inline") == {"the": 3}
    assert not mapreduce.count("texts", min_documents=10**30, on="inline")
    for wrong in (0, "2", 0.5):
        with pytest.raises(UsageError, match="min_documents is a whole number"):
            mapreduce.count("texts", min_documents=wrong)


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ("--min-count 5", "--min-count"),
        ("--min-documents 4", "--min-documents"),
        ("--min-count 2 --min-documents 4", "--min-documents"),
        ("--min-count 5 --min-documents 2", "--min-count"),
        ("--min-count 5 --min-documents 4", "--min-count and --min-documents"),
        ("--min-count 4 --min-documents 2", "--min-count or --min-documents"),
        ("--min-documents 2 --by document", "--min-documents"),
        ("--min-documents 3 --collocations", "--min-documents"),
    ],
)
def test_empty_table_names_the_limit_that_caused_it(count, flags, advice):
    ran = count(*flags.split(), "--html", "p.html")
    assert (ran.code, ran.err) == (0, "")
    assert f"the table has no rows; lower {advice}\n" in ran.out


@pytest.mark.parametrize(
    ("flags", "totals", "text"),
    [
        ("--stop-words stop.txt", {"1": 9}, "9 words without stop words"),
        ("--ngram 1-2", {"1": 12, "2": 9}, "12 words and 9 2-grams"),
        (
            "--ngram 2-4 --min-count 2",
            {"2": 9, "3": 6, "4": 3},
            "9 2-grams, 6 3-grams and 3 4-grams",
        ),
    ],
)
def test_summary_and_page_give_the_divisors(count, flags, totals, text):
    result = result_of(count, *flags.split())
    assert result["totals"] == totals
    for row in result["top"]:
        assert row["per_million"] == row["count"] * 1e6 / totals[str(len(row["word"].split()))]
    ran = count(*flags.split(), "--html", "p.html", "--out", "f.csv")
    assert ran.out.splitlines()[2] == f"  per million: of {text}"
    assert f"Per million: of {text}." in Path("p.html").read_text()


@pytest.mark.parametrize(("size", "total"), [("1", 12), ("2", 9)])
def test_summary_has_no_further_line_if_its_number_is_the_divisor(count, size, total):
    assert "per million:" not in count("--ngram", size).out
    assert result_of(count, "--ngram", size)["totals"] == {size: total}


def test_option_that_is_set_to_its_default_has_the_totals_of_words(count):
    assert result_of(count, "--set", "ngram=(none)")["totals"] == {"1": 12}


@pytest.mark.parametrize("page", [(), ("--html", "p.html")])
def test_comparison_gives_the_totals_of_both_corpora(count, page):
    flags = ("--against", "other", "--stop-words", "stop.txt", *page)
    result = result_of(count, *flags)
    assert (result["totals"], result["against"]["totals"]) == ({"1": 9}, {"1": 2})
    assert re.findall(r"per million: of (\d+) words", count(*flags).out) == ["9", "2"]


def test_summary_of_groups_says_how_to_get_their_totals(count):
    assert "each group, whose total is count / per million" in count("--by", "folder").out
    assert result_of(count, "--by", "folder")["totals"] is None
