"""Documents that a folder or an archive holds and that cannot be read are left out and named."""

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
from engine.mapreduce import document_names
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


def check_left_out(summary, texts):
    assert texts == {"z.txt": "word"}
    assert reasons_of(summary.notes) == {name: why for name, (_, why) in UNREADABLE.items()}
    (warning,) = summary.warnings
    assert warning.startswith("left out 7 documents that cannot be read: ")


@pytest.mark.parametrize("given", ["in", "in/*.*"])
def test_unreadable_files_of_a_folder_or_pattern_are_left_out(given):
    check_left_out(*extract(FILES, given))


@pytest.mark.parametrize(("name", "pack"), [("a.zip", zipped), ("a.tgz", tarred)])
def test_unreadable_members_of_a_named_archive_are_left_out(name, pack):
    check_left_out(*extract({name: pack(FILES)}, f"in/{name}"))


def test_unreadable_file_is_left_out_below_a_url_and_refused_at_its_own():
    import_or_skip("fsspec", "remote")
    server = ThreadingHTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler)
    with server, ThreadPoolExecutor(1) as pool:
        pool.submit(server.serve_forever)
        try:
            url = f"http://127.0.0.1:{server.server_port}"
            check_left_out(*extract(FILES, f"{url}/in/"))
            Path("b.rtf").write_bytes(FILES["a.rtf"])
            with pytest.raises(UsageError, match=r"b\.rtf is a rich-text"):
                extract({}, f"{url}/in/", f"{url}/b.rtf")
        finally:
            server.shutdown()


@pytest.mark.parametrize("name", UNREADABLE)
def test_named_file_is_refused_also_beside_a_folder(name):
    with pytest.raises(EngineError, match=name):
        extract({name: FILES[name], "more/z.txt": "word"}, "in/more", f"in/{name}")


def test_job_without_extraction_refuses_a_document_of_a_folder():
    write({"a.rtf": FILES["a.rtf"], "z.txt": "word"})
    with pytest.raises(UsageError, match="rich-text"):
        records("in", records="lines")


@pytest.mark.parametrize("where", [("--on", "inline"), ("--workers", "1")])
def test_folder_without_a_readable_document_is_an_error_with_advice(where):
    write({name: FILES[name] for name in ("a.xlsx", "open.xml")} | {"empty.txt": ""})
    ran = engine("mr", "run", "index", "in", "--extract", "--out", "out", *where)
    assert ran.code == 2
    assert "None of 2 documents can be read: " in ran.err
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
    assert "left out 402 documents without text: " in ran.err
    assert " and 399 more; --json names all." in ran.err


@pytest.mark.parametrize("limit", ["NAMES_MAX", "NAME_CHARACTERS_MAX"])
def test_pages_beyond_the_limit_of_names_are_counted(limit, monkeypatch):
    monkeypatch.setattr(input_report, limit, 1)
    crawl = b"".join(response(f"u{number // 2}", b"<p>") for number in range(300))
    summary, _ = extract({"a.warc": crawl})
    assert counts_of(summary) == {"WARC empty": 300}
    assert len(summary.notes["named_documents"]) == 100
    assert summary.warnings[0].endswith(" and 297 more; --json names 100.")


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


def test_scripts_of_a_saved_page_and_unfinished_files_are_left_out():
    clutter = {
        "a_files/lib.js.download": "var a",
        "a_files/load.php": "(function(){return})()",
        "a_files/css2": "@font-face{font-family:a}",
        "b.docx.part": docx("")[:50],
    }
    summary, texts = extract(clutter | {"a_files/notes": "a function of {a}", "c.js.txt": "c"})
    assert sorted(texts.values()) == ["a function of {a}", "c"]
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
