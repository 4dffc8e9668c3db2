"""Finds the *clusters* of a PDF page: single glyphs or groups of glyphs, each with its text and
position.

In Arabic and Indic scripts, one glyph may represent several letters, and one letter several glyphs.
A PDF then marks a group of glyphs with the property `ActualText`. PDFium puts that text in the
wrong position, so this module removes the marks from the page, and applies them itself.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8, BOM_UTF16_BE
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from ctypes import addressof, c_float, c_ubyte, c_ulong
from functools import cache
from itertools import chain, groupby
from typing import Any
from unicodedata import bidirectional, category, normalize

import pypdfium2
from pypdfium2 import raw

from engine.mapreduce.inputs.extraction.divided_words import LINE_HYPHEN
from engine.mapreduce.inputs.extraction.pdf_accents import place_accents
from engine.mapreduce.inputs.extraction.pdf_characters import Characters, GlyphPlace
from engine.mapreduce.inputs.extraction.pdf_scripts import LOST, THAI_FORMS, complex_script
from engine.record import Record

_KNOWN_LIGATURES = frozenset(
    normalize("NFKC", ligature) for ligature in "\ufef5\ufef7\ufef9\ufefb\ufdf2\ufdfa"
) | {"\u0644\u0644\u0647"}
"""The letters of the common Arabic ligatures (lam with alef, and Allah) in reading order. If PDFium
reports exactly this text for a glyph, it cannot have reversed the letters, since they form no
ligature in the opposite order."""
_JOINERS = ("\N{ZERO WIDTH NON-JOINER}", "\N{ZERO WIDTH JOINER}")
_BLANK_MAX, _STROKE_MAX = 0.02, 0.14
"""Maximum height of the visible shape of a space, and of a kashida (the stroke that stretches an
Arabic word), as shares of the font size."""
_control = re.compile(r"[\0-\x1f]")


class Cluster(Record):
    """A glyph, or a group of glyphs, with its text and its position on a PDF page. The letters
    within `text` are in reading order."""

    text: str
    place: GlyphPlace


class _Span(Record):
    """Consecutive text objects of a PDF page that share one `ActualText`, or a single text object
    that has none."""

    objects: list[Any]
    text: str | None


def is_mark(text: str) -> bool:
    """Return whether a text begins with a character that combines with the letter before it."""
    return bool(text) and category(text[0])[0] == "M"


def page_clusters(page: pypdfium2.PdfPage) -> list[Cluster]:
    """Return the glyphs and groups of glyphs on a page, in the order in which the page draws them.
    This modifies `page`: it removes the `ActualText` marks."""
    spans = _take_spans(page)
    with closing(Characters(page)) as characters:
        characters.leave_out_off_page()
        place_accents(characters)
        glyphs = _glyphs_by_object(characters)
    clusters: list[Cluster] = []
    for span in spans:
        drawn = [glyph for one in span.objects for glyph in glyphs[addressof(one.contents)]]
        if span.text is None:
            clusters += drawn
        elif drawn and span.text:
            place = _common_place([glyph.place for glyph in drawn])
            clusters.append(Cluster(span.text, place))
    return [_without_room(one) if one.text in _JOINERS else one for one in clusters]


def _without_room(joiner: Cluster) -> Cluster:
    """Set the width of a zero-width joiner or non-joiner to 0 if the PDF draws it as a blank, so
    that it is not mistaken for a space."""
    text, place = joiner
    return Cluster(text, place._replace(right=place.left)) if _is_blank(place) else joiner


def _common_place(places: list[GlyphPlace]) -> GlyphPlace:
    widest = max(places, key=lambda place: place.right - place.left)
    in_line = [place for place in places if abs(place.baseline - widest.baseline) < widest.size]
    left, right = min(place.left for place in in_line), max(place.right for place in in_line)
    return widest._replace(left=left, right=right)


# --- marked content ------------------------------------------------------------------------------


def _take_spans(page: pypdfium2.PdfPage) -> list[_Span]:
    """Group the text objects of a page by their `ActualText`, and return the groups. The
    `ActualText` marks are removed from the page, so that PDFium does not apply them."""
    spans: list[_Span] = []
    last_mark = 0
    for text_object in _text_objects(page.raw, raw.FPDFPage_CountObjects, raw.FPDFPage_GetObject):
        _reveal_if_blank(text_object)
        mark, text = _actual_text(text_object)
        if mark and mark == last_mark:
            spans[-1].objects.append(text_object)
        else:
            spans.append(_Span([text_object], text))
        last_mark = mark
    for span in spans:
        for text_object in span.objects if span.text is not None else ():
            for _ in range(raw.FPDFPageObj_CountMarks(text_object)):
                raw.FPDFPageObj_RemoveMark(text_object, raw.FPDFPageObj_GetMark(text_object, 0))
    return spans


def _text_objects(parent: Any, count: Any, child_at: Any) -> Iterator[Any]:
    """Yield the text objects of a page or of a form XObject, including those in nested forms."""
    for index in range(count(parent)):
        child = child_at(parent, index)
        kind = raw.FPDFPageObj_GetType(child)
        if kind == raw.FPDF_PAGEOBJ_TEXT:
            yield child
        elif kind == raw.FPDF_PAGEOBJ_FORM:
            yield from _text_objects(child, raw.FPDFFormObj_CountObjects, raw.FPDFFormObj_GetObject)


def _reveal_if_blank(text_object: Any) -> None:
    """Give a text object without width, such as a lone space or joiner, a thin outline. Otherwise
    PDFium would leave it out of the page's text."""
    left, bottom, right, top = c_float(), c_float(), c_float(), c_float()
    raw.FPDFPageObj_GetBounds(text_object, left, bottom, right, top)
    if right.value - left.value < 0.01:
        raw.FPDFTextObj_SetTextRenderMode(text_object, raw.FPDF_TEXTRENDERMODE_STROKE)
        raw.FPDFPageObj_SetStrokeWidth(text_object, 0.1)
        raw.FPDFPageObj_Transform(text_object, 1, 0, 0, 1, 0, 0)  # which updates its bounds


