"""Each format gives its text and nothing else, under the name of its document."""

import gzip
import io
import shutil
import tarfile
import zlib
from pathlib import Path

import pytest
from mapreduce.input_jobs import records
from mapreduce.text.sample_documents import (
    counts_of,
    docx,
    epub,
    extract,
    odt,
    one_of_each,
    pdf,
    response,
    warc_record,
    wiki,
    wiki_page,
    write,
    zipped,
)
from support import IN_CI, run

from engine.errors import JobFailed, UsageError
from engine.mapreduce.inputs.extraction import extractor, xml_text

pytestmark = pytest.mark.processes
PNG = b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR\0\0\0\x01"


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def check(suffix, cases, **options):
    """Check the text of each of the pairs (document, text)."""
    files = {f"{number:02}{suffix}": data for number, (data, _) in enumerate(cases)}
    texts = extract(files, **options)[1]
    assert [texts.get(name, "") for name in files] == [text for _, text in cases]


def test_html_gives_the_blocks_of_its_body():
    xhtml = '<html xmlns="http://www.w3.org/1999/xhtml"><head><title/><script src="a"/></head>'
    cases = [
        ("<title>t</title><style>a{}</style><p class=a>one&nbsp;caf&eacute;", "one\xa0café"),
        (
            "<p>un<b>believ</b>able</p><p>next<script>var a</script><!-- b -->",
            "unbelievable\n\nnext",
        ),
        ("<div>a</div><div>b</div><ol><li>c<li>d</ol>", "a\n\nb\n\nc\n\nd"),
        ("<table><caption>a</caption><tr><td>b<td>c<tr><td>d</table>", "a\n\nb\n\nc\n\nd"),
        ("<p>a<br>b<BR />c<br><br>d", "a\nb\nc\n\nd"),
        ("<pre>a\n<b>b</b>\n\nc</pre>", "a\nb\n\nc"),
        ("<figure><img alt=x><figcaption>a</figcaption></figure>", "a"),
        ("<details><summary>a</summary>b</details>", "a\n\nb"),
        ("<ruby>漢<rt>kan</rt></ruby>字", "漢字"),
        (f"{xhtml}<body><p>a<br/>b</p></body></html>", "a\nb"),
        ("""<a title="a>b" id='c'>x</a><A\nhref=it's>y's > z</A> <<i>b</i>""", "xy's > z <b"),
        ("<frameset><frame src=a></frameset>", ""),
    ]
    check(".html", cases)


def test_declared_charsets_are_used():
    russian = "Съешь же ещё этих мягких французских булок, да выпей чаю"
    old_form = '<meta http-equiv="Content-Type" content="text/html; charset=koi8-r">чай'
    cases = [
        ("<meta charset=iso-8859-1>cœur".encode("cp1252"), "cœur"),
        (old_form.encode("koi8-r"), "чай"),
        ("<meta charset='shift_jis'>髙い".encode("cp932"), "髙い"),
        ("<meta charset=iso-2022-jp>日本".encode("iso2022_jp"), "日本"),
        ("<meta charset=latin1>café".encode(), "café"),
        ("<meta charset=hex>café".encode(), "café"),
        ("<p>café".encode("utf-16"), "café"),
        ("<p>café".encode("utf-8-sig"), "café"),
        (f"<!--{' ' * 5000}--><meta charset=x-cp1251>{russian}".encode("cp1251"), russian),
        ("<meta charset=hz-gb-2312>中文".encode("hz"), "中文"),
        (b"<meta charset=utf-7>C++ a+b-c", "C++ a+b-c"),
        ('<?xml version="1.0" encoding="gb2312"?><html>中文</html>'.encode("gbk"), "中文"),
    ]
    check(".html", cases)


def test_undeclared_encoding_is_not_guessed():
    from engine.mapreduce.inputs.extraction.web_pages import html_text

    page = "<p>El niño comió".encode("cp1252")
    assert html_text(page, "").decode() == "El ni\ufdd1o comi\ufdd1"
    assert html_text(page, "cp1252").decode() == "El niño comió"


def test_wrong_charset_is_refused_unless_encoding_mends_it():
    files = {"a.html": b"<meta charset=utf-8>caf\xe9", "b.html": b"<meta charset=koi8-r>\xde"}
    with pytest.raises(UsageError, match=r"a\.html.*--encoding"):
        extract(files)
    summary, texts = extract(files, encoding="cp1252")
    assert (texts, summary.warnings) == ({"a.html": "café", "b.html": "ч"}, ())


