"""Separates footnote marks from the words that they follow, so that "light¹" is not counted as
"light1".

The extractors mark superscript text and word boundaries with the Unicode noncharacters of this
module. `separate_marks` then removes these, and inserts spaces where needed.
"""

from __future__ import annotations

import re

RAISED, RAISED_END = "\ufdd2", "\ufdd3"
"""The markers that the extractors put before and after superscript text."""
GAP = "\ufdd4"
"""Marks a position at which a word certainly ends. It becomes a space if the text on both sides
would otherwise form one word, and is dropped if not."""
_raised = re.compile(f"{RAISED}(?<!{RAISED}.){RAISED}*+([^{RAISED}{RAISED_END}]*+){RAISED_END}+")
_letter_mark = re.compile(r"(?:[a-f]|[ivx]+|TM)(?:,.*)?")
_gap_in_word = re.compile(rf"{GAP}(?:(?<=[\w\u0300-\u036f].)|(?<=\d[.,;].)){GAP}*+(?=\w)")


def separate_marks(text: str) -> str:
    """Remove the markers `RAISED`, `RAISED_END` and `GAP` from a text, and put spaces around
    footnote marks.

    So "light¹" becomes two words, while "1ˢᵗ" and "Mᵐᵉ" stay one word each.
    """
    if RAISED in text or RAISED_END in text:
        text = _raised.sub(_with_gaps, text.replace(RAISED_END + RAISED, ""))
        text = text.replace(RAISED, "").replace(RAISED_END, "")
    return _gap_in_word.sub(" ", text).replace(GAP, "") if GAP in text else text


def _with_gaps(found: re.Match[str]) -> str:
    """Return the matched superscript text with a `GAP` on each side, so that it is a word of its
    own. The ending of an abbreviation, as in "1ˢᵗ", gets no gaps."""
    raised, start, end = found[1], found.start(), found.end()
    before, after = found.string[max(0, start - 3) : start], found.string[end : end + 1]
    follows_whole_word = len(before) == 3 and before.isalpha() and before.islower()
    begins_note = not before[-1:].isalnum() and after.isupper()
    is_letter_mark = (follows_whole_word or begins_note) and _letter_mark.fullmatch(raised)
    is_ending = raised[:1].isalpha() and not is_letter_mark
    return raised if is_ending or not raised else GAP + raised + GAP
