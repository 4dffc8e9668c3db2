"""Built-in jobs on documents: workers, standard input, kills, and missing packages."""

import gzip
import json
import os
import re
import signal
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psutil
import pytest
from mapreduce.input_jobs import entry_of
from mapreduce.text.sample_documents import (
    mail,
    mbox,
    one_of_each,
    response,
    wiki,
    wiki_page,
    write,
    zipped,
)
from support import engine, engine_command, eventually, import_or_skip, in_soak, is_running

from engine.mapreduce.inputs.blocks import Reading
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.task_input import read_whole

pytestmark = pytest.mark.processes
WITHOUT_PACKAGES = """
import sys
sys.modules.update(dict.fromkeys(["resiliparse", "fastwarc", "pypdfium2", "icu4py"]))
from engine_cmd.main import main
sys.exit(main(sys.argv[1:]))
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_job(app, *arguments, **options):
    return engine("mr", "run", app, *arguments, "--extract", "--out", "out", **options)


def output(folder="out"):
    lines = (
        line for path in Path(folder).glob("mr-out-*") for line in path.read_text().splitlines()
    )
    return dict(line.split(" ", 1) for line in lines)


def test_index_names_pages_by_their_titles_and_urls():
    files = one_of_each()
    write({name: files[name] for name in ("a.pdf", "a.wet", "dump.xml")})
    assert run_job("index", "in").code == 0
    assert output()["words"] == "3 Title,a.pdf,https://example.org/b"


def test_ngrams_stop_at_the_ends_of_blocks():
    write({"a.html": "<ul><li>a b<li>c<br>d</ul>", "b.html": "<p>e"})
    assert run_job("wordcount", "in", "--ngram", "2").code == 0
    lines = [
        line for path in Path("out").glob("mr-out-*") for line in path.read_text().splitlines()
    ]
    assert sorted(lines) == ["a b 1", "c d 1"]


def test_licence_is_stripped_after_extraction():
    marker = "<div><span>*** {} OF THE PROJECT GUTENBERG EBOOK X ***</span></div>"
    write({"a.html": f"<p>header{marker.format('START')}<p>book{marker.format('END')}<p>licence"})
    ran = run_job("wordcount", "in", "--strip-gutenberg", "--json")
    assert output() == {"book": "1"}
    counts = {"read": 1, "stripped": 1, "skipped": 0, "empty": 0}
    assert json.loads(ran.out)["notes"]["documents"] == {"HTML": counts}


@pytest.mark.parametrize("name", ["a.docx", "a.pdf", "a.warc"])
def test_document_on_standard_input(name):
    command = engine_command("mr", "run", "wordcount", "-", "--extract", "--out", "out")
    subprocess.run(command, input=gzip.compress(one_of_each()[name]), check=True)
    assert output() == {"some": "1", "words": "1"}


def test_documents_at_urls():
    import_or_skip("fsspec", "remote")
    files = one_of_each()
    write(files)
    server = ThreadingHTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler)
    with server, ThreadPoolExecutor(1) as pool:
        pool.submit(server.serve_forever)
        try:
            urls = [f"http://127.0.0.1:{server.server_port}/in/{name}" for name in files]
            assert run_job("wordcount", *urls).code == 0
        finally:
            server.shutdown()
    assert output() == dict.fromkeys(("some", "words"), str(len(files)))


def test_pages_with_one_url_are_two_documents_in_blocks_of_their_own():
    write({"a.warc": response("u", b"<p>" + b"word " * 100) * 2})
    documents = DocumentReader(Reading("words", extracts=True))
    blocks = list(read_whole(documents, entry_of("in/a.warc"), "", 300))
    documents.close()
    places = [(block.document.path, block.document.name, block.offset) for block in blocks]
    assert places == [(f"in/a.warc/{n}", "u", offset) for n in (1, 2) for offset in (0, 300)]


def test_plain_text_is_still_cut_into_ranges():
    write({"a.txt": "word " * 1000, "b.txt": "<html>" + "word " * 1000})
    documents = DocumentReader(Reading("words", extracts=True))
    assert documents.cut(entry_of("in/a.txt"), 3000) == [3000, 5000]
    assert documents.cut(entry_of("in/b.txt"), 3000) is None


@pytest.mark.parametrize("name", ["z.pdf", "z.zip", "z.md", "z.txt"])
def test_missing_package_ends_the_count_unless_files_are_skipped(name):
    pdf = one_of_each()["a.pdf"]
    files = {"z.pdf": pdf, "z.zip": zipped({"a": "", "b": pdf}), "z.md": "# A", "z.txt": "朋友"}
    write({"a.txt": "word", name: files[name]})
    command = ("count", "in", "--out", "-", "--on", "inline")
    ran = engine(*command, code=WITHOUT_PACKAGES)
    assert (ran.code, ran.out, ran.err.count("\n")) == (2, "", 1)
    assert re.search(f"{name}.* --skip-unreadable.* install it with: ", ran.err)
    ran = engine(*command, "--skip-unreadable", code=WITHOUT_PACKAGES)
    assert ran.out.splitlines()[1:] == ["word,1,1,1000000.0"]
    assert ("read only a part of" if name == "z.txt" else "left out") + " 1 document" in ran.err


@pytest.mark.parametrize("how", ["--on inline", "--workers 2", "--field text"])
def test_text_that_needs_the_missing_dictionary_is_skipped_anywhere_in_a_file(how):
    text = "a b 朋友 c d\n\n"
    if "field" in how:
        write({"z.jsonl": (json.dumps({"text": text}) + "\n") * 1000})
    else:
        write({"z.txt": "plain\n\n" * 200_000 + (text + "朋友 " * 100 + "\n\n") * 1000})
    command = ("count", "in", "--ngram", "2", "--out", "-", "--skip-unreadable", *how.split())
    ran = engine(*command, code=WITHOUT_PACKAGES)
    assert [row.split(",")[:2] for row in ran.out.splitlines()[1:]] == [
        ["a b", "1000"],
        ["c d", "1000"],
    ]
    assert re.search(r"a part of 1 document: \S+z\.\w+ \(needs the package icu4py", ran.err)


def test_index_skips_text_that_needs_the_missing_dictionary():
    write({"z.txt": "a 朋友"})
    flags = ("--words", "prose", "--skip-unreadable", "--on", "inline")
    ran = run_job("index", "in", *flags, code=WITHOUT_PACKAGES)
    assert (output(), "read only a part" in ran.err) == ({"a": "1 z.txt"}, True)


def test_missing_package_is_noticed_before_any_file_is_read():
    write({"a.gz": gzip.compress(b"damaged")[:-3], "z.html": "<p>a"})
    ran = run_job("wordcount", "in", "--on", "inline", code=WITHOUT_PACKAGES)
    assert "z.html is HTML, which needs the package resiliparse" in ran.err


def test_plain_text_word_documents_and_dumps_need_no_package():
    write({"a.txt": "words"} | {name: one_of_each()[name] for name in ("a.docx", "dump.xml")})
    assert run_job("wordcount", "in", "--on", "inline", code=WITHOUT_PACKAGES).code == 0
    assert output() == {"some": "2", "words": "3"}


@pytest.mark.parametrize(
    ("victim", "kind", "count"),
    [
        ("job", "MediaWiki", 60_000),
        ("extraction", "WARC", 12_000),
        pytest.param("job", "mail", 12_000, marks=in_soak),
    ],
)
def test_dump_has_the_same_counts_after_a_kill(victim, kind, count):
    texts = [f"w{'a' * (n % 7)} w{'b' * (n % 9)}" for n in range(count)]
    if kind == "WARC":
        no_text = response("u", b"", media_type="image/png")
        write({"a.warc": b"".join(response("u", text.encode()) + no_text for text in texts)})
    elif kind == "mail":
        no_text = mail("", "image/png")
        write({"Inbox": b"".join(mbox(mail(text), no_text) for text in texts)})
    else:
        no_text = wiki_page("T", "no", space=1)
        write({"a.xml": wiki(*(wiki_page("A", f"[[{text}]]") + no_text for text in texts))})
    command = engine_command("mr", "run", "wordcount", "in", "--extract", "--json", "--out", "out")
    command += ["--workers", "2"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as job:
        journal = Path("out/.job/journal")
        eventually(lambda: journal.exists() and f"{kind} read".encode() in journal.read_bytes())
        family = psutil.Process(job.pid).children(recursive=True)
        if victim == "job":
            os.kill(job.pid, signal.SIGKILL)
        else:
            next(one for one in family if "extraction.process" in str(one.cmdline())).kill()
        printed = job.communicate()[0]
    eventually(lambda: not any(is_running(one.pid) for one in family))
    if victim == "job":
        assert not Path("out/mr-out-0").exists()
        printed = subprocess.run([*command, "--resume"], capture_output=True, check=True).stdout
    expected = Counter(word for text in texts for word in text.split())
    assert output() == {word: str(count) for word, count in expected.items()}
    counts = {"read": count, "stripped": 0, "skipped": 0, "empty": 0}
    counts["empty" if kind == "mail" else "skipped"] = count
    assert json.loads(printed)["notes"]["documents"] == {kind: counts}