XML_CASES = [
    ("<r><x>one</x><y z='z'><name>A</name><name>B</name></y></r>", "one\n\nA B"),
    ("<p>un<odd>believ</odd>able\n\n  <hi>and</hi> so</p>", "unbelievable and so"),
    ("<p>a <choice><sic>teh</sic><corr>the</corr></choice> b<pb/>c</p>", "a teh b\nc"),
    ("<TEI><teiHeader>h</teiHeader><p>a<note>n</note>b<lb/>c</p></TEI>", "a\n\nn\n\nb\nc"),
    ("<p>re<lb break='no'/>turn</p>", "return"),
    ("<s><w>The </w><w>cat</w></s>", "The cat"),
    ("<!DOCTYPE a [<!ENTITY e 'own'>]><a>&e; caf&eacute; <![CDATA[<x>]]></a>", "own café <x>"),
    ('<?xml version="1.0" encoding="Shift_JIS"?><a>日本</a>'.encode("cp932"), "日本"),
    ('<?xml version="1.0" encoding="UTF-16"?><a>é</a>'.encode("utf-16"), "é"),
]


@pytest.mark.parametrize("is_large", [False, True])
def test_xml_gives_its_text_with_the_ends_of_blocks(is_large, monkeypatch):
    if is_large:
        monkeypatch.setattr(extractor, "RAW_BYTES_MAX", 10)
    check(".xml", XML_CASES)


def test_text_of_xml_does_not_depend_on_its_pieces():
    for source, text in XML_CASES[:6]:
        pieces = (bytes([byte]) for byte in source.encode())
        assert xml_text._AnyWalker().read(pieces) == text


def test_docx_joins_runs_and_leaves_out_what_is_not_shown():
    body = """<w:p><w:pPr><w:tabs><w:tab/></w:tabs></w:pPr><w:r><w:t>un</w:t></w:r>
        <w:r><w:t>believ</w:t><w:softHyphen/><w:t>able</w:t><w:tab/><w:t>x</w:t></w:r>
        <w:del><w:r><w:delText>deleted</w:delText></w:r></w:del><w:r><w:noBreakHyphen/></w:r>
        <w:r><w:instrText>HYPERLINK</w:instrText><w:t>ray</w:t><w:br/><w:t>line</w:t></w:r></w:p>
        <w:p><mc:Choice><w:p><w:t>box</w:t></w:p></mc:Choice>
        <mc:Fallback><w:t>box</w:t></mc:Fallback></w:p>"""
    data = docx(body, footnotes="<w:p><w:t>note</w:t></w:p>", header1="<w:t>header</w:t>")
    check(".docx", [(data, "unbelievable x-ray\nline\n\nbox\n\nnote")])


def test_odt_has_notes_but_no_comments():
    body = (
        "<text:h>Head</text:h><text:p>un<text:span>real</text:span><text:s/>a<text:note>"
        "<text:note-citation>1</text:note-citation><text:p>note</text:p></text:note>b"
        "<office:annotation><text:p>comment</text:p></office:annotation></text:p>"
    )
    check(".odt", [(odt(body), "Head\n\nunreal a\n\nnote\n\nb")])


def test_epub_gives_its_chapters_in_the_order_of_reading():
    members = {"book/a b.xhtml": "<p>two", "z.xhtml": "<p>one", "book/unused.xhtml": "<p>no"}
    check(".epub", [(epub(["../z.xhtml", "a%20b.xhtml"], members), "one\n\ntwo")])


def test_pdf_joins_divided_words_but_not_compounds():
    lines = ["a well-known reser-", "vation is well-", "known in Anglo-", "Saxon cafés"]
    text = "a well-known reservation is well-known in Anglo-Saxon cafés\n\nnext\npage"
    check(".pdf", [(pdf(lines, [], ["next", "page"]), text)])


def test_blank_pdf_is_empty():
    summary, texts = extract({"blank.pdf": pdf([])})
    assert (texts, counts_of(summary)) == ({}, {"PDF empty": 1})


