"""Archives within limits, and the catalogue."""

import random

import pytest
from mapreduce.corpora import compress, tar_of

from engine.corpora import archives
from engine.corpora.catalogue import load_catalogue

PACKAGE = compress(tar_of([("a.txt", random.Random(1).randbytes(3000))]), "gz")


def test_an_archive_that_is_too_large_is_refused(monkeypatch):
    data = compress(tar_of([("a.txt", b"0" * 1000), ("b.txt", b"0" * 1000)]), "gz")
    assert len(archives.read(data, "a.tgz")) == 2
    for bound in ({"MEMBERS_MAX": 1}, {"MEMBER_BYTES_MAX": 999}, {"TOTAL_BYTES_MAX": 1999}):
        with monkeypatch.context() as patch:
            for name, value in bound.items():
                patch.setattr(archives, name, value)
            with pytest.raises(archives.UnsafeArchive, match="large"):
                archives.read(data, "a.tgz")


@pytest.mark.parametrize("name", ["a.tar", "a.tar.gz", "a.tar.xz", "a.zip"])
@pytest.mark.parametrize("data", [b"", b"no archive", PACKAGE[:2000], b"\x1f\x8b\x08" + b"x" * 99])
def test_a_broken_archive_is_refused(name, data):
    with pytest.raises(archives.UnsafeArchive, match="unpacked"):
        archives.read(data, name)


def test_catalogue_is_complete():
    catalogue = load_catalogue()
    assert len(catalogue.of_set("books")) == 8
    assert len(catalogue.of_set("selections")) == 18
    for text in catalogue.texts:
        assert text.title
        assert text.author
        assert "Project Gutenberg" in text.licence
    assert catalogue.editions["npm"].integrity.startswith("sha512-")
    for edition in catalogue.exact_editions():
        for text in catalogue.of_set(edition.set).values():
            noted = text.digests[edition.name]
            assert len(noted.sha256) == 64
            assert bool(noted.published) == (noted.encoding != "utf-8")
    assert len({text.name for text in catalogue.texts}) == 26
    assert sum(t.digests["labs"].bytes for t in catalogue.of_set("books").values()) == 3_301_104
