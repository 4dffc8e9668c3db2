"""A document that cannot be read ends the job wherever it is, unless the job may skip it."""

import gzip
import io
import json
import tarfile
from concurrent.futures import ThreadPoolExecutor
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from mapreduce.input_jobs import records
from mapreduce.text.sample_documents import (
    SKIPPING,
    counts_of,
    docx,
    extract,
    pdf,
    response,
    write,
    zipped,
)
from support import engine, import_or_skip

from engine.errors import EngineError, JobFailed, UsageError
from engine.mapreduce import count, document_names
from engine.mapreduce.execution import input_report
from engine.mapreduce.inputs.extraction import extractor
from engine.mapreduce.messages import InputNote, InputsNoted, RunAccepted
from engine.mapreduce.scheduling.job_state import JobState

pytestmark = pytest.mark.processes
OLD_OFFICE = b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" + bytes(600)
UNREADABLE = {
    "a.doc": (OLD_OFFICE, "an Office document (.doc, .xls or .ppt)"),
    "a.rtf": (b"{\\rtf1 word}", "a rich-text (RTF) document"),
    "a.xlsx": (zipped({"[Content_Types].xml": "", "xl/a.xml": ""}), "an Excel workbook"),
    "cut.docx": (docx("")[:50], "damaged"),
    "cut.pdf": (pdf(["a"])[:40], "damaged or incomplete"),
    "open.xml": (b"<a><b></a>", "not well-formed XML (mismatched tag: line 1, column 8)"),
    "secret.docx": (OLD_OFFICE, "an encrypted or old Office document"),
}
FILES = {name: data for name, (data, _) in UNREADABLE.items()} | {"z.txt": b"word"}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def tarred(files):
    with tarfile.open(fileobj=(packed := io.BytesIO()), mode="w:gz") as archive:
        for name, data in files.items():
            (member := tarfile.TarInfo(name)).size = len(data)
            archive.addfile(member, io.BytesIO(data))
    return packed.getvalue()


def reasons_of(notes):
    return {Path(one["name"]).name: one["reason"] for one in notes["named_documents"]}


def check_left_out(files, given):
    with pytest.raises(EngineError, match="--skip-unreadable"):
        extract(files, given)
    summary, texts = extract({}, given, **SKIPPING)
    assert texts == {"z.txt": "word"}
    assert reasons_of(summary.notes) == {name: why for name, (_, why) in UNREADABLE.items()}
    (warning,) = summary.warnings
    assert warning.startswith("left out 7 documents that cannot be read: ")


@pytest.mark.parametrize("given", ["in", "in/*.*"])
def test_unreadable_files_of_a_folder_or_pattern_need_the_flag(given):
    check_left_out(FILES, given)


@pytest.mark.parametrize(("name", "pack"), [("a.zip", zipped), ("a.tgz", tarred)])
def test_unreadable_members_of_a_named_archive_need_the_flag(name, pack):
    check_left_out({name: pack(FILES)}, f"in/{name}")


def test_unreadable_file_below_a_url_needs_the_flag():
    import_or_skip("fsspec", "remote")
    server = ThreadingHTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler)
    with server, ThreadPoolExecutor(1) as pool:
        pool.submit(server.serve_forever)
        try:
            url = f"http://127.0.0.1:{server.server_port}"
            check_left_out(FILES, f"{url}/in/")
            write({"b/a_files/a.js": "var", "b/a.txt": "word"})
            with pytest.raises(UsageError, match=r"a\.js may be a script .*--skip-unreadable"):
                count(f"{url}/in/b/")
            assert count(f"{url}/in/b/", skip_unreadable=True) == {"word": 1}
            assert count(f"{url}/in/b/a_files/a.js") == {"var": 1}
        finally:
            server.shutdown()


@pytest.mark.parametrize("name", UNREADABLE)
@pytest.mark.parametrize("is_named", [False, True])
def test_file_is_refused_in_a_folder_as_when_it_is_named(name, is_named):
    with pytest.raises(EngineError, match=f"{name}.*--skip-unreadable"):
        extract({name: FILES[name], "z.txt": "word"}, f"in/{name}" if is_named else "in")


def test_job_without_extraction_refuses_a_document_of_a_folder():
    write({"a.rtf": FILES["a.rtf"], "z.txt": "word"})
    with pytest.raises(UsageError, match="rich-text"):
        records("in", records="lines")


@pytest.mark.parametrize("where", [("--on", "inline"), ("--workers", "1")])
def test_folder_without_a_readable_document_is_an_error_with_advice(where):
    write({name: FILES[name] for name in ("a.xlsx", "open.xml")} | {"empty.txt": ""})
    ran = engine("mr", "run", "index", "in", "--extract", "--out", "out", *where)
    assert ran.code == 2
    assert "a.xlsx is an Excel workbook, not a text file; save it as CSV" in ran.err


def test_flag_accepts_a_folder_without_a_readable_document():
    assert extract({"a.rtf": FILES["a.rtf"]}, **SKIPPING)[1] == {}


def test_file_of_which_a_part_may_be_counted_ends_the_job(monkeypatch):
    with pytest.raises(JobFailed, match="damaged"):
        extract({"a/cut.gz": gzip.compress(b"word")[:-3], "a/z.txt": "word"}, "in/a")
    monkeypatch.setattr(extractor, "RAW_BYTES_MAX", 5)
    with pytest.raises(UsageError, match="not well-formed"):
        extract({"b/large.xml": "<a>word<b></a>", "b/z.txt": "word"}, "in/b")


# --- names ---------------------------------------------------------------------------------------


