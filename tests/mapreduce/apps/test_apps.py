"""Built-in jobs: their functions, with fixed examples and compared with simple implementations."""

from __future__ import annotations

import importlib
import re
import subprocess
import sys
from collections import Counter, defaultdict
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from engine.errors import UsageError
from engine.mapreduce import client
from engine.mapreduce.apps import BUILT_IN, SUMMARIES
from engine.mapreduce.apps.grep import Grep
from engine.mapreduce.apps.index import Index
from engine.mapreduce.apps.unicode_letters import letters, marks
from engine.mapreduce.apps.wordcount import WordCount, words
from engine.mapreduce.job import Job

DOCUMENTS = {
    "b.txt": ["to be or not to be", "that is the question"],
    "a.txt": ["be that as it may", "", "Be quick, don't wait: be"],
}


def run(job: Job, documents: dict[str, list[str]], combine: bool = False) -> list[str]:
    """Return the output lines of a job, computed with a dict; `combine`: combine each half."""
    groups: dict[Any, list[Any]] = defaultdict(list)
    for document, lines in documents.items():
        for line in lines:
            for key, value in job.map(document, line):
                groups[key].append(value)
    if combine and job.combine is not None:
        for key, values in groups.items():
            half = len(values) // 2
            first = [value for _, value in job.combine(key, values[:half])] if half else []
            groups[key] = [v for _, v in job.combine(key, first + values[half:])]
    return [
        job.line(*pair) for key in sorted(groups) for pair in job.reduce(key, iter(groups[key]))
    ]


@pytest.mark.parametrize("combine", [False, True])
def test_index_names_each_document_once(combine: bool) -> None:
    lines = run(Index(), DOCUMENTS, combine)
    assert "be 2 a.txt,b.txt" in lines
    assert "to 1 b.txt" in lines
    assert "Be 1 a.txt" in lines
    assert lines == sorted(lines)
    found = {word for lines in DOCUMENTS.values() for line in lines for word in words(line)}
    assert len(lines) == len(found)


@pytest.mark.parametrize("combine", [False, True])
def test_wordcount(combine: bool) -> None:
    text = " ".join(line for lines in DOCUMENTS.values() for line in lines)
    counts = Counter(re.findall("[A-Za-z]+", text))
    expected = [f"{word} {count}" for word, count in sorted(counts.items())]
    assert run(WordCount(), DOCUMENTS, combine) == expected
    folded = Counter(re.findall("[a-z]+", text.lower()))
    expected = [f"{word} {count}" for word, count in sorted(folded.items())]
    assert run(WordCount(fold_case="yes"), DOCUMENTS, combine) == expected


def test_bytes_that_are_not_utf8_separate_words() -> None:
    line = b"one\xfftwo \xe2\x82three \xc3\xa9t\xc3\xa9".decode("utf-8", "replace")
    assert words(line) == ["one", "two", "three", "été"]


def test_case_folding_keeps_word_boundaries() -> None:
    job = WordCount(fold_case="yes")
    assert [key for key, _ in job.map("d", "ΟΔΟΣ Straße ÀÉ İ K")] == [
        "οδοσ",
        "straße",
        "àé",
        "İ",
        "k",
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("हिन्दी", ["हिन्दी"]),
        ("nai\u0308ve", ["nai\u0308ve"]),
        ("I ❤\ufe0f it", ["I", "it"]),
        ("\u0301a\u0301", ["a\u0301"]),
        ("می\u200cخواهم", ["می\u200cخواهم"]),
        ("a\u200d\u200c b\u200d\u200cc\u200d", ["a", "b\u200d\u200cc"]),
        ("a\u200d\u0301\u200d", ["a\u200d\u0301"]),
        ("1\u20e3 a\u20e3b", ["a", "b"]),  # an enclosing mark is not part of a word
        ("𑀓\U00011038𐐀", ["𑀓\U00011038𐐀"]),
    ],
)
def test_marks_and_inner_joiners_belong_to_words(text: str, expected: list[str]) -> None:
    assert words(text) == expected


def test_letters_rule_splits_words_at_marks() -> None:
    text = "हिन्दी nai\u0308ve a\u200db"
    expected = ["ह", "न", "द", "nai", "ve", "a", "b"]
    assert words(text, "letters") == expected
    assert [key for key, _ in WordCount(words="letters").map("d", text)] == expected
    assert {key for key, _ in Index(words="letters").map("d", text)} == set(expected)
    assert {key for key, _ in Index().map("d", text)} == {"हिन्दी", "nai\u0308ve", "a\u200db"}


