"""XML, HTML, docx, odt and EPUB give the words that a reader sees, or are refused."""

import os
import re
from base64 import encodebytes
from pathlib import Path

import pytest
from mapreduce.text.sample_documents import (
    ODF_SPACES,
    OFFICE_SPACES,
    SKIPPING,
    docx,
    epub,
    extract,
    odt,
    one_of_each,
    relations,
    zipped,
)

from engine.mapreduce.inputs.decoding.source import Source
from engine.mapreduce.inputs.extraction import embedded, kinds, xml_walker
from engine.mapreduce.inputs.extraction import zipped as packages
from engine.mapreduce.inputs.extraction.docx import docx_text
from engine.mapreduce.inputs.extraction.epub import epub_text
from engine.mapreduce.inputs.extraction.kinds import PartialText, Refusal
from engine.mapreduce.inputs.extraction.odt import odt_text
from engine.mapreduce.inputs.extraction.web_pages import html_text, page_text
from engine.mapreduce.inputs.extraction.xml_text import stream_text, xml_file_text

# --- XML -----------------------------------------------------------------------------------------

PAGE_END = '<lb/><fw type="catch">rung</fw><pb n="2"/><fw type="header">Titel</fw><lb/>'
XML = {
    **{f"eine Wande{hyphen}\n  <lb/>rung": "eine Wanderung" for hyphen in "-¬⸗\xad\u2010"},
    "Wan-<lb/>\nde-<cb/>rung, a-<pb/>b": "Wanderung, ab",
    f"Wande-{PAGE_END}rung": "Wanderung",
    "<hi>Wande-</hi><lb/> <placeName>rung</placeName>": "Wanderung",
    "Wande<pc>-</pc><lb break='no'/>rung": "Wanderung",
    "Wande\n <pb break='no'/> <fw>2</fw> <lb break='no'/> rung": "Wanderung",
    "Mu\u0364-<lb/>he": "Mu\u0364he",
    "Wande-<note>No-<lb/>te</note><pb/>rung im": "Wanderung\n\nNote\n\nim",
    "Wande-</p><note>Note</note><pb/><p>rung": "Wanderung\n\nNote",
    "Ende-</p><p><lb/>neu": "Ende-\n\nneu",
    "Ende-<note>No-<lb/>te</note>neu": "Ende-\n\nNote\n\nneu",
    "Ein-<lb/>und Ausgang": "Ein- und Ausgang",
    "Elton-<lb/>See DNA-<lb/>Test WAN-<lb/>DEL": "Elton-See DNA-Test WANDEL",
    "well-<lb/>known, well-known": "well-known, well-known",
    "1837-<lb/>1842 a -<lb/>b c-<lb/>3": "1837-\n1842 a -\nb c-3",
    "a-<lb break='yes'/>b c-<br/>d": "a-\nb c-\nd",
    "see <name><surname>Ross</surname><given-names>G</given-names></name>": "see Ross G",
    "in <italic>Cell</italic><year><anchor/>2001</year><volume>7</volume>": "in Cell 2001 7",
    "ratio<xref>b</xref> (<xref>Table 1</xref>)": "ratio b (Table 1)",
    "<hi>D</hi>rop <hi>D</hi><anchor/><hi>rop</hi> H<sub>2</sub>O": "Drop Drop H2O",
    "<hi>D</hi><hi>rop</hi>": "Drop",
    "<supplied>D</supplied>rop <persName>Kant</persName>s": "Drop Kants",
    "<choice><abbr>Dr</abbr><expan>Doctor</expan></choice> X": "Dr X",
    "<choice><text>yes</text><text>no</text></choice>": "yes\n\nno",
    "light<sup>1</sup> light<hi rend='sup'>2</hi> M<hi rendition='#sup'>me</hi>": (
        "light 1 light 2 Mme"
    ),
    "light<ref>1</ref> light<a type='note'>i</a> <ref>link</ref>s": "light 1 light i links",
}


def streamed(data, size):
    pieces = (data[at : at + size] for at in range(0, len(data), size))
    return b"".join(stream_text(Source(b"", pieces), "")).decode("utf-8", "replace")