def _actual_text(text_object: Any) -> tuple[int, str | None]:
    """Return the memory address and the text of the outermost `ActualText` mark of a PDF text
    object, or (0, None) if it has no such mark."""
    size = c_ulong()
    for index in range(raw.FPDFPageObj_CountMarks(text_object)):
        mark = raw.FPDFPageObj_GetMark(text_object, index)
        if raw.FPDFPageObjMark_GetParamBlobValue(mark, b"ActualText", None, 0, size):
            buffer = (c_ubyte * size.value)()
            raw.FPDFPageObjMark_GetParamBlobValue(mark, b"ActualText", buffer, size.value, size)
            data = bytes(buffer)
            if data.startswith((BOM_UTF16_BE, BOM_UTF8)) or data.isascii():
                text = data.decode("utf-16" if data[:2] == BOM_UTF16_BE else "utf-8-sig", "replace")
                return addressof(mark.contents), _control.sub(" ", text)
    return 0, None


# --- glyphs --------------------------------------------------------------------------------------


def _glyphs_by_object(characters: Characters) -> dict[int, list[Cluster]]:
    """Group the glyphs of a PDF page by the text object that draws them. The keys of the result are
    the memory addresses of these objects."""
    texts = characters.texts
    drawn = [index for index, text in enumerate(texts) if text and not characters.is_added(index)]
    objects = {index: characters.object_of(index) for index in drawn}
    fonts = {index: characters.font_of(index) for index in drawn}
    letters = [index for index in drawn if complex_script.match(texts[index])]
    script_fonts = {fonts[index] for index in letters if not characters.is_unmapped(index)}
    spaces = [index for index in drawn if texts[index] == " "]
    fonts_with_blanks = {fonts[index] for index in spaces if _is_blank(characters.place(index))}
    glyphs: dict[int, list[Cluster]] = defaultdict(list)
    for (address, place), run in groupby(drawn, lambda at: (objects[at], characters.place(at))):
        indexes = list(run)
        text, first = "".join([texts[index] for index in indexes]), indexes[0]
        if fonts[first] in script_fonts:
            text = _script_text(characters, first, text)
            if text == " " and fonts[first] in fonts_with_blanks and not _is_blank(place):
                text = LOST  # Word maps glyphs that it cannot name to a space
        text = " " if text.isspace() else _control.sub("", text).replace(LINE_HYPHEN, "-")
        glyphs[address].append(Cluster(text, place))
    return glyphs


def _script_text(characters: Characters, index: int, text: str) -> str:
    """Return the corrected text of a glyph whose font has letters of a complex script, such as
    Arabic or Thai. `text` is what PDFium reports for it.

    A stroke that only stretches an Arabic word gives "". A glyph without a Unicode mapping gives
    the placeholder `LOST`, or a space if it is blank. The letters of a ligature are put back into
    reading order.
    """
    place = characters.place(index)
    if _is_kashida(place) and (text.isalpha() or text.isascii()) and text not in "-_.,":
        return ""
    if characters.is_unmapped(index):
        return " " if _is_blank(place) and place.right > place.left else LOST
    if len(text) == 1 or not any(bidirectional(letter) in ("R", "AL") for letter in text):
        return text.translate(THAI_FORMS)
    # PDFium reverses the letters of a ligature, unless the font maps it to a presentation form.
    is_form = any(characters.font_has(index, form) for form in _presentation_forms().get(text, ()))
    if not is_form and text not in _KNOWN_LIGATURES:
        text = text[::-1]
    return text[::-1] if is_mark(text) else text


def _is_blank(place: GlyphPlace) -> bool:
    return place.thickness < _BLANK_MAX * place.size


def _is_kashida(place: GlyphPlace) -> bool:
    """Return whether a glyph has the shape of a kashida, the flat stroke that stretches an Arabic
    word. The shape decides, because fonts map this glyph to arbitrary text."""
    is_on_baseline = 0 < place.height - place.baseline < _STROKE_MAX * place.size
    return is_on_baseline and not _is_blank(place) and place.thickness < _STROKE_MAX * place.size


@cache
def _presentation_forms() -> dict[str, list[str]]:
    """Return a dict from Hebrew and Arabic letters, or sequences of them, to the Unicode
    presentation forms that represent them."""
    forms = defaultdict(list)
    for form in map(chr, chain(range(0xFB1D, 0xFDFC), range(0xFE70, 0xFEFD))):
        forms[normalize("NFKC", form)].append(form)
    return forms
