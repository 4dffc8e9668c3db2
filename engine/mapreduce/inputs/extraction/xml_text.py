"""The text of XML with any vocabulary, such as TEI, JATS, DocBook and FictionBook."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from unicodedata import category

from engine.mapreduce.inputs.decoding.source import PIECE_BYTES, Source
from engine.mapreduce.inputs.decoding.text_encodings import transcode
from engine.mapreduce.inputs.extraction import charsets
from engine.mapreduce.inputs.extraction.divided_words import LINE_HYPHEN, join_divided_words
from engine.mapreduce.inputs.extraction.kinds import PartialText, Refusal
from engine.mapreduce.inputs.extraction.note_marks import GAP, RAISED, RAISED_END
from engine.mapreduce.inputs.extraction.xml_walker import BLOCK, LINE, Vocabulary, Walker, names
from engine.mapreduce.inputs.text_kinds import has_many_html_tags

MARKUP_BYTES_MAX = 4 << 20
"""Maximum size of one tag, one comment, or the declarations before the root element, in an XML file
that is parsed incrementally."""
_ENTITY_CHARACTERS_MAX = 100
_HEAD_BYTES = 4096
_office_root = re.compile(rb"<\?mso-application |<office:document\s")
_base64 = re.compile(r"\+(?:[A-Za-z0-9+/]{30,80}+\s?){5}")
"""Matches several long lines of base64, which suggest an embedded picture. The pattern begins with
"+", a rare character, so that the search is fast."""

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

    def enter(self, name: str, attributes: dict[str, str]) -> str | None:
        is_mixed = self._is_mixed[-1]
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
        self._is_empty, self._has_sibling = False, True

    def write(self, text: str) -> None:
        self.parts.append(" " + text if self._space_depth else text)
        self._is_empty, self._neighbour, self._space_depth = False, "", 0
        if not text.isspace():
            self._is_mixed[-1] = True

    def clean(self, section: str) -> str:
        text = super().clean(_numbered_link.sub(GAP, section).replace(_LINK, ""))
        if _LINE_BREAK in text or _PAGE_BREAK in text:
            text = join_divided_words(_divided.sub(_mark_division, text))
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


def xml_file_text(data: bytes, option: str) -> str | PartialText:
    """Return the text of an XML file. It comes with a warning if it seems to include more than
    prose: the internals of an office program, base64 data or HTML tags."""
    text = xml_text(data, option)
    if _office_root.search(data, 0, _HEAD_BYTES):
        return PartialText(text, "it is the XML of an office program; save it as docx or odt")
    if _base64.search(text):
        return PartialText(text, "it has encoded data, such as a picture; remove that")
    if has_many_html_tags(text[:_HEAD_BYTES].encode()):
        return PartialText(text, "its texts are HTML, whose tags were counted; convert them")
    return text


def xml_text(data: bytes, option: str) -> str:
    """Return the text of an XML document with an unknown schema. Raises Refusal if it cannot be
    parsed."""
    return _AnyWalker().read(Source(charsets.to_utf8(data, option).lstrip()))


def stream_text(source: Source, option: str) -> Iterator[bytes]:
    """Yield the text of an XML document piece by piece, in bounded memory however large it is.
    Raises Refusal if it cannot be parsed."""
    encoding = charsets.encoding_of(source.fill(PIECE_BYTES)[:PIECE_BYTES], option, is_whole=False)
    pieces = source if encoding in ("", charsets.WELL_FORMED) else transcode(source, encoding)
    walker = _AnyWalker()
    walker.parser.EntityDeclHandler = _check_entity
    return map(str.encode, walker.stream(_with_limit_of_markup(pieces, walker)))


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
            raise Refusal(f"over the limit of {MARKUP_BYTES_MAX >> 20} MiB for one piece of markup")