@pytest.mark.parametrize("target", ["docx", "odt", "pdf", "epub"])
def test_document_of_libreoffice_has_the_words_of_its_source(target, tmp_path):
    if not shutil.which("soffice"):
        (pytest.fail if IN_CI else pytest.skip)("needs the package libreoffice-writer-nogui")
    source = "<meta charset=utf-8><h1>Première</h1><p>un<b>believ</b>able office<ul><li>item</ul>"
    Path("a.html").write_text(source, "utf-8")
    command = ["soffice", f"-env:UserInstallation=file://{tmp_path.parent}/office", "--headless"]
    run([*command, "--infilter=HTML (StarWriter)", "--convert-to", target, "a.html"])
    assert Path(f"a.{target}").exists(), "LibreOffice has not converted it; is Writer installed?"
    (text,) = records(f"a.{target}", records="documents")
    assert list(filter(str.isalpha, text.split())) == ["Première", "unbelievable", "office", "item"]


@pytest.mark.parametrize(("name", "head"), [("a.srt", ""), ("a.vtt", "WEBVTT\n\n")])
def test_subtitles_keep_numbers_and_comparisons(name, head):
    cues = enumerate(["born in\n1914", "a < b and c > d", "and in\n1984"], 1)
    text = "\n".join(f"{n}\n00:00:0{n}.000 --> 00:00:0{n}.500\n{cue}\n" for n, cue in cues)
    assert extract({name: head + text})[1] == {name: "born in\n1914\na < b and c > d\nand in\n1984"}


def test_subtitles_give_only_what_is_said():
    srt = (
        "1\r\n00:00:01,000 --> 00:00:02,000\r\n{\\an8}<i>One</i>\r\n<font color=red>two</font>\r\n"
    )
    srt += "\r\n2\r\n00:00:03,000 --> 00:00:04,000\r\nthree\r\n"
    vtt = (
        "WEBVTT\nKind: captions\n\nSTYLE\n::cue {}\n\nfirst\n00:01.000 --> 00:02.000 align:start\n"
    )
    vtt += "<v Ann>R&amp;D\n\nNOTE remark\n\nsecond\n00:03.000 --> 00:04.000\nend\n"
    rolling = "WEBVTT\n\n00:01.000 --> 00:02.000\n \na<00:00:01.500><c> b</c>\n\n"
    rolling += "00:02.000 --> 00:03.000\na b\nc<00:00:02.500><c> d</c>\n"
    event = "0,0:00:01.00,0:00:02.00,Default,,0,0,0,,"
    ass = f"[Script Info]\nTitle: t\n[Events]\nComment: {event}no\n"
    ass += f"Dialogue: {event}{{\\b1}}One, two\\Nthree\nDialogue: {event}{{\\p1}}m 0 0 l 1 1\n"
    cases = [(srt, "One\ntwo\nthree"), (srt.encode("utf-16"), "One\ntwo\nthree")]
    cases.append((vtt.replace("\n", "\r"), "R&D\nend"))
    check("", [*cases, (vtt, "R&D\nend"), (rolling, "a b\nc d"), (ass, "One, two\nthree")])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_dump_gives_the_last_revision_of_its_articles(encoding):
    dump = wiki(
        wiki_page("R&D", "old", "new </page>"),
        wiki_page("Moved", "#WEITERLEITUNG [[R&D]]", more='<redirect title="R" />'),
        wiki_page("Talk:R&D", "talk", space=1),
        wiki_page("Blank", "{{stub}}"),
    )
    summary, texts = extract({"dump.xml": dump.decode().encode(encoding)})
    assert texts == {"R&D": "new"}
    assert counts_of(summary) == {"MediaWiki read": 1, "MediaWiki skipped": 2, "MediaWiki empty": 1}