@pytest.mark.parametrize("source", XML)
def test_xml_joins_and_separates_words(source):
    data = f"<text><p>{source}</p></text>".encode()
    assert xml_file_text(data, "") == XML[source]


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_streamed_xml_does_not_depend_on_its_pieces(size, monkeypatch):
    data = f"<text><p>{'</p><p>'.join(XML)}</p></text>".encode()
    whole = xml_file_text(data, "")
    monkeypatch.setattr(xml_walker, "SECTION_CHARACTERS", 150)
    assert streamed(data, size) == whole


def test_sections_of_xml_end_outside_divided_words(monkeypatch):
    data = f"<p>{f'eine Wande- {PAGE_END} rung ' * 20}</p>".encode()
    for size in range(40, 70):
        monkeypatch.setattr(xml_walker, "SECTION_CHARACTERS", size)
        assert streamed(data, 16) == " ".join(["eine Wanderung"] * 20)


def test_text_of_xml_does_not_depend_on_its_sections(monkeypatch):
    words = "Wande-<note>a long note</note><pb/>rung light<sup>1, 2</sup> x-<lb/>ray ad-<lb/>hoc "
    data = f"<p>an ad-hoc {'word ' * 50}{words * 9}{'word ' * 50} x-ray</p>".encode()
    whole = xml_file_text(data, "")
    assert (whole.count("x-ray"), whole.count("ad-hoc"), whole.count("Wanderung")) == (10, 10, 9)
    for size in range(50, 100):
        monkeypatch.setattr(xml_walker, "SECTION_CHARACTERS", size)
        assert streamed(data, 16) == whole


BASE64 = encodebytes(bytes(range(256)) * 9).decode()
PAYLOADS = {
    f"<note>a<data>{BASE64}</data>b</note>": "a b",
    f"<seq>{'ACGTacgt' * 20}</seq>": "ACGTacgt" * 20,
    "<item><![CDATA[<p id=a>o<b>ne</b><p>m<sup>2</sup><style>x</style>]]></item>": "one\n\nm 2",
    "<rss><description>caf&amp;eacute;</description><title>&amp;lt;</title></rss>": "café\n\n&lt;",
    "<feed><summary type='html'>&lt;p>a</summary></feed>": "a",
    "<p>C++ and &lt;b>text&lt;/b></p>": "C++ and <b>text</b>",
    "<programlisting>&lt;p>a&lt;/p></programlisting>": "<p>a</p>",
    f"""<office:document {ODF_SPACES}><office:meta><n:text>x</n:text></office:meta>
        <t:p>un<t:span>real</t:span><t:s/>text</t:p></office:document>""": "unreal text",
}


@pytest.mark.parametrize("source", PAYLOADS, ids=range(len(PAYLOADS)))
def test_xml_gives_the_words_of_other_formats_in_it(source):
    assert xml_file_text(source.encode(), "") == streamed(source.encode(), 7) == PAYLOADS[source]


def test_long_text_of_an_element_is_handled_in_parts(monkeypatch):
    monkeypatch.setattr(xml_walker, "TEXT_CHARACTERS_MAX", 100)
    data = f"<r><data>{BASE64}</data><p>{'word ' * 99}</p></r>".encode()
    for size in range(5, 50):
        assert streamed(data, size).split() == ["word"] * 99


@pytest.mark.parametrize(
    "space",
    [
        "http://schemas.microsoft.com/office/word/2003/wordml",
        "http://schemas.microsoft.com/office/2006/xmlPackage",
        "http://schemas.openxmlformats.org/wordprocessingml/2006/main",
    ],
)
def test_xml_of_word_is_refused(space):
    with pytest.raises(Refusal, match="saved as docx"):
        streamed(f'<!-- a --><x:document xmlns:x="{space}">a</x:document>'.encode(), 7)


@pytest.mark.parametrize(
    ("declared", "encoding", "word"),
    [("latin1", "utf-8", "café"), ("latin1", "cp1252", "café"), ("utf-8", "cp1252", "caf\ufffd")],
)
def test_large_xml_is_decoded_as_declared_unless_it_is_unicode(declared, encoding, word):
    text = f'<?xml version="1.0" encoding="{declared}"?><a>{" " * (2 << 20)}café</a>'
    assert streamed(text.encode(encoding), 100_000) == word


