"""`--ngram`, `--min-count`, `--stop-words`, `--strip-gutenberg`, and the fast index and grep."""

from __future__ import annotations

import json
import os
from collections import Counter
from itertools import product
from pathlib import Path
from random import Random

import pytest
from mapreduce import corpora
from mapreduce.corpora import (
    PythonCount,
    command,
    compress,
    count_ngrams,
    counts,
    run_inline,
    write,
)
from mapreduce.input_jobs import Killed, leave_killed_job, run_until_killed
from mapreduce.orders import files_of
from support import ci_or_full

from engine.errors import EngineError, RefusedError, UsageError
from engine.mapreduce import client, run
from engine.mapreduce.execution import executor, python_executor, text_executors
from engine.mapreduce.inputs import gutenberg
from engine.mapreduce.outputs.output_committer import read_manifest

both_executors = pytest.mark.parametrize("job", ["wordcount", PythonCount])


# --- n-grams and --min-count ---------------------------------------------------------------------


@both_executors
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_ngram_crosses_a_line_end_but_no_blank_line_or_document(job, end):
    write("in/1", "a, b\nc\n \t\nd\n1.\ne".replace("\n", end))
    write("in/2", "f g")
    assert counts("in", job=job, ngram=2) == {"a b": 1, "b c": 1, "d e": 1, "f g": 1}
    assert counts("in", job=job, ngram=2, ngram_per_line=True) == {"a b": 1, "f g": 1}


def test_flags_of_the_command(capsys):
    write("a.txt", "The cat sat\nthe Cat sat on\nthe mat. A cat sat, a cat\n")
    write("stop", "A\n")
    flags = "--ngram 2 --ngram-per-line --fold-case --min-count 2 --stop-words stop --top 5"
    summary, *top = command(capsys, f"wordcount a.txt {flags}").out.splitlines()
    assert top == ["3  cat sat", "2  the cat"]
    assert "n-grams, 2 distinct" in summary


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("wordcount a.txt --ngram 9", "from 1 to 8"),
        ("wordcount a.txt --set ngram=0", "from 1 to 8"),
        ("wordcount a.txt --set min_count=0", "--min-count 0"),
        (f"wordcount a.txt --min-count {1 << 63}", "--min-count"),
        ("index a.txt --min-count 2", "has no option 'min_count'"),
    ],
)
def test_invalid_option_is_refused(line, words, capsys):
    write("a.txt", "one\n")
    done = command(capsys, f"{line} --out out")
    assert (done.code, words in done.err) == (2, True), done.err
    assert not list(Path().glob("out/*"))


@pytest.mark.parametrize(("size", "workers"), [(1, None), (3, None), (2, 2), (8, 2)])
def test_counts_are_exact_when_the_table_spills(size, workers):
    rng = Random(size)
    vocabulary = ["".join(letters) for letters in product("abcdefghijklmnopqrstuvwxyzé", repeat=4)]
    found = rng.choices(vocabulary, k=ci_or_full(60_000, 600_000))
    found += found[::-1] + found[:9000]  # so that equal keys are in different spills
    write("a.gz", compress(" ".join(found).encode(), "gz"))
    exact = Counter(map(" ".join, zip(*(found[start:] for start in range(size)), strict=False)))
    count_min = 3 if size == 1 else 2
    options, place = {"ngram": size, "min_count": count_min}, "" if workers else "inline"
    result = run("wordcount", "a.gz", options=options, memory=1 << 20, workers=workers, on=place)
    assert dict(result) == {key: count for key, count in exact.items() if count >= count_min}
    assert result.summary.words == exact.total()


@pytest.mark.parametrize("seed", range(ci_or_full(6, 100)))
def test_kernel_and_python_write_the_same_files(seed):
    rng = Random(seed)
    write("a.txt", corpora.random_text(rng, 1000))
    options = {"ngram": 1 + seed % 4, "min_count": rng.randint(1, 2)}
    options |= {"fold_case": rng.choice(["yes", "no"]), "ngram_per_line": rng.random() < 0.3}
    options |= {"stop_words": write("stop", "The мир")} if seed % 3 else {}
    results = [
        run_inline(job, "a.txt", options=options, out=out, reducers=3)
        for job, out in (("wordcount", "kernel"), (PythonCount, "python"))
    ]
    assert [result.summary.notes["native"] for result in results] == [True, False]
    assert list(results[0]) == list(results[1])


