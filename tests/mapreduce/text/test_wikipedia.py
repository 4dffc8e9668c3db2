"""Dumps of MediaWiki: real ones against the reference, their bundles, damage, and resumed jobs."""

import bz2
import csv
import re
from collections import Counter
from pathlib import Path

import pytest
from kernels.inputs.wikitext_cases import HIDDEN, PROSE
from mapreduce.input_jobs import Killed, run_until_killed
from mapreduce.text import wikitext_reference
from mapreduce.text.sample_documents import SKIPPING, counts_of, extract, wiki, wiki_page, write
from support import engine

from engine.errors import UsageError
from engine.mapreduce.client import Request, run
from engine.mapreduce.execution.executor import Executor
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.extraction import kinds, mediawiki
from engine.mapreduce.inputs.extraction.kinds import KINDS, MEDIAWIKI
from engine.mapreduce.inputs.extraction.process import ExtractionProcess

pytestmark = pytest.mark.processes
SAMPLES = Path(__file__).with_name("wikipedia")
LOCAL_NAMES = {"en": ("file", "category"), "ja": ("ファイル",), "uk": ("файл", "категорія")}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def pages_of(dump):
    bundles = list(mediawiki.bundles(Source(dump)))
    pages = [page for data, _, context in bundles for page in mediawiki.pages(data, *context)]
    assert len(pages) == sum(bundle.pages for bundle in bundles)
    return pages


def counted(*arguments):
    """Return the table of `engine count`, with the first column of counts."""
    ran = engine("count", *arguments, "--out", "table.csv", "--force")
    assert ran.code == 0, ran.err
    with open("table.csv", encoding="utf-8") as file:
        return Counter({row["word"]: int(row["count"]) for row in csv.DictReader(file)})


@pytest.mark.parametrize("language", LOCAL_NAMES)
def test_words_of_a_real_dump_are_those_of_the_reference(language):
    path = SAMPLES / f"{language}wiki.xml.bz2"
    pages = bz2.decompress(path.read_bytes()).split(b"</page>")
    articles = [page for page in pages if b"<ns>0</ns>" in page and b"<redirect" not in page]
    texts = [wikitext_reference.page_text(page, *LOCAL_NAMES[language]) for page in articles]
    write({"reference.txt": "\n\n".join(texts)})
    expected, found = counted("in/reference.txt"), counted(path, "--workers", "2")
    assert expected.total() > 5000
    assert (expected - found).total() + (found - expected).total() < expected.total() / 1000


def test_cases_of_the_kernel_have_the_words_of_the_reference():
    def words(source):
        page = wiki_page("", source).encode()
        return re.findall(r"\w+", wikitext_reference.page_text(page, *HIDDEN))

    assert [one for one, prose in PROSE.items() if words(one) != re.findall(r"\w+", prose)] == []


# --- pages and bundles ---------------------------------------------------------------------------


def test_pages_are_found_wherever_the_pieces_of_dumps_end(monkeypatch):
    """Each of two dumps in one file has its own namespaces. Old ones have no element `ns`."""
    first = wiki(*(wiki_page(str(n), "word " * n) for n in range(40)))
    second = wiki(wiki_page("Fichier:A", "a"), wiki_page("Datei:B", "b"))
    second = second.replace(b">Datei<", b">Fichier<").replace(b"<ns>0</ns>", b"")
    expected = pages_of(first + second)
    assert [page.name for page in expected if page.data] == [*map(str, range(40)), "Datei:B"]
    assert expected[0].context == (("datei", "kategorie"), True)
    assert expected[-1].context == (("fichier", "kategorie"), True)
    for size in range(8, 400):
        monkeypatch.setattr(mediawiki, "PIECE_BYTES", size)
        assert pages_of(first + second) == expected


def test_pages_of_all_bundles_are_separate_documents():
    write({"dump.xml": wiki(*[wiki_page("Same", "word" + " " * 1000)] * 1000)})
    assert counted("in", "--workers", "2") == {"word": 1000}
    assert "word,1000,1000," in Path("table.csv").read_text()


def test_only_a_huge_article_needs_the_process_for_extraction(monkeypatch):
    sent, original = [], ExtractionProcess.extract

    def note(self, kind, pieces, arguments):
        sent.append(kind)
        return original(self, kind, pieces, arguments)

    monkeypatch.setattr(ExtractionProcess, "extract", note)
    huge = "[[Datei:a]]b" + " " * KINDS[MEDIAWIKI].in_worker_bytes_max
    texts = extract({"dump.xml": wiki(wiki_page("Small", "a"), wiki_page("Huge", huge))})[1]
    assert (texts, sent) == ({"Small": "a", "Huge": "b"}, [MEDIAWIKI])


def texts_of(dump, option=""):
    pages = [page for page in pages_of(dump) if page.data]
    return [mediawiki.page_text(page.data, option, *page.context) for page in pages]


