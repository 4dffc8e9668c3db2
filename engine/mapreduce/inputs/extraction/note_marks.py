"""Separation of words from the marks of footnotes, which only their position sets apart.

Readers put the noncharacters of this module into their text, and `separate_marks` removes them.
"""

from __future__ import annotations

import re

RAISED, RAISED_END = "\ufdd2", "\ufdd3"
"""Start and end of superscript text."""
GAP = "\ufdd4"
"""The certain end of a word. It becomes a space where the text on both sides would be one word."""
_raised = re.compile(f"{RAISED}(?<!{RAISED}.){RAISED}*+([^{RAISED}{RAISED_END}]*+){RAISED_END}+")
_letter_mark = re.compile(r"(?:[a-f]|[ivx]+|TM)(?:,.*)?")
_gap_in_word = re.compile(rf"{GAP}(?:(?<=[\w\u0300-\u036f].)|(?<=\d[.,;].)){GAP}*+(?=\w)")


def separate_marks(text: str) -> str:
    """Return a text in which "light¹" is two words, while "1ˢᵗ" and "Mᵐᵉ" are one each."""
    if RAISED in text or RAISED_END in text:
        text = _raised.sub(_with_gaps, text.replace(RAISED_END + RAISED, ""))
        text = text.replace(RAISED, "").replace(RAISED_END, "")
    return _gap_in_word.sub(" ", text).replace(GAP, "") if GAP in text else text


def _with_gaps(found: re.Match[str]) -> str:
    """Return superscript text between gaps, unless it is the ending of an abbreviation."""
    raised, start, end = found[1], found.start(), found.end()
    before, after = found.string[max(0, start - 3) : start], found.string[end : end + 1]
    follows_whole_word = len(before) == 3 and before.isalpha() and before.islower()
    begins_note = not before[-1:].isalnum() and after.isupper()
    is_letter_mark = (follows_whole_word or begins_note) and _letter_mark.fullmatch(raised)
    is_ending = raised[:1].isalpha() and not is_letter_mark
    return raised if is_ending or not raised else GAP + raised + GAP
