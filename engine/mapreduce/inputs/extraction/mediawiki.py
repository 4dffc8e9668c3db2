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
from engine.kernels.wikitext import find_tags, strip_markup, unescape_xml
from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, DamagedInput, Source
from engine.mapreduce.inputs.decoding.text_encodings import without_wide_encoding
from engine.mapreduce.inputs.extraction.kinds import KINDS, MEDIAWIKI, Bundle, Page, Refusal

_END = b"</page>"
_namespace = re.compile(rb'<namespace key="(-?\d+)"[^<>]*>([^<]+)<')
_title = re.compile(rb"<page>\s*<title>([^<]*)</title>\s*(?:<ns>(-?\d+)<)?")
_HIDDEN_KEYS = (b"6", b"14")
"""The numbers of MediaWiki's namespaces "File" and "Category". Links into these are not part of an
article's prose."""
_NO_ARTICLE = Page(MEDIAWIKI, "", None)

_Names = tuple[str, ...]

# --- bundles -------------------------------------------------------------------------------------


def bundles(source: Source) -> Iterator[Bundle]:
    """Cut a dump, or several concatenated dumps, into bundles of whole pages, and yield them.
    Raises DamagedInput."""
    namespaces: tuple[_Names, _Names] = ((), ())
    for data, count, is_too_large in _cut(without_wide_encoding(source)):
        yield Bundle(data, count, (*namespaces, is_too_large))
        if starts := find_tags(data, b"<namespace "):
            last_header = data[data.rfind(_END, 0, starts[-1]) + 1 :]
            namespaces = _namespaces(last_header) or namespaces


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


def _namespaces(header: bytes) -> tuple[_Names, _Names] | None:
    """Return the names of all namespaces that a dump's header declares, and the names of those for
    files and categories. Returns None if it declares none."""
    keys = {_unescape(name).lower(): key for key, name in _namespace.findall(header)}
    hidden = tuple(name for name, key in keys.items() if key in _HIDDEN_KEYS)
    return (tuple(keys), hidden) if keys else None


def _unescape(data: bytes) -> str:
    return html.unescape(data.decode("utf-8", "replace"))


# --- pages ---------------------------------------------------------------------------------------


def pages(data: bytes, namespaces: _Names, hidden: _Names, is_too_large: bool) -> Iterator[Page]:
    """Yield a `Page` for each page in `data`, a part of a MediaWiki dump that consists of whole
    pages. For a page that is not an article, such as a redirect or a talk page, its `data` is None.
    """
    start, revisions = 0, [0, *find_tags(data, b"<revision>")]
    for end in find_tags(data, _END):
        page_start, start = start, end + len(_END)
        if not (found := _title.search(data, page_start, end)):
            yield Page(MEDIAWIKI, "", b"", (), "damaged (it has no title)")
            continue
        if data.find(b"<namespace ", page_start, found.start()) >= 0:
            header = data[page_start : found.start()]
            namespaces, hidden = _namespaces(header) or (namespaces, hidden)
        if found[2]:
            is_article = found[2] == b"0"
        else:  # an old dump
            prefix, colon, _ = _unescape(found[1]).lower().partition(":")
            is_article = not (colon and prefix in namespaces)
        last_revision = max(found.end(), revisions[bisect(revisions, end) - 1])
        if not is_article or data.find(b"<redirect", found.end(), last_revision) >= 0:
            yield _NO_ARTICLE
        elif is_too_large:
            yield Page(MEDIAWIKI, _unescape(found[1]), b"", (), KINDS[MEDIAWIKI].too_large)
        else:
            yield Page(MEDIAWIKI, _unescape(found[1]), data[last_revision:end], hidden, "")


# --- prose ---------------------------------------------------------------------------------------


def page_text(data: bytes, option: str, *hidden: str) -> bytes:
    """Return the prose of one revision of an article, without its wiki markup. `hidden` are this
    wiki's names for the namespaces of files and categories, whose links are removed."""
    start, end = data.find(b"<text"), data.rfind(b"</text>")
    if not 0 <= start < end:
        return b""
    source = unescape_xml(data[data.find(b">", start) + 1 : end])
    if source is None or not is_utf8(source):
        source = _parse_text(data[start : data.find(b"</text>", start)] + b"</text>")
    if source[:9].upper() == b"#REDIRECT":  # old dumps do not mark them
        return b""
    return strip_markup(source, hidden)


def _parse_text(element: bytes) -> bytes:
    """Return the content of a `<text>` element with a real XML parser. This is the slow path for
    unusual content, such as CDATA. Raises Refusal."""
    from xml.etree import ElementTree

    try:
        return (ElementTree.fromstring(element).text or "").encode()
    except ElementTree.ParseError as error:
        raise Refusal(f"damaged ({error})") from error
