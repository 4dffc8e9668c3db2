"""The syntax of JSON and CSV and the colour codes of logs are no words; source code is."""

import csv
import gzip
import io
import json
import random
import re
import subprocess
from collections import Counter
from itertools import pairwise

import pytest
from mapreduce.corpora import write
from support import engine_command

from engine.errors import UsageError
from engine.mapreduce import Job, count, run
from engine.mapreduce.inputs.records import data_records

WORDS = ["one", "two", "café", "слово", "1,000", "x"]


def words(text):
    return Counter(text.split())


def texts(number):
    rng = random.Random(number)
    marks = [" ", " ", " ", "\n", ' "', '" ', ", ", "; ", "\t"]
    return [
        "x" + "".join(rng.choice(marks) + rng.choice(WORDS) for _ in range(rng.randrange(9)))
        for _ in range(number)
    ]


def grams(strings):
    split = [re.findall(r"1,000|\w+", text) for text in strings]
    pairs = (" ".join(pair) for one in split for pair in pairwise(one))
    return Counter(word for one in split for word in one) + Counter(pairs)


def as_csv(cells, **dialect):
    csv.writer(text := io.StringIO(), **dialect).writerows(zip(*[iter(cells)] * 3, strict=True))
    return text.getvalue()


FORMS = {
    "a.jsonl": lambda some: "".join(json.dumps({"key": one, "n": 7}) + "\n" for one in some),
    "a.txt": lambda some: "".join(json.dumps({"key": [one, None]}) + "\r\n" for one in some),
    "one line.json": lambda some: json.dumps({"key": [{"k": one} for one in some]}),
    "indented": lambda some: json.dumps(
        [{"key": one} for one in some], indent=1, ensure_ascii=False
    ),
    "colons.json": lambda some: json.dumps(
        [{"key": one} for one in some], indent=0, separators=(",", "\n\n: ")
    ),
    "a.csv": as_csv,
    "semicolons.CSV": lambda some: as_csv(some, delimiter=";"),
    "declared.csv": lambda some: "\ufeffsep=|\r\n" + as_csv(some, delimiter="|"),
    "a.tsv": lambda some: as_csv(some, delimiter="\t"),
}


@pytest.mark.parametrize("name", FORMS)
def test_counts_are_those_of_the_strings_wherever_the_file_is_cut(name, monkeypatch):
    monkeypatch.setattr(data_records, "_LONG_LINE_BYTES", 100)
    for some in (texts(30), texts(9000)):
        text, expected = FORMS[name](some), grams(some)
        for path, data in ((name, text), (f"{name}.gz", gzip.compress(text.encode("utf-16"), 1))):
            assert count(write(path, data), ngram="1-2", on="inline") == expected


def test_file_is_one_document_in_ranges_on_several_workers():
    some = texts(9000)
    write("in/a.csv", as_csv(some))
    write("in/b.jsonl", FORMS["a.jsonl"](some))
    expected = Counter({word: n for word, n in grams(some).items() if " " not in word})
    assert count("in", workers=2, min_documents=2) == expected + expected
    assert not count("in", workers=2, min_documents=3)


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("a.csv", "id,day,text\n1,2024,good\n", "id day text 1 2024 good"),
        (
            "a.csv",
            "Sales 2024\n\nitem;price\npen;1,5\nink;2,5\n",
            "Sales 2024 item price pen 1,5 ink 2,5",
        ),
        ("a.csv", 'a,b\n"5 inch,2\n3,4\n', "a b 5 inch 2 3 4"),
        ("a.csv", 'a, b\n1, "2,5"\r3,4', "a b 1 2,5 3 4"),
        ("a.csv", 'a,b\n"say \\"x\\" 1,5",2\n', "a b say x 1,5 2"),
        ("a.json", '{\n// a comment\n"key": "one", /* two */\n}', "a comment one two"),
        ("a.log", '{"key": "one\\ntwo"}\n2024 started "job"\n', "one two 2024 started job"),
        (
            "a.log",
            "\x1b[1;31mERROR\x1b(B\x1b[m \x1b]8;;file:///a\x1b\\b\x1b]8;;\x07\x1b[K\x1b7",
            "ERROR b",
        ),
        ("a.json", '{"key": "\\u001b[31mred\\u001b[0m"}', "red"),
        ("a.log", 'Started\n{"key": "one\\ntwo"}\n{"key": "x"}\n', "Started one two x"),
        ("a.py", 'ROW = (\n{"key": value}\n)\n\n', "ROW key value"),
        ("a.log", 'Started\n\n\n{"key": "one\\ntwo"}\nEnded\n', "Started one two Ended"),
        ("a.gyp", '{"key": [  # note\n]}\n', "key note"),
        ("a.geojson", '{"key": "one\\ntwo"}\n', "one two"),
        ("a.php", "<html><?php echo $sum ?>", "html php echo sum"),
        ("a.txt", "<html> is a tag, <title> another", "html is a tag title another"),
        ("a.js", "var key = 1", "var key 1"),
        ("a.css", "p { color: red }", "p color red"),
        ("a.txt", '["Well," he said.]\n{a poem}\n', "Well he said a poem"),
    ],
)
def test_words_of_a_file(name, text, expected):
    write(f"in/{name}", text)
    assert count("in") == words(expected)


