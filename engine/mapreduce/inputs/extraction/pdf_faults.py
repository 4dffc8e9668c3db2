"""Detects that the letters extracted from a PDF are not those that its pages show."""

from __future__ import annotations

import re

from engine.mapreduce.inputs.extraction.kinds import Refusal
from engine.mapreduce.inputs.extraction.pdf_characters import Characters
from engine.mapreduce.inputs.extraction.pdf_scripts import misspelled_scripts
from engine.record import Record

_SAMPLES, _GARBLED_SAMPLES_MIN = 24, 8
_WORD_REACH = 12
_GARBLED_CHARACTERS_MIN = 500
"""A PDF is refused for garbled text only if its garbled pages have more than this many
characters, or more than half of its text. A page with just a heading or a formula gives too few
samples to judge."""
_common = re.compile("[aeinorstAEINORST0-9.,\u3041-\u30ff]")
_COMMON_SHARE_MIN = 0.45
"""Text from a font without a Unicode mapping can still be right, if the font's codes happen to be
ASCII or Japanese. Such text counts as right if at least this share of its characters are frequent
ones, as the pattern `_common` defines them."""
_chinese = re.compile("[\u3000-\u303f\u4e00-\u9fff\uff01-\uff5e]")
_CHINESE_SHARE_MIN = 0.9
"""Such text is also right if nearly all of its codes are Chinese characters."""
_NO_CHARACTER = "[\0-\x08\x0e-\x1f\x7f-\x9f\ue000-\uf8ff\ufffd]"
_nonsense = re.compile(
    rf"{_NO_CHARACTER}|[a-z](?=[A-Z\xc0-\xde])|[\xdf-\xff](?=[A-Z])|[\xa1-\xbf\u2190-\u22ff](?=[A-Z])"
)
"""Matches signs of garbled text: control codes and private-use characters, and capital letters in
the middle of a word."""
_code_in_word = re.compile("[\1-\x08\x0b\x0c\x0e-\x1f](?<=[a-z].)(?=[a-z]{2})")
"""Matches a font's code for a ligature. An operator of a formula has single letters around it."""
_CODES_MIN, _CHARACTERS_PER_CODE = 2, 2000
_NEEDS = "and needs OCR or perhaps pdftotext"


class PageText(Record):
    """The text of a page, and whether it is garbled."""

    text: str
    is_garbled: bool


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
    is_chinese = len(_chinese.findall(codes)) >= _CHINESE_SHARE_MIN * len(codes)
    if not is_chinese and len(_common.findall(codes)) < _COMMON_SHARE_MIN * len(codes):
        garbled += len(unmapped)
    return garbled >= _GARBLED_SAMPLES_MIN


def check_letters(pages: list[PageText]) -> None:
    """Raise Refusal if the letters of a PDF are known to be wrong."""
    text = "\n".join(page.text for page in pages)
    garbled = {number: len(page.text) for number, page in enumerate(pages, 1) if page.is_garbled}
    if sum(garbled.values()) > min(_GARBLED_CHARACTERS_MIN, len(text) / 2):
        raise Refusal(f"set in a font without Unicode on page {min(garbled)}, and needs OCR")
    if scripts := misspelled_scripts(text):
        names = " and ".join(scripts)
        raise Refusal(f"stored with {names} letters missing or out of order, {_NEEDS}")
    if len(_code_in_word.findall(text)) > max(_CODES_MIN, len(text) / _CHARACTERS_PER_CODE):
        raise Refusal(f"stored without Unicode for letters such as the ligature fi, {_NEEDS}")