# --- HTML ----------------------------------------------------------------------------------------

HTML = {
    "a <div hidden>x</div> <p HIDDEN=''>x</p> <template>x</template>b": "a b",
    "<span style='color:red; DISPLAY : none !important'>x<span>x</span>x</span>a": "a",
    "<span>a<span hidden><span title='<'>x</span>x</span>b</span>": "ab",
    "<b><span hidden>x</b>a": "a",
    "<div hidden id=S:1f>a</div><div hidden id=S>x</div>": "a",
    "<span><template shadowrootmode=open>a <slot name=s>x</slot><template>x</template> "
    "<slot name=t>c</slot></template><b slot=s>b</b>x</span>": "a b c",
    "<pre><code></code></pre><p>a\nb": "a b",
    "a<i style=visibility:hidden>x</i>b <figure hidden>x</figure>": "a b",
    "<p style='visibility:hidden'><b style='visibility:visible'>a</b>": "a",
    "<p hidden=until-found>a<p aria-hidden=true>b<p class=hidden title=' hidden '>c": "a\n\nb\n\nc",
    "<p style='display:none;display:block'>a<p hidden style='display:flex'>b": "a\n\nb",
    "<body style='display:none'><div hidden/>a<img hidden>b": "ab",
    "light<sup>1</sup> 10<sup>3</sup> <sup>2</sup>In 3.<sup>4</sup>": "light 1 10 3 2 In 3. 4",
    "light<sup><a>[1]</a></sup> an<sup><a>a</a></sup> an<a><sup>b</sup></a>": "light[1] an a an b",
    "an<a epub:type=noteref>a</a> an<a role=doc-noteref>b</a> an<a><b>3</b></a>": "an a an b an 3",
    "light<span style='vertical-align: super'>1</span> an<span class=footnote>a</span>": (
        "light 1 an a"
    ),
    "light<sup>a</sup> <sup>a</sup>Note Java<sup>TM</sup>": "light a a Note Java TM",
    "1<sup>st</sup> M<sup>me</sup> XIX<sup>e</sup> M<sup>c</sup>Coy": "1st Mme XIXe McCoy",
    "<p><sup>1<p>a</sup></sup> <a>link</a>s": "1\n\na links",
    "<span class=dropcap>D</span>rop <span class=dropcap>A</span> <u>man</u>": "Drop A man",
    "<div class=drop-cap>D</div>\n<p>rop</p><div class=dropcap>C</div>ap": "Drop\n\nCap",
    "<p class=dropcap>One</p><p>two</p>": "One\n\ntwo",
    "a<svg><title>x</title><defs><text>x</text></defs><text>b</text><text>c</text></svg>": (
        "a\n\nb\nc"
    ),
}


@pytest.mark.parametrize("source", HTML)
def test_html_gives_the_visible_words(source):
    assert html_text(source.encode(), "").decode() == HTML[source]


