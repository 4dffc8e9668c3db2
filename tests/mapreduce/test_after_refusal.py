"""An unreadable input that is found late costs no finished work, and one that the listing shows
costs no work at all."""

import gzip
import os
import tempfile
from pathlib import Path

import pytest
from in_process import InProcess
from mapreduce.corpora import write

from engine.errors import EngineError, RefusedError, UsageError
from engine.mapreduce import count, run
from engine.mapreduce.execution.executor import Executor
from engine.mapreduce.inputs.task_input import TaskInput

LINES = 150_000
LATE = {
    "skip_unreadable": (True, gzip.compress(b"lost")[:-3], {}),
    "replace_invalid": (True, b"caf\xe9", {"caf": 1}),
    "encoding": ("cp1252", b"caf\xe9", {"café": 1}),
}
"""For each way to go on: its value, the last file, and the words of that file."""


@pytest.fixture(autouse=True)
def read(monkeypatch, tmp_path):
    """Names of the files that tasks have read. Each task commits its work at once."""
    names, blocks = [], TaskInput.blocks

    def noted(self, task, size):
        names.append(os.path.basename(task.path))
        return blocks(self, task, size)

    monkeypatch.setattr(TaskInput, "blocks", noted)
    monkeypatch.setattr(Executor, "should_commit", lambda self: True)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    os.mkdir("tmp")
    write("in/a.txt", "some words\n" * LINES)
    return names


def expected(words):
    return {"some": LINES, "words": LINES} | words


@pytest.mark.parametrize("flag", LATE)
def test_job_goes_on_with_the_flag(flag, read):
    value, data, words = LATE[flag]
    write("in/z", data)
    given = {"out": "out", "on": "inline", "options": {"lower": True}}
    with pytest.raises(EngineError, match="add --resume"):
        run("wordcount", "in", **given)
    read.clear()
    lines = run("wordcount", "in", resume=True, **given, **{flag: value})
    assert {word: int(number) for word, number in map(str.split, lines)} == expected(words)
    assert read == ["z"]


@pytest.mark.parametrize("flag", LATE)
@pytest.mark.parametrize("resume", [True, False])
def test_count_without_a_file_goes_on_or_starts_over_and_leaves_nothing(flag, resume, read):
    value, data, words = LATE[flag]
    write("in/z", data)
    with pytest.raises(EngineError, match="add --resume"):
        count("in", on="inline")
    read.clear()
    assert count("in", on="inline", resume=resume, **{flag: value}) == expected(words)
    assert ("a.txt" in read, os.listdir("tmp")) == (not resume, [])


@pytest.mark.parametrize("command", ["count", "mr run index"])
def test_corrected_input_needs_no_force(command, capsys):
    engine = InProcess(capsys, *command.split())
    write("in/z", b"caf\xe9")
    assert "add --resume" in engine("in", "--out", "o.csv", "--on", "inline").err
    write("in/z", "café")
    assert engine("in", "--out", "o.csv", "--on", "inline").code == 0
    assert sorted(os.listdir()) == ["in", "o.csv", "tmp"]


def test_first_corpus_is_kept_if_the_second_is_refused(capsys, read):
    engine = InProcess(capsys, "count", "in", "--against", "other", "--on", "inline")
    write("other/a", "{\\rtf1 word}")
    write("other/b.txt", "word")
    assert "add --resume as well as --skip-unreadable." in engine().err
    read.clear()
    assert engine("--resume", "--skip-unreadable").code == 0
    assert read == ["a", "b.txt"]


def test_work_that_was_done_with_a_flag_is_not_resumed_without_it():
    write("in/y", gzip.compress(b"lost")[:-3])
    write("in/z", b"x\n" * LINES * 4 + b"caf\xe9")
    given = {"out": "out", "on": "inline"}
    with pytest.raises(EngineError, match="damaged"):
        run("index", "in", **given)
    with pytest.raises(UsageError, match="not UTF-8"):
        run("index", "in", resume=True, skip_unreadable=True, **given)
    for flags in ({}, {"skip_unreadable": True, "replace_invalid": True}):
        with pytest.raises(RefusedError, match="its options were"):
            run("index", "in", resume=True, **flags, **given)


def test_little_work_is_not_kept():
    with pytest.raises(UsageError) as raised:
        run("index", write("a.txt", b"caf\xe9"), out="out", on="inline")
    assert not hasattr(raised.value, "__notes__")
    assert not Path("out").exists()


def test_listing_names_the_unreadable_documents_before_the_work_begins(read):
    write("in/x.rtf", "{\\rtf1 word}")
    write("in/y.tex", "\\section{A}")
    write("in/z.doc", "plain text under another name")
    with pytest.raises(
        UsageError, match=r"(?s)x\.rtf is a rich-text.*also unreadable: \S+y\.tex\.$"
    ):
        count("in", on="inline")
    assert read == []


def test_listing_of_the_second_corpus_is_checked_before_the_first_is_read(capsys, read):
    write("other/y.tex", "\\section{A}")
    ran = InProcess(capsys, "count")("in", "--against", "other", "--on", "inline")
    assert (ran.code, "y.tex is LaTeX" in ran.err, read) == (2, True, [])


@pytest.mark.parametrize("extract", [True, False])
def test_listing_shows_a_pdf_that_the_job_cannot_read(extract, read):
    os.truncate(write("in/z.pdf", "%PDF-1.7"), 513 << 20)
    with pytest.raises(UsageError, match=r"z\.pdf is .*--skip-unreadable"):
        run("index", "in", options={"extract": extract}, on="inline")
    assert read == []


def test_wrong_resume_of_a_count_without_a_file_keeps_the_work(read):
    write("in/z", b"caf\xe9")
    with pytest.raises(EngineError, match="--resume as well as --encoding or --replace-invalid"):
        count("in", on="inline")
    with pytest.raises(RefusedError):
        count("in", on="inline", resume=True, exclude="z")
    read.clear()
    for names in (["z"], ["z", "a.txt"]):  # the second time, nothing is kept
        assert count("in", on="inline", resume=True, encoding="cp1252") == expected({"café": 1})
        assert set(read) == set(names)