def test_case_folding_keeps_marks() -> None:
    """Full case folding would convert U+0345 to a letter, which could then begin a word."""
    job = WordCount(fold_case="yes")
    keys = [key for key, _ in job.map("d", "NAI\u0308VE \u0345 Α\u0345 ❤\u0345")]
    assert keys == ["nai\u0308ve", "α\u0345"]


characters = st.characters(codec="utf-8") | st.sampled_from(
    "aZé_0 -'\uffff\U00010400𝐀漢\U00020000\u0301\u0301\u200c\u200d\ufe0f❤\U00011001"
)


@settings(max_examples=300)
@given(st.text(characters, max_size=30))
def test_words_match_simple_patterns(text: str) -> None:
    assert words(text, "letters") == re.findall(f"[{letters()}]+", text)
    pattern = f"[{letters()}](?:[\u200c\u200d]*[{letters()}{marks()}])*"
    assert words(text) == re.findall(pattern, text)


def test_grep_keeps_lines_in_input_order() -> None:
    lines = run(Grep(pattern=r"\bbe\b|^that"), DOCUMENTS)
    assert lines == [
        "a.txt:be that as it may",
        "a.txt:Be quick, don't wait: be",
        "b.txt:to be or not to be",
        "b.txt:that is the question",
    ]


@pytest.mark.parametrize(
    ("cls", "options", "words_of_it"),
    [
        (Grep, {}, "--set pattern"),
        (Grep, {"pattern": "("}, "not a regular expression"),
        (WordCount, {"fold_case": "maybe"}, "'maybe'"),
        (WordCount, {"words": "any"}, "wordcount: words is .*'any'"),
        (Index, {"words": "any"}, "index: words is .*'any'"),
    ],
)
def test_invalid_option_raises_usage_error(
    cls: type[Job], options: dict[str, str], words_of_it: str
) -> None:
    with pytest.raises(UsageError, match=words_of_it) as caught:
        cls(**options)
    assert "\n" not in str(caught.value)


def test_every_job_is_registered_with_a_summary() -> None:
    assert BUILT_IN.keys() == SUMMARIES.keys()
    for where in BUILT_IN.values():
        module, _, attribute = where.partition(":")
        cls = getattr(importlib.import_module(module), attribute)
        assert issubclass(cls, Job)


def test_a_native_job_loads_without_regular_expressions() -> None:
    """Neither the registry nor word count may import modules that only Python jobs need."""
    code = (
        "import sys; before = set(sys.modules); import engine.mapreduce.apps.wordcount as w;"
        "w.WordCount(); new = set(sys.modules) - before;"
        "assert not {'re', 'engine.mapreduce.apps.unicode_letters', 'msgpack'} & new, new"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_documents_with_equal_base_names_are_distinguished(tmp_path):
    """They are named by their paths as given, as in the output of `grep -r`."""
    for name in ("site/a/index.html", "site/b/index.html", "site/only.html"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("whale\n")
    client.run(client.Request("index", ("site/",), "out", on="inline", reducers=1))
    names = "only.html,site/a/index.html,site/b/index.html"
    assert (tmp_path / "out" / "mr-out-0").read_text() == f"whale 3 {names}\n"
    grep = client.Request("grep", ("site/b/index.html", "site/a"), "found", on="inline", reducers=1)
    client.run(grep._replace(options=(("pattern", "wh"),)))
    lines = (tmp_path / "found" / "mr-out-0").read_text()
    assert lines == "site/a/index.html:whale\nsite/b/index.html:whale\n"


def test_job_output_as_input_is_read_without_its_manifest(tmp_path):
    (tmp_path / "in.txt").write_text("a b b\n")
    client.run(client.Request("wordcount", ("in.txt",), "first", on="inline"))
    client.run(client.Request("wordcount", ("first",), "second", on="inline", reducers=1))
    assert (tmp_path / "second" / "mr-out-0").read_text() == "a 1\nb 1\n"
    (tmp_path / "first" / "manifest.json").write_text('{"mine": 1}\n')
    client.run(client.Request("wordcount", ("first",), "third", on="inline", reducers=1))
    assert "mine 1" in (tmp_path / "third" / "mr-out-0").read_text(), "not written by the engine"
