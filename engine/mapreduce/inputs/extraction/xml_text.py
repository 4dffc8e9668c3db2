"""The text of XML with any vocabulary, such as TEI, JATS, DocBook and FictionBook."""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Iterable, Iterator
from contextlib import suppress
from unicodedata import category
from xml.parsers import expat

from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.decoding.text_encodings import transcode
from engine.mapreduce.inputs.extraction import xml_payloads
from engine.mapreduce.inputs.extraction.charsets import MALFORMED
from engine.mapreduce.inputs.extraction.divided_words import LINE_HYPHEN, join_in_sections
from engine.mapreduce.inputs.extraction.kinds import Refusal
from engine.mapreduce.inputs.extraction.namespaces import usual_name
from engine.mapreduce.inputs.extraction.note_marks import GAP, RAISED, RAISED_END
from engine.mapreduce.inputs.extraction.xml_encodings import as_utf8
from engine.mapreduce.inputs.extraction.xml_walker import (
    BLOCK,
    LINE,
    TEXT_CHARACTERS_MAX,
    Vocabulary,
    Walker,
    mask,
    names,
)

MARKUP_BYTES_MAX = 4 << 20
"""Maximum size of one tag, one comment, or the declarations before the root element, in an XML file
that is parsed incrementally."""
_TOO_MUCH_MARKUP = f"over the limit of {MARKUP_BYTES_MAX >> 20} MiB for one piece of markup"
_ENTITY_CHARACTERS_MAX = 100
_MICROSOFT_OFFICE = (
    "http://schemas.microsoft.com/office/word/",
    "http://schemas.microsoft.com/office/2006/xmlPackage",
    "urn:schemas-microsoft-com:office:",
)
"""The namespaces of the documents that Microsoft Office saves as a single XML file."""

_NOTES = names("note footnote fn figure")
"""The elements for footnotes and figures, which can occur between the two halves of a word that is
hyphenated across a line or page."""
_ANY = Vocabulary(
    names("p para div head title note footnote fn item li l v s u cell entry td th speaker")
    | names("indexterm"),
    names("teiHeader script style binary rt rp config-item binary-data"),
    dict.fromkeys(("br", "break", "line-break", "tab"), "\n"),
)
_STYLES = names("""
    b i em strong span sub sup hi emph emphasis italic bold sc underline subscript superscript
""")
"""The elements that only style text. Two adjacent ones continue a word, as in `<b>W</b><i>ord</i>`,
whereas other adjacent elements are separated by a space."""
_LETTERS = _STYLES | names("c g add supplied unclear ex am choice sic corr orig reg abbr expan")
"""The elements that may hold just part of a word. In running text, no space is put between two
adjacent ones."""
_LINKS = names("a ref link")
_INLINE = _LETTERS | _LINKS | names("code w pc mw seg name term foreign persName placeName")
"""The elements that never start a new paragraph. An element that is not listed starts one, unless
text precedes it inside its parent."""
_READINGS = names("sic corr orig reg abbr expan")
"""The TEI elements for alternative readings, such as an error and its correction. Inside a
`choice`, only the first is kept."""
_LITERAL = (_INLINE - _LINKS) | names("""
    p para pre programlisting screen literallayout literal synopsis userinput computeroutput eg
    sourcecode artwork preformat monospace codeblock codeph tt example
""")
"""The elements for prose and for code. HTML tags in their text are quoted for the reader."""
_FEEDS, _FEED_HTML = names("rss feed RDF"), names("description encoded")
"""The root elements of news feeds, and their elements that hold HTML even if it has no tags."""

_LINE_BREAK, _PAGE_BREAK, _NO_BREAK, _NOTE, _NOTE_END = "\2", "\3", "\4", "\5", "\6"
"""Internal markers for the line breaks, page breaks and footnotes of a printed source. `_NO_BREAK`
says that a word continues after a break."""
_LINK = "\7"
_numbered_link = re.compile(rf"{_LINK}(?=\d)")
"""Matches the start of a link whose text begins with a digit. Such a link is probably a footnote
mark, so it is separated from the word before it."""
_BREAKS = {"lb": _LINE_BREAK, "cb": _PAGE_BREAK, "pb": _PAGE_BREAK}
_HYPHENS = "-\xad\u2010\u2011¬⸗"
_note = re.compile(f"{_NOTE}[^{_NOTE}{_NOTE_END}]*+{_NOTE_END}")
_note_or_start = re.compile(f"{_NOTE}[^{_NOTE}{_NOTE_END}]*+")
_SPACE = rf"\s{_LINE_BREAK}{_PAGE_BREAK}"
_divided = re.compile(
    rf"([{_HYPHENS}])"
    rf"((?:[{_SPACE}{_NO_BREAK}{BLOCK}]++|{_note.pattern})+)"
    rf"(\w[^{_HYPHENS}\s\x00-\x08]*)"  # the second half, up to any mark
)
_continued = re.compile(rf"(?<![{_SPACE}])[{_SPACE}]*+{_NO_BREAK}[{_SPACE}{_NO_BREAK}]*")