def test_every_empty_and_skipped_document_is_named_by_count():
    empty = {f"{number}.html": "<p>" for number in range(250)}
    pictures = {f"{number}.png": b"\x89PNG\r\n\x1a\n\0\0" for number in range(150)}
    others = {"a.docx": docx(""), "none.txt": ""}
    write(empty | pictures | others | {"z.txt": "word"})
    ran = engine("count", "in", "--json", "--workers", "2")
    reasons = reasons_of(json.loads(ran.out)["notes"])
    assert reasons.keys() == {*empty, *pictures, *others}
    assert (reasons["a.docx"], reasons["none.txt"]) == ("empty docx", "it has 0 bytes")
    assert ran.err == ""


@pytest.mark.parametrize("limit", ["NAMES_MAX", "NAME_CHARACTERS_MAX"])
def test_pages_beyond_the_limit_of_names_are_counted(limit, monkeypatch):
    monkeypatch.setattr(input_report, limit, 1)
    crawl = b"".join(response(f"u{number // 2}", b"<p>") for number in range(300))
    summary, _ = extract({"a.warc": crawl})
    assert counts_of(summary) == {"WARC empty": 300}
    assert len(summary.notes["named_documents"]) == 100


def test_coordinator_keeps_a_bounded_number_of_names(monkeypatch):
    monkeypatch.setattr(document_names, "NAMES_MAX", 4)
    state = JobState(3, 1)
    for run in range(3):
        notes = tuple(InputNote(document_names.NO_TEXT, f"{run}-{n}", 1) for n in range(3))
        assert len(state.notes_to_keep(notes)) == 3 - run
        state.apply(InputsNoted(f"run {run}", notes))
        state.apply(RunAccepted(run + 1, (run,), f"run {run}", 0, 0, (0, 0, 0, 0)))
    assert [note.path for note in state.notes() if note.path] == ["0-0", "0-1", "0-2", "1-0"]
    assert sum(note.amount for note in state.notes()) == 9


@pytest.mark.parametrize("pack", [None, zipped, tarred])
def test_scripts_of_a_saved_page_are_left_out_and_other_scripts_are_read(pack):
    clutter = {
        "a_files/lib.js.download": "var a",
        "a_files/load.php": "(function(){return})()",
        "a_files/css2": "@font-face{font-family:a}",
        "a_files/lib.min.js": "var a",
    }
    read = {"a.html": "a", "a_files/notes": "a function of {a}", "c.js": "c", "t_files/d.js": "d"}
    files = {name: text.encode() for name, text in (clutter | read).items()}
    files["a_files/lib.min.js"] += b" \xa9"
    summary, texts = extract(
        {"a.tgz" if pack is tarred else "a.zip": pack(files)} if pack else files
    )
    assert sorted(texts.values()) == sorted(read.values())
    assert set(reasons_of(summary.notes)) == {Path(name).name for name in clutter}


@pytest.mark.parametrize("stray", ["a.zip", "link"])
def test_file_that_ends_the_job_names_the_flag_that_leaves_it_out(stray):
    write({"a.txt": "word"})
    if stray == "link":
        Path("in/link").symlink_to("nowhere")
    else:
        write({stray: zipped({"b.txt": "b"})[:40]})
    ran = engine("count", "in")
    assert (ran.code != 0, "or add --skip-unreadable" in ran.err) == (True, True)
    assert engine("count", "in", "--skip-unreadable").code == 0


@pytest.mark.parametrize(
    ("name", "text"), [("a.tex", 'na\\"ive'), ("paper", "% draft\n\\documentclass{article}\n")]
)
def test_latex_is_unreadable(name, text):
    with pytest.raises(UsageError, match=f"{name} is LaTeX, .*pandoc.*--no-extract"):
        extract({name: text, "z.txt": "word"})
    assert extract({}, **SKIPPING)[1] == {"z.txt": "word"}


@pytest.mark.parametrize("name", ["a.ipynb", "download"])
def test_notebook_gives_the_text_of_its_cells(name):
    picture = {"data": {"image/png": "iVBORw0KGgo", "text/plain": "<Figure>"}}
    cells = [
        {"cell_type": "markdown", "source": ["# Café\n", "[link](https://example.org)"]},
        {"cell_type": "code", "source": "plot(x)", "outputs": [picture]},
    ]
    _, texts = extract({name: json.dumps({"cells": cells, "nbformat": 4}, indent=1)})
    assert texts[name].split() == ["Café", "link", "plot(x)"]


@pytest.mark.parametrize("pattern", [r"https?://[a-z.]+/", r"\w+:\/\/[a-z.]+/", "http[a-z.:/]+"])
@pytest.mark.parametrize("name", ["a.md", "a.zip"])
def test_pattern_for_addresses_needs_a_choice_in_a_document(name, pattern):
    import_or_skip("pyromark", "text")
    text, linked, bare = (
        b"[this](https://a.org/) https://b.org/",
        "https://a.org/",
        "https://b.org/",
    )
    Path(name).write_bytes(zipped({"a.md": text, "b": ""}) if name == "a.zip" else text)
    with pytest.raises(UsageError, match=r"a\.md is Markdown, whose text lacks the addresses"):
        count(name, word_pattern=pattern, skip_unreadable=True)
    assert count(name, word_pattern=pattern, extract=False) == {linked: 1, bare: 1}
    assert count(name, word_pattern=pattern, extract=True) == {bare: 1}
    assert count(name, word_pattern=r"\b\w{4}\b") == {"this": 1}
    Path("a.log").write_bytes(b"\x1b[1m" + text.replace(b".org", b"\x1b[0m.org"))
    assert count("a.log", word_pattern=pattern) == {linked: 1, bare: 1}
