"""Small documents of each format, and the texts that a job gets from them."""

import io
import zipfile
import zlib
from pathlib import Path
from xml.sax.saxutils import escape

from mapreduce.input_jobs import collected, request
from support import import_or_skip

from engine.mapreduce.client import run

for package in ("resiliparse", "fastwarc", "pypdfium2", "pysubs2", "pyromark"):
    import_or_skip(package, "text")

SKIPPING = {"input-skip-unreadable": "yes"}
OFFICE_OPEN = "http://schemas.openxmlformats.org"
OFFICE_SPACES = f"""
    xmlns:w="{OFFICE_OPEN}/wordprocessingml/2006/main"
    xmlns:p="{OFFICE_OPEN}/presentationml/2006/main"
    xmlns:a="{OFFICE_OPEN}/drawingml/2006/main"
    xmlns:c="{OFFICE_OPEN}/drawingml/2006/chart"
    xmlns:dgm="{OFFICE_OPEN}/drawingml/2006/diagram"
    xmlns:m="{OFFICE_OPEN}/officeDocument/2006/math"
    xmlns:r="{OFFICE_OPEN}/officeDocument/2006/relationships"
    xmlns:mc="{OFFICE_OPEN}/markup-compatibility/2006"
    xmlns:o="urn:schemas-microsoft-com:office:office"
    xmlns:v="urn:schemas-microsoft-com:vml"
"""
ODF_SPACES = " ".join(
    f'xmlns:{prefix}="urn:oasis:names:tc:opendocument:xmlns:{name}:1.0"'
    for prefix, name in {
        **{name: name for name in ("office", "text", "chart", "table")},
        "t": "text",
        "s": "style",
        "draw": "drawing",
        "svg": "svg-compatible",
        "n": "datastyle",
    }.items()
)


def write(files):
    """Write files into the folder `in`."""
    for name, data in files.items():
        Path("in", name).parent.mkdir(parents=True, exist_ok=True)
        Path("in", name).write_bytes(data.encode() if isinstance(data, str) else data)


def extract(files, *inputs, **options):
    """Return the summary of a job with records = "documents", and its texts by their names."""
    write(files)
    summary = run(request(*inputs or ["in"], records="documents", **options))
    return summary, dict(collected())


def counts_of(summary):
    """Return the numbers of documents that are not 0, by names such as "PDF read"."""
    kinds = summary.notes["documents"].items()
    return {f"{kind} {what}": n for kind, counts in kinds for what, n in counts.items() if n}


