"""The reference for the kernel `wikitext`: the prose that release 0.4 got from mwparserfromhell."""

import html
import re
from collections.abc import Iterator
from typing import Any
from xml.etree import ElementTree

from support import import_or_skip

mwparserfromhell = import_or_skip("mwparserfromhell", "test-extras")

_HIDDEN_TAGS = frozenset(
    """
    ref references table gallery math chem ce timeline imagemap score graph mapframe maplink hiero
    syntaxhighlight source templatedata inputbox categorytree includeonly rt rp style
    """.split()  # noqa: SIM905 (a list would take a line for each)
)
_BLOCK_TAGS = frozenset(("li", "dt", "dd", "p", "div", "blockquote", "center", "hr", "poem", "pre"))
_unparsed = re.compile(
    r"<!--.*?(?:-->|\Z)|<ref(?:\s[^<>]*)?/>|<ref(?:\s[^<>]*)?>(?:[^<]++|<(?!/?ref\b))*+</ref\s*>",
    re.DOTALL | re.I,
)
"""Comments and references, which are half of the parser's work."""
_table_mark = re.compile(r"^[ \t:]*(\{\|)|^[ \t]*\|\}(?!\})", re.MULTILINE)
_hidden_link = re.compile(
    r"(?i:file|image|category):|[a-z]{2,3}(?:-[a-z]+)*:|simple:"
    r"|[^:]+:.*\.(?i:jpe?g|png|svg|gif|tiff?|webp|og[gav]|webm|pdf)\Z"
)
"""Files under any name of their namespace, categories, and the same article in other languages."""
_leftover = re.compile(r"''+|__[A-Z_]+__|</?[A-Za-z][^<>\n]*>|\n[|!][^\n]*")
"""Bold and italic, switches, tags without a partner, and rows of tables that templates begin."""
_list_item = re.compile(r"\n[*#:;][^\n]*")


def page_text(data: bytes, *hidden: str) -> str:
    """Return the prose of a revision. `hidden`: the local names of files and categories."""
    start, end = data.find(b"<text"), data.find(b"</text>")
    if not 0 <= start < end:
        return ""
    source = ElementTree.fromstring(data[start:end] + b"</text>").text or ""
    if source[:9].upper() == "#REDIRECT":  # old dumps do not mark them
        return ""
    source = _without_tables("\n" + _unparsed.sub(_gap, source))
    # A quote mark without a partner would make the parser take all around it for plain text.
    code = mwparserfromhell.parse(_list_item.sub("\\g<0>\n", source), skip_style_tags=True)
    text = _leftover.sub("", "".join(_prose(code, hidden)))
    blocks = (" ".join(block.split()) for block in re.split(r"\n[ \t]*\n", html.unescape(text)))
    return "\n\n".join(filter(None, blocks))


def _gap(found: re.Match[str]) -> str:
    return "" if found[0].startswith("<!") else " "


def _without_tables(source: str) -> str:
    """Remove the tables that are closed. The parser gives up on many, and is slow for the rest."""
    starts: list[int] = []
    spans: list[tuple[int, int]] = []
    for mark in _table_mark.finditer(source) if "{|" in source else ():
        if mark[1]:
            starts.append(mark.start())
        elif starts:
            start = starts.pop()
            while spans and spans[-1][0] > start:
                spans.pop()
            spans.append((start, mark.end()))
    spans = sorted(
        spans + [(start, source.find("\n", start) % (len(source) + 1)) for start in starts]
    )
    ends = [0, *(end for _, end in spans)]
    return "\n".join(source[a:b] for a, b in zip(ends, [*(s for s, _ in spans), None], strict=True))


def _prose(code: Any, hidden: tuple[str, ...]) -> Iterator[str]:
    for node in code.nodes if code is not None else ():
        kind = type(node).__name__
        if kind in ("Text", "HTMLEntity"):
            yield str(node)
        elif kind == "Wikilink":
            title = str(node.title).strip()
            prefix, colon, _ = title.partition(":")
            is_language = node.text is not None and prefix.islower() and len(prefix) <= 3
            is_hidden = prefix.strip().lower() in hidden or _hidden_link.match(title)
            if not colon or is_language or not is_hidden:
                yield from _prose(node.text, hidden) if node.text else title.lstrip(":")
        elif kind == "ExternalLink":
            yield from _prose(node.title, hidden)
        elif kind == "Heading":
            yield from ("\n\n", *_prose(node.title, hidden), "\n\n")
        elif kind == "Tag" and (tag := str(node.tag).lower()) not in _HIDDEN_TAGS:
            edge = "\n\n" if tag in _BLOCK_TAGS else " " if tag == "br" else ""
            if tag == "sup" and not str(node.contents)[:1].isalpha():
                edge = " "
            yield from (edge, *_prose(node.contents, hidden), edge)
        else:  # such as a template, which may stand for a dash
            yield " "
