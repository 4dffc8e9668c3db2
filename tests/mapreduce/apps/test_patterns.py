"""The patterns of `--word-pattern` and of the job grep: groups, case, and foreign syntax."""

from collections import Counter

import pytest
from mapreduce.corpora import PythonCount, counts, write

from engine.errors import UsageError
from engine.mapreduce import count
from engine.mapreduce.apps.grep import Grep

pytestmark = pytest.mark.filterwarnings("error::FutureWarning")


def check(text, pattern, expected, **options):
    """Check the words, also as the n-grams and a `map` in Python find them."""
    expected, name = Counter(expected.split()), write("a.txt", text)
    options["word_pattern"] = pattern
    assert count(name, **options) == expected
    ngrams = count(name, ngram="1-2", **options)
    assert {word: number for word, number in ngrams.items() if " " not in word} == expected
    assert counts(name, job=PythonCount, **options) == expected


@pytest.mark.parametrize(
    ("pattern", "text", "expected"),
    [
        (r"([0-9]{1,3}\.){3}[0-9]{1,3}", "from 10.0.140.7", "10.0.140.7"),
        (r"((1\d|\d)\.){2}\d", "1.12.3", "1.12.3"),
        (r"from ((\d+\.){3}\d+)", "from 1.2.3.4 to 5.6.7.8", "1.2.3.4"),
        (r"(?:(\w+)-)+\w+", "a-b-c", "a-b-c"),
        (r"(www\.)?a\.(org|com)+?", "www.a.org a.com", "www.a.org a.com"),
        (r"ERROR|WARN(ING)?", "ERROR WARN WARNING", "ERROR WARN WARNING"),
        ("(?x) (ab) # a (comment\n +", "abab", "abab"),
        (r"#(\w+)", "#a b", "a"),
        (r"\((\w+)\)+[(]*", "(a))(", "a"),
        (r"(a|b)(?:c)+(?#x)", "acc", "a"),
        (r"<.*?>|(?P<word>\w+)", "<b>a</b>", "a"),
    ],
)
def test_word_is_the_plain_group_or_else_the_match(pattern, text, expected):
    check(text, pattern, expected)


@pytest.mark.parametrize("flag", ["lower", "fold_case"])
@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("ERROR|WARN", "error error warn"),
        ("[EW](?:RROR|ARN)", "error"),
        ("(?-i:ERROR)", "error"),
        ("ÜBER|\\x57arn", "über warn"),
        ("[a-z]+", "error error warn ber"),
        ("[a-zÜ]+", "error error warn über"),
        ("[A-Za-z]{5}", "error error"),
        ("[Ee]rror", "error error"),
        ("[A-Z]{2,}", "error"),
        ("[A-Z][a-z]+", "error"),
        ("[^A-Z ]+", "rror warn: Über".lower()),
        ("[^a-z ]", ": ü"),
        (r"\S+", "error error warn: über"),
        (r"\w+\W\B", "warn:"),
    ],
)
def test_pattern_sees_the_case_that_it_asks_for(pattern, expected, flag):
    check("ERROR Error warn: Über", pattern, expected, **{flag: "yes"})


def test_letters_that_change_their_shape_with_the_case_are_found():
    check("οδός ΟΔΌΣ", "οδός", "οδόσ οδόσ", fold_case="yes")
    check("ISI İl", "ISI|İL", "ısı il", lower=True, language="tr")


@pytest.mark.parametrize(
    ("pattern", "advice"),
    [
        ("[[:alpha:]]+|[0-9]+", "POSIX class"),
        ("[^a[:space:]]", "POSIX class"),
        ("[:digit:]+", "POSIX class"),
        (r"\<the\>", r"write \\b"),
        ("[[a-z][0-9]]", "set within a set"),
        ("[a-z-[aeiou]]", "set within a set"),
        ("[a-z&&[^b]]", "operation on sets"),
        (r"[\w--\d]", "operation on sets"),
        (r"[0-9]\{1,3\}", "for a count"),
        (r"\d{1, 3}", "space in a count"),
    ],
)
def test_syntax_that_python_would_misread_is_refused(pattern, advice):
    with pytest.raises(UsageError, match=advice):
        count(write("a.txt", "a"), word_pattern=pattern)
    with pytest.raises(UsageError, match=advice):
        Grep(pattern=pattern)


@pytest.mark.parametrize(
    "pattern",
    [r"\\<", r"[\<>]", r"[\[\]]+", "[][]", "[^[]+]x", r"\[[a-z:]+\]", r"[+\--/]", r"\{0\}"],
)
def test_similar_syntax_of_python_is_accepted(pattern):
    Grep(pattern=pattern)


@pytest.mark.parametrize(
    ("pattern", "advice"),
    [
        ("cat|dog(s|gy)", "only one alternative"),
        ("(a)+(b)", "2 groups"),
        (r"\w+\.(com|org)", "only enclose alternatives"),
    ],
)
def test_pattern_whose_word_is_unclear_is_refused(pattern, advice):
    with pytest.raises(UsageError, match=advice):
        count(write("a.txt", "a"), word_pattern=pattern)


def test_pattern_ignores_case_for_lemmas_unless_it_asks_for_capitals():
    name, lemmas = write("a.txt", "Went home"), {"went": "go"}
    assert count(name, word_pattern="[a-z]+", lemmas=lemmas) == {"go": 1, "home": 1}
    assert count(name, word_pattern="[A-Z][a-z]+", lemmas=lemmas) == {"go": 1}


def test_pattern_is_normalized_like_the_text():
    check("cafe\u0301 caf\xe9", "cafe\u0301", "caf\xe9 caf\xe9")