class _AnyWalker(Walker):
    """Collects the text of XML with an unknown schema. It guesses from the name and the neighbours
    of each element whether that is a paragraph, a word or part of a word."""

    def __init__(self) -> None:
        super().__init__(_ANY, "utf-8")
        self._is_mixed = [False]
        """Stack with one flag for each open element. The flag is True once text has occurred
        directly in that element or, for an inline element, in its parent."""
        self._is_empty = False
        """True after a start tag, until text or an end tag follows."""
        self._neighbour = ""
        """Name of the element that has just ended, or "" if text has followed it. It decides
        whether the next element continues the same word."""
        self._space_depth = 0
        """Nesting depth of the open element that must be separated from the preceding text by a
        space, once it turns out to have text. It is 0 if no space is pending."""
        self._has_sibling = False
        """True after an end tag, when the next element would be a sibling of the ended one."""
        self._is_typed_html = self._is_base64 = False

    def enter(self, name: str, attributes: dict[str, str]) -> str | None:
        is_mixed = self._is_mixed[-1]
        self._is_typed_html = attributes.get("type") in ("html", "text/html")
        if name == "fw":  # the header, number or catchword of a page
            self.parts.append(_LINE_BREAK)
            return None
        if self._is_other_reading(name):
            return None
        if name in _NOTES:
            self.parts.append(_NOTE)
        if name in _BREAKS:
            self.parts.append(_break_mark(name, attributes))
            closing = ""
        elif name in _ANY.characters:
            closing = super().enter(name, attributes) or ""
        elif name in _ANY.blocks or not (is_mixed or name in _INLINE):
            is_mixed, closing = False, BLOCK
            self.parts.append(BLOCK)
        else:
            closing = self._enter_inline(name, attributes, _LETTERS if is_mixed else _STYLES)
        self._is_mixed.append(is_mixed)
        self._is_empty, self._has_sibling = True, False
        return closing + _NOTE_END if name in _NOTES else closing

    def _is_other_reading(self, name: str) -> bool:
        """Return whether an element is a second or later alternative inside a TEI `choice`, and so
        is left out."""
        is_later = self._has_sibling and self.open[-1][0] == "choice"
        return is_later and (name in _READINGS or self._is_mixed[-2])

    def _enter_inline(self, name: str, attributes: dict[str, str], joined: frozenset[str]) -> str:
        is_neighbour = self._neighbour and not (self._neighbour in joined and name in joined)
        if is_neighbour and not self._space_depth:
            self._space_depth = len(self.open)
        if name == "xref" or (name in _LINKS and "note" in attributes.get("type", "")):
            self.parts.append(GAP)
            return GAP
        style = attributes.get("rend") or attributes.get("rendition") or ""
        if name in ("sup", "superscript") or (name == "hi" and "sup" in style):
            self.parts.append(RAISED)
            return RAISED_END
        if name in _LINKS:
            self.parts.append(_LINK)
        return ""

    def leave(self, name: str) -> None:
        self._is_mixed.pop()
        if not self._is_empty and (not self._neighbour or name not in _LETTERS):
            self._neighbour = name
        if self._space_depth == len(self.open):  # an element without text separates nothing
            self._space_depth = 0
        self._is_empty, self._has_sibling, self._is_typed_html = False, True, False

    def write(self, text: str) -> None:
        if not self.is_continued:
            is_long = len(text) >= xml_payloads.BASE64_CHARACTERS_MIN
            self._is_base64 = is_long and xml_payloads.is_base64(text[:TEXT_CHARACTERS_MAX])
            if ("<" in text or "&" in text) and self._is_html(text[:TEXT_CHARACTERS_MAX]):
                if len(text) > TEXT_CHARACTERS_MAX:
                    raise Refusal(_TOO_MUCH_MARKUP)
                text = xml_payloads.without_html(text)
        if self._is_base64:
            text = " "
        self.parts.append(" " + text if self._space_depth else text)
        self._is_empty, self._neighbour, self._space_depth = False, "", 0
        if not text.isspace():
            self._is_mixed[-1] = True

    def _is_html(self, text: str) -> bool:
        """Return whether the text of the open element is escaped HTML."""
        name = self.open[-1][0]
        if name in _LITERAL:
            return False
        is_declared = self._is_typed_html or (name in _FEED_HTML and self.open[1][0] in _FEEDS)
        return is_declared or xml_payloads.has_html_tags(text)

    def masked(self, text: str) -> str:
        return mask(_note_or_start, super().masked(text))

    def clean(self, section: str) -> str:
        text = super().clean(_numbered_link.sub(GAP, section).replace(_LINK, ""))
        if _LINE_BREAK in text or _PAGE_BREAK in text:
            text = _divided.sub(_mark_division, text)
            text = _continued.sub("", text) if _NO_BREAK in text else text
            text = text.replace(_LINE_BREAK, LINE).replace(_PAGE_BREAK, LINE)
        return text.replace(_NOTE, "").replace(_NOTE_END, "")


