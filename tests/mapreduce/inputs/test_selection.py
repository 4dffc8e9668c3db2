"""`--include`, `--exclude`, and `--skip-unreadable` for what a listing finds."""

from __future__ import annotations

import os
from pathlib import Path
from random import Random

import pytest
from mapreduce import corpora, input_jobs
from mapreduce.corpora import Collect, compress, run_inline, tar_of, write, zip_of

from engine.errors import JobFailed, NotFoundError, RefusedError, UsageError
from engine.mapreduce import JoinJob, Pipeline, client, run
from engine.mapreduce.apps.wordcount import WordCount

NAMES = ["a.txt", "b.md", "docs/c.txt", "docs/old/d.txt", "drafts/e.txt", "x/docs/f[1].md"]
MEMBERS = [(name, f"{Path(name).name[0]}\n".encode()) for name in NAMES]
PDF = b"%PDF-1.4\n"


def selected(*inputs, **arguments) -> str:
    """Return the lines that a job reads, sorted and joined."""
    return "".join(
        sorted(record for _, (_, _, record) in run_inline(Collect, *inputs, **arguments))
    )


@pytest.fixture(params=["folder", "pattern", "tar", "zip", "nested"])
def papers(request) -> str:
    """An INPUT with `MEMBERS`, below folders whose names some patterns match."""
    packed = compress(tar_of(MEMBERS), "gz")
    if request.param in ("folder", "pattern"):
        for name, data in MEMBERS:
            write(f"old/docs/papers/{name}", data)
        return "old/docs/papers" + "/*" * (request.param == "pattern")
    if request.param == "nested":
        return write(
            "old/docs/papers.zip", zip_of([("inner.tgz", packed), ("inner.tar", b"\0" * 1024)])
        )
    name, data = ("tgz", packed) if request.param == "tar" else ("zip", zip_of(MEMBERS))
    return write(f"old/docs/papers.{name}", data)


@pytest.mark.parametrize(
    ("include", "exclude", "expected"),
    [
        ("*.txt", "", "acde"),
        ("*.md a.*", "", "abf"),
        ("*.{md,html}", "", "bf"),
        ("f[1].md", "", "f"),
        ("[pd]*", "", "d"),
        ("docs", "", "cdf"),
        ("d*/", "", "cdef"),
        ("docs/*.txt", "", "c"),
        ("./docs/**/*.txt", "", "cd"),
        ("docs/**", "", "cdf"),
        ("", "old", "abcef"),
        ("", "dr*", "abcdf"),
        ("", "a.txt/ x/docs", "abcde"),
        ("*.txt", "docs/", "ae"),
    ],
)
def test_patterns_select_the_same_files_of_folders_and_archives(papers, include, exclude, expected):
    assert selected(papers, include=include.split(), exclude=exclude.split()) == expected


def test_leading_slash_is_the_top_of_an_input_or_of_the_file_system():
    for name, data in MEMBERS:
        write(f"in/{name}", data)
    assert selected("in", include="/docs") == "cd"
    assert selected(write("in.tar", tar_of(MEMBERS)), exclude="/*.*") == "cdef"
    assert selected("in", include=os.path.abspath("in/x")) == "f"


def test_named_files_folders_and_archives_are_matched_too():
    names = [write("a.txt", "a"), write("b.pdf", PDF), write("c.zip", zip_of([("c.txt", b"c")]))]
    names += [write("download", tar_of([("d.txt", b"d"), ("e.pdf", PDF)])), "old"]
    write("old/f.txt", "f")
    assert selected(names, include="*.txt") == "acdf"
    assert selected(names, exclude=["*.pdf", "*.zip", "old", "download"]) == "a"
    assert selected(names, include="*.zip") == "c"


def test_compressed_file_matches_by_both_of_its_names():
    write("in/a.txt.gz", compress(b"a", "gz"))
    write("in/b.pdf.gz", compress(PDF, "gz"))
    write("in/c.zip", zip_of([("c.txt", b"c")]))
    write("in/d.zip", zip_of([("d.pdf", PDF)]))
    assert selected("in", include="*.txt") == selected("in", exclude="*.pdf") == "ac"
    assert selected("in", exclude=["*.gz", "d.zip"]) == "c"


def test_what_is_left_out_is_neither_opened_nor_checked():
    damaged = bytearray(zip_of([("a.txt", b"a"), ("b.bin", b"b" * 99), ("c.tgz", b"\x1f\x8b\x08")]))
    damaged[damaged.index(b"b.bin") + 6] ^= 1
    write("in/a.zip", bytes(damaged))
    write("in/t.tar", tar_of([("table/_delta_log/1.json", b""), ("b.txt", b"b")]))
    write("in/table/_delta_log/1.json", "")
    write("in/a.z01", "part")
    os.symlink("nowhere", "in/link")
    assert selected("in", include="*.txt", exclude=["table", "c.tgz"]) == "ab"