def test_warc_decodes_responses_and_skips_what_is_no_text():
    packed = gzip.compress(b"<p>packed")
    chunked = b"3\r\n%b\r\n%x\r\n%b\r\n0\r\n\r\n" % (packed[:3], len(packed) - 3, packed[3:])
    codings = ("Transfer-Encoding: chunked", "Content-Encoding: gzip")
    crawl = [
        warc_record("", b"software: x", "warcinfo", "application/warc-fields"),
        warc_record("a", b"GET / HTTP/1.1\r\n\r\n", "request"),
        response("<chunked>", chunked, *codings),
        response("stored decoded", b"<p>plain", *codings),
        response("deflate", zlib.compress(b"<p>raw")[2:-4], "Content-Encoding: deflate"),
        response("charset", "<p>чай".encode("koi8-r"), media_type='TEXT/html; charset="KOI8-R"'),
        response("text", b"a <b>", media_type="text/plain"),
        response("pdf", pdf(["paper"]), media_type="application/pdf"),
        warc_record("resource", b"<p>saved", "resource", "text/html"),
        warc_record("metadata://log", b"log", "resource", "text/plain"),
        response("image", PNG, media_type="image/png"),
        response("script", b"var a", media_type="text/javascript"),
        response("missing", b"<p>Not found", status="404 Not Found"),
        response("mislabelled", PNG),
    ]
    summary, texts = extract({"crawl.warc.gz": b"".join(map(gzip.compress, crawl))})
    assert texts == {
        "chunked": "packed",
        "stored decoded": "plain",
        "deflate": "raw",
        "charset": "чай",
        "text": "a <b>",
        "pdf": "paper",
        "resource": "saved",
    }
    assert (counts_of(summary), summary.warnings) == ({"WARC read": 7, "WARC skipped": 4}, ())


@pytest.mark.parametrize(
    "record",
    [
        response("cut", pdf(["paper"])[:40], media_type="application/pdf"),
        response("packed", b"\x1f\x8b\x08" + bytes(20), "Content-Encoding: compress"),
    ],
    ids=["PDF", "encoding"],
)
def test_page_of_a_crawl_whose_text_cannot_be_read_is_refused(record):
    with pytest.raises(UsageError, match=r"damaged.*--skip-unreadable"):
        extract({"crawl.warc": record})


@pytest.mark.parametrize("name", ["a.warc", "a.wet", "dump.xml"])
@pytest.mark.parametrize("compress", [bytes, gzip.compress])
def test_incomplete_dump_fails(name, compress):
    data = one_of_each()[name]
    data = compress(data * (1 if name == "dump.xml" else 2))
    for cut in (15, 30, 80):
        with pytest.raises(JobFailed, match="damaged or incomplete"):
            extract({name: data[:-cut]})


def tar_of(files):
    with tarfile.open(fileobj=(data := io.BytesIO()), mode="w:gz") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return data.getvalue()


FORMS = {
    "files": lambda files: files,
    "no suffixes": lambda files: {str(n): data for n, data in enumerate(files.values())},
    "compressed": lambda files: {f"{name}.gz": gzip.compress(data) for name, data in files.items()},
    "zip": lambda files: {"all.zip": zipped(files)},
    "tar": lambda files: {"all.tgz": tar_of(files)},
    "large": lambda files: files,
}


@pytest.mark.parametrize("form", FORMS)
def test_each_kind_is_recognized_in_any_form(form, monkeypatch):
    if form == "large":
        monkeypatch.setattr(extractor, "RAW_BYTES_MAX", 10)
    files = one_of_each()
    if form == "no suffixes":
        del files["a.mht"]  # which is mail without its name
    summary, texts = extract(FORMS[form](files))
    assert list(texts.values()) == ["some words"] * len(files)
    assert {"Title", "https://example.org/a", "https://example.org/b"} < texts.keys()
    counts = counts_of(summary)
    assert counts.pop("mail read") == 2  # the message of the mailbox too
    assert list(counts.values()) == [1] * (len(files) - 2)
    assert not summary.warnings


def test_other_files_beside_pages_add_no_words():
    plain = {"notes.txt": "a <b> c", "named.pdf": "only text", "named.xml": "no markup"}
    others = {"a.png": PNG, "a.svg": "<svg/>", "logo": '<?xml version="1.0"?><svg xmlns="s"/>'}
    summary, texts = extract(plain | others | {"wide.txt": "wide".encode("utf-16-le")})
    assert texts == plain | {"wide.txt": "wide"}
    assert counts_of(summary) == {"text read": 4, "binary skipped": 1, "web asset skipped": 2}
    assert summary.warnings == ()


def test_text_in_an_unsupported_format_is_not_taken_for_an_image():
    with pytest.raises(UsageError, match=r"a\.doc is an Office document.*--skip-unreadable"):
        extract({"a.doc": b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" + bytes(100)})


def test_other_records_still_get_the_markup():
    write({"a.html": "<html><p>a"})
    assert records("in", records="auto") == records("in", records="lines") == ["<html><p>a"]
