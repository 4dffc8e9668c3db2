"""Which files of a folder, a pattern or an archive are read, and how the others are counted."""

from __future__ import annotations

import gzip
import json
import mailbox
import os
import shutil
from pathlib import Path

import pytest
import support
from mapreduce.corpora import tar_of, write
from mapreduce.input_jobs import leave_killed_job

from engine.errors import NotFoundError, UsageError
from engine.mapreduce import client, run
from engine.mapreduce.inputs.listing import find_inputs
from engine.mapreduce.inputs.maildir import is_message

forms = pytest.mark.parametrize("form", ["in", "in/*", "in/**/*", "tar", "zip"])


def make(word: str, *names: str) -> None:
    for name in names:
        write(f"in/{name}", f"{word}\n")


def given(form: str) -> str:
    return shutil.make_archive("in", form, "in") if form in ("tar", "zip") else form


def count(*inputs: str, **arguments) -> tuple[dict[str, int], dict[str, int]]:
    """Return the words, and the numbers of skipped files by kind."""
    result = run("wordcount", list(inputs), **arguments)
    assert not result.summary.warnings
    kinds = result.summary.notes["documents"].items()
    return dict(result), {kind: one["skipped"] for kind, one in kinds if one["skipped"]}


# --- hidden names --------------------------------------------------------------------------------


@forms
def test_underscores_are_read_and_hidden_files_are_counted(form):
    make("one", "a.py", "b.py")
    make("two", "__init__.py", "_posts/_a.md", "_day=1/a.txt", "_committed_notes.txt")
    make("marker", "_SUCCESS", "_started_12", "_committed_12", "_source.json", "d_$folder$")
    make("hidden", ".env", ".git/a", ".git/b/c", "a.py~", "d/__pycache__/a", "d/_common_metadata")
    assert count(given(form)) == ({"one": 2, "two": 4}, {"hidden": 5})
    assert count(given(form), exclude="_*") == ({"one": 2}, {"hidden": 3})
    assert count(given(form), include="*.py", exclude=".git") == (
        {"one": 2, "two": 1},
        {"hidden": 1},
    )


def test_pattern_counts_the_hidden_names_that_it_would_match():
    make("one", "__init__.py", "_d/a.py")
    make("hidden", ".a.py", ".env", ".venv/a.py", ".venv/b.py", "a.py~")
    assert count("in/**/*.py") == ({"one": 2}, {"hidden": 2})
    assert count("in/*.py") == ({"one": 1}, {"hidden": 1})


def test_hidden_file_is_counted_once_and_not_if_it_is_named():
    make("one", "a.txt", ".a", ".d/a")
    assert count("in", "in/*") == ({"one": 1}, {"hidden": 2})
    assert count("in", "in/.a", "in/.d") == ({"one": 3}, {})


def test_exclude_wins_over_named_files_folders_and_archives():
    make("one", "a.txt", "_b.txt", "_SUCCESS", "_d/e.txt")
    write("in/_c.tar", tar_of([("c.txt", b"one\n"), ("d.txt", b"one\n")]))
    assert count(*map(str, Path("in").iterdir()), exclude="_*") == ({"one": 1}, {})


@pytest.mark.parametrize("command", ["count in", "mr run wordcount in --out out --force"])
def test_summary_counts_hidden_files_without_a_warning(command):
    make("one", "a.txt", ".a", ".b")
    done = support.engine(*command.split())
    assert ("; 2 hidden files skipped" in done.out, done.err) == (True, "")
    notes = json.loads(support.engine(*command.split(), "--json").out)["notes"]
    assert notes["documents"]["hidden"]["skipped"] == 2


def test_count_does_not_count_its_own_work_folder():
    make("one", "a.txt")
    done = support.engine("count", "in", "--out", "in/a.csv", "--exclude", "a.csv")
    assert (done.code, "hidden" in done.out) == (0, False)


def test_counts_are_exact_for_bundles_and_after_a_resume():
    names = [name for n in range(3000) for name in (f"{n}.txt", f"._{n}.txt", f".git/{n}")]
    write("in/a.tar", tar_of([(name, b"one\n") for name in names]))
    make("one", ".a")
    request = client.Request("wordcount", ("in",), "in/out", on="inline")
    leave_killed_job(request)
    again = request._replace(on="local", workers=2, force=True)
    for summary in map(client.run, (request._replace(resume=True), again)):
        assert (summary.words, summary.notes["documents"]["hidden"]["skipped"]) == (3000, 3002)


# --- Maildir -------------------------------------------------------------------------------------


def make_maildir() -> mailbox.Maildir:
    make("note", "notes.txt")
    box = mailbox.Maildir("in/Maildir")
    box.add("\ninbox\n")
    box.add_folder("Archive.2024").add("\narchive\n")
    seen = mailbox.MaildirMessage("\nsent\n")
    seen.set_subdir("cur")
    seen.set_flags("S")
    box.add_folder("Sent").add(seen)
    os.mkdir("in/Maildir/Lists")
    mailbox.Maildir("in/Maildir/Lists/python").add("\nlist\n")
    for name in ("dovecot-uidlist", ".Sent/dovecot-keywords", "tmp/1", ".notmuch/a", "sieve/a"):
        make("server", f"Maildir/{name}")
    return box