# --- stop words ----------------------------------------------------------------------------------

STOP_FILES = {
    "lines": "the\nété\ndon't\n".encode(),
    "Notepad": "the\r\nété\r\ndon't".encode("utf-8-sig"),
    "PowerShell": "the\r\nété\r\ndon't\r\n".encode("utf-16"),
    "old Mac": "# no cat\rthe\rété\rdon't\r".encode(),
    "commas": "the, été,don\u2019t".encode(),
    "JSON": json.dumps(["#", "the", "été", "don't"]).encode(),
    "comments": "# no cat\n\n the  | nor a cat\nété # cat\ndon't\n".encode(),
    "gzip": compress("the\nété\ndon't\n".encode(), "gz"),
}


@pytest.mark.parametrize("kind", STOP_FILES)
def test_stop_words_as_people_save_them(kind):
    write("a.txt", "The cat, the été don't\n")
    assert counts("a.txt", stop_words=write("stop", STOP_FILES[kind])) == {"The": 1, "cat": 1}


@both_executors
def test_stop_words_are_folded_like_the_text_and_end_ngrams(job):
    write("a.txt", "big cat of THE small ÉTÉ old town\n")
    options = {"stop_words": write("stop", "The\nÉté\n"), "fold_case": "yes", "ngram": 2}
    assert counts("a.txt", job=job, **options) == {"big cat": 1, "cat of": 1, "old town": 1}


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (None, "no such file"),
        (b"# only a comment\n", "has no words"),
        ("été\n".encode("cp1252"), "is not UTF-8"),
        (b"%PDF-1.4", "is a PDF document"),
        (compress(b"word\n" * (1 << 20), "gz"), "more than 4,194,304 bytes"),
        (compress(b"word" * (1 << 18), "gz") * 70, "more than 4,194,304 bytes"),
    ],
    ids=["missing", "empty", "cp1252", "pdf", "large", "one-line"],
)
def test_unusable_stop_words_are_refused(content, words):
    if content is not None:
        write("stop", content)
    with pytest.raises(EngineError, match=f"stop.*{words}"):
        counts(write("a.txt", "one\n"), stop_words="stop")


def test_workers_get_the_stop_words_of_a_pipe(capsys):
    """The shell's `<(…)` can be read only once."""
    reader, writer = os.pipe()
    os.write(writer, b"one\n")
    os.close(writer)
    write("a.txt", "one two\n")
    try:
        done = command(capsys, f"wordcount a.txt --stop-words /dev/fd/{reader} --workers 2 --top 5")
    finally:
        os.close(reader)
    assert done.out.splitlines()[1:] == ["1  two"]


# --- --resume ------------------------------------------------------------------------------------


def request(app: str = "wordcount", out: str = "out", **options) -> client.Request:
    given = tuple((name, str(value)) for name, value in options.items())
    return client.Request(app, ("in",), out, on="inline", reducers=2, options=given)


@pytest.mark.parametrize(
    ("app", "options"),
    [
        ("wordcount", {"ngram": 3, "min_count": 2, "stop_words": "stop", "field": "text"}),
        ("wordcount", {"ngram": 2, "strip_gutenberg": True}),
        ("index", {"field": "text"}),
        ("grep", {"field": "text", "pattern": "cat"}),
    ],
)
def test_half_done_job_resumes_to_the_same_output(app, options, monkeypatch):
    rng = Random(3)
    corpora.cut_small(monkeypatch, rng)
    sizes = {"SPLIT_BYTES_MIN": 2000, "NATIVE_SPLIT_BYTES": 2000, "SPLITS_PER_WORKER": 100}
    corpora.set_sizes(monkeypatch, **sizes, EXPANSION_MIN=16, EXPANSION_MAX=16)
    rows = [{"text": corpora.random_text(rng, 30) if n % 9 else None} for n in range(70)]
    text = corpora.json_lines(rows) if "field" in options else book(corpora.random_text(rng, 2000))
    write("in/a", compress(text.encode(), "gz"))
    write("in/b", text)
    write("stop", "the\n")
    monkeypatch.setattr(executor.Executor, "should_commit", lambda self: True)
    scan, scanned, limit = executor.Executor.scan, [], None

    def scan_until_killed(self, task):
        if len(scanned) == limit:
            raise Killed
        scanned.append(task.task)
        return scan(self, task)

    monkeypatch.setattr(executor.Executor, "scan", scan_until_killed)
    whole = client.run(request(app, "whole", **options))
    total, limit, scanned = len(scanned), 4, []
    run_until_killed(request(app, **options))
    limit, scanned = None, []
    resumed = client.run(request(app, **options)._replace(resume=True))
    assert len(scanned) < total
    assert files_of("out") == files_of("whole")
    assert (resumed.counters, resumed.warnings) == (whole.counters, whole.warnings)