def test_page_with_many_marked_elements_is_within_the_limit_of_time(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lines = f"<svg><text>{'<tspan>b </tspan>' * 10_000}</text></svg>"
    texts = extract({"a.html": "<p>a<span hidden>x</span>" * 10_000 + lines + "<sup>" * 200_000})[1]
    assert texts["a.html"].split() == ["a"] * 10_000 + ["b"] * 10_000


# --- EPUB ----------------------------------------------------------------------------------------

SVG = """<svg xmlns="http://www.w3.org/2000/svg"><desc>x</desc><text><tspan y="0">une pré-</tspan>
<tspan y="9">cis</tspan><tspan x="5" y="9">ion</tspan><tspan y="18">fine</tspan></text></svg>"""


def book_with(media_type, content):
    """Return an e-book with one chapter."""
    item = f'<item id="a" href="a" media-type="{media_type}"/><itemref idref="a"/>'
    return epub([], {"book/a.opf": f"<package>{item}</package>", "book/a": content})


@pytest.mark.parametrize(
    ("media_type", "content"),
    [
        ("application/xhtml+xml", f"<html><body>{SVG}</body></html>"),
        ("image/svg+xml", f'<?xml version="1.0"?><!DOCTYPE svg [<!ENTITY a "b">]>{SVG}'),
        ("application/x-dtbook+xml", "<dtbook><p>une précision<br/>fine</p></dtbook>"),
    ],
)
def test_epub_reads_each_type_of_page(media_type, content):
    assert epub_text(book_with(media_type, content), "") == "une précision\nfine"


def test_epub_with_a_chapter_that_it_cannot_read_is_partial():
    reason = "partly unreadable, since its part book/a is in an unsupported format"
    assert epub_text(book_with("application/pdf", ""), "") == PartialText("", reason)
    assert epub_text(book_with("image/png", ""), "") == ""


def test_epub_reads_the_fallback_of_a_chapter():
    items = '<item id="a" href="a" media-type="application/pdf" fallback="b"/><itemref idref="a"/>'
    items += '<item id="b" href="b" media-type="application/xhtml+xml"/>'
    book = epub([], {"book/a.opf": f"<package>{items}</package>", "book/b": "<p>b"})
    assert epub_text(book, "") == "b"


# --- docx ----------------------------------------------------------------------------------------

VANISH, SUPERSCRIPT = "<w:vanish/>", '<w:vertAlign w:val="superscript"/>'
DROP_CAP = '<w:framePr w:dropCap="drop"/>'
STYLES = f"""
    <w:style w:styleId="Hidden"><w:rPr>{VANISH}</w:rPr></w:style>
    <w:style w:styleId="Child"><w:basedOn w:val="Hidden"/></w:style>
    <w:style w:styleId="Shown"><w:basedOn w:val="Hidden"/><w:rPr><w:vanish w:val="0"/></w:rPr>
    </w:style>
    <w:style w:styleId="Cycle"><w:basedOn w:val="Cycle"/></w:style>
    <w:style w:styleId="Mark"><w:rPr>{SUPERSCRIPT}</w:rPr></w:style>
    <w:style w:styleId="Initial"><w:pPr>{DROP_CAP}</w:pPr></w:style>"""


def run(text, formats="", before=""):
    return f"<w:r><w:rPr>{formats}</w:rPr>{before}<w:t>{text}</w:t></w:r>"


def paragraph(*runs, formats=""):
    return f"<w:p><w:pPr>{formats}</w:pPr>{''.join(runs)}</w:p>"


def style(name, kind="r"):
    return f'<w:{kind}Style w:val="{name}"/>'


def word_document(body, parts=(), links=()):
    """Return a docx file. The name of a part below `word/`, or a link, is also its ID."""
    parts = {"styles.xml": f"<w:styles {OFFICE_SPACES}>{STYLES}</w:styles>", **dict(parts)}
    relation = '<Relationship Id="{0}" Target="{0}" Type="a/{1}" TargetMode="{2}"/>'
    entries = [relation.format(name, name.partition(".")[0], "Internal") for name in parts]
    entries += [relation.format(link, "link", "External") for link in links]
    members = {
        "document.xml": f"<w:document {OFFICE_SPACES}><w:body>{body}</w:body></w:document>",
        "_rels/document.xml.rels": f"<Relationships>{''.join(entries)}</Relationships>",
    }
    files = {f"word/{name}": data for name, data in (members | parts).items()}
    files["_rels/.rels"] = relations({"officeDocument": "/Word/Document.xml"})
    return zipped({"[Content_Types].xml": "<Types/>", **files})


def chunk(name):
    return f'<w:altChunk r:id="{name}"/>'


EARLIER = f"<w:rPrChange><w:rPr>{VANISH}</w:rPr></w:rPrChange>"
BOX = f"<w:r><w:pict>{paragraph(run('b'))}</w:pict></w:r>"
CUSTOM_MARK = '<w:footnoteReference w:customMarkFollows="1" w:id="1"/>'
DOCX = [
    (paragraph(run("a"), run("x", VANISH, "<w:br/>"), run("b", '<w:vanish w:val="0"/>')), "ab"),
    (paragraph(run("x", style("Child")), run("a", style("Shown")), run("b", style("Cycle"))), "ab"),
    (paragraph(run("x"), run("a", '<w:vanish w:val="false"/>'), formats=style("Child", "p")), "a"),
    (paragraph(run("a", style("Hidden")), formats=style("Hidden", "p")), "a"),
    (paragraph(run("a"), run("b", EARLIER), formats=f"<w:rPr>{VANISH}</w:rPr>"), "ab"),
    (paragraph(run("a"), BOX, run("x", style("Hidden")), run("c")), "a\n\nb\n\nc"),
    (paragraph(run("D"), formats=DROP_CAP) + paragraph(run("rop")), "Drop"),
    (paragraph(run("A"), formats=style("Initial", "p")) + paragraph(run(" man")), "A man"),
    (paragraph(run("a"), formats='<w:framePr w:w="9"/>') + paragraph(run("b")), "a\n\nb"),
    (paragraph(run("light"), run("1", SUPERSCRIPT), run("2", style("Mark"))), "light 12"),
    (paragraph(run("M"), run("m", SUPERSCRIPT), run("e", SUPERSCRIPT)), "Mme"),
    (paragraph(run("an"), run("x", before=CUSTOM_MARK), run("end")), "an x end"),
    (paragraph(run("a"), "<m:oMath><m:r><m:t>x</m:t></m:r></m:oMath>", run("b")), "a b"),
    (paragraph(run("a"), run("b", before='<w:sym w:font="Symbol" w:char="F0AE"/>')), "a b"),
    (paragraph(run("m", before='<w:sym w:font="Symbol" w:char="F06D"/>')), "μm"),
    (paragraph(run("a"), run("b", before='<w:sym w:font="Wingdings" w:char="F06D"/>')), "a b"),
    (paragraph(run("a"), run("b", before="<w:object/>")), "a b"),
    (paragraph('<w:r><w:pict><v:textpath string="Art"/></w:pict></w:r>'), "Art"),
]


@pytest.mark.parametrize(("body", "text"), DOCX, ids=range(len(DOCX)))
def test_docx_gives_the_visible_words(body, text):
    assert docx_text(word_document(body), "") == text


def test_docx_may_be_strict_and_have_any_prefix():
    space = "http://purl.oclc.org/ooxml/wordprocessingml/main"
    xml = f'<document xmlns="{space}" xmlns:w="other"><p><t>a</t><w:t>x</w:t></p></document>'
    assert docx_text(zipped({"word/document.xml": xml}), "") == "a"
    with pytest.raises(Refusal, match="unknown version"):
        docx_text(zipped({"word/document.xml": xml.replace("purl", "other")}), "")


def test_docx_leaves_out_the_note_of_a_hidden_reference():
    body = paragraph(run("a"), run("", VANISH, '<w:footnoteReference w:id="1"/>'))
    notes = "".join(f'<w:footnote w:id="{n}">{paragraph(run(n))}</w:footnote>' for n in "12")
    assert docx_text(docx(body, footnotes=notes), "") == "a\n\n2"


INNER = word_document(paragraph(run("café")))
DIAGRAM = f"<dgm:x {OFFICE_SPACES}><a:p><a:r><a:t>café</a:t></a:r></a:p></dgm:x>"
CHART = f"""<c:x {OFFICE_SPACES}><c:strCache><c:v>café</c:v></c:strCache>
    <c:numCache><c:v>1</c:v></c:numCache><c:externalData r:id="workbook"/></c:x>"""
MHT = "MIME-Version: 1.0\nContent-Type: text/html\nContent-Transfer-Encoding: base64\n\nY2Fmw6k="
PARTS = {
    "a.mht": (chunk, MHT),
    "page.dat": (chunk, MHT),
    "a.html": (chunk, "<meta charset=latin1><p>café".encode("latin-1")),
    "fragment.dat": (chunk, "<p>café</p>"),
    "a.txt": (chunk, "café".encode("utf-16")),
    "a.dat": (chunk, INNER),
    "a.docx": ('<o:OLEObject ProgID="Word.Document.12" r:id="{}"/>'.format, INNER),
    "a.odt": ('<o:OLEObject r:id="{}"/>'.format, odt("<text:p>café</text:p>")),
    "data.xml": ('<dgm:relIds r:dm="{}" r:lo="other"/>'.format, DIAGRAM),
    "chart.xml": ('<c:chart r:id="{}"/>'.format, CHART),
}


@pytest.mark.parametrize("name", PARTS)
def test_docx_has_an_embedded_part_in_its_place(name):
    element, content = PARTS[name]
    body = paragraph(run("a")) + element(name) + paragraph(run("b"))
    assert docx_text(word_document(body, {name: content}), "") == "a\n\ncafé\n\nb"


def test_docx_has_the_text_of_an_embedded_presentation():
    data = word_document('<o:OLEObject r:id="a.pptx"/>', {"a.pptx": one_of_each()["a.pptx"]})
    assert docx_text(data, "") == "some words"


@pytest.mark.parametrize(("baseline", "text"), [(30000, "H 2"), (0, "H2"), (-25000, "H2")])
def test_drawing_separates_a_superscript_number(baseline, text):
    drawing = DIAGRAM.replace("café", f'H</a:t></a:r><a:r><a:rPr baseline="{baseline}"/><a:t>2')
    assert docx_text(word_document('<c:chart r:id="a.xml"/>', {"a.xml": drawing}), "") == text


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("a.rtf", r"{\rtf1 a}", "in an unsupported format"),
        ("a.bin", b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1" + bytes(100), "in an unsupported format"),
        ("a.docx", INNER[:-30], "damaged (File is not a zip file)"),
        (
            "document.xml",
            f'<?xml version="1.0"?><w:x {OFFICE_SPACES}>{chunk("document.xml")}</w:x>',
            "in an unsup",
        ),
    ],
)
def test_docx_with_a_part_that_it_cannot_read_is_partial(name, content, reason):
    text, found = docx_text(word_document(chunk(name), {name: content}), "")
    assert text == ""
    assert found.startswith(f"partly unreadable, since its part word/{name} is {reason}")