@pytest.mark.parametrize(("language", "text"), [("en", b"2-{a}-b"), ("sr-Cyrl", b"2ab")])
def test_language_converter_applies_only_in_its_languages(language, text):
    root = f'<mediawiki xml:lang="{language}">'.encode()
    assert texts_of(wiki(wiki_page("A", "2-{a}-b")).replace(b"<mediawiki>", root)) == [text]


def test_superscript_is_a_word_unless_it_is_an_ending():
    page = wiki_page("A", "a\n\nm<sup>2</sup> s<sup>3</sup>\n\nb\n\n1<SUP>st</SUP>")
    assert texts_of(wiki(page)) == [b"a\n\nm 2 s 3\n\nb\n\n1st"]


def test_page_of_another_content_model_is_no_article():
    pages = (
        wiki_page("A", model).replace("<text>", f"<model>{model}</model><text>")
        for model in ("wikibase-item", "wikitext", "css")
    )
    assert texts_of(wiki(*pages)) == [b"wikitext"]


@pytest.mark.parametrize(
    ("declared", "encoding", "option", "text"),
    [
        ("koi8-r", "koi8-r", "", "чай".encode()),
        ("koi8-r", "utf-8", "", "чай".encode()),
        ("utf-8", "koi8-r", "koi8-r", "чай".encode()),
        ("utf-8", "koi8-r", "", b"\xff" * 3),
    ],
)
def test_dump_is_decoded_as_declared_unless_it_is_unicode(declared, encoding, option, text):
    dump = f'<?xml version="1.0" encoding="{declared}"?>{wiki(wiki_page("A", "чай")).decode()}'
    assert texts_of(dump.encode(encoding), option) == [text]


def test_unusual_xml_gives_the_same_text():
    texts = {"CDATA": "<![CDATA[a<br>b]]>", "Numbers": "&#91;&#x5B;a]]&apos;", "CR": "a\r\n\r\nb"}
    dump = wiki(*(wiki_page(name, "@").replace("@", text) for name, text in texts.items()))
    assert extract({"dump.xml": dump})[1] == {"CDATA": "a b", "Numbers": "a'", "CR": "a\n\nb"}


@pytest.mark.parametrize(
    ("part", "damage", "name"),
    [(b"@", bad, "B") for bad in (b"&", b"<", b"\1")] + [(b"<title>B", b"", "dump.xml/2")],
)
def test_damaged_page_is_named_and_can_be_skipped(part, damage, name):
    dump = wiki(wiki_page("A", "a"), wiki_page("B", "b@"), wiki_page("C", "c"))
    files = {"dump.xml": dump.replace(part, damage)}
    with pytest.raises(UsageError, match=rf"^{name} in .*dump.xml is damaged \(.*--skip-unread"):
        extract(files, "in/dump.xml")
    summary, texts = extract(files, "in/dump.xml", **SKIPPING)
    assert texts == {"A": "a", "C": "c"}
    assert counts_of(summary) == {"MediaWiki read": 2, "MediaWiki skipped": 1}


# --- work that was done with other packages ------------------------------------------------------


def strip_otherwise(patch):
    patch.setattr(mediawiki, "strip_markup", lambda *_: b"old")


def die(*_, **__):
    raise Killed


@pytest.mark.parametrize("starts_over", [True, False])
def test_killed_job_starts_over_if_it_had_other_packages(starts_over, capfd):
    write({"a": wiki(wiki_page("A", "new"))})
    options = (("extract", "yes"), ("input-skip-unreadable", "yes"))
    request = Request("index", ("in",), "out", on="inline", reducers=1, options=options)
    with pytest.MonkeyPatch.context() as patch:
        strip_otherwise(patch)
        patch.setattr(Executor, "reduce", die)
        if starts_over:
            patch.setattr(kinds, "extraction_variant", lambda: "other")
        run_until_killed(request)
    run(request._replace(resume=True))
    assert Path("out/mr-out-0").read_text().split()[0] == ("new" if starts_over else "old")
    assert ("the job starts over, since" in capfd.readouterr().err) == starts_over


KILLED_AFTER_FIRST_CORPUS = """
import os, sys
from engine.mapreduce.inputs.extraction import mediawiki
from engine_cmd.main import main
mediawiki.strip_markup = lambda source, *_: b"old" if source == b"new" else os._exit(9)
main(sys.argv[1:])
"""


@pytest.mark.parametrize("is_other", [True, False])
def test_finished_corpus_is_counted_again_if_it_had_other_packages(is_other):
    write({"a.xml": wiki(wiki_page("A", "new")), "b.xml": wiki(wiki_page("B", "other"))})
    command = ("count", "in/a.xml", "--against", "in/b.xml", "--on", "inline", "--out", "a.csv")
    assert engine(*command, code=KILLED_AFTER_FIRST_CORPUS).code == 9
    if is_other:
        saved = Path(".a.csv.engine-count/job-0.json")
        saved.write_text(saved.read_text().replace('"extraction": "', '"extraction": "other'))
    assert engine(*command, "--resume").code == 0
    words = {line.partition(",")[0] for line in Path("a.csv").read_text().splitlines()[1:]}
    assert words == {"new" if is_other else "old", "other"}
