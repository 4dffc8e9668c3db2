"""Detects signs that the text extracted from a PDF is wrong or incomplete, for a warning."""

from __future__ import annotations

import re
from collections import Counter

import pypdfium2
from pypdfium2 import raw

from engine.mapreduce.inputs.extraction.pdf_characters import Characters
from engine.mapreduce.inputs.extraction.pdf_scripts import misspelled_scripts
from engine.record import Record

_SAMPLES, _GARBLED_SAMPLES_MIN = 24, 8
_WORD_REACH = 12
_GARBLED_CHARACTERS_MIN = 500
"""A PDF causes a warning about garbled text only if its garbled pages have more than this many
characters, or more than half of its text. A page with just a heading or a formula gives too few
samples to judge."""
_common = re.compile("[aeinorstAEINORST0-9.,\u3041-\u30ff]")
_COMMON_SHARE_MIN = 0.45
"""Text from a font without a Unicode mapping can still be right, if the font's codes happen to be
ASCII or Japanese. Such text counts as right if at least this share of its characters are frequent
ones, as the pattern `_common` defines them."""
_NO_CHARACTER = "[\0-\x08\x0e-\x1f\x7f-\x9f\ue000-\uf8ff\ufffd]"
_nonsense = re.compile(
    rf"{_NO_CHARACTER}|[a-z](?=[A-Z\xc0-\xde])|[\xdf-\xff](?=[A-Z])|[\xa1-\xbf\u2190-\u22ff](?=[A-Z])"
)
"""Matches signs of garbled text: control codes and private-use characters, and capital letters in
the middle of a word."""
_code_in_word = re.compile("[\1-\x08\x0b\x0c\x0e-\x1f](?<=[a-z].)(?=[a-z])")
_CODES_MIN, _CHARACTERS_PER_CODE = 2, 2000
_CONVERT = "convert it with OCR, or with pdftotext if that gives the right text"
_STAMP_CHARACTERS_MAX = 100
_SCANS_MIN, _SCANS_SHARE_MIN = 2, 0.2


class PageText(Record):
    """The text of a page, and what is suspicious about it."""

    text: str
    is_garbled: bool
    is_picture: bool


def is_garbled(characters: Characters) -> bool:
    """Return whether about a third or more of a page's text seems to be raw font codes instead of
    real characters. Only a sample of the words is examined."""
    text = characters.original
    unmapped, garbled = [], 0
    for index in range(0, len(text), len(text) // _SAMPLES + 1):
        if characters.texts[index] and not text[index].isspace():
            before = text[max(0, index - _WORD_REACH) : index + 1].split()[-1]
            word = before[:-1] + text[index : index + _WORD_REACH].split()[0]
            if characters.is_unmapped(index):
                unmapped.append(word)
            elif not (word.isascii() and word.isprintable()) and len(_nonsense.findall(word)) > 2:
                garbled += 1
    codes = "".join(unmapped)
    if len(_common.findall(codes)) < _COMMON_SHARE_MIN * len(codes):
        garbled += len(unmapped)
    return garbled >= _GARBLED_SAMPLES_MIN


def is_picture(page: pypdfium2.PdfPage, text: str) -> bool:
    """Return whether pictures cover most of a page that has little or no text."""
    if len(text) > _STAMP_CHARACTERS_MAX:
        return False
    pictures = page.get_objects((raw.FPDF_PAGEOBJ_IMAGE, raw.FPDF_PAGEOBJ_FORM), max_depth=1)
    boxes = (picture.get_bounds() for picture in pictures)
    area = sum((right - left) * (top - bottom) for left, bottom, right, top in boxes)
    return bool(area > page.get_width() * page.get_height() / 2)


def doubts(pages: list[PageText]) -> str:
    """Return a warning about what seems wrong with the text of a PDF's pages, with advice, or "" if
    nothing does."""
    found, text = [], "\n".join(page.text for page in pages)
    garbled = [len(page.text) for page in pages if page.is_garbled]
    if sum(garbled) > min(_GARBLED_CHARACTERS_MIN, len(text) / 2):
        where = f"{len(garbled):,} of {len(pages):,} pages" if len(pages) > 1 else "its page"
        found.append(f"fonts without Unicode give nonsense on {where}; it needs OCR")
    elif scripts := misspelled_scripts(text):
        names = " and ".join(scripts)
        found.append(f"its {names} letters are partly missing or out of order; {_CONVERT}")
    elif len(_code_in_word.findall(text)) > max(_CODES_MIN, len(text) / _CHARACTERS_PER_CODE):
        found.append(f"some of its letters, such as the ligature fi, have no Unicode; {_CONVERT}")
    if (scans := _count_scans(pages)) >= max(_SCANS_MIN, _SCANS_SHARE_MIN * len(pages)):
        found.append(
            f"{scans:,} of {len(pages):,} pages are pictures; if they are scanned, they need OCR"
        )
    return "; ".join(found)


def _count_scans(pages: list[PageText]) -> int:
    """Return the number of pages that look scanned: they are covered by pictures, and have no text
    except a page number, or a stamp that other pages have too."""
    stamps = Counter(re.sub(r"[\W\d]", "", page.text) for page in pages if page.is_picture)
    return sum(count for stamp, count in stamps.items() if count > 1 or not stamp)
