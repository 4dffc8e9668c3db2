"""Reads the characters of a PDF page, and their positions, from PDFium."""

from __future__ import annotations

import math
import re
from ctypes import addressof, c_double, c_float, c_ushort

import pypdfium2
from pypdfium2 import raw

from engine.mapreduce.inputs.extraction.divided_words import LINE_HYPHEN
from engine.record import Record

SPACE_MIN = 0.15
"""The smallest gap between two glyphs that counts as a space between words, as a share of the font
size."""
_OVERHANG = 0.1
"""Estimate of how far a glyph, such as an italic f, reaches beyond its advance width, as a share of
the font size."""
_FAR = 1e9
_line = re.compile("[^\r\n]+")

Box = tuple[float, float, float, float]
"""A rectangle in the coordinates of a PDF page: (left, bottom, right, top)."""


class GlyphPlace(Record):
    """The position and size of a character on a PDF page. The coordinates are rotated so that the
    character's line runs horizontally to the right."""

    angle: float
    """The direction of the line on the page, in whole degrees."""
    size: float
    """The size of the font."""
    baseline: float
    left: float
    right: float
    """The end of the horizontal space that the character takes up in its line. That space starts at
    `left`."""
    middle: float
    height: float
    """The y coordinate of the center of the glyph's visible shape. `middle` is the x coordinate."""
    thickness: float
    """The vertical extent of the glyph's visible shape, from its bottom to its top."""