def test_resume_with_other_options_or_stop_words_is_refused():
    write("in/a.txt", "one two three\n")
    options = {"ngram": 2, "stop_words": write("stop", "one\nfour\n")}
    leave_killed_job(request(**options))
    for other in ({"ngram": 3}, {"min_count": 2}, {"strip_gutenberg": True}, {"field": "a"}):
        with pytest.raises(RefusedError, match="its options were"):
            client.run(request(**options | other)._replace(resume=True))
    write("stop", "two\nfour\n")
    with pytest.raises(RefusedError, match="its --stop-words were different"):
        client.run(request(**options)._replace(resume=True))
    write("stop", "")
    with pytest.raises(UsageError, match="has no words"):
        client.run(request(**options)._replace(resume=True))
    write("stop", "four one # the same words\n")
    client.run(request(**options)._replace(resume=True))
    assert b"".join(map(Path.read_bytes, Path("out").glob("mr-out-*"))) == b"two three 1\n"


# --- --strip-gutenberg ---------------------------------------------------------------------------

START = "*** START OF THE PROJECT GUTENBERG EBOOK CATS ***"
END = "*** END OF THE PROJECT GUTENBERG EBOOK CATS ***"
MARKERS = [
    (START, END),
    (START.replace("THE", "THIS"), f"End of Project Gutenberg's Cats, by Tom\n\n{END}"),
    (START, f"End of the Project Gutenberg EBook of Cats,\nby Tom\n\n{END}"),
    ("***START OF THE PROJECT GUTENBERG EBOOK CATS***", "***END OF THE PROJECT GUTENBERG EBOOK***"),
    ("*** START OF THE PROJECT GUTENBERG EBOOK CATS, AND\nHOW TO FEED THEM ***", f" {END}"),
    ("*** START OF THE PROJECT GUTENBERG EBOOK 11 ***", END.replace("CATS", "11")),
    (START.replace("THE", "THE COPYRIGHTED"), END.replace("THE", "THE COPYRIGHTED")),
    ("*END*THE SMALL PRINT! FOR PUBLIC DOMAIN ETEXTS*END*", "End of Project Gutenberg Etext"),
]
BODY = "\nOne cat\n\n*** * ***\nsat at the End of Project Gutenberg's road.\nEnd of the story\n"


def book(body: str, start: str = START, end: str = END) -> str:
    """Return a text between a header and a licence."""
    licence = "*** START: FULL LICENSE ***\nterms of use\n"
    return f"The Project Gutenberg eBook of Cats\n\nTitle: Cats\n{start}\n{body}\n{end}\n{licence}"


@pytest.mark.parametrize(("start", "end"), MARKERS)
def test_licence_is_left_out(start, end):
    text = book(BODY, start, end)
    write("in/unix", text)
    write("in/windows", text.replace("\n", "\r\n").encode("utf-8-sig"))
    write("in/wide.gz", compress(text.replace("\n", "\r").encode("utf-16"), "gz"))
    write("in/no header", "\ufeff" + text[text.index(start) :])
    assert counts("in", strip_gutenberg=True) == count_ngrams([BODY] * 4)


@pytest.mark.parametrize(
    ("text", "kept"),
    [
        (BODY, BODY),
        (f"header\n{START}\n{BODY}", BODY),
        (f"{BODY}{END}\nlicence", BODY),
        (f"header\n{START}\n{END}", ""),
        (f"header\n{START}", ""),
        (book(BODY) + book("second\n"), f"{BODY}\nsecond"),
    ],
    ids=["no marker", "no end", "no start", "no book", "only a header", "two books"],
)
def test_texts_with_other_numbers_of_markers(text, kept):
    assert counts(write("a.txt", text), strip_gutenberg=True) == count_ngrams([kept])


