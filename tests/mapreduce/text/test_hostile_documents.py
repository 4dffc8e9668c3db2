"""Hostile documents are refused within limits, and no reader opens what a document names."""

import gzip
import json
import os
import socket
import zlib
from pathlib import Path

import psutil
import pytest
from mapreduce.text.sample_documents import (
    SKIPPING,
    counts_of,
    docx,
    epub,
    extract,
    mail,
    odt,
    pdf,
    pptx,
    response,
    wiki,
    wiki_page,
    write,
)
from support import engine

from engine.errors import UsageError
from engine.mapreduce.inputs.blocks import Document, Reading
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.extraction import extractor, process
from engine.mapreduce.inputs.extraction.extractor import Extractor
from engine.mapreduce.inputs.extraction.kinds import Refusal

pytestmark = pytest.mark.processes
MB = 1 << 20
LAUGHS = "<!DOCTYPE a [<!ENTITY e0 'ha'>{}]>".format(
    "".join(f"<!ENTITY e{n + 1} '{f'&e{n};' * 10}'>" for n in range(10))
)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def deflated(megabytes):
    """Return a stream of zlib with so many spaces, without its end."""
    encoder = zlib.compressobj()
    first, later = (encoder.compress(b" " * MB) + encoder.flush(zlib.Z_FULL_FLUSH) for _ in "12")
    return first + later * (megabytes - 1)


