"""Project Gutenberg's layout, its official mirrors, and downloads that are cut off.

The catalogue is the real one, with loopback addresses. The books are filler of the right size.
"""

import hashlib
import json
import re
import shutil
import socket
import time

import pytest

from engine.corpora import archives, download
from engine.corpora.catalogue import load_catalogue
from engine.corpora.fetch import fetch
from engine.errors import ConnectionFailed, RefusedError
from engine_cmd import data as command

REAL = load_catalogue()
TEXTS = list(REAL.of_set("books").values())
LAYOUT = "cache/epub/{0}/pg{0}.txt"


def ebook(text):
    header = f"\ufeffTitle: {text.title}\r\nAuthor: {text.author}\r\n[eBook #{text.ebook}]\r\n"
    marker = f"*** {{}} OF THE PROJECT GUTENBERG EBOOK {text.title.upper()} ***\r\n"
    body = "some words\r\n" * (text.digests["labs"].bytes // 12)
    return (header + marker.format("START") + body + marker.format("END") + "Licence\r\n").encode()


BOOKS = {text.name: ebook(text) for text in TEXTS}
THIRD, THIRD_PATH = BOOKS[TEXTS[2].name], LAYOUT.format(TEXTS[2].ebook)


def files(layout=LAYOUT):
    return {layout.format(text.ebook): BOOKS[text.name] for text in TEXTS}


def contents(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir() if file.name[0] != "_"}


@pytest.fixture
def website(new_site):
    return new_site()


@pytest.fixture
def official(new_site):
    """Return the two official mirrors, still empty."""
    return new_site(), new_site()


@pytest.fixture
def catalogue(website, official, monkeypatch):
    """Return the real catalogue with loopback addresses, and make it the installed one."""

    def moved(url, site):
        return re.sub(r"^https://[^/]+", site.url, url)

    edition = REAL.editions["gutenberg"]
    edition = edition._replace(
        urls=tuple(moved(url, website) for url in edition.urls),
        mirrors=tuple(moved(*pair) for pair in zip(edition.mirrors, official, strict=True)),
    )
    catalogue = REAL._replace(editions=REAL.editions | {"gutenberg": edition})
    monkeypatch.setattr("engine.corpora.fetch.load_catalogue", lambda: catalogue)
    return catalogue


@pytest.fixture(autouse=True)
def pauses(monkeypatch, catalogue):
    """Return the list of pauses, which take no time."""
    pauses = []
    monkeypatch.setattr(time, "sleep", pauses.append)
    return pauses


def serve(site, files, prefix="/"):
    site.pages |= {prefix + path: page for path, page in files.items()}


@pytest.fixture(params=["folder", "site", "tar", "zip"])
def publish(request, tmp_path, site):
    """Return a function that makes a mirror of some files and returns its path or URL."""

    def publish(files):
        if request.param == "site":
            serve(site, files, "/pub/")
            return site.url + "/pub/"
        folder = tmp_path / "mirror"
        for path, data in files.items():
            (folder / path).parent.mkdir(parents=True, exist_ok=True)
            (folder / path).write_bytes(data)
        if request.param == "folder":
            return str(folder)
        return shutil.make_archive(str(folder), request.param, folder)

    return publish


# --- --mirror ------------------------------------------------------------------------------------


@pytest.mark.parametrize("layout", [LAYOUT, "{0}/pg{0}.txt"])
def test_mirror_with_gutenberg_layout_delivers_the_books(tmp_path, publish, layout, pauses):
    mirror = publish(files(layout) | {layout.format(1): b"another book"})
    report = fetch("texts", mirror)
    assert (report.source, report.origin, report.edition) == ("mirror", mirror, "gutenberg")
    assert contents(tmp_path / "texts") == BOOKS
    digests = [hashlib.sha256(data).hexdigest() for data in BOOKS.values()]
    assert [entry["sha256"] for entry in report.files] == digests
    assert fetch("texts", mirror).already
    assert not pauses


FLAWS = {
    "is missing": None,
    "is cut off": THIRD[: len(THIRD) * 9 // 10],
    "has 22 bytes": b"<html>Not found</html>",
    "does not say that it is ebook 84": THIRD.replace(b"#84]", b"#841]"),
    "does not mention 'Shelley'": THIRD.replace(b"Shelley", b"Godwin"),
}


@pytest.mark.parametrize("reason", FLAWS)
def test_mirror_with_a_flawed_book_is_refused(tmp_path, publish, reason):
    flawed = {path: data for path, data in (files() | {THIRD_PATH: FLAWS[reason]}).items() if data}
    with pytest.raises(RefusedError, match=f"ebook 84, Frankenstein.*, {reason}"):
        fetch("texts", publish(flawed), any_edition=True)
    assert not (tmp_path / "texts").exists()


def test_catalogue_names_take_precedence_over_the_gutenberg_layout(publish):
    assert fetch("texts", publish(files() | BOOKS), any_edition=True).edition == "unknown"


def test_website_named_as_a_mirror_gets_pauses_and_its_robots_txt(website, pauses):
    serve(website, files())
    assert fetch("a", website.url).edition == "gutenberg"
    assert pauses == [2.0] * 8
    website.pages["/robots.txt"] = b"User-agent: *\nDisallow: /cache/\n"
    with pytest.raises(ConnectionFailed, match=r"robots\.txt excludes programs"):
        fetch("b", website.url)


def test_archive_over_the_limit_is_refused_by_its_size(tmp_path, site, monkeypatch):
    monkeypatch.setattr(archives, "TOTAL_BYTES_MAX", 1 << 20)
    (tmp_path / "all.tar.zip").write_bytes(bytes(2 << 20))
    with pytest.raises(RefusedError, match="and the limit is 1,048,576"):
        fetch("texts", "all.tar.zip")
    site.pages["/all.tar.zip"] = {"Content-Length": 11 << 30}, b""
    with pytest.raises(ConnectionFailed, match="longer than 1,048,576 bytes"):
        fetch("texts", site.url + "/all.tar.zip")


# --- bodies --------------------------------------------------------------------------------------

CHUNKED = {"Transfer-Encoding": "chunked"}
CHUNK = b"%x\r\n%s\r\n" % (len(THIRD), THIRD)
SHORT = {
    "one byte": ({"Content-Length": len(THIRD)}, THIRD[:-1]),
    "all bytes": ({"Content-Length": len(THIRD)}, b""),
    "in a chunk": (CHUNKED, CHUNK[:-5]),
    "last chunk": (CHUNKED, CHUNK),
}


@pytest.mark.parametrize("page", SHORT.values(), ids=SHORT)
@pytest.mark.parametrize("path", [THIRD_PATH, TEXTS[2].name])
def test_body_shorter_than_its_length_is_refused(tmp_path, site, page, path):
    serve(site, (files() if path == THIRD_PATH else BOOKS) | {path: page})
    with pytest.raises(ConnectionFailed, match=f"{path}: the body ended"):
        fetch("texts", site.url, any_edition=True)
    assert not (tmp_path / "texts").exists()


@pytest.mark.parametrize("path", [THIRD_PATH, TEXTS[2].name])
def test_cut_body_without_a_length_is_refused(site, path):
    cut = {}, THIRD[: len(THIRD) * 6 // 10]
    serve(site, (files() if path == THIRD_PATH else BOOKS) | {path: cut})
    with pytest.raises(RefusedError, match="is cut off"):
        fetch("texts", site.url, any_edition=True)


@pytest.mark.parametrize(
    "page", [THIRD, ({}, THIRD), (CHUNKED, CHUNK + b"0\r\n\r\n")], ids=["length", "none", "chunks"]
)
def test_whole_body_is_accepted_up_to_the_limit(site, page):
    site.pages["/book"] = page
    assert download.get(site.url + "/book", limit=len(THIRD)) == THIRD
    with pytest.raises(download.SourceUnavailable, match="longer than"):
        download.get(site.url + "/book", limit=len(THIRD) - 1)


# --- official mirrors ----------------------------------------------------------------------------


def test_user_without_npm_gets_books_from_an_official_mirror(
    tmp_path, website, official, pauses, capsys
):
    serve(official[0], files())
    assert command.main(["fetch"]) == 0
    out, err = capsys.readouterr()
    assert f"from a mirror of Project Gutenberg ({official[0].url}), edition gutenberg" in out
    assert "its digests are not in the catalogue" in out
    assert "npm: skipped: npm is not installed" in err
    assert contents(tmp_path / "texts") == BOOKS
    assert official[0].requests == ["/robots.txt", *(f"/{path}" for path in files())]
    assert pauses == [2.0] * 8
    assert website.requests == official[1].requests == []
    assert command.main(["fetch", "--source", "gutenberg-mirror", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert (report["source"], report["already"]) == ("gutenberg-mirror", True)


@pytest.mark.parametrize(
    "flaw",
    [
        {THIRD_PATH: 404},
        {THIRD_PATH: 429},
        {THIRD_PATH: SHORT["one byte"]},
        {THIRD_PATH: FLAWS["is cut off"]},
        {"robots.txt": b"User-agent: *\nDisallow: /\n"},
    ],
)
def test_second_official_mirror_replaces_a_failing_one(tmp_path, official, flaw):
    serve(official[0], files() | flaw)
    serve(official[1], files("gutenberg-epub/{0}/pg{0}.txt"))
    assert fetch("texts").origin == official[1].url
    assert contents(tmp_path / "texts") == BOOKS
    assert official[0].requests[-1][1:] in flaw


def test_without_a_network_texts_are_generated_without_pauses(monkeypatch, pauses, capsys):
    def no_network(*address):
        raise socket.gaierror("no network")

    monkeypatch.setattr(socket, "getaddrinfo", no_network)
    assert command.main(["fetch"]) == 0
    out, err = capsys.readouterr()
    assert out == "texts: 8 texts, 3,145,728 bytes, generated prose\n"
    assert err.count("no network") == 2
    assert not pauses


def test_official_mirrors_use_https_and_are_not_the_website():
    edition = REAL.editions["gutenberg"]
    for url in edition.mirrors:
        assert url.startswith("https://")
        assert url.split("/")[2] not in {website.split("/")[2] for website in edition.urls}
