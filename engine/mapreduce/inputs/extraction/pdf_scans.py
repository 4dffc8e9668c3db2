"""Finds the pages of a PDF that show text only as a picture, which needs OCR."""

from __future__ import annotations

import re
from collections import Counter
from contextlib import closing

import pypdfium2
from pypdfium2 import raw

_STAMP_CHARACTERS_MAX = 100
_PIXELS, _STRIP_PIXELS = 800, 64
"""The longer side of a rendered page, and the width of the strips in which lines are searched. In a
narrow strip, the lines stay apart even if the page has columns or was scanned askew."""
_INK_CONTRAST = 40
_LINES_MIN, _STRIPS_MIN = 8, 3
_line = re.compile(r"(?<= )\.{0,4}w[w.]{1,14}(?= )")
"""Matches a line of print in a strip, whose rows are blank, have writing (w) or other ink (.)."""


def has_picture(page: pypdfium2.PdfPage) -> bool:
    """Return whether a page draws a bitmap."""
    return any(page.get_objects((raw.FPDF_PAGEOBJ_IMAGE,)))


def first_scan(document: pypdfium2.PdfDocument, texts: list[str]) -> int:
    """Return the number of the first scanned page, or 0 if there is none. `texts` has the text of
    each page.

    A scanned page has no text except a page number, or a stamp that other pages have too. Unlike a
    plate, it shows lines of print. The covers of a book are not examined.
    """
    stamps = {
        index: re.sub(r"[\W\d]", "", text)
        for index, text in enumerate(texts)
        if len(text) <= _STAMP_CHARACTERS_MAX
    }
    counts = Counter(stamps.values())
    bare = [at for at, stamp in stamps.items() if not stamp or counts[stamp] >= min(2, len(texts))]
    covers = (0, len(texts) - 1) if 0 in bare and len(bare) < len(texts) else ()
    for index in bare:
        if index not in covers:
            with closing(document[index]) as page:
                # Without any text, the letters may also be drawn as outlines.
                if (has_picture(page) or not any(texts)) and _shows_print(page):
                    return index + 1
    return 0


def _shows_print(page: pypdfium2.PdfPage) -> bool:
    """Return whether a page looks like lines of print on paper, upright or turned."""
    scale = _PIXELS / max(*page.get_size(), 1)
    with closing(page.render(scale, grayscale=True, draw_annots=False)) as bitmap:
        pixels, width, stride = bytes(bitmap.buffer), bitmap.width, bitmap.stride
    sample = sorted(pixels[::101])
    paper = sample[len(sample) // 2]
    ink = pixels.translate(bytes(shade < paper - _INK_CONTRAST for shade in range(256)))
    rows = [ink[at : at + width] for at in range(0, len(ink), stride)]
    return _has_lines(rows) or _has_lines([ink[at::stride] for at in range(width)])


def _has_lines(rows: list[bytes]) -> bool:
    strips = 0
    for left in range(0, len(rows[0]), _STRIP_PIXELS):
        strokes = (row.count(b"\0\1", left, left + _STRIP_PIXELS) for row in rows)
        profile = "".join(" " if count < 2 else "." if count < 6 else "w" for count in strokes)
        strips += len(_line.findall(profile)) >= _LINES_MIN
    return strips >= _STRIPS_MIN
