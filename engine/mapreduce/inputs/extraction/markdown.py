"""The text of Markdown: pyromark renders it, and the result is read like any web page.

The dialect is CommonMark with the usual extensions, such as tables and footnotes.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from engine.mapreduce.inputs.extraction import charsets
from engine.mapreduce.inputs.extraction.markdown_extensions import (
    HIDING_TAGS,
    PARSER,
    edited,
    edits,
    front_matter,
)
from engine.mapreduce.inputs.extraction.note_marks import GAP
from engine.mapreduce.inputs.extraction.web_pages import html_text

_without_words = re.compile(
    rb"""<(?:sup\ class="footnote-[a-z-]++">(?:<a\ [^<>]*+>)?\d++(?:</a>)?</sup>
          | a\ href="mailto:([^"<>]*+)">\1</a>
          | a\ href="[^"<>]*+">(?:\w++://[^\s<>]++|[^\s<>@]++@[\w.-]+\.[A-Za-z]{2,})</a>)""",
    re.VERBOSE,
)
"""Matches the rendered HTML that is removed because it adds no real words: footnote numbers, and
links whose text is an address."""
_table_tag = re.compile(rb"(?i)(?=<t(?:able|[rd])[\s>])")
_hiding_name = re.compile(rb"(?i)<(?:%b)" % HIDING_TAGS)
_hiding_tag = re.compile(rb"(?is)<(?:!--.*?(?:-->|\Z)|(/?)(%b)(?:\s[^<>]*+)?(?<!/)>)" % HIDING_TAGS)


def markdown_text(data: bytes, option: str) -> bytes:
    """Return the text of a Markdown document."""
    source = normalized(data, option)
    if (matter := front_matter(source)).text is not None:
        source = source[matter.end :]
    source = b"\n\n" + source
    page, _ = rendered(edited(source, edits(source)), ())
    return html_text(page, "", "utf-8")


def normalized(data: bytes, option: str) -> bytes:
    """Return Markdown in UTF-8, with line feeds as its line ends."""
    # The label keeps an example of HTML from declaring the encoding.
    return charsets.to_utf8(data, option, "utf-8").replace(b"\r\n", b"\n").replace(b"\r", b"\n")


def link_labels(source: bytes) -> list[str]:
    """Return the labels of the links that a document defines."""
    return list(PARSER.reference_definitions(source.decode())) if b"]:" in source else []


def rendered(source: bytes, labels: Iterable[str]) -> tuple[bytes, bool]:
    """Return the HTML of Markdown without extensions, and whether an element that hides text is
    never closed. `labels` are those of the links and footnotes that are defined elsewhere.

    The start tag of such an element is removed, since it is a placeholder, as in "<option>".
    """
    # The parser stops resolving links once their addresses add up to the size of the document, so
    # all labels get empty addresses first. The last definition ends a footnote before it.
    stubs = "".join(f"[{label}]: {GAP}\n\n" for label in (*labels, *link_labels(source), GAP))
    page = _without_words.sub(b"", PARSER.html(stubs + source.decode()).encode())
    if _table_tag.search(source):
        # The HTML parser moves stray text out of a table. This keeps it apart from other text.
        page = _table_tag.sub(b"<div></div>", page)
    opened: dict[bytes, list[re.Match[bytes]]] = {}
    for tag in _hiding_tag.finditer(page) if _hiding_name.search(source) else ():
        name = (tag[2] or b"").lower()
        if name and not tag[1]:
            opened.setdefault(name, []).append(tag)
        elif opened.get(name):
            start = opened[name].pop().start()
            for inner in opened.values():  # such as <option>, whose end tag is optional
                while inner and inner[-1].start() > start:
                    inner.pop()
    unclosed = sorted(tag.span() for tags in opened.values() for tag in tags)
    return edited(page, [(start, end, b" ") for start, end in unclosed]), bool(unclosed)
