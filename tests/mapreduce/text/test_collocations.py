"""`engine count --collocations`, compared with NLTK's finder of collocations."""

import csv
import json
import math
import random
import re
from itertools import pairwise
from pathlib import Path

import pytest
from in_process import InProcess
from support import import_or_skip

from engine import mapreduce
from engine.errors import UsageError

COLUMNS = ["word", "count", "documents", "log_likelihood", "pmi", "log_dice"]
WORDS = ["the", "of", "don't", "1,000", "слово", "a" * 16, "a" * 17, *(f"w{n}" for n in range(300))]


@pytest.fixture
def count(capsys):
    return InProcess(capsys, "count", "--collocations")


@pytest.fixture
def texts():
    """The words of each file in `texts`."""
    rng, weights = random.Random(1), [1 / rank for rank in range(1, len(WORDS) + 1)]
    phrases = [[word] for word in WORDS]
    phrases[9] = ["New", "York"]
    found = [
        [word for phrase in rng.choices(phrases, weights, k=900) for word in phrase] for _ in "abc"
    ]
    Path("texts").mkdir()
    for number, words in enumerate(found):
        Path(f"texts/{number}.txt").write_text(" ".join(words))
    return found


def scores_of_nltk(documents, stop_words=(), min_count=1, min_documents=1):
    """Return the numbers of each pair."""
    nltk = import_or_skip("nltk", "test-extras")
    finder = nltk.BigramCollocationFinder.from_documents(documents)
    finder.apply_word_filter(lambda word: word in stop_words)
    finder.apply_freq_filter(min_count)
    measures, pairs = nltk.BigramAssocMeasures, [set(pairwise(one)) for one in documents]
    found = {}
    for pair, number in finder.ngram_fd.items():
        scores = (measures.likelihood_ratio, measures.pmi, measures.dice)
        g2, pmi, dice = (finder.score_ngram(score, *pair) for score in scores)
        if (spread := sum(pair in one for one in pairs)) >= min_documents:
            found[" ".join(pair)] = [number, spread, g2, pmi, 14 + math.log2(dice)]
    return found


def rows_of(ran):
    assert ran.code == 0, ran
    top = json.loads(ran.out)["top"]
    assert all(list(row) == COLUMNS for row in top)
    return [list(row.values()) for row in top]


def check(rows, expected):
    assert sorted(row[0] for row in rows) == sorted(expected)
    for pair, *numbers in rows:
        assert numbers == pytest.approx(expected[pair], rel=1e-11, abs=1e-10), pair
    assert rows == sorted(rows, key=lambda row: (row[3] if row[4] < 0 else -row[3], row[0]))


def test_scores_equal_nltk_and_rarer_pairs_are_last(count, texts):
    rows = rows_of(count("texts", "--top", "all", "--json"))
    check(rows, scores_of_nltk(texts))
    assert rows[0][0] == "New York"
    assert rows[-1][4] < 0 < rows[-1][3]
    assert rows_of(count("texts", "--top", 7, "--json", "--ngram", 2)) == rows[:7]


def test_limits_leave_the_scores_as_they_are(count, texts):
    ran = count("texts", "--top", "all", "--json", "--min-count", 3, "--min-documents", 2)
    check(rows_of(ran), scores_of_nltk(texts, min_count=3, min_documents=2))


def test_stop_words_are_part_of_the_total(count, texts):
    Path("stop.txt").write_text("the of")
    Path("texts/only stop words.txt").write_text("the the of")
    texts.append(["the", "the", "of"])
    ran = count("texts", "--top", "all", "--json", "--stop-words", "stop.txt")
    check(rows_of(ran), scores_of_nltk(texts, {"the", "of"}))
    result = json.loads(ran.out)
    assert result["totals"] == {"1": sum(map(len, texts))}
    assert "counters" not in result


def test_stems_are_scored_and_stop_words_are_in_their_total(count):
    stem = import_or_skip("Stemmer", "text").Stemmer("english").stemWord
    words = random.Random(3).choices(["will", "willing", "cats", "cat", "ran", "runs", "a"], k=500)
    Path("a.txt").write_text(" ".join(words))
    Path("stop.txt").write_text("will")
    ran = count("a.txt", "--top", "all", "--json", "--stem", "english", "--stop-words", "stop.txt")
    stems = ["stop" if word == "will" else stem(word) for word in words]
    check(rows_of(ran), scores_of_nltk([stems], {"stop"}))


@pytest.mark.processes
def test_stop_words_of_a_document_in_many_blocks_are_counted_once(count):
    Path("a.txt").write_text(("the cat and the dog ran " + " " * 100) * 150_000)
    Path("stop.txt").write_text("the and")
    ran = count("a.txt", "--json", "--stop-words", "stop.txt", "--workers", 2, "--memory", 1)
    result = json.loads(ran.out)
    assert (result["totals"], result["notes"]["splits"] > 1) == ({"1": 900_000}, True)


