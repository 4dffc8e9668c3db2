"""`--stem` and `--lemmas`, against a few lines of plain Python."""

import gzip
import json
import re
import signal
import sys
from collections import Counter
from pathlib import Path
from pydoc_data.topics import topics
from random import Random

import pytest
from mapreduce.corpora import (
    KILL_BEFORE_THE_TABLE,
    PythonCount,
    command,
    counts,
    cut_small,
    json_lines,
    write,
)
from support import engine, import_or_skip

from engine.errors import EngineError
from engine.mapreduce import count
from engine.mapreduce.apps import lemmas

Stemmer = import_or_skip("Stemmer", "text")
stem = Stemmer.Stemmer("english").stemWord
TEXTS = [" ".join(re.findall("[a-z]+", text.lower())) for text in list(topics.values())[:25]]
LEMMAS = {"is": "be", "are": "be", "a": "the_indefinite_article", "objects": "object"}
STOP_WORDS = ["the", "does", "use"]


def expected_rows(base_of, sizes, stop_words):
    """Return (count, documents) of each n-gram."""
    totals, documents = Counter(), Counter()
    for text in TEXTS:
        words = [None if word in stop_words else base_of(word) for word in text.split()]
        ngrams = (words[at : at + n] for n in sizes for at in range(len(words) - n + 1))
        found = Counter(" ".join(ngram) for ngram in ngrams if None not in ngram)
        totals.update(found)
        documents.update(found.keys())
    return {word: (totals[word], documents[word]) for word in totals}


def rows_of(*inputs, columns=("count", "documents"), **options):
    table = count(*inputs, arrow=True, **options).to_pydict()
    return dict(zip(table["word"], zip(*map(table.get, columns), strict=True), strict=True))


@pytest.mark.parametrize("stop_words", [[], STOP_WORDS], ids=["all", "stop words"])
@pytest.mark.parametrize(("ngram", "sizes"), [(1, [1]), ("1-3", [1, 2, 3])])
@pytest.mark.parametrize(
    ("options", "base_of"),
    [({"stem": "english"}, stem), ({"lemmas": LEMMAS}, lambda word: LEMMAS.get(word, word))],
    ids=["stems", "lemmas"],
)
def test_counts_and_documents_are_those_of_plain_python(
    options, base_of, ngram, sizes, stop_words, monkeypatch
):
    expected = expected_rows(base_of, sizes, stop_words)
    options = options | {"ngram": ngram, "stop_words": stop_words}
    write("a.jsonl", json_lines([{"text": text} for text in TEXTS]))
    assert rows_of("a.jsonl", field="text", **options) == expected
    for number, text in enumerate(TEXTS):
        write(f"in/{number}.txt", text)
    cut_small(monkeypatch, Random(str(options)))
    assert rows_of("in", on="local", workers=2, **options) == expected


def test_stop_word_is_matched_before_stemming_and_as_a_lemma():
    text = write("a.txt", "use uses using does doe said")
    assert count(text, stem="english", stop_words=STOP_WORDS) == {"use": 2, "doe": 1, "said": 1}
    found = count(text, lemmas={"said": "say", "use": "usage"}, stop_words=["say", "use"])
    assert found == {"uses": 1, "using": 1, "does": 1, "doe": 1}


def test_comparison_has_the_stems_of_both_corpora():
    one, other = write("a.txt", "runs running Alice’s"), write("b.txt", "run walked Alice")
    found = rows_of(one, against=other, stem="en", lower=True, columns=("count", "other_count"))
    assert found == {"run": (2, 1), "walk": (0, 1), "alic": (1, 1)}


@pytest.mark.parametrize("language", ["russian", "german", "arabic", "greek", "tamil", "porter"])
def test_stems_of_other_scripts_are_those_of_the_library(language):
    words = ["s", "häusern", "достопримечательностями", "книги", "الكتاب", "βιβλίων", "புத்தகங்கள்"]
    stems = [Stemmer.Stemmer(language).stemWord(word) or word for word in words]
    assert count(write("a.txt", " ".join(words * 2)), stem=language) == Counter(stems * 2)


@pytest.mark.parametrize("job", ["wordcount", PythonCount, "index"])
def test_other_jobs_take_stems(job, monkeypatch):
    cut_small(monkeypatch, Random(1))
    text, stop_words = write("a", "Cats running, the cat runs. " * 500), write("stop", "the")
    found = counts(text, job=job, stem="english", lower=True, ngram="1-2", stop_words=stop_words)
    if job == "index":
        assert found == dict.fromkeys(["cat", "run", "cat run", "run cat"], "1 a")
    else:
        assert found == {"cat": 1000, "run": 1000, "cat run": 1000, "run cat": 499}