@forms
def test_only_the_messages_of_a_maildir_are_read(form):
    make_maildir()
    words = dict.fromkeys(("note", "inbox", "archive", "sent", "list"), 1)
    assert count(given(form)) == (words, {"hidden": 5})
    del words["sent"]
    assert count(given(form), exclude=".Sent") == (words, {"hidden": 4})


def test_pattern_enters_the_dotted_folders_of_a_maildir():
    make_maildir()
    assert count("in/**/cur/*")[0] == count("in/Maildir/.Sent")[0] == {"sent": 1}


def test_message_is_recognized_without_headers_of_a_mail_program():
    make_maildir().add("Subject: a\n\nb\n")
    result = run("wordcount", "in/Maildir", options={"extract": True})
    assert result.summary.notes["documents"]["mail"]["read"] == 5
    assert "Subject" not in dict(result)
    assert not is_message("/in/new/memo", b"Subject: a\n\nb\n")
    assert not is_message("/in/new/1700000000.log", b"a line\n")


# --- outputs and copies --------------------------------------------------------------------------


@forms
def test_output_of_a_job_is_skipped_among_other_files(form):
    for number in (1, 2):
        run("wordcount", write("a.txt", "old\n"), out=f"in/runs/{number}", reducers=2)
    assert count(given(form)) == ({"old": 2}, {})
    make("new", "a.txt")
    assert count(given(form)) == ({"new": 1}, {"job output": 2})
    assert count(given(form), exclude="a.txt") == ({"old": 2}, {})
    assert count("in", "in/runs/1") == ({"new": 1, "old": 1}, {"job output": 1})


def test_partition_that_a_job_has_written_is_read_with_the_others():
    run("wordcount", write("a.txt", "old\n"), out="in/day=1")
    make("new", "day=2/a.txt")
    assert count("in") == count(given("tar")) == ({"new": 1, "old": 1}, {})


@forms
def test_file_beside_its_compressed_copy_is_refused(form):
    make("one", "a.txt", "d/b.txt")
    for name in ("a.txt.gz", "c.txt.gz", "d.gz"):
        write(f"in/{name}", gzip.compress(b"one\n"))
    with pytest.raises(UsageError, match=r"/a.txt and a.txt.gz seem .* add --exclude a.txt.gz, or"):
        count(given(form))
    assert count(given(form), exclude="a.txt.gz") == ({"one": 4}, {})
    assert count("in", "in/a.txt.gz") == count("in/a.txt", "in/a.txt.gz", "in") == ({"one": 5}, {})


@forms
def test_editions_of_a_book_are_refused(form):
    make("one", "9/98.txt", "9/98-0.txt", "9/98-8.txt", "9/97-0.txt")
    with pytest.raises(UsageError, match=r"9/98-0.txt and 98-8.txt and 98.txt seem to hold the"):
        count(given(form))
    assert count(given(form), exclude=["98-8.txt", "98.txt"]) == ({"one": 2}, {})
    assert count(*map(str, Path("in/9").iterdir())) == ({"one": 4}, {})


@forms
def test_numbered_files_are_no_editions(form):
    make("one", "2020.txt", "2020-7.txt", "2020-8.txt", "part.txt", "part-0.txt", "5.txt")
    make("one", "5-0.txt", "5-1.txt", "a/7.txt", "b/7-0.txt")
    assert count(given(form)) == ({"one": 10}, {})


# --- deep folders --------------------------------------------------------------------------------


@pytest.fixture
def deep_folder():
    folders = ["in" + "/d" * depth for depth in range(1201)]
    for folder in folders:
        os.mkdir(folder)
    write(f"{folders[-1]}/a.txt", "deep\n")
    yield
    shutil.rmtree("in")


@pytest.mark.usefixtures("deep_folder")
def test_deep_folder_is_read():
    for name in ("in", "in/**/*", "in/**/*.txt"):
        assert count(name) == ({"deep": 1}, {})


def test_path_that_is_too_long_is_refused(monkeypatch):
    make("one", "a.txt")
    with monkeypatch.context() as inside:
        inside.chdir("in")
        for _ in range(30):
            os.mkdir("d" * 200)
            os.chdir("d" * 200)
    for name in ("in", "in/**/*.txt"):
        with pytest.raises((NotFoundError, UsageError), match="too long"):
            count(name)
        assert count(name, exclude="dd*") == ({"one": 1}, {})


def test_pattern_does_not_follow_a_cycle_of_links():
    make("one", "a/a.txt", "b/b.txt")
    for name in ("a/x", "a/y", "b/x", "b/y"):
        os.symlink("..", f"in/{name}")
    assert count("in/**/*.txt") == ({"one": 2}, {})


def test_folder_that_only_has_the_subfolders_of_a_maildir_is_read_whole():
    for name in ("cur/a.txt", "new/b.txt", "tmp/c.txt", "README"):
        Path("in", name).parent.mkdir(parents=True, exist_ok=True)
        Path("in", name).write_text("word")
    assert len(find_inputs(["in"])) == 4


def test_file_and_its_link_are_read_once_if_both_are_named():
    Path("a").write_text("word")
    Path("b").symlink_to("a")
    assert len(find_inputs(["a", "b"])) == 1