def test_pairs_end_with_sentences_and_paragraphs(count):
    Path("a.txt").write_text("a b c. d a c\n\nc e f g")
    ran = count("a.txt", "--top", "all", "--json", "--ngram-per-sentence")
    check(rows_of(ran), scores_of_nltk([list("abc"), list("dac"), list("cefg")]))


def test_match_of_a_pattern_with_a_space_is_one_word(count):
    Path("a.txt").write_text("New York,is,far 7,from,New York,is,it")
    ran = count("a.txt", "--top", "all", "--json", "--word-pattern", "[^,]+")
    words = Path("a.txt").read_text().replace(" ", "\N{NO-BREAK SPACE}").split(",")
    check(rows_of(ran), scores_of_nltk([words]))


@pytest.mark.parametrize("text", ["a b", "a b a b", "a a a b", "a a b b", "a b b a c"])
def test_tables_with_empty_cells_equal_nltk(count, text):
    Path("a.txt").write_text(text)
    check(rows_of(count("a.txt", "--json")), scores_of_nltk([text.split()]))


def test_negative_cell_is_taken_as_zero(count):
    """NLTK raises ValueError here. The cells are 2, 1, 1 and -1."""
    Path("a.txt").write_text("a a a")
    g2 = 2 * (2 * math.log(2 / (9 / 4)) + 2 * math.log(1 / (3 / 4)))
    scores = [g2, math.log2(2 / 3), 14 + math.log2(2 / 3)]
    check(rows_of(count("a.txt", "--json")), {"a a": [2, 1, *scores]})


@pytest.mark.processes
def test_vocabulary_larger_than_memory_with_stop_words_on_workers(count):
    rng = random.Random(2)
    documents = [[f"w{int(40_000 ** rng.random())}" for _ in range(15_000)] for _ in range(3)]
    Path("texts").mkdir()
    for number, words in enumerate(documents):
        Path(f"texts/{number}.txt").write_text(" ".join(words))
    Path("stop.txt").write_text("w1 w3")
    flags = ("--memory", 1, "--workers", 2, "--reducers", 3, "--stop-words", "stop.txt")
    ran = count("texts", "--top", "all", "--json", *flags)
    check(rows_of(ran), scores_of_nltk(documents, {"w1", "w3"}))


def test_all_formats_have_the_same_rows(count, texts):
    parquet = import_or_skip("pyarrow.parquet", "parquet")
    rows = rows_of(count("texts", "--top", "all", "--json"))
    for name in ("f.csv", "f.jsonl", "f.parquet"):
        assert count("texts", "--out", name).code == 0
    rounded = [[*row[:3], *(float(f"{score:.8}") for score in row[3:])] for row in rows]
    lines = Path("f.jsonl").read_text().splitlines()
    assert list(map(json.loads, lines)) == [dict(zip(COLUMNS, r, strict=True)) for r in rounded]
    cells = list(csv.reader(Path("f.csv").read_text().splitlines()))
    assert cells == [COLUMNS, *(list(map(str, row)) for row in rounded)]
    table = mapreduce.count("texts", collocations=True, arrow=True, on="inline")
    assert table.to_pylist() == [dict(zip(COLUMNS, row, strict=True)) for row in rows]
    assert parquet.read_table("f.parquet") == table


def test_printed_table_and_page_have_the_scores_and_the_total(count, texts):
    number, spread, *scores = scores_of_nltk(texts)["New York"]
    total = f"from {sum(map(len, texts)):,} words"
    lines = count("texts", "--html", "p.html").out.splitlines()
    assert lines[2] == f"  scores: {total}"
    assert lines[5].split() == [
        f"{number}",
        f"{spread}",
        *(f"{s:.2f}" for s in scores),
        "New",
        "York",
    ]
    page = Path("p.html").read_text()
    cells = re.findall("<td>(.*?)</td>", page.partition("New York")[2])[:5]
    assert cells == [f"{number}", f"{spread}", *(f"{score:.1f}" for score in scores)]
    assert total in page


def test_text_without_pairs_gives_an_empty_table_and_the_reason(count):
    Path("a.txt").write_text("one\n\ntwo")
    ran = count("a.txt", "--out", "f.csv", "--html", "p.html", "--min-count", 2)
    assert "the table has no rows; the text has no two neighbouring words" in ran.out
    assert list(csv.reader(Path("f.csv").read_text().splitlines())) == [COLUMNS]


@pytest.mark.parametrize(
    "flags", ["--by document", "--against texts", "--ngram 3", "--ngram 1", "--ngram 1-3"]
)
def test_other_kinds_of_tables_are_refused(count, texts, flags):
    count.fails(2, f"leave out {flags.split()[0]}.", "texts", *flags.split())


def test_function_needs_arrow_for_the_scores():
    with pytest.raises(UsageError, match="add arrow=True"):
        mapreduce.count("absent", collocations=True)