# --- lists of lemmas -----------------------------------------------------------------------------

TABBED = "go\tgoes\ngo\twent\nbe\tis\nbe\tisn't\n"


@pytest.mark.parametrize(
    "content",
    [
        TABBED,
        "\ufeff" + TABBED.replace("\n", "\r\n"),
        TABBED.encode("utf-16"),
        gzip.compress(TABBED.encode()),
        "; a comment\ngo -> goes,went\n\nBe -> IS,isn’t",
        "go\t->\tgo\tgoes\twent\nbe\t->\tis\tisn't",
        "go/12 -> goes,went\nbe/345 -> is,isn't",
        "go => goes, went\nbe => is, isn't",
        "form,tag,lemma\ngoes\tV\tgo\nwent\tV\tgo\nis\tV\tbe\nisn't\tV\tbe",
        "go goes went\nbe is isn't\nwend went",
        "go, goes, went\nbe, is, isn't",
        "go: goes, went\nbe: is, isn't",
        "Lemma;Forms;\ngo;goes;went\nbe;is;isn't",
        'go,"goes, went"\nbe,"is, isn\'t"',
        "My list\nform\tlemma\ngoes\tgo\nwent\tgo\nis\tbe\nisn't\tbe",
        '"","token","lemma"\n"1","goes","go"\n"2","went","go"\n"3","is","be"\n"4","isn\'t","be"',
        "GO 0\n\tGOES 0\n\tWENT 0\nTHE 0\nBE 0\n\tIS 0\n\tISN'T 0\n",
        "go\n    goes, went\nbe\n    is\n    isn't\n",
        "go,\n,goes\n,went\n,\nbe,\n,is\n,isn't\n",
        "  go goes went\r  be is isn't\r",
        "go goes went\nwend wended\nlie lay\nbe, is, isn't",
        json.dumps({"go": ["goes", "went"], "is": "be", "isn't": "be"}),
    ],
)
def test_list_as_people_save_it_gives_the_same_lemmas(content):
    text = write("a.txt", "Goes went go is isn’t forms")
    assert count(text, lower=True, lemmas=write("list", content)) == {"go": 3, "be": 2, "forms": 1}


def test_elided_forms_of_a_list_match_the_words_that_prose_cuts_off():
    found = count(write("a.txt", "l'eau Qu’il"), language="fr", lemmas={"l’": "le", "Qu'": "que"})
    assert found == {"le": 1, "eau": 1, "que": 1, "il": 1}


@pytest.mark.parametrize("listed", [{}, {"ran": None}])
def test_unusable_dict_is_refused_by_its_name(listed):
    with pytest.raises(EngineError, match=r"^lemmas (is empty|has)"):
        count(write("a.txt", "ran"), lemmas=listed)


def test_lemma_of_two_words_is_one_word_of_an_ngram():
    found = count(write("a.txt", "NYC now"), lemmas={"NYC": "New\tYork"}, ngram="1-2")
    assert found == {"New\xa0York": 1, "now": 1, "New\xa0York now": 1}


@pytest.mark.parametrize(
    ("content", "options", "words"),
    [
        ("goes\tgo\nwent\tgo\n", {}, "first column seems to have the forms"),
        ("form\tlemma\nwent\tVERB\tgo\n", {}, "3 columns, but the header has 2"),
        ("goes -> go\nwent -> go\n", {}, "first column seems to have the forms"),
        ("ran\trun\tVBD\nmice\tmouse\tNNS\n", {}, "column 3 seems to have tags"),
        ("1\twent\tgo\n2\thome\thome\n", {}, "numbers instead of lemmas"),
        ("go\twent\t12\nbe\tis\t345\n", {}, "a column of numbers"),
        ("went VERB go\nran VERB run\n", {}, "column 2 seems to have tags"),
        ("go: goes went\nbe: is was\n", {}, "spaces in most forms"),
        ("go, goes\n  went, gone\nbe, is\n", {}, "unclear whether '  went, gone' begins"),
        ("go\n\twent\nsee\n\tsaw\nbe, is\n", {}, "'be, is' does not fit"),
        ("go\twent\nsee\tsaw\nbe is\n", {}, "'be is' does not fit"),
        (gzip.compress(TABBED.encode())[:-9], {}, "damaged"),
        (bytes(range(32)), {}, "not text"),
        ("go\nbe\n", {}, "has no forms"),
        ("", {}, "has no forms"),
        ('{"go": 1}', {}, "neither a lemma nor a list"),
        ('{"go": ', {}, "not valid JSON"),
        (b"caf\xe9\tcaf\xe9s", {}, "line 1 is not UTF-8"),
        (TABBED * 10, {"limit": 100}, "limit"),
        (TABBED * 100_000, {"memory": 32 << 20}, "add --memory"),
        (TABBED, {"stem": "english"}, "exclude each other"),
    ],
    ids=range(21),
)
def test_unusable_list_is_refused(content, options, words, monkeypatch):
    monkeypatch.setattr(lemmas, "BYTES_MAX", options.pop("limit", lemmas.BYTES_MAX))
    with pytest.raises(EngineError, match=words):
        count(write("a.txt", "went"), lemmas=write("list", content), **options)