def test_markers_are_found_across_the_ends_of_pieces(monkeypatch):
    monkeypatch.setattr(gutenberg, "PIECE_BYTES", 100)
    monkeypatch.setattr(gutenberg, "HEADER_BYTES", 300)
    bodies = ["x" * size + f" {END}\ncat" for size in range(1400, 1620)]
    write("a.tar", corpora.tar_of([(f"{len(one)}", (book(one) * 2).encode()) for one in bodies]))
    assert counts("a.tar", strip_gutenberg=True) == count_ngrams(bodies * 2)


@pytest.mark.parametrize("flags", ["a.txt", "a.jsonl --field text"])
def test_all_jobs_strip_the_licence_of_files_and_fields(flags, capsys):
    write("a.txt", book("one Cats"))
    write("a.jsonl", corpora.json_lines([{"text": book("one Cats")}]))
    name = flags.split()[0]
    expected = {
        "wordcount": "Cats 1\none 1\n",
        "mapreduce.corpora:PythonCount --on inline": "Cats 1\none 1\n",
        "index --on inline": f"Cats 1 {name}\none 1 {name}\n",
        "grep --on inline --set pattern=Cats|terms": f"{name}:one Cats\n",
    }
    for job, text in expected.items():
        job = job.replace(" ", f" {flags} ", 1) if " " in job else f"{job} {flags}"
        done = command(capsys, f"{job} --strip-gutenberg --out out --force --reducers 1")
        assert Path("out/mr-out-0").read_text() == text
        assert done.err.endswith("(1 stripped)\n")
        assert done.err.count("\n") == 1


# --- fast paths of index and grep ----------------------------------------------------------------

ODD_TEXTS = (
    b"",
    b"\n\n",
    b"\xef\xbb\xbf",
    b"\xef\xbb\xbfcat\r\n\xef\xbb\xbf\xef\xbb\xbfcat sat\r\r\ncat\r",
    b"the c\xffat\xe2\x82\ncat\xff\n",
    "cat\x0bsat\x85cat\u2028mat\x1cthe \u212aat \u017fat".encode(),
)
PATTERNS = (
    "cat",
    "^cat",
    "sat$|мир",
    r"cat\r",
    "(?i)kat|SAT",
    "c\ufffd",
    r"\w+ \d",
    "\ufeffcat|mat",
)


@pytest.mark.parametrize("field", [False, True])
@pytest.mark.parametrize("pattern", [None, *PATTERNS])
def test_fast_path_equals_the_python_executor(pattern, field, monkeypatch):
    rng = Random(f"{pattern}{field}")
    corpora.cut_small(monkeypatch, rng)
    texts = [*ODD_TEXTS, *(corpora.random_text(rng, size).encode() for size in (20, 600, 600))]
    if field:
        rows = [{"text": text.decode("utf-8", "replace")} for text in texts] + [{}]
        good = corpora.json_lines(rows, ensure_ascii=False).encode()
        texts = [good, good + b"{bad cat\n" + good, b'{"text": "c\xffat cat"}\n']
    for number, data in enumerate(texts):
        write(f"in/{number}/same.txt", compress(data, "gz") if number % 4 == 3 else data)
    options = ({"pattern": pattern} if pattern else {}) | ({"field": "text"} if field else {})
    options["input-replace-invalid"] = "yes"
    job = request("grep" if pattern else "index", "fast", **options)._replace(skip_bad=1)
    make, made = text_executors.make_text_executor, []
    monkeypatch.setattr(
        text_executors, "make_text_executor", lambda *args: made.append(make(*args)) or made[-1]
    )
    fast = client.run(job)
    assert pattern == r"\w+ \d" or type(made[0]) is not python_executor.PythonExecutor
    monkeypatch.setattr(text_executors, "make_text_executor", python_executor.PythonExecutor)
    plain = client.run(job._replace(out="plain"))
    assert read_manifest("fast") == read_manifest("plain")
    assert files_of("fast") == files_of("plain")
    for name in ("counters", "warnings", "samples", "words", "distinct"):
        assert getattr(fast, name) == getattr(plain, name)


def test_index_is_exact_when_its_words_do_not_fit():
    words = ["".join(letters) for letters in product("abcdefghijklmno", repeat=4)]
    texts = {"a": "\n".join(words + words[:99]), "b": "\n".join(words[::7])}
    for name, text in texts.items():
        write(f"in/{name}", text)
    assert dict(run_inline("index", "in", memory=1 << 20)) == corpora.index_of(texts.items())
