"""Joining of words that a hyphen divides at the end of a line."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

LINE_HYPHEN = "\ufffe"
"""Placeholder for a hyphen at the end of a line together with the line break. PDFium uses the same
Unicode noncharacter."""
_WORD_CHARACTERS_MAX = 40
_CONJUNCTIONS = frozenset(("and", "und", "vnd", "vnnd", "oder", "bzw", "sowie"))
"""Conjunctions as in "pre- and postwar". If one follows a hyphen at the end of a line, it is a word
of its own, and not the rest of a divided word."""
_divided = re.compile(rf"{LINE_HYPHEN}\s*")
_word = re.compile(rf"[\w\u0300-\u036f]{{0,{_WORD_CHARACTERS_MAX}}}")
_inner_hyphen = re.compile(r"-(?<=[^\W\d].)(?=[^\W\d])")
_HELD_BYTES_MAX = 8 << 20


def join_divided_words(text: str) -> str:
    """Rejoin the words that were hyphenated at the end of a line, where the text has a
    `LINE_HYPHEN`.

    The hyphen is kept if it seems to belong to a compound: before a capital ("Anglo-Saxon"), next
    to a digit, in "pre- and postwar", or if the same compound occurs elsewhere in the text.
    """
    return _join(text, set(_compounds(text))) if LINE_HYPHEN in text else text


def join_in_sections(sections: Iterable[str]) -> Iterator[str]:
    """Yield the result of `join_divided_words` for a text of any size, section by section.

    From the first divided word on, the sections wait in a temporary file until all compounds are
    known.
    """
    from tempfile import SpooledTemporaryFile

    compounds, sizes, last = set[str](), list[int](), ""
    with SpooledTemporaryFile(_HELD_BYTES_MAX) as file:
        for section in sections:
            compounds.update(_compounds(last))  # one section late, since most texts have only one
            last = section
            if sizes or LINE_HYPHEN in section:
                sizes.append(file.write(section.encode()))
            else:
                yield section
        if sizes:
            compounds.update(_compounds(last))
            file.seek(0)
            yield from (_join(file.read(size).decode(), compounds) for size in sizes)


def _compounds(text: str) -> Iterator[str]:
    text = text.replace("\u2010", "-").replace("⸗", "-")  # a single sign is found much faster
    return ("-".join(_halves(found)).lower() for found in _inner_hyphen.finditer(text))


def _join(text: str, compounds: set[str]) -> str:
    def hyphen(found: re.Match[str]) -> str:
        first, second = _halves(found)
        if second in _CONJUNCTIONS:
            return "- "
        has_number = first[-1:].isdigit() or second[:1].isdigit()
        is_name = (first[-1:].islower() and not second[:1].islower()) or second.istitle()
        is_known = f"{first}-{second}".lower() in compounds
        return "-" if has_number or is_name or is_known else ""

    return _divided.sub(hyphen, text)


def _halves(hyphen: re.Match[str]) -> tuple[str, str]:
    before = hyphen.string[max(0, hyphen.start() - _WORD_CHARACTERS_MAX) : hyphen.start()]
    return _word_at(before[::-1], 0)[::-1], _word_at(hyphen.string, hyphen.end())


def _word_at(text: str, start: int) -> str:
    found = _word.match(text, start)
    return found[0] if found else ""