def gzipped(head, megabytes, tail=b""):
    return gzip.compress(head) + gzip.compress(b"a " * (MB // 2)) * megabytes + gzip.compress(tail)


def with_size(data, size):
    """Return a zip file whose directory gives its first member another size."""
    at = data.index(b"PK\x01\x02") + 24
    return data[:at] + size.to_bytes(4, "little") + data[at + 4 :]


ENCRYPTION = b"/Encrypt<</Filter/Standard/V 1/R 2/P -1/O(%b)/U(%b)>>/ID[(a)(a)]" % (
    (b"a" * 32,) * 2
)
CIPHER = '<e><CipherReference URI="book/c.xhtml"/></e>'
HOSTILE = {
    "entities.xml": (lambda: f"{LAUGHS}<a>&e10;</a>", "expansion of entities"),
    "entities.docx": (lambda: docx("<w:t>&e10;</w:t>", LAUGHS), "expansion of entities"),
    "entities.pptx": (lambda: pptx("<a:t>&e10;</a:t>", prolog=LAUGHS), "amplification"),
    "deep.pptx": (lambda: pptx("<a:x>" * 5000 + "</a:x>" * 5000), "nested too deeply"),
    "bomb.pptx": (lambda: with_size(pptx(""), 1 << 31), "256 MiB when it is unpacked"),
    "deep.eml": (lambda: mail("", "message/rfc822") * 100, "40 parts inside each other"),
    "bomb.eml.gz": (lambda: gzipped(mail(""), 4000), "limit of 64 MiB"),
    "line.md.gz": (lambda: gzipped(b"", 4000), "64 MiB for one block"),
    "deep.xml": (lambda: "<a>" * 100_000, "1,000 elements inside each other"),
    "bomb.docx": (lambda: with_size(docx(""), 1 << 31), "256 MiB when it is unpacked"),
    "understated.docx": (lambda: with_size(docx(" " * MB), 10), "damaged"),
    "bomb.html.gz": (lambda: gzipped(b"<html>", 4000), "limit of 64 MiB"),
    "comment.xml.gz": (lambda: gzipped(b"<a><!--", 4000), "one piece of markup"),
    "formatting.html": (lambda: "".join(f"<p><u x={n}>w" for n in range(9000)), "over the limit"),
    "lists.html": (lambda: "<ul><li>w" * 50_000, "over the limit"),
    "bomb.pdf": (lambda: pdf(deflated(4000)), "512 MiB of memory"),
    "bomb.warc": (
        lambda: response("u", gzipped(b"<p>", 4000), "Content-Encoding: gzip"),
        "u in .* 64 MiB when it is decoded",
    ),
    "secret.pdf": (lambda: pdf(["a"], trailer=ENCRYPTION), "encrypted"),
    "secret.odt": (lambda: odt("", "<m><encryption-data/></m>"), "encrypted"),
    "secret.epub": (
        lambda: epub(["c.xhtml"], {"book/c.xhtml": "x", "META-INF/encryption.xml": CIPHER}),
        "encrypted",
    ),
    "cut.pdf": (lambda: pdf(["a"])[:40], "damaged or incomplete"),
    "open.xml": (lambda: "<a><b></a>", "not well-formed XML .*line 1"),
    "other.srt": (lambda: "no cues", "not in a known format"),
}


@pytest.mark.parametrize("name", HOSTILE)
def test_document_is_refused_in_one_sentence(name):
    make, reason = HOSTILE[name]
    with pytest.raises(UsageError, match=rf"{reason}.*; leave it out with .*--skip-unreadable\.$"):
        extract({name: make(), "a.txt": "word"}, f"in/{name}", "in/a.txt")
    assert not psutil.Process().children()


def test_refused_documents_are_skipped_and_their_neighbours_read():
    names = ("entities.xml", "lists.html", "secret.pdf", "cut.pdf")
    files = {name: HOSTILE[name][0]() for name in names} | {"a.html": "<p>a", "z.html": "<p>z"}
    summary, texts = extract(files, **SKIPPING)
    assert texts == {"a.html": "a", "z.html": "z"}
    skipped = {"HTML skipped": 1, "PDF skipped": 2, "XML skipped": 1}
    assert counts_of(summary) == {"HTML read": 2, **skipped}
    (warning,) = summary.warnings
    assert warning.startswith("left out 4 documents that cannot be read: ")
    assert warning.endswith(" and 1 more; --json names all.")


def test_large_xml_has_no_nested_entities(monkeypatch):
    monkeypatch.setattr(extractor, "RAW_BYTES_MAX", 10)
    with pytest.raises(UsageError, match="expansion of entities"):
        extract({"a.xml": f"{LAUGHS}<a>&e2;</a>"})


def test_huge_page_of_a_dump_is_skipped_in_bounded_memory():
    before, after = wiki(wiki_page("Huge", "TEXT"), wiki_page("Next", "word")).split(b"TEXT")
    write({"dump.xml.gz": gzipped(before, 400, after)})
    flags = ("--extract", "--skip-unreadable", "--on", "inline", "--json", "--top", "2")
    ran = engine("mr", "run", "wordcount", "in", *flags)
    assert "Huge in " in ran.err
    assert json.loads(ran.out)["top"] == [["word", 1]]
    assert json.loads(ran.out)["rss_max_bytes"] < 200 * MB


def test_slow_page_is_stopped_while_the_worker_shows_progress():
    beats = []
    helper = process.ExtractionProcess(lambda: beats.append(1))
    with pytest.raises(Refusal, match="s of CPU time"):
        helper.extract("HTML", [b"<p %b>" % b" ".join(b"a%d" % n for n in range(120_000))], ("",))
    assert len(beats) > 5
    assert helper.extract("HTML", [b"<p>next"], ("",)) == b"next"
    helper.close()


def test_nothing_that_a_document_names_is_opened():
    os.mkfifo(pipe := Path("pipe").resolve())  # whose reader would wait forever
    (secret := Path("secret").resolve()).write_text("secret")
    with socket.create_server(("127.0.0.1", 0)) as server:
        url = f"http://127.0.0.1:{server.getsockname()[1]}/a"
        places = enumerate([url, pipe, secret, secret.as_uri()])
        entities = "".join(f'<!ENTITY e{n} SYSTEM "{place}">' for n, place in places)
        prolog = f'<!DOCTYPE a SYSTEM "{url}" [{entities}<!ENTITY % p SYSTEM "{pipe}">%p;]>'
        text = "a&e0;&e1;&e2;&e3;"
        include = f'<include xmlns="http://www.w3.org/2001/XInclude" href="{secret}" parse="text"/>'
        action = b"/OpenAction<</S/URI/URI(%b)>>" % url.encode()
        frames = f'<img src="{url}"><iframe src="{pipe}"></iframe>a'
        outside = mail(mail(""), f'message/external-body; access-type=local-file; name="{pipe}"')
        page = mail(frames, "text/html", f"Content-Location: {url}")
        files = {
            "a.md": f"![]({url}) ![[{pipe}]] {frames}",
            "a.eml": mail([mail("a"), outside], "multipart/mixed"),
            "a.mht": mail([page], "multipart/related"),
            "a.pptx": pptx("<a:p><a:t>a</a:t></a:p>", prolog=prolog.replace("%p;", "")),
            "a.xml": f"{prolog}<a>{text}{include}</a>",
            "a.docx": docx(f"<w:t>{text}</w:t>", prolog),
            "a.html": f'<script src="{url}"></script><iframe src="{secret}"></iframe>a',
            "a.pdf": pdf(["a"], catalog=action),
            "outside.epub": epub([str(secret)], {}),
            "remote.epub": epub([url], {}),
        }
        summary, texts = extract(files, **SKIPPING)
        assert (set(texts.values()), len(texts)) == ({"a"}, 8)
        assert counts_of(summary)["EPUB skipped"] == 2
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()


def test_document_of_a_known_size_over_the_limit_is_not_read():
    with open("a.pdf", "w+b") as file:
        file.truncate(520 << 20)
        document = Document("a.pdf", "a.pdf", "", "", "", "", (), "PDF")
        source = Source(b"", iter(lambda: file.read(1 << 20), b""))
        with pytest.raises(UsageError, match="over the limit of 512 MiB"):
            list(Extractor(Reading("lines")).cut(document, source, print, lambda: file))
        assert file.tell() < 20 << 20