class Characters:
    """The characters of a PDF page in PDFium's order, including the spaces and line breaks that
    PDFium inserts."""

    def __init__(self, page: pypdfium2.PdfPage) -> None:
        self._page_box = page.get_bbox()  # where the crop box and the media box overlap
        self._text_page = page.get_textpage()
        self._handle = self._text_page.raw
        self._numbers = [c_double() for _ in range(4)]
        self._rectangle, self._matrix = raw.FS_RECTF(), raw.FS_MATRIX()
        self._places: dict[int, GlyphPlace] = {}
        self.original = self._read_text()
        """The page's text as PDFium reports it, with exactly one code point for each character
        index. A character beyond U+FFFF may appear as two surrogates."""
        self.texts = list(self.original)
        """The corrected text of each character, by index. It starts as a copy of `original`, and
        becomes "" for a character that is left out."""

    def close(self) -> None:
        """Release PDFium's data about the text of the page."""
        self._text_page.close()

    def _read_text(self) -> str:
        count = self._text_page.count_chars()
        buffer = (c_ushort * (count + 1))()
        size = raw.FPDFText_GetText(self._handle, 0, count, buffer) - 1
        text = bytes(buffer)[: 2 * size].decode("utf-16-le", "surrogatepass")
        if len(text) == count:
            return text
        # Control codes were left out, or pairs of surrogates were joined.
        codes = [raw.FPDFText_GetUnicode(self._handle, index) for index in range(count)]
        return "".join(
            LINE_HYPHEN
            if code == 2 and raw.FPDFText_IsHyphen(self._handle, index) == 1
            else chr(min(code, 0x10FFFF))
            for index, code in enumerate(codes)
        )

    def is_added(self, index: int) -> bool:
        """Return whether a character is a space or line break that PDFium has inserted, and that
        the page itself does not draw."""
        if not self.texts[index].isspace():
            return False
        left, bottom, right, top = self.ink_box(index)
        return left == right and bottom == top

    def is_unmapped(self, index: int) -> bool:
        """Return whether a character's font has no Unicode mapping for it, so that its text is just
        the font's internal code."""
        return bool(raw.FPDFText_HasUnicodeMapError(self._handle, index) == 1)

    def object_of(self, index: int) -> int:
        """Return the memory address of the PDFium text object that draws a character, which serves
        as the object's ID. Returns 0 if there is none."""
        pointer = raw.FPDFText_GetTextObject(self._handle, index)
        return addressof(pointer.contents) if pointer else 0

    def font_of(self, index: int) -> int:
        """Return the memory address of a character's font in PDFium, which serves as the font's ID.
        Returns 0 if there is none."""
        pointer = raw.FPDFTextObj_GetFont(raw.FPDFText_GetTextObject(self._handle, index))
        return addressof(pointer.contents) if pointer else 0

    def font_has(self, index: int, letter: str) -> bool:
        """Return whether the font of the character at `index` has a glyph for `letter`."""
        font = raw.FPDFTextObj_GetFont(raw.FPDFText_GetTextObject(self._handle, index))
        width, missing_width = c_float(), c_float()
        raw.FPDFFont_GetGlyphWidth(font, ord(letter), 1, width)
        raw.FPDFFont_GetGlyphWidth(font, 0xFDD0, 1, missing_width)  # a noncharacter
        return width.value != missing_width.value

    def ink_box(self, index: int) -> Box:
        """Return the bounding box of a character's visible shape."""
        left, right, bottom, top = self._numbers
        raw.FPDFText_GetCharBox(self._handle, index, left, right, bottom, top)
        return left.value, bottom.value, right.value, top.value

    def place(self, index: int) -> GlyphPlace:
        """Return the position and size of the character at `index`."""
        if index not in self._places:
            self._places[index] = self._read_place(index)
        return self._places[index]

    def _read_place(self, index: int) -> GlyphPlace:
        left, bottom, right, top = ink = self.ink_box(index)
        matrix, box, (x, y, _, _) = self._matrix, self._rectangle, self._numbers
        raw.FPDFText_GetMatrix(self._handle, index, matrix)
        raw.FPDFText_GetLooseCharBox(self._handle, index, box)
        raw.FPDFText_GetCharOrigin(self._handle, index, x, y)
        font_size = raw.FPDFText_GetFontSize(self._handle, index)
        across, up = matrix.a * font_size, matrix.b * font_size
        if across < 0 < matrix.d * font_size:  # mirrored, as OCR writes from right to left
            across, up = -across, -up
        # A font of bitmaps may state any size.
        size = max(math.hypot(across, up), min(top - bottom, right - left))
        angle = math.atan2(up, across)
        cos, sin = math.cos(angle), math.sin(angle)
        middle, height, width, thickness = _turned(ink, cos, sin)
        center, _, room, _ = _turned((box.left, box.bottom, box.right, box.top), cos, sin)
        origin, baseline = x.value * cos + y.value * sin, y.value * cos - x.value * sin
        # PDFium's box includes ink that hangs over the neighbors, which takes no room.
        start, end = origin if origin < middle else center - room / 2, center + room / 2
        if middle + width / 2 > end - 0.001 * size:
            end = max(middle, end - _OVERHANG * size)
        degrees = round(math.degrees(angle), 0) % 360  # stays a float, since it may be NaN
        return GlyphPlace(degrees, size, baseline, start, end, middle, height, thickness)

    def leave_out_off_page(self) -> bool:
        """Remove from `texts` the characters that are drawn outside the visible page. Return
        whether the page has any such characters."""
        left, bottom, right, top = self._page_box
        if left >= right or bottom >= top:  # a faulty crop box, which viewers ignore
            return False
        margins = (
            (-_FAR, _FAR, left, -_FAR),
            (right, _FAR, _FAR, -_FAR),
            (left, _FAR, right, top),
            (left, bottom, right, -_FAR),
        )
        if not any(raw.FPDFText_GetBoundedText(self._handle, *box, None, 0) for box in margins):
            return False
        for line in _line.finditer(self.original):
            count = self._text_page.count_rects(line.start(), len(line[0]))
            boxes = map(self._text_page.get_rect, range(count))
            if not all(_contains(self._page_box, box) for box in boxes):
                for index in range(line.start(), line.end()):
                    if line.string[index] != " " and _are_apart(
                        self._page_box, self.ink_box(index)
                    ):
                        self.texts[index] = "\n" if line.string[index] == LINE_HYPHEN else ""
        return True


def _contains(outer: Box, inner: Box) -> bool:
    left, bottom, right, top = outer
    return left <= inner[0] and bottom <= inner[1] and inner[2] <= right and inner[3] <= top


def _are_apart(one: Box, other: Box) -> bool:
    left, bottom, right, top = one
    return other[2] < left or other[3] < bottom or right < other[0] or top < other[1]


def _turned(box: Box, cos: float, sin: float) -> tuple[float, float, float, float]:
    """Return (center x, center y, width, height) of a box in coordinates that are rotated to follow
    a line of text. `cos` and `sin` give the direction of that line."""
    left, bottom, right, top = box
    x, y, width, height = (left + right) / 2, (bottom + top) / 2, right - left, top - bottom
    return (
        x * cos + y * sin,
        y * cos - x * sin,
        abs(width * cos) + abs(height * sin),
        abs(width * sin) + abs(height * cos),
    )
