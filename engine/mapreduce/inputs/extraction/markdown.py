"""The text of Markdown: pyromark renders it, and the result is read like any web page.

The dialect is CommonMark with the usual extensions, such as tables and footnotes.
"""

from __future__ import annotations

import re
from collections import Counter

from pyromark import Markdown, Options
from pyromark.event import BrokenLink

from engine.mapreduce.inputs.extraction import charsets
from engine.mapreduce.inputs.extraction.web_pages import html_text

_OPTIONS = (
    Options.ENABLE_TABLES
    | Options.ENABLE_FOOTNOTES
    | Options.ENABLE_STRIKETHROUGH
    | Options.ENABLE_TASKLISTS
    | Options.ENABLE_HEADING_ATTRIBUTES
    | Options.ENABLE_GFM
    | Options.ENABLE_WIKILINKS
)
"""The Markdown extensions that are enabled. The one for front matter is not, because it would also
drop ordinary text between two horizontal rules."""
_front_matter = re.compile(
    r"""(?: ---[ \t]*\n (?:\#[^\n]*\n)*+ ["']?[\w-]+["']?:\s .*? (?<=\n)(?:---|\.\.\.)  # YAML
          | \+\+\+[ \t]*\n .*? (?<=\n)\+\+\+  # TOML
        ) [ \t]*(?:\n|\Z)""",
    re.DOTALL | re.VERBOSE,
)
_without_words = re.compile(
    r"""<(?:sup\ class="footnote-[a-z-]++">(?:<a\ [^<>]*+>)?\d++(?:</a>)?</sup>
         | a\ href="(?:mailto:|(?=\w+://))([^"<>]*+)">\1</a>)""",
    re.VERBOSE,
)
"""Matches the rendered HTML that is removed because it adds no real words: footnote numbers, and
links whose text is their own address."""
_hiding_tag = re.compile(
    r"(?i)<(script|style|title|textarea|iframe|noscript|noembed|noframes|template|plaintext|xmp"
    r"|object|video|audio|svg|button|select|option|label)(?=[\s>])"
)
"""Matches the start tag of an HTML element whose content is left out of the extracted text."""


def _link_elsewhere(link: BrokenLink) -> tuple[str, str] | None:
    """Treat `[text][label]` as a link even if the label is not defined. A large document is
    rendered in sections, and another section may define it."""
    return ("", "") if link["link_type"] == "Reference" else None


_whole = Markdown(options=_OPTIONS)
_section = Markdown(options=_OPTIONS, broken_link_callback=_link_elsewhere)


def markdown_text(data: bytes, option: str, section: int | None = None) -> bytes:
    """Return the text of a Markdown document. If `data` is only one section of a large document,
    `section` is its index."""
    source = charsets.to_utf8(data, option).decode().replace("\r\n", "\n").replace("\r", "\n")
    if not section and (found := _front_matter.match(source)):
        source = source[found.end() :]
    page = _without_words.sub("", (_whole if section is None else _section).html(source))
    return html_text(_without_placeholders(page).encode(), "")


def _without_placeholders(page: str) -> str:
    """Remove unclosed start tags such as `<script>`, which would hide the rest of the text, from
    `page`, the HTML rendered from Markdown. If a name has fewer end tags than start tags, all its
    start tags are removed."""
    for name, count in Counter(map(str.lower, _hiding_tag.findall(page))).items():
        if len(re.findall(rf"(?i)</{name}\b", page)) < count:
            page = re.sub(rf"(?i)<{name}(?:\s[^<>]*+)?>", " ", page)
    return page
