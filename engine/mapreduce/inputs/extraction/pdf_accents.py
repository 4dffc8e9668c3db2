"""Joins accents to their letters if a PDF draws them as separate glyphs, as TeX does with its
classic fonts."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from unicodedata import combining, normalize

from engine.mapreduce.inputs.extraction.pdf_characters import SPACE_MIN, Characters, GlyphPlace
from engine.record import Record

_COMBINING = {
    "`": "\N{COMBINING GRAVE ACCENT}",
    "\N{MODIFIER LETTER GRAVE ACCENT}": "\N{COMBINING GRAVE ACCENT}",
    "\N{ACUTE ACCENT}": "\N{COMBINING ACUTE ACCENT}",
    "\N{MODIFIER LETTER ACUTE ACCENT}": "\N{COMBINING ACUTE ACCENT}",
    "^": "\N{COMBINING CIRCUMFLEX ACCENT}",
    "\N{MODIFIER LETTER CIRCUMFLEX ACCENT}": "\N{COMBINING CIRCUMFLEX ACCENT}",
    "~": "\N{COMBINING TILDE}",
    "\N{SMALL TILDE}": "\N{COMBINING TILDE}",
    "\N{MACRON}": "\N{COMBINING MACRON}",
    "\N{MODIFIER LETTER MACRON}": "\N{COMBINING MACRON}",
    "\N{BREVE}": "\N{COMBINING BREVE}",
    "\N{DOT ABOVE}": "\N{COMBINING DOT ABOVE}",
    "\N{DIAERESIS}": "\N{COMBINING DIAERESIS}",
    "\N{RING ABOVE}": "\N{COMBINING RING ABOVE}",
    "\N{DOUBLE ACUTE ACCENT}": "\N{COMBINING DOUBLE ACUTE ACCENT}",
    "\N{CARON}": "\N{COMBINING CARON}",
    "\N{CEDILLA}": "\N{COMBINING CEDILLA}",
    "\N{OGONEK}": "\N{COMBINING OGONEK}",
}
_BELOW = {
    ".": "\N{COMBINING DOT BELOW}",
    ",": "\N{COMBINING COMMA BELOW}",
    "\N{COMBINING MACRON}": "\N{COMBINING MACRON BELOW}",
}
"""Maps a sign to the combining accent that it means when it is drawn below a letter, such as the
period for the dot in "ṭ"."""
_DOTTED = {"\N{LATIN SMALL LETTER DOTLESS I}": "i", "\N{LATIN SMALL LETTER DOTLESS J}": "j"}
_ABOVE = 230
"""Unicode's combining class of the accents above a letter."""
_accent = re.compile(f"[{''.join(_COMBINING)}\u0300-\u036f]")
_stop = re.compile("[.,]")
_NEAR, _LINE = 6, 200
"""The maximum distance, in characters, between an accent and the letter to which it belongs. It is
normally `_NEAR`. It is `_LINE` for a raised accent, which PDFium moves to the end of its line."""
_OVERLAP_MIN = 0.6
"""An accent belongs to a letter only if they overlap horizontally by more than this share of the
narrower one's width."""


class _Accent(Record):
    """A separately drawn accent and its letter. `at` and `letter` are their indexes among the
    page's characters, and `mark` is the combining character to add to the letter."""

    distance: float
    """Vertical distance between the accent and its letter. Several accents of one letter are
    applied in this order, the nearest first."""
    at: int
    letter: int
    mark: str


def place_accents(characters: Characters) -> bool:
    """Combine each separately drawn accent on a PDF page with the letter that it is over or under.
    The result is stored in `characters.texts`. Return whether there were any such accents."""
    found = _find_letters(characters, _accent)
    if found:  # it would be slow to check the stops and commas of all other pages
        found += _find_letters(characters, _stop)
    texts = characters.texts
    marks_of = defaultdict(list)
    for accent in sorted(found):
        marks_of[accent.letter].append(accent.mark)
        texts[accent.at] = ""
    for letter, marks in marks_of.items():
        texts[letter] = _with_marks(texts[letter], marks)
    for accent in found:
        _correct_spaces(characters, accent.at)
    return bool(found)


