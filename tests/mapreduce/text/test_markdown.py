"""Markdown gives the text that its rendered page shows, at any size."""

import gzip
from pathlib import Path

import pytest
from mapreduce.input_jobs import Killed, run_until_killed
from mapreduce.text.sample_documents import counts_of, extract, write, zipped
from support import import_or_skip

from engine.mapreduce.client import Request, run
from engine.mapreduce.execution.executor import Executor
from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.extraction import extractor, kinds, markdown_sections

import_or_skip("pyromark", "text")
pytestmark = pytest.mark.processes
CASES = {
    "links": ('[a](https://b.org/c "d") [e][f] <https://g.org> <h@i.org>\n\n[f]: /j', "a e"),
    "pictures": ("a ![b](data:image/png;base64,iVBO+Rw0K/GgoA) ![[c.png]]", "a"),
    "emphasis": ("# a {#b}\n_c_ un**d**o ~~e~~ f_g &eacute;", "a\n\nc undo e f_g é"),
    "yaml": ("---\ntitle: a\ntags:\n- b\n---\nc", "c"),
    "toml": ("+++\r\ntitle = 'a'\r\n+++\r\nc", "c"),
    "returns": ("---\ra: b\r---\r# c\r\r[d](e)", "c\n\nd"),
    "rules": ("---\na\n\n---\nb: c\n\n---\nd", "a\n\nb: c\n\nd"),
    "table": ("|a|b|\n|-|:-:|\n|c|d|", "a\n\nb\n\nc\n\nd"),
    "lists": ("1. a\n2. b\n\n- [x] c\n\n> [!NOTE]\n> d", "a\n\nb\n\nc\n\nd"),
    "footnotes": ("a[^note] b\n\n[^note]: c", "a b\n\nc"),
    "code": ("`<a>`\n```python\nb = [c](d)\n```", "<a>\n\nb = [c](d)"),
    "html": ('<p align="center">a</p>\n<!-- b -->\n<style>c{}</style>\n\nd<br>e', "a\n\nd\ne"),
    "placeholders": ("use <option> or <title> here\n\nnext", "use or here\n\nnext"),
    "logo": ('<svg width="1"></svg>\n\n[a](b)', "a"),
    "wiki": ("[[a]] [[b|c]]", "a c"),
}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_markup_is_left_out():
    summary, texts = extract({f"{name}.md": source for name, (source, _) in CASES.items()})
    assert texts == {f"{name}.md": text for name, (_, text) in CASES.items()}
    assert (counts_of(summary), summary.warnings) == ({"Markdown read": len(CASES)}, ())


def test_encodings_are_those_of_plain_text():
    files = {"a.MD": "[é](b)".encode("utf-16"), "b.markdown": "[é](b)".encode("cp1252")}
    assert extract(files, encoding="cp1252")[1] == dict.fromkeys(files, "é")


def test_packed_file_is_recognized_by_its_own_name():
    one, two = zipped({"b.md": "[c](d)"}), zipped({"e.md": "[c](d)", "f.md": "[c](d)"})
    files = {"a.zip": one, "b.zip": two, "c.md.gz": gzip.compress(b"[c](d)")}
    assert extract(files)[1] == dict.fromkeys(("a.zip", "e.md", "f.md", "c.md.gz"), "c")


@pytest.mark.parametrize("size", [20, 33, 64, 200])
def test_large_document_has_the_same_words_in_sections(size, monkeypatch):
    monkeypatch.setattr(extractor, "SECTION_BYTES", size)
    code = "````\n" + "[a](b)\n\n```\n" * 8 + "````\n\n"
    body = f"[c](d) [e][f]\n\n{code}![](data:{'g' * 150})\n\n" * 3
    source = f"---\nh: i\n---\n{body}[f]: /j\n"
    summary, texts = extract({"a.md": source.encode("utf-16")})
    assert texts["a.md"].split() == ["c", "e", *["[a](b)", "```"] * 8] * 3
    assert counts_of(summary) == {"Markdown read": 1}


def test_line_over_the_limit_is_refused(monkeypatch):
    monkeypatch.setitem(kinds.KINDS, "Markdown", kinds.KINDS["Markdown"]._replace(bytes_max=100))
    with pytest.raises(kinds.Refusal, match="for one line"):
        list(markdown_sections.sections(Source(b"a " * 1000), 10))


def die(*_, **__):
    raise Killed


def test_killed_job_that_took_markdown_for_plain_text_starts_over(capfd):
    write({"a.md": "[a](b)"})
    options = (("extract", "yes"),)
    request = Request("wordcount", ("in",), "out", on="inline", reducers=1, options=options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kinds, "missing_package", lambda kind: "pyromark")
        patch.setattr(Executor, "reduce", die)
        run_until_killed(request)
    run(request._replace(resume=True))
    assert Path("out/mr-out-0").read_text() == "a 1\n"
    assert "the job starts over, since" in capfd.readouterr().err
