"""Joining of words that a hyphen divides at the end of a line."""

from __future__ import annotations

import re

LINE_HYPHEN = "\ufffe"
"""Placeholder for a hyphen at the end of a line together with the line break. PDFium uses the same
Unicode noncharacter."""
_WORD_CHARACTERS_MAX = 40
_CONJUNCTIONS = frozenset(("and", "und", "vnd", "vnnd", "oder", "bzw", "sowie"))
"""Conjunctions as in "pre- and postwar". If one follows a hyphen at the end of a line, it is a word
of its own, and not the rest of a divided word."""
_divided = re.compile(rf"{LINE_HYPHEN}\s*")
_word = re.compile(rf"[\w\u0300-\u036f]{{0,{_WORD_CHARACTERS_MAX}}}")
_compound = re.compile(r"\b(\w++)[-\u2010⸗](?=(\w+))")


def join_divided_words(text: str) -> str:
    """Rejoin the words that were hyphenated at the end of a line, where the text has a
    `LINE_HYPHEN`.

    The hyphen is kept if it seems to belong to a compound: before a capital ("Anglo-Saxon"), next
    to a digit, in "pre- and postwar", or if the same compound occurs elsewhere in the text.
    """
    if LINE_HYPHEN not in text:
        return text
    compounds = {(first.lower(), second.lower()) for first, second in _compound.findall(text)}

    def hyphen(found: re.Match[str]) -> str:
        before = text[max(0, found.start() - _WORD_CHARACTERS_MAX) : found.start()]
        first = _word_at(before[::-1], 0)[::-1]
        second = _word_at(text, found.end())
        if second in _CONJUNCTIONS:
            return "- "
        has_number = first[-1:].isdigit() or second[:1].isdigit()
        is_name = (first[-1:].islower() and not second[:1].islower()) or second.istitle()
        is_known = (first.lower(), second.lower()) in compounds
        return "-" if has_number or is_name or is_known else ""

    return _divided.sub(hyphen, text)


def _word_at(text: str, start: int) -> str:
    found = _word.match(text, start)
    return found[0] if found else ""