def _break_mark(name: str, attributes: dict[str, str]) -> str:
    mark, ends_word = _BREAKS[name], attributes.get("break")
    if ends_word == "yes":
        return LINE
    return mark + _NO_BREAK if ends_word == "no" else mark


def _mark_division(found: re.Match[str]) -> str:
    """Rejoin a word that a hyphen divides at a line or page break of a printed source. `found`
    matches the hyphen, the breaks and footnotes after it, and the second half of the word. Return
    the replacement for that match.

    The hyphen and the breaks become the placeholder `LINE_HYPHEN`, or nothing for a soft hyphen,
    and any footnotes are moved behind the word. If the hyphen divides no word, it stays.
    """
    hyphen, between, second = found.groups()
    notes = _divided.sub(_mark_division, "".join(_note.findall(between)))
    breaks = _note.sub("", between)
    previous = found.string[found.start() - 1 : found.start()]
    if BLOCK in breaks:  # some editions end the paragraph with each page
        is_divided = _PAGE_BREAK in breaks and second[0].islower()
    else:
        is_divided = _PAGE_BREAK in breaks or _LINE_BREAK in breaks
    if is_divided and previous and category(previous)[0] in "LM":
        joined = second if hyphen == "\xad" else LINE_HYPHEN + second
        return f"{joined} {notes}" if notes else joined
    return hyphen + _divided.sub(_mark_division, between) + second


def xml_file_text(data: bytes, option: str) -> str:
    """Return the text of an XML document. Raises Refusal if it cannot be parsed."""
    walker, source = _prepare(Source(data), option)
    return "".join(join_in_sections(walker.stream(source)))


def stream_text(source: Source, option: str) -> Iterator[bytes]:
    """Yield the text of an XML document piece by piece, however large it is. Raises Refusal if it
    cannot be parsed."""
    walker, source = _prepare(source, option)
    walker.parser.EntityDeclHandler = _check_entity
    for text in join_in_sections(walker.stream(_with_limit_of_markup(source, walker))):
        yield text.encode().replace(MALFORMED, b"\xff")


def _prepare(source: Source, option: str) -> tuple[Walker, Source]:
    """Return the walker for an XML document, and the document as valid UTF-8."""
    pieces = transcode(as_utf8(source, option), "utf-8")
    source = Source(b"", (piece.replace(b"\xff", MALFORMED) for piece in pieces))
    source.unread(source.read(len(BOM_UTF8)).removeprefix(BOM_UTF8))
    source.skip_padding()
    root = _root_tag(source.peek(PIECE_BYTES))
    if usual_name(root).startswith("office:"):
        from engine.mapreduce.inputs.extraction.odt import flat_walker

        return flat_walker(), source
    if root.startswith(_MICROSOFT_OFFICE) or usual_name(root) in ("w:document", "p:sld"):
        raise Refusal("the XML of Microsoft Office, and must be saved as docx, pptx or CSV")
    return _AnyWalker(), source


def _root_tag(head: bytes) -> str:
    """Return the first element of a document as "namespace}name", or "" if there is none."""
    tags: list[str] = []
    parser = expat.ParserCreate("utf-8", "}")
    parser.StartElementHandler = lambda tag, _: tags.append(tag)
    with suppress(expat.ExpatError):
        for start in range(0, len(head), 512):
            parser.Parse(head[start : start + 512], start + 512 >= len(head))
            if tags:
                break
    return tags[0] if tags else ""


def _check_entity(name: str, is_parameter: bool, value: str | None, *_: object) -> None:
    if value and ("&" in value or len(value) > _ENTITY_CHARACTERS_MAX):
        raise Refusal("over the limit of the expansion of entities")


def _with_limit_of_markup(pieces: Iterable[bytes], walker: Walker) -> Iterator[bytes]:
    """Yield the `pieces` of an XML file unchanged, while `walker` parses them. Raises Refusal as
    soon as more than `MARKUP_BYTES_MAX` of the yielded bytes are not parsed yet, as happens with
    one huge tag or comment."""
    size, has_root = 0, False
    for piece in pieces:
        yield piece
        size += len(piece)
        has_root = has_root or len(walker.open) > 1
        parsed = walker.parser.CurrentByteIndex if has_root else 0
        if size - parsed > MARKUP_BYTES_MAX:
            raise Refusal(_TOO_MUCH_MARKUP)