@pytest.mark.parametrize("name", ["styles.xml", "_rels/document.xml.rels"])
def test_docx_with_a_damaged_helper_part_is_partial(name):
    text, found = docx_text(word_document(paragraph(run("a")), {name: "<"}), "")
    assert text == "a"
    assert re.search(r"is (damaged|not well-formed)", found)


def test_docx_needs_no_package_for_its_own_text(monkeypatch):
    monkeypatch.setattr(kinds, "missing_package", lambda kind: "resiliparse")
    data = word_document(paragraph(run("a")) + chunk("a.html"), {"a.html": "<p>b"})
    text, found = docx_text(data, "")
    assert text == "a"
    assert "is HTML, which needs the package resiliparse" in found


def test_embedded_documents_have_a_limit_of_nesting():
    data = word_document(paragraph(run("a")))
    for _ in range(embedded.NESTING_MAX + 1):
        data = word_document(paragraph(run("a")) + chunk("a.docx"), {"a.docx": data})
    text, found = docx_text(data, "")
    assert text.split() == ["a"] * (embedded.NESTING_MAX + 1)
    assert found.endswith("documents inside each other")


@pytest.mark.parametrize("is_repeated", [False, True])
def test_embedded_documents_share_the_limit_of_size(is_repeated, monkeypatch):
    monkeypatch.setattr(packages, "UNPACKED_BYTES_MAX", 350_000)
    inner = word_document(paragraph(run("a" * 100_000)))
    names = ["a.docx"] * 9 if is_repeated else [f"{number}.docx" for number in range(9)]
    data = word_document("".join(map(chunk, names)), dict.fromkeys(names, inner))
    text, found = docx_text(data, "")
    assert len(text.split()) == 3
    assert "when it is unpacked" in found


