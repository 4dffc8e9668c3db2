"""Spelling rules for PDF text in complex scripts, such as Arabic, Hebrew, Devanagari and Thai,
whose glyphs do not map one to one to letters from left to right."""

from __future__ import annotations

import re
from collections import Counter
from functools import cache
from unicodedata import category, name, normalize

LOST = "\uffff"
"""A noncharacter that stands for a glyph whose letters are unknown."""
_LETTERS = "\u0590-\u109f\u1780-\u17ff\ufb1d-\ufdff\ufe70-\ufefc"
complex_script = re.compile(f"[{_LETTERS}]")
"""Matches a character of a complex script: the Unicode blocks from Hebrew to Myanmar, Khmer, and
the presentation forms of Hebrew and Arabic."""
THAI_FORMS = str.maketrans(
    "".join(map(chr, range(0xF700, 0xF71B))),
    "\u0e10\u0e34\u0e35\u0e36\u0e37\u0e48\u0e49\u0e4a\u0e4b\u0e4c\u0e48\u0e49\u0e4a\u0e4b\u0e4c"
    "\u0e0d\u0e31\u0e4d\u0e47\u0e48\u0e49\u0e4a\u0e4b\u0e4c\u0e38\u0e39\u0e3a",
)
"""Translation table from the private-use codes of Thai fonts to standard Unicode. The fonts use
these codes for shifted marks, and for letters without their tails."""
_NIKHAHIT, _SARA_AA, _SARA_AM = "\u0e4d", "\u0e32", "\u0e33"
_sara_am = re.compile(f"[{_NIKHAHIT}{LOST} ]([\u0e48-\u0e4b]?)[{_SARA_AA}{_SARA_AM}]")
"""Matches the Thai vowel sara am, whose first of two glyphs often has no Unicode mapping."""
_kashida = re.compile("(?<=[\u0620-\u06d3])\u0640++(?=[\u0620-\u06d3])")
_word = re.compile(f"[{_LETTERS}{LOST}\u200c\u200d]+")
_sign_in_arabic = re.compile("[\u0620-\u06d3]{2}[!-&*+;-Z^-z|~](?=[\u0620-\u06d3])")
_NEVER_FIRST = "\u0629\u05da\u05dd\u05df\u05e3\u05e5"
"""Letters that cannot begin a word: the Arabic teh marbuta, and the final forms of Hebrew. A word
that starts with one was probably reversed."""
_FAULTS_MIN, _LETTERS_PER_FAULT = 2, 200
_SCRIPT_SHARE_MIN = 0.1
"""A script with a smaller share of the text is not checked, because Word gives the symbols of
formulas the codes of Syriac and Indic letters."""


def with_plain_letters(text: str) -> str:
    """Remove the strokes that stretch Arabic words, and join the halves of the Thai sara am."""
    return _sara_am.sub(rf"\1{_SARA_AM}", _kashida.sub("", text))


def misspelled_scripts(text: str) -> list[str]:
    """Return the names of the scripts, such as "Arabic", in which a text has many impossible words.
    That suggests that letters were lost or reordered in the extraction."""
    if not complex_script.search(text):
        return []
    letters: Counter[str] = Counter()
    faults: Counter[str] = Counter()
    for word, count in Counter(_word.findall(text)).items():
        if first := next(filter(str.isalpha, word), ""):
            script = name(first).split()[0].title()
            letters[script] += len(word) * count
            if _is_misspelled(word):
                faults[script] += count
    faults["Arabic"] += len(_sign_in_arabic.findall(text))
    if text.count(_SARA_AM) > text.count(_SARA_AA) + _FAULTS_MIN:  # a font maps both to the rarer
        faults["Thai"] += text.count(_SARA_AM)
    return sorted(
        script
        for script, count in faults.items()
        if count >= max(_FAULTS_MIN, letters[script] / _LETTERS_PER_FAULT)
        and letters[script] >= _SCRIPT_SHARE_MIN * len(text)
    )


def _is_misspelled(word: str) -> bool:
    if LOST in word or category(word[0])[0] == "M" or (word[0] in _NEVER_FIRST and len(word) > 1):
        return True
    return bool(_misplaced_vowel().search(normalize("NFC", word)))


@cache
def _misplaced_vowel() -> re.Pattern[str]:
    """Return a pattern for a sequence that is impossible in Indic scripts: a vowel sign after a
    vowel or a virama.

    The scripts from Devanagari to Malayalam have these characters at the same offsets in their
    Unicode blocks.
    """

    def at_offsets(first: int, last: int) -> str:
        blocks = range(0x900, 0xD80, 0x80)
        return "".join(f"{chr(block + first)}-{chr(block + last)}" for block in blocks)

    vowels, signs, viramas = at_offsets(0x05, 0x14), at_offsets(0x3E, 0x4C), at_offsets(0x4D, 0x4D)
    return re.compile(f"[{vowels}{signs}{viramas}][{signs}]")
