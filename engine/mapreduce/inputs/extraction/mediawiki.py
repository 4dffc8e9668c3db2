"""Finds the articles in an XML dump of MediaWiki, and extracts their prose.

A dump has millions of small pages. So the worker that decompresses it only cuts it into *bundles*
of whole pages, and other workers find the articles in each bundle. No XML parser is needed for
that, because "<" occurs only in the dump's own tags.
"""

from __future__ import annotations

import html
import re
from bisect import bisect
from collections.abc import Iterator

from engine.kernels.lines import is_utf8
from engine.kernels.wikitext import CONVERTED_LANGUAGES, find_tags, strip_markup, unescape_xml
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, DamagedInput, Source
from engine.mapreduce.inputs.extraction import charsets
from engine.mapreduce.inputs.extraction.kinds import KINDS, MEDIAWIKI, Bundle, Page, Refusal
from engine.mapreduce.inputs.extraction.note_marks import RAISED, separate_marks
from engine.mapreduce.inputs.extraction.xml_encodings import as_utf8

_END = b"</page>"
_namespace = re.compile(rb'<namespace key="(-?\d+)"[^<>]*>([^<]+)<')
_title = re.compile(rb"<page>\s*<title>([^<]*)</title>\s*(?:<ns>(-?\d+)<)?")
_language = re.compile(rb'<mediawiki\s[^<>]*xml:lang="([a-z]+)')
_PROSE_MODELS = (b"<model>wikitext<", b"<model>text<")
_HIDDEN_KEYS = (b"6", b"14")
"""The numbers of MediaWiki's namespaces "File" and "Category". Links into these are not part of an
article's prose."""
_MARKER = RAISED.encode()[:2]
"""The bytes with which the markers for superscript and for malformed text begin."""
_NO_ARTICLE = Page(MEDIAWIKI, "", None)

_Names = tuple[str, ...]
_Wiki = tuple[_Names, _Names, bool]
"""The names of all namespaces of a wiki, the names of those for files and categories, and whether
it uses the language converter."""

# --- bundles -------------------------------------------------------------------------------------


def bundles(source: Source) -> Iterator[Bundle]:
    """Cut a dump, or several concatenated dumps, into bundles of whole pages, and yield them.
    Raises DamagedInput."""
    wiki: _Wiki = ((), (), True)
    for data, count, is_too_large in _cut(Source(b"", as_utf8(source, ""))):
        yield Bundle(data, count, (wiki, is_too_large))
        if starts := find_tags(data, b"<mediawiki"):
            wiki = _read_header(data[starts[-1] :])


def _cut(source: Source) -> Iterator[tuple[bytes, int, bool]]:
    """Cut a dump after `</page>` tags, and yield tuples (data, number of pages, is_too_large).

    Normally `data` holds whole pages, with whatever precedes each. A page above the size limit is
    yielded alone, with only its beginning as `data`.
    """
    parts: list[bytes] = []  # of a page that is longer than a piece
    size, limit, rest = 0, KINDS[MEDIAWIKI].bytes_max, b""
    while piece := source.read(PIECE_BYTES):
        rest += piece
        ends, start = [at + len(_END) for at in find_tags(rest, _END)], 0
        if parts and ends:
            start = ends.pop(0)
            is_too_large = size + start - len(_END) > limit
            data = parts[0] + _END if is_too_large else b"".join([*parts, rest[:start]])
            parts, size = [], 0
            yield data, 1, is_too_large
        if ends:
            yield rest[start : (start := ends[-1])], len(ends), False
        rest = rest[start:]
        if len(rest) > PIECE_BYTES:
            part, rest = rest[: -len(_END)], rest[-len(_END) :]
            size += len(part)
            parts = [*parts, part] if size <= limit else parts[:1]
    rest = b"".join([*parts, rest])
    if b"<page" in rest or b"</mediawiki>" not in rest:
        raise DamagedInput("the end of the dump is missing")