@pytest.mark.parametrize(
    ("text", "delimiter", "expected"),
    [
        ("1,5;2,5\n3,5;4,5\n", ";", "1,5 2,5 3,5 4,5"),
        ("text\nfor 1,000\n", "tab", "text for 1,000"),
    ],
)
def test_comma_that_may_belong_to_a_number_needs_the_delimiter(text, delimiter, expected):
    with pytest.raises(UsageError, match=r"a\.csv has commas between digits.*--csv-delimiter"):
        count(write("a.csv", text))
    assert count("a.csv", csv_delimiter=delimiter) == words(expected)
    write("b.txt", "word")
    assert count("a.csv", "b.txt", skip_unreadable=True) == {"word": 1}


@pytest.mark.parametrize("rule", ["prose", "marks"])
def test_colour_codes_go_wherever_the_log_is_cut(rule):
    write("a.log", ("\x1b[1;31mred" + "\x1b[38;5;200m" * 9 + "der\x1b[m ") * 30_000)
    found = count("a.log", ngram="2", words=rule, workers=2)
    assert found == {"redder redder": 29_999}
    options = {"extract": True, "ngram": 2, "words": rule}
    assert dict(run("wordcount", "a.log", options=options, on="inline")) == found


def test_colour_codes_go_for_a_pattern_and_in_a_field():
    assert count(write("a.log", "\x1b[31mERROR\x1b[0m\n"), word_pattern=r"\w+") == {"ERROR": 1}
    write("a.jsonl", '{"t": "\\u001b[31mred"}\n{"t": "red"}\n')
    assert count("a.jsonl", field="t", min_documents=2) == {"red": 2}


class Whole(Job):
    records = "documents"

    def map(self, document, text):
        yield document, text


def test_pattern_and_other_jobs_see_the_file_as_it_stands():
    text = '{"key": "a\\nb"}\n'
    write("a.json", text)
    assert count("a.json", word_pattern=r'"\w+":') == {'"key":': 1}
    assert count("a.json", extract=False) == words("key a nb")
    assert dict(run(Whole, "a.json", on="inline")) == {"a.json": text}
    assert dict(run("wordcount", "a.json", on="inline")) == words("key a nb")
    found = run("index", "a.json", options={"extract": True}, on="inline")
    assert dict(found) == dict.fromkeys("ab", "1 a.json")


def test_damaged_json_is_refused_or_named_as_partly_read(capsys):
    write("a.jsonl", '{"key": "one"}\n{"key": "two", "rest": "cut o\n{"key": "three"}\n')
    with pytest.raises(
        UsageError, match=r"a\.jsonl: line 2 is not valid JSON; .*--skip-unreadable"
    ):
        count("a.jsonl")
    assert count("a.jsonl", skip_unreadable=True) == words("one two three")
    assert "read only a part of 1 document" in capsys.readouterr().err


@pytest.mark.parametrize(
    "text", [r'["one\ntwo", "cut o', '[\n"a\\nb",\n"cut o', r"{'a': 'b\nc'}", '{\n  a: "b\\nc"\n}']
)
def test_json_that_is_damaged_before_any_key_is_refused(text):
    with pytest.raises(UsageError, match="is not valid JSON"):
        count(write("a.json", text))


@pytest.mark.processes
@pytest.mark.parametrize(
    ("text", "word"),
    [
        ("id,year\n1,1914\n2,1918\n", "1914"),
        ("Well, then\nof 1,914\n", "1,914"),
        ("1,914\n1,918\n", "1,914"),
        ("id,year,\n1,1914,\n", "1914"),
        ("Roses are red,\nin 1,914\n", "1,914"),
    ],
)
def test_standard_input_is_csv_if_it_has_a_header_and_regular_rows(text, word):
    command = engine_command("count", "-", "--json")
    printed = subprocess.run(command, input=text.encode(), capture_output=True, check=True).stdout
    assert word in {row["word"] for row in json.loads(printed)["top"]}
