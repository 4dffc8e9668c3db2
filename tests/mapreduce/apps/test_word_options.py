"""The options of `wordcount` and `index` that need a tokenizer; groups and document frequencies."""

import re
import sys
from collections import Counter, defaultdict
from itertools import product
from pathlib import Path
from random import Random

import pytest
from mapreduce.corpora import (
    PythonCount,
    command,
    compress,
    counts,
    cut_small,
    json_lines,
    tar_of,
    write,
)
from support import ci_or_full, needs_linux

from engine.errors import UsageError
from engine.mapreduce import count, run
from engine.mapreduce.apps.index import Index
from engine.mapreduce.execution import executor, token_executor

both_executors = pytest.mark.parametrize("job", ["wordcount", PythonCount])


class PythonIndex(Index):
    def map(self, document, record):
        yield from super().map(document, record)


@both_executors
@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("don't reser\xadvation caf\xe9 cafe\u0301 H2O", {}, "don't|reservation|café|café|H2O"),
        ("της ΤΗΣ İçin için", {"lower": True}, "της|της|için|için"),
        ("Işık ışık", {"lower": True, "language": "tr_TR"}, "ışık|ışık"),
        ("ΤΗΣ don't", {"lower": True, "words": "marks"}, "της|don|t"),
        ("In 1914 the war", {"ngram": 2}, "In 1914|1914 the|the war"),
        ("In 1914 the war", {"ngram": "1-2", "no_numbers": True}, "In|the|war|the war"),
        ("I eat. I\nnap", {"ngram": 2, "ngram_per_sentence": True}, "I eat|I nap"),
        ("我们 ไท", {"no_dictionary": True}, "我|们|ไ|ท"),
        ("#A b #c\t#1", {"word_pattern": r"#(\w+)", "lower": True, "no_numbers": True}, "a|c"),
        ("a\tb c\nd", {"word_pattern": r"\w\s\w"}, "a b"),
        ("a b c", {"word_pattern": "a b|c", "ngram": "1-2"}, "a\xa0b|c|a\xa0b c"),
        ("a-b c. d\ne\n\nf", {"word_pattern": r"[\w-]+", "ngram": 2}, "a-b c|c d|d e"),
        ("a b! c d", {"word_pattern": r"\w", "ngram": 2, "ngram_per_sentence": True}, "a b|c d"),
    ],
)
def test_option_gives_the_expected_words(job, text, options, expected):
    found = counts(write("a.txt", text), job=job, **{"words": "unicode"} | options)
    assert found == Counter(expected.split("|"))


@both_executors
def test_stop_word_with_an_apostrophe_leaves_its_parts(job):
    write("stop", "Don't\n")
    text = write("a.txt", "Don Quixote: don't, DON’T")
    found = counts(text, job=job, words="unicode", lower=True, stop_words="stop")
    assert found == {"don": 1, "quixote": 1}


@pytest.mark.parametrize(("listed", "expected"), [([], {"#a": 1, "b": 1}), (["#a"], {"b": 1})])
def test_stop_words_of_a_program_are_no_comments(listed, expected):
    assert (
        count(write("t", "#a b"), word_pattern=r"\S+", stop_words=listed, on="inline") == expected
    )


def test_lists_of_stop_words_are_combined(capsys):
    flags = f"--stop-words {write('1', 'a')} --stop-words {write('2', 'b')} --top 5"
    assert command(capsys, f"wordcount {write('t', 'a b c')} {flags}").out.endswith(")\n1  c\n")


@pytest.mark.parametrize("job", ["index", PythonIndex])
def test_index_takes_the_same_options(job, monkeypatch):
    cut_small(monkeypatch, Random(1))
    write("in/a", "The cat's\nmat. A cat's\n" * 500)
    write("in/b", "CAT'S mat")
    options = {"words": "unicode", "lower": True, "ngram": "1-2", "stop_words": write("s", "a the")}
    found = counts("in", job=job, **options, ngram_per_sentence=True)
    assert found == dict.fromkeys(["cat's", "mat", "cat's mat"], "2 a,b")
    assert counts("in/b", job=job, fold_case=True, stop_words=write("s", "S")) == {
        "cat": "1 b",
        "mat": "1 b",
    }


def test_grep_can_ignore_case():
    assert counts(write("a", "One\ntwo\n"), job="grep", pattern="one", fold_case=True) == {
        "a": "One"
    }


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ("--ngram 3-1", "a range such as 1-3"),
        ("--lower --fold-case", "exclude each other"),
        ("--language tr", "only changes --lower"),
        ("--lower --language klingon", "ISO 639"),
        ("--word-pattern (a", "is not a regular expression"),
        ("--word-pattern (a)(b)", "has 2 groups"),
        ("--by year", "with --field"),
        ("--set lower=perhaps", "yes or no"),
    ],
)
def test_invalid_option_is_refused(flags, words, capsys):
    done = command(capsys, f"wordcount {write('a.txt', 'one')} {flags} --out out")
    assert (done.code, words in done.err) == (2, True), done.err