def _read_header(header: bytes) -> _Wiki:
    keys = {_unescape(name).lower(): key for key, name in _namespace.findall(header)}
    hidden = tuple(name for name, key in keys.items() if key in _HIDDEN_KEYS)
    language = _language.search(header)
    return tuple(keys), hidden, not language or language[1].decode() in CONVERTED_LANGUAGES


def _unescape(data: bytes) -> str:
    return html.unescape(data.decode("utf-8", "replace"))


# --- pages ---------------------------------------------------------------------------------------


def pages(data: bytes, wiki: _Wiki, is_too_large: bool) -> Iterator[Page]:
    """Yield a `Page` for each page in `data`, a part of a MediaWiki dump that consists of whole
    pages. For a page that is not an article, such as a redirect, a talk page or an item of
    Wikidata, its `data` is None.
    """
    namespaces, hidden, converts = wiki
    start, revisions = 0, [0, *find_tags(data, b"<revision>")]
    for end in find_tags(data, _END):
        page_start, start = start, end + len(_END)
        if not (found := _title.search(data, page_start, end)):
            yield Page(MEDIAWIKI, "", b"", (), "damaged (it has no title)")
            continue
        if (header := data.find(b"<mediawiki", page_start, found.start())) >= 0:
            namespaces, hidden, converts = _read_header(data[header : found.start()])
        if found[2]:
            is_article = found[2] == b"0"
        else:  # an old dump
            prefix, colon, _ = _unescape(found[1]).lower().partition(":")
            is_article = not (colon and prefix in namespaces)
        last_revision = max(found.end(), revisions[bisect(revisions, end) - 1])
        is_redirect = data.find(b"<redirect", found.end(), last_revision) >= 0
        model = data.find(b"<model>", last_revision, end)
        is_prose = model < 0 or data.startswith(_PROSE_MODELS, model)
        if not is_article or is_redirect or not is_prose:
            yield _NO_ARTICLE
        elif is_too_large:
            yield Page(MEDIAWIKI, _unescape(found[1]), b"", (), KINDS[MEDIAWIKI].too_large)
        else:
            context = (hidden, converts)
            yield Page(MEDIAWIKI, _unescape(found[1]), data[last_revision:end], context, "")


# --- prose ---------------------------------------------------------------------------------------


def page_text(data: bytes, option: str, hidden: _Names, converts: bool) -> bytes:
    """Return the prose of one revision of an article, without its wiki markup. `hidden` are this
    wiki's names for the namespaces of files and categories, whose links are removed. `converts` is
    True if the wiki uses the language converter."""
    start, end = data.find(b"<text"), data.rfind(b"</text>")
    if not 0 <= start < end:
        return b""
    source = unescape_xml(data[data.find(b">", start) + 1 : end])
    if source is None or not is_utf8(source):
        element = data[start : data.find(b"</text>", start)] + b"</text>"
        source = _parse_text(charsets.to_utf8(element, option))
    if source[:9].upper() == b"#REDIRECT":  # old dumps do not mark them
        return b""
    prose = strip_markup(source, hidden, converts)
    parts, end = list[bytes](), 0
    for marker in find_tags(prose, _MARKER):  # only these few paragraphs are decoded
        if marker >= end:
            start, previous = prose.rfind(b"\n", 0, marker) + 1, end
            end = prose.find(b"\n", marker) % (len(prose) + 1)
            paragraph = separate_marks(prose[start:end].decode()).encode()
            parts += (prose[previous:start], paragraph.replace(charsets.MALFORMED, b"\xff"))
    return b"".join([*parts, prose[end:]])


def _parse_text(element: bytes) -> bytes:
    """Return the content of a `<text>` element with a real XML parser. This is the slow path for
    unusual content, such as CDATA. Raises Refusal."""
    from xml.etree import ElementTree

    try:
        return (ElementTree.fromstring(element).text or "").encode()
    except ElementTree.ParseError as error:
        raise Refusal(f"damaged ({error})") from error
