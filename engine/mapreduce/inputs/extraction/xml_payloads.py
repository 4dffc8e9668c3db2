"""Recognizes the texts of XML elements that are not prose as they stand: base64 and HTML."""

from __future__ import annotations

import re
from html import unescape

from engine.mapreduce.inputs.extraction.note_marks import RAISED, RAISED_END
from engine.mapreduce.inputs.extraction.xml_walker import BLOCK, LINE, names

BASE64_CHARACTERS_MIN = 100
_base64 = re.compile(
    r"\s*+(?:data:[\w/+.-]++;base64,)?+"
    r"(?=\S{0,999}[A-Z])(?=\S{0,999}[a-z])(?=\S{0,999}\d)"  # unlike a sequence of genes
    r"(?:[A-Za-z0-9+/]{60,}+\s*+)++[A-Za-z0-9+/]*+=*+\s*+"
)
_INLINE = names("a abbr b big cite code em font i mark s small span strike strong sub tt u wbr")
_MARKS = {"br": LINE, "sup": RAISED, "/sup": RAISED_END}
_html = re.compile(
    rf"</(?:{'|'.join(sorted(_INLINE))}|p|div|li|td|h\d|sup|pre|blockquote)>|<br ?/?>|<img ", re.I
)
_tag = re.compile(
    r"<(?:!--.*?(?:-->|\Z)|(script|style)\b.*?(?:</\1>|\Z)|(/?[a-z]\w*+)[^<>]*+>|[!?][^<>]*+>)",
    re.I | re.DOTALL,
)


def is_base64(text: str) -> bool:
    """Return whether a text consists of base64, like an embedded picture or a signature."""
    return _base64.fullmatch(text) is not None


def has_html_tags(text: str) -> bool:
    """Return whether a text has an end tag of HTML, a line break or a picture."""
    return _html.search(text) is not None


def without_html(text: str) -> str:
    """Return the text of a fragment of HTML, with the markers of `Walker` in place of its tags."""
    return unescape(_tag.sub(_marker, text))


def _marker(found: re.Match[str]) -> str:
    name = (found[2] or "").lower()
    return "" if not name or name.removeprefix("/") in _INLINE else _MARKS.get(name, BLOCK)
