"""Tests of the rule "prose" in `engine count`."""

import re
from pydoc_data.topics import topics

import pytest
from mapreduce.corpora import PythonCount, counts, write
from support import import_or_skip

from engine.errors import UsageError
from engine.mapreduce import count

MIXED = "don't don’t you _you_"
APART = {"don't": 1, "don’t": 1, "you": 1, "_you_": 1}
BOOK = "*** START OF THE PROJECT GUTENBERG EBOOK A ***\n{}\n*** END OF THE PROJECT GUTENBERG EBOOK A ***\n"  # noqa: E501


@pytest.mark.parametrize("job", ["wordcount", PythonCount])
def test_job_takes_the_rule(job):
    found = counts(write("a.txt", f"{MIXED} l’eau"), job=job, words="prose", language="fr")
    assert found == {"don't": 2, "you": 2, "l": 1, "eau": 1}


def test_editions_that_differ_in_typography_have_no_keywords():
    """Python's manual has curly apostrophes, and marks italics with asterisks."""
    import_or_skip("pyarrow", "parquet")
    typeset = "\n".join(topics.values()).replace("_", " ")
    write("typeset.txt", typeset)
    write(
        "typed.txt",
        re.sub(r"(?<= )\*(\w+)\*(?= )", r"_\1_", typeset.replace("’", "'").replace("‘", "'")),
    )

    def keywords(**options):
        table = count("typeset.txt", against="typed.txt", arrow=True, **options).to_pydict()
        return [
            word
            for word, score in zip(table["word"], table["log_likelihood"], strict=True)
            if score
        ]

    assert keywords() == []
    assert {"doesn’t", "doesn't", "_self_"} <= set(keywords(words="unicode"))


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, {"don't": 2, "you": 2}),
        ({"words": "unicode"}, APART),
        ({"strip_gutenberg": True, "word_pattern": r"\S+t\b"}, {"don't": 1, "don’t": 1}),
    ],
)
def test_default_rule_is_prose(options, expected):
    text = BOOK.format(MIXED) if options.get("strip_gutenberg") else MIXED
    assert count(write("a.txt", text), **options) == expected


def test_stop_words_of_a_language_include_its_elisions():
    import_or_skip("bm25s", "text")
    text = write("a.txt", "L'eau, d’eau qu'il boit aujourd'hui")
    found = count(text, lower=True, language="fr", stop_words="french")
    assert found == {"eau": 2, "boit": 1, "aujourd'hui": 1}
    assert count(text, lower=True, language="fr", words="unicode")["l'eau"] == 1
    assert count(text, language="en", words="prose")["L'eau"] == 1
    italian = write("it.txt", "Quest'anno d’oro")
    assert count(italian, language="it", stop_words="italian") == {"anno": 1, "oro": 1}
    with pytest.raises(UsageError, match="add --words prose"):
        count(text, language="fr", words="unicode")