def _find_letters(characters: Characters, pattern: re.Pattern[str]) -> list[_Accent]:
    """Check each character of a page that matches `pattern`, and return an `_Accent` for each one
    that is drawn over or under a letter."""
    accents = []
    for found in pattern.finditer(characters.original):
        index, sign = found.start(), _COMBINING.get(found[0], found[0])
        for letter in _candidates(characters, index) if characters.texts[index] else ():
            place, base = characters.place(index), characters.place(letter)
            if mark := _mark(sign, place, base):
                accents.append(_Accent(abs(place.height - base.height), index, letter, mark))
                break
    return accents


def _candidates(characters: Characters, index: int) -> Iterator[int]:
    """Yield the indexes of the letters to which an accent may belong, the most likely first."""
    texts = characters.texts
    begins_object = characters.object_of(index) != characters.object_of(index - 1)
    before = range(index - 1, max(index - (_LINE if begins_object else _NEAR), -1), -1)
    after = range(index + 1, min(index + _NEAR, len(texts)))
    order: Iterable[int]
    if texts[index] in ".,":  # a lowered one is an object of its own
        order = before[:_NEAR] if begins_object else ()
    elif combining(texts[index]):
        order = chain(before[:1], after, before[1:])
    else:
        order = chain(after[:1], before[:1], after[1:], before[1:])
    return (at for at in order if texts[at].isalpha() and texts[at] not in _COMBINING)


def _mark(sign: str, accent: GlyphPlace, letter: GlyphPlace) -> str:
    """Return the combining accent that `sign` represents if it is drawn over or under the letter.
    Returns "" if it is drawn elsewhere, such as beside the letter."""
    overlap = min(accent.right, letter.right) - max(accent.left, letter.left)
    width = min(accent.right - accent.left, letter.right - letter.left)
    is_slanted = 5 < letter.angle % 90 < 85  # then the boxes of neighbors overlap too
    if overlap <= _OVERLAP_MIN * width or accent.angle != letter.angle or is_slanted:
        return ""
    # The limits of the height keep out the signs of the lines above and below.
    height = accent.height - letter.baseline
    is_over = 0.3 * letter.size < height < 1.2 * letter.size
    is_under = -0.35 * letter.size < height < 0
    is_lowered = accent.baseline < letter.baseline - 0.1 * letter.size
    if is_under and is_lowered:
        sign = _BELOW.get(sign, sign)
    if combining(sign) == _ABOVE:
        return sign if is_over else ""
    return sign if is_under and combining(sign) else ""


def _with_marks(letter: str, marks: list[str]) -> str:
    if any(combining(mark) == _ABOVE for mark in marks):
        letter = _DOTTED.get(letter, letter)
    return normalize("NFC", letter + "".join(marks))


def _correct_spaces(characters: Characters, index: int) -> None:
    """Remove the false spaces and line breaks that PDFium has inserted around the accent at
    `index`. One space is kept if the neighboring letters really are apart."""
    texts = characters.texts
    sides = range(index - 1, -1, -1), range(index + 1, len(texts))
    before, after = (next((at for at in side[:_LINE] if texts[at].strip()), None) for side in sides)
    if before is None or after is None:
        return
    spaces = [at for at in range(before + 1, after) if texts[at]]
    first, second = characters.place(before), characters.place(after)
    is_same_line = abs(second.baseline - first.baseline) < first.size / 2
    if spaces and is_same_line:
        is_close = -first.size < second.left - first.right < SPACE_MIN * first.size
        is_space = not is_close or not all(map(characters.is_added, spaces))
        for at in spaces:
            texts[at] = " " if is_space and at == spaces[0] else ""