@pytest.mark.parametrize("arguments", [{}, {"workers": 2}])
def test_nothing_selected_is_an_error_and_publishes_nothing(papers, arguments):
    others = [write("y.tar", tar_of(MEMBERS)), write("z.txt", "z")] * bool(arguments)
    with pytest.raises((NotFoundError, JobFailed), match=r"is selected by --include '\*\.text'"):
        run("wordcount", papers, others, out="out", include="*.text", **arguments)
    assert not os.path.exists("out")
    assert dict(run("wordcount", papers, write("y.text", "y"), include="*.text")) == {"y": 1}


def test_selection_among_many_members_is_the_same_on_workers(monkeypatch):
    members = [(f"{n}.pdf", PDF) if n % 50 else (f"{n}.txt", b"one ") for n in range(1, 999)]
    corpora.cut_small(monkeypatch, Random(1))
    write("a.tgz", compress(tar_of(members), "gz"))
    assert dict(run("wordcount", "a.tgz", workers=2, include="*.txt")) == {"one": 19}


def test_flags_apply_to_a_small_word_count(capsys):
    write("in/a.txt", "one")
    write("in/b.md", "two")
    write("in/c.txt", "three")
    done = corpora.command(capsys, "wordcount in --top 5 --include *.txt --exclude c*")
    assert done.out.splitlines()[1:] == ["1  one"]


@pytest.mark.parametrize("name", ["p.tgz/**/*.txt", "p.tgz/a.txt", "*.tgz/docs/*"])
def test_path_into_an_archive_names_the_flag(name):
    write("p.tgz", compress(tar_of(MEMBERS), "gz"))
    with pytest.raises(UsageError, match=r"tgz'? --include '?[*ad]"):
        selected(name)


@pytest.mark.parametrize("pattern", ["/", "../a", "{a,b}" * 20, 5, [""]])
def test_invalid_pattern_is_refused(pattern):
    with pytest.raises(UsageError):
        selected(write("a.txt", "a"), include=pattern)


# --- pipelines, joins and resumed jobs -----------------------------------------------------------


class Tag(JoinJob):
    left_input = "tags"

    def map_left(self, record):
        yield record.split()


def test_patterns_apply_to_the_inputs_of_a_pipeline_and_not_to_its_steps():
    class Join(Tag):
        def map_right(self, word, count):
            yield word, count

    class Tagged(Pipeline):
        steps = (WordCount, Join)

    write("in/en/a.txt", "one one")
    write("in/en/tags/t.txt", "one number")
    write("in/de/a.txt", "one")
    result = run_inline(Tagged, "in", write("b.md", "one"), include="en/", exclude="[0-9]*")
    assert dict(result) == {"one": ("number", 2)}


def test_patterns_apply_to_both_sides_of_a_join():
    class Join(Tag):
        def map_right(self, record):
            yield record.split()

    members = [("tags/a.txt", b"1 ada"), ("tags/b.pdf", PDF), ("c.txt", b"1 tea"), ("d.pdf", PDF)]
    result = run_inline(Join, write("a.tar", tar_of(members)), exclude="*.pdf")
    assert dict(result) == {"1": ("ada", "tea")}


def test_resume_needs_the_same_patterns_and_ignores_other_files():
    write("in/a.txt", "a")
    write("in/b.tar", tar_of([("b.txt", b"b"), ("c.md", b"c")]))
    request = input_jobs.request("in", **{"input-include": "*.txt"})
    input_jobs.leave_killed_job(request)
    resumed = request._replace(force=False, resume=True)
    for is_finished in (False, True):
        write(f"in/{is_finished}.md", "new")
        with pytest.raises(RefusedError, match="options"):
            client.run(resumed._replace(options=(("input-include", "?.txt"),)))
        assert client.run(resumed).notes.get("complete", False) == is_finished
        assert input_jobs.collected() == [("a.txt", "a"), ("b.tar/b.txt", "b")]


# --- files that cannot be read -------------------------------------------------------------------


def test_entries_that_cannot_be_read_are_skipped_and_counted():
    write("in/a.txt", "one")
    write("in/b.z01", "part")
    os.symlink("nowhere", "in/link")
    os.mkfifo("in/pipe")
    with pytest.raises(UsageError):
        run("wordcount", "in")
    for inputs in (["in"], ["in/*"], ["in", "in/l*"]):
        result = run("wordcount", inputs, skip_unreadable=True)
        assert dict(result) == {"one": 1}
        (warning,) = result.summary.warnings
        assert warning.startswith("left out 3 documents")
        assert "link (a broken link)" in warning
        assert result.summary.notes["documents"]["other"]["skipped"] == 3
    with pytest.raises(NotFoundError, match="No input is left"):
        run("wordcount", "in", skip_unreadable=True, exclude="a.txt")
    with pytest.raises(NotFoundError, match="missing"):
        run("wordcount", "in", "missing", skip_unreadable=True)


def test_unreadable_member_is_skipped_and_the_next_are_read():
    members = [("a.gz", b"\x1f\x8b\x08cut"), ("b.z01", b"PK\x07\x08"), ("c.txt", b"one")]
    for name, pack in (("a.tar", tar_of), ("a.zip", zip_of)):
        result = run_inline("wordcount", write(name, pack(members)), skip_unreadable=True)
        assert dict(result) == {"one": 1}
        assert result.summary.warnings[0].startswith("left out 2 documents")