def test_missing_package_is_one_sentence_and_no_count(capsys, monkeypatch):
    for name in ("icu4py.breakers", "stopwords"):
        monkeypatch.setitem(sys.modules, name, None)
    write("zh.txt", "one 我们的朋友")
    for flags, words in (
        ("--words unicode", "--no-dictionary"),
        ("--stop-words english", "stopwords"),
    ):
        done = command(capsys, f"wordcount zh.txt {flags} --top 5")
        assert (done.code != 0, done.out, done.err.count("\n")) == (True, "", 1)
        assert words in done.err
        assert "install it with" in done.err
    assert counts(write("en.txt", "it's “café”"), words="unicode") == {"it's": 1, "café": 1}


def test_subclass_in_python_refuses_groups():
    write("a.txt", "One")
    with pytest.raises(UsageError, match="neither groups nor tables"):
        counts("a.txt", job=PythonCount, by="document")


# --- groups and documents ------------------------------------------------------------------------


def table_of(*inputs, options, **arguments):
    """Return (count, documents) by (group, word), from the parts of a table."""
    options = {"words": "unicode", "table": True} | options
    run(
        "wordcount", *inputs, options=options, out="out", force=True, **{"on": "inline"} | arguments
    )
    rows = {}
    for path in Path("out").glob("mr-out-*"):
        group, keys = "", []
        for line in path.read_text().splitlines():
            if line.startswith("\t"):
                group = line[1:]
                continue
            word, total, documents = line.rsplit(" ", 2)
            assert (group, word) not in rows
            rows[group, word] = (int(total), int(documents))
            keys.append((group.encode(), word.encode()))
        assert keys == sorted(set(keys))
    return rows


def expected_table(documents, shortest=1, longest=1, stop=()):
    rows = defaultdict(lambda: (0, 0))
    for group, text in documents:
        found = Counter()
        for paragraph in re.split(r"\n[ ]*\n", text):
            words = paragraph.split()
            for size, start in product(range(shortest, longest + 1), range(len(words))):
                if len(ngram := words[start : start + size]) == size and not {*ngram} & {*stop}:
                    found[" ".join(ngram)] += 1
        for word, total in found.items():
            rows[group, word] = (rows[group, word][0] + total, rows[group, word][1] + 1)
    return rows


def random_documents(rng, number, words_max, letters="abé", size=4):
    vocabulary = ["".join(rng.choices(letters, k=rng.randint(1, size))) for _ in range(words_max)]
    vocabulary += ["x" * 12, "y" * 30, "\n", "\n", "\n"]
    lengths = (round(words_max ** rng.random()) - 1 for _ in range(number))
    return [" ".join(rng.choices(vocabulary, k=length)) for length in lengths]


def write_corpus(rng, texts, by):
    """Write documents in a random form; return the input, its options and the group of each."""
    folders = [rng.choice(["a", "b", "b/c"]) for _ in texts]
    names = [f"{folder}/{number}.txt" for number, folder in enumerate(folders)]
    form = "records" if by == "kind" else rng.choice(["files", "gzip", "tar"])
    if form == "records":
        rows = [{"text": text, "kind": folder} for text, folder in zip(texts, folders, strict=True)]
        return write("in.jsonl", json_lines(rows)), {"field": "text"}, folders
    if form == "tar":
        members = [(name, text.encode()) for name, text in zip(names, texts, strict=True)]
        write("in", compress(tar_of(members), "gz"))
    for name, text in zip(names, texts, strict=True) if form != "tar" else ():
        write(f"in/{name}", compress(text.encode(), "gz") if form == "gzip" else text)
    groups = {
        "document": names if form == "tar" else [Path(name).name for name in names],
        "folder": [f"in/{folder}" for folder in folders],
    }
    return "in", {}, groups.get(by, [""] * len(texts))


@pytest.mark.parametrize("by", [None, "document", "folder", "kind"])
@pytest.mark.parametrize("seed", range(ci_or_full(6, 150)))
def test_each_document_counts_once_wherever_splits_and_runs_end(seed, by, monkeypatch):
    rng = Random(f"{seed} {by}")
    texts = random_documents(rng, 20, 3000)
    name, options, groups = write_corpus(rng, texts, by)
    cut_small(monkeypatch, rng)
    monkeypatch.setattr(token_executor, "HELD_BYTES_MAX", rng.choice([0, 2000, 1 << 20]))
    monkeypatch.setattr(token_executor, "GROUPED_BYTES_MAX", rng.choice([0, 5000, 1 << 20]))
    monkeypatch.setattr(token_executor.TokenExecutor, "should_commit", lambda _: rng.random() < 0.1)
    read_split = executor.Executor.scan

    def scan_with_gaps(self, task):
        self._last_task -= rng.random() < 0.2
        return read_split(self, task)

    monkeypatch.setattr(executor.Executor, "scan", scan_with_gaps)
    sizes, stop = rng.choice([(1, 1), (1, 1), (1, 3), (2, 2)]), rng.choice([["a"], ["ab", "é"]])
    options |= {
        "by": by,
        "ngram": "{}-{}".format(*sizes),
        "stop_words": write("stop", " ".join(stop)),
    }
    expected = expected_table(zip(groups, texts, strict=True), *sizes, stop)
    assert table_of(name, options=options, reducers=3) == expected