def zipped(members):
    with zipfile.ZipFile(data := io.BytesIO(), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in members.items():
            archive.writestr(name, content)
    return data.getvalue()


def relations(targets):
    """Return the XML of relationships. Each key of `targets` is an ID and also a type."""
    entry = '<Relationship Id="{0}" Type="t/{0}" Target="{1}"/>'
    return f"<x>{''.join(entry.format(*pair) for pair in targets.items())}</x>"


def docx(body, prolog="", **parts):
    """Return a Word document. The `parts` are named after the types of their relationships."""
    document = f"{prolog}<w:document {OFFICE_SPACES}><w:body>{body}</w:body></w:document>"
    members = {f"word/{n}2.xml": f"<w:x {OFFICE_SPACES}>{xml}</w:x>" for n, xml in parts.items()}
    members["word/_rels/document.xml.rels"] = relations({name: f"{name}2.xml" for name in parts})
    return zipped({"word/document.xml": document, "[Content_Types].xml": "<Types/>", **members})


def pptx(*slides, prolog="", **parts):
    """Return a presentation with the XML of its slides, whose files are in the opposite order.

    The `parts` belong to the first slide, and are named after the types of their relationships.
    """

    def part(xml):
        return f"{prolog}<p:presentation {OFFICE_SPACES}>{xml}</p:presentation>"

    names = [f"slide{number}" for number in range(len(slides), 0, -1)]
    order = "".join(f'<p:sldId id="1" r:id="{name}"/>' for name in names)
    members = {f"ppt/slides/{name}.xml": part(xml) for name, xml in zip(names, slides, strict=True)}
    members |= {f"ppt/{name}.xml": part(xml) for name, xml in parts.items()}
    members |= {
        "ppt/presentation.xml": part(f"<p:sldIdLst>{order}</p:sldIdLst>"),
        "ppt/_rels/presentation.xml.rels": relations({n: f"slides/{n}.xml" for n in names[::-1]}),
        f"ppt/slides/_rels/{names[0]}.xml.rels": relations({n: f"../{n}.xml" for n in parts}),
    }
    return zipped(members | {"[Content_Types].xml": "<Types/>"})


def odt(body, manifest="<manifest/>"):
    content = f"<office:document {ODF_SPACES}>{body}</office:document>"
    kind = "application/vnd.oasis.opendocument.text"
    return zipped({"mimetype": kind, "content.xml": content, "META-INF/manifest.xml": manifest})


def epub(spine, members):
    """Return an e-book whose chapters have the addresses of `spine`, relative to `book/`."""
    item = '<item id="{0}" href="{0}" media-type="application/xhtml+xml"/>'
    items = "".join(map(item.format, sorted(spine)))
    order = "".join(f'<itemref idref="{href}"/>' for href in spine)
    package = f'<package xmlns="p"><manifest>{items}</manifest><spine>{order}</spine></package>'
    container = '<container xmlns="c"><rootfile full-path="book/a.opf"/></container>'
    fixed = {"META-INF/container.xml": container, "book/a.opf": package}
    return zipped({"mimetype": "application/epub+zip", **fixed, **members})


def pdf(*pages, trailer=b"", catalog=b""):
    """Return a document whose pages are lists of lines, or compressed streams of content."""
    kids = b" ".join(b"%d 0 R" % (4 + 2 * number) for number in range(len(pages)))
    objects = [
        b"<</Type/Catalog/Pages 2 0 R%b>>" % catalog,
        b"<</Type/Pages/Kids[%b]/Count %d/MediaBox[0 0 600 800]>>" % (kids, len(pages)),
        b"<</Type/Font/Subtype/Type1/BaseFont/Helvetica/Encoding/WinAnsiEncoding>>",
    ]
    for data in pages:
        if not isinstance(data, bytes):
            shown = "".join(f"({line})'" for line in data).encode("cp1252")
            data = zlib.compress(b"BT/F 10 Tf 14 TL 40 780 Td%b ET" % shown)
        page = b"<</Type/Page/Parent 2 0 R/Resources<</Font<</F 3 0 R>>>>/Contents %d 0 R>>"
        stream = b"<</Length %d/Filter/FlateDecode>>stream\n%b\nendstream" % (len(data), data)
        objects += [page % (len(objects) + 2), stream]
    body = b"".join(b"%d 0 obj\n%b\nendobj\n" % pair for pair in enumerate(objects, 1))
    return b"%%PDF-1.4\n%btrailer<</Root 1 0 R%b>>\n%%%%EOF\n" % (body, trailer)


def wiki_page(title, *revisions, space=0, more=""):
    texts = "".join(f"<revision><text>{escape(text)}</text></revision>" for text in revisions)
    return f"<page>\n<title>{escape(title)}</title>\n<ns>{space}</ns>{more}{texts}</page>\n"


def wiki(*pages):
    spaces = '<namespace key="6">Datei</namespace><namespace key="14">Kategorie</namespace>'
    return f"<mediawiki><siteinfo>{spaces}</siteinfo>\n{''.join(pages)}</mediawiki>\n".encode()


def warc_record(url, block, kind="response", media_type="application/http; msgtype=response"):
    header = f"WARC/1.0\r\nWARC-Type: {kind}\r\nWARC-Target-URI: {url}\r\n"
    header += f"Content-Type: {media_type}\r\nContent-Length: {len(block)}\r\n\r\n"
    return header.encode() + block + b"\r\n\r\n"


def response(url, body, *headers, media_type="text/html", status="200 OK"):
    lines = (f"HTTP/1.1 {status}", f"Content-Type: {media_type}", *headers, "", "")
    return warc_record(url, "\r\n".join(lines).encode() + body)


def mail(body, media_type="text/plain", *headers):
    """Return a message or one of its parts. A `body` that is a list has the subparts."""
    if isinstance(body, list):
        boundary = b"b%d" % sum(map(len, body))
        media_type += f"; boundary={boundary.decode()}"
        body = b"".join(b"--%b\n%b\n" % (boundary, part) for part in body) + b"--%b--\n" % boundary
    lines = ("MIME-Version: 1.0", "Subject: subject", f"Content-Type: {media_type}", *headers, "\n")
    return "\n".join(lines).encode() + (body.encode() if isinstance(body, str) else body)


def mbox(*messages):
    return b"".join(b"From a@example.org Mon Jan  5 10:00:00 2026\n%b\n\n" % m for m in messages)


def one_of_each():
    """Return a file of each kind that shows in its bytes; the text of each is "some words"."""
    return {
        "a.html": b"<html><p>some <b>wor</b>ds",
        "a.xml": b'<?xml version="1.0"?><a>some words</a>',
        "a.epub": epub(["c.xhtml"], {"book/c.xhtml": "<p>some words</p>"}),
        "a.docx": docx("<w:p><w:r><w:t>some words</w:t></w:r></w:p>"),
        "a.odt": odt("<text:p>some words</text:p>"),
        "a.pptx": pptx("<a:p><a:r><a:t>some words</a:t></a:r></a:p>"),
        "a.pdf": pdf(["some words"]),
        "a.srt": b"1\n00:00:01,000 --> 00:00:02,000\nsome words\n",
        "a.eml": mail("some words"),
        "a.mbox": mbox(mail("some words")),
        "a.mht": mail([mail("<p>some words", "text/html")], "multipart/related"),
        "dump.xml": wiki(wiki_page("Title", "some [[a|words]]")),
        "a.warc": response("https://example.org/a", b"<p>some words"),
        "a.wet": warc_record("https://example.org/b", b"some words", "conversion", "text/plain"),
    }