@pytest.mark.parametrize("job", ["wordcount", "index"])
def test_list_that_matches_no_word_changes_none(job, capsys):
    assert set(counts(write("a.txt", "home"), job=job, lemmas=write("list", TABBED))) == {"home"}
    assert command(capsys, f"{job} a.txt --lemmas list --out out").err == ""


@pytest.mark.parametrize("job", ["wordcount", PythonCount, "index"])
@pytest.mark.parametrize("words", ["prose", "unicode", "marks", "letters"])
def test_stems_and_lemmas_need_no_flag_for_case_and_apostrophes(job, words):
    text, rest = (
        write("a.txt", "The Run RUNNING whale’s whaleʼs"),
        {"s"} if words[0] in "ml" else set(),
    )
    options = {"job": job, "words": words, "stop_words": write("stop", "THE")}
    assert set(counts(text, stem="english", **options)) == {"run", "whale", *rest}
    listed = write("list", "run running\nwhale whale's")
    assert set(counts(text, lemmas=listed, **options)) == {"run", "whale", *rest}


def test_lemmas_keep_the_case_of_the_list_and_tell_nouns_from_verbs():
    listed = write("list", "Haus Häuser\nFliege Fliegen\nfliegen flog\nder die\nBerlin")
    text = write("a.txt", "Die Häuser HÄUSER Haus Fliegen fliegen Flog Berlin Und und")
    expected = {"der": 1, "Haus": 3, "Fliege": 1, "fliegen": 2, "Berlin": 1, "und": 2}
    assert count(text, lemmas=listed) == expected
    assert count(text, lemmas=listed, stop_words=["haus", "der"]).total() == 6


def test_list_may_begin_with_many_numerals():
    listed = "".join(f"{number}\t{number}th\n" for number in range(1000))
    listed += "".join(f"go{number}\twent{number}\n" for number in range(2000))
    assert count(write("a.txt", "7th went7"), lemmas=write("list", listed)) == {"7": 1, "go7": 1}


def test_turkish_stems_get_the_dotless_i():
    assert count(write("a.txt", "IŞIKLAR ışıklar"), stem="turkish") == {"ışık": 2}


def test_no_lower_keeps_the_case(capsys):
    text = write("a.txt", "Cats cats Went")
    assert count(text, lemmas={"went": "go"}, lower=False) == {"Cats": 1, "cats": 1, "Went": 1}
    done = command(capsys, f"wordcount {text} --stem english --no-lower --top 3")
    assert {"Cat", "cat", "Went"} <= set(done.out.split())


def test_resume_refuses_a_list_that_has_changed():
    flags = ("count", write("a.txt", "went"), "--lemmas", write("list", TABBED), "--out", "f.csv")
    assert engine(*flags, code=KILL_BEFORE_THE_TABLE).code == -signal.SIGKILL
    write("list", "wend went")
    assert engine(*flags, "--resume").code == 6
    assert engine(*flags, "--force").code == 0
    assert "wend,1" in Path("f.csv").read_text()


def test_unknown_language_and_missing_package_are_one_sentence(capsys, monkeypatch):
    flags = f"wordcount {write('a.txt', 'one')} --top 1 --stem"
    done = command(capsys, f"{flags} klingon")
    assert (done.code, done.err.count("\n"), "english" in done.err) == (2, 1, True)
    monkeypatch.setitem(sys.modules, "Stemmer", None)
    done = command(capsys, f"{flags} english")
    assert (done.code, done.err.count("\n"), "install it with" in done.err) == (2, 1, True)