def test_job_names_a_document_whose_linked_part_is_not_opened(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkfifo(pipe := Path("pipe").resolve())  # whose reader would wait forever
    formula = '<o:OLEObject ProgID="Equation.3" r:id="formula"/>'
    files = {
        "a.docx": word_document(paragraph(run("a")) + formula + chunk(pipe), links=[pipe]),
        "b.odt": odt(f'<text:p>b<draw:object href="{pipe}"/></text:p>'),
    }
    summary, texts = extract(files, **SKIPPING)
    assert texts == {"a.docx": "a", "b.odt": "b"}
    (warning,) = summary.warnings
    assert "is a link to another file)" in warning
    assert "a.docx (partly unreadable, since its part " in warning
    assert "b.odt (partly unreadable, since its part " in warning


# --- odt -----------------------------------------------------------------------------------------


def odt_style(name, family, properties="", parent=""):
    names = f's:name="{name}" s:family="{family}" s:parent-style-name="{parent}"'
    return f"<s:style {names}><s:text-properties {properties}/></s:style>"


ODT = {
    '<t:p>a<t:span t:style-name="Child">x<t:span>x</t:span></t:span>b</t:p>': "ab",
    '<t:p t:style-name="Hidden">x<t:span t:style-name="Shown">a</t:span>x</t:p>': "a",
    '<t:p t:style-name="Hidden"><t:note><t:p>x</t:p></t:note></t:p><t:p>a</t:p>': "a",
    '<t:p t:style-name="Child">a</t:p>': "a",
    '<t:section t:display="none"><t:p>x</t:p></t:section><t:section><t:p>a</t:p></t:section>': "a",
    '<t:section t:display="condition" t:is-hidden="true"><t:p>x</t:p></t:section><t:p>a</t:p>': "a",
    "<t:p><t:title>a</t:title><svg:title>x</svg:title></t:p>": "a",
    "<n:text>x</n:text><t:index-title-template>x</t:index-title-template><t:p>a</t:p>": "a",
    '<t:p>a<draw:frame t:anchor-type="as-char"/>b<draw:frame t:anchor-type="char"/>c</t:p>': "a bc",
    '<t:p>x<t:hidden-paragraph t:is-hidden="true"/>x</t:p><t:p>a<t:hidden-paragraph/></t:p>': "a",
    '<t:hidden-text t:is-hidden="true">x</t:hidden-text><t:hidden-text>a</t:hidden-text>': "a",
    'light<t:span t:style-name="Up">1</t:span> 1<t:span t:style-name="Up">st</t:span>': (
        "light 1 1st"
    ),
    'H<t:span t:style-name="Down">2</t:span>O': "H2O",
    '<t:p>a<draw:object href="./Chart"/>b<draw:object href="Math"/></t:p>': "a\n\nTitle\n\nb",
}


@pytest.mark.parametrize("body", ODT)
def test_odt_gives_the_visible_words(body):
    named = odt_style("Hidden", "text", 't:display="none"')
    named += odt_style("Hidden", "paragraph", 't:display="none"')
    automatic = odt_style("Child", "text", parent="Hidden")
    automatic += odt_style("Shown", "text", 't:display="true"')
    automatic += odt_style("Up", "text", 's:text-position="33% 58%"')
    automatic += odt_style("Down", "text", 's:text-position="-33% 58%"')
    paragraphs = body if "<t:p" in body else f"<t:p>{body}</t:p>"
    members = {
        "styles.xml": f"<office:x {ODF_SPACES}>{named}</office:x>",
        "content.xml": f"<office:x {ODF_SPACES}>{automatic}{paragraphs}</office:x>",
        "Chart/content.xml": f"""<chart:chart {ODF_SPACES}><chart:title><t:p>Title</t:p>
            </chart:title><table:table><t:p>1</t:p></table:table></chart:chart>""",
        "Math/content.xml": '<math xmlns="http://www.w3.org/1998/Math/MathML"><mi>x</mi></math>',
    }
    assert odt_text(zipped(members), "") == ODT[body]


@pytest.mark.parametrize(
    ("shown", "script", "is_partial"),
    [(1, "<script>show()</script>", True), (1, "", False), (300, "<script></script>", False)],
)
def test_page_is_partial_if_a_script_may_reveal_nearly_all_its_text(shown, script, is_partial):
    page = f"<p>{'menu ' * shown}</p><div hidden>{'story ' * 1000}</div>{script}"
    found = page_text(page.encode(), "")
    assert isinstance(found, PartialText) == is_partial
    assert (found.text if is_partial else found).split() == [b"menu"] * shown