@pytest.mark.parametrize(
    ("by", "workers"), [(None, None), (None, 2), ("folder", 2), ("kind", None)]
)
def test_documents_are_exact_when_the_tables_spill(by, workers):
    rng = Random(f"{by} {workers}")
    texts = [*random_documents(rng, 12, 30_000, "abcdefgh", 12)]
    texts += [" ".join(texts)] * 2
    name, options, groups = write_corpus(rng, texts, by)
    place = {"on": "local", "workers": workers} if workers else {}
    found = table_of(name, options=options | {"by": by}, memory=1 << 20, **place)
    assert found == expected_table(zip(groups, texts, strict=True))


@pytest.mark.parametrize("by", [None, "document", "kind"])
def test_ngrams_and_their_documents_are_exact_when_the_tables_spill(by):
    rng = Random(f"{by} n-grams")
    texts = [*random_documents(rng, 6, 10_000, "abc", 6)]
    texts += [" ".join(rng.choices("abcdefghijklmnopqrst", k=30_000))] * 2
    name, options, groups = write_corpus(rng, texts, by)
    found = table_of(name, options=options | {"by": by, "ngram": "2-3"}, memory=1 << 20)
    assert found == expected_table(zip(groups, texts, strict=True), 2, 3)


@pytest.mark.parametrize("size", [1, 2])
def test_large_document_that_fills_the_table_counts_once(size, monkeypatch):
    monkeypatch.setattr(token_executor, "HELD_BYTES_MAX", 0)
    text = " ".join([f"w{number}" for number in range(30_000)] * 2)
    found = table_of(write("a", text), write("b", text), options={"ngram": size}, memory=1 << 20)
    assert found == expected_table([("", text)] * 2, size, size)


def test_more_documents_than_a_table_can_stamp_or_count():
    size = (1 << 19) + 70_000
    write(
        "in.jsonl",
        '{"t":"rare"}\n' + '{"t":"a a"}\n' * 65_534 + '{"t":"a a rare"}\n' * (size - 65_534),
    )
    expected = {("", "a"): (2 * size, size), ("", "rare"): (size - 65_533, size - 65_533)}
    assert table_of("in.jsonl", options={"field": "t"}) == expected


def test_lines_of_a_group_begin_with_its_name(capsys):
    write("in/a\tb.txt", "one one two")
    write("in/c.txt", "one")
    assert (
        command(capsys, "wordcount in --by document --min-count 2 --out out --reducers 1").code == 0
    )
    assert Path("out/mr-out-0").read_text() == "a\\tb.txt\tone 2\n"


def test_documents_with_the_same_base_name_are_two_groups():
    write("in/a/1", "one")
    write("in/b/1", "one")
    assert counts("in", by="document") == {"in/a/1\tone": 1, "in/b/1\tone": 1}


@needs_linux
def test_names_that_are_not_utf8_stay_apart():
    write("in/caf\udce8", "one")
    write("in/caf\udce9", "one")
    assert counts("in", by="document") == {"caf\\xe8\tone": 1, "caf\\xe9\tone": 1}


@pytest.mark.parametrize(("role", "by"), [(["a", "b"], "role[]"), ("a, b", "role")])
def test_whole_list_names_a_group_on_request(role, by):
    write("in.jsonl", json_lines([{"text": "one", "role": role}]))
    assert counts("in.jsonl", field="text", by=by) == {"a, b\tone": 1}


def test_long_value_cannot_name_a_group():
    write("in.jsonl", json_lines([{"text": "word " * 1000}]))
    with pytest.raises(UsageError, match="longer than 4096 bytes"):
        counts("in.jsonl", field="text", by="text")


@pytest.mark.parametrize("seed", range(5))
def test_documents_with_one_name_are_one_group(seed, monkeypatch):
    """Pages of a dump may share a name. Their words are packed, or not if they are many."""
    rng = Random(seed)
    texts = random_documents(rng, 30, 300, "abcdé", 6)
    texts += [*texts[:9], " ".join([*texts, *(f"a{number}" for number in range(20_000))])]
    groups = rng.choices("xyz", k=30)
    groups += [*groups[:9], "x"]
    for number, text in enumerate(texts):
        write(f"in/{number}", text)
    monkeypatch.setattr(token_executor, "GROUPED_BYTES_MAX", 0)
    monkeypatch.setattr(
        token_executor, "_group_key", lambda name: f"{groups[int(name)]}\t".encode()
    )
    found = table_of("in", options={"by": "document", "stop_words": write("stop", "a b")})
    assert found == expected_table(zip(groups, texts, strict=True), stop=["a", "b"])
