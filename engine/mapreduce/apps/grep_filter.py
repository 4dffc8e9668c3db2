"""Speeds up `grep` by finding literal strings of which every match of a pattern must contain one.

A compiled kernel then skips the lines without any of them, and Python never decodes those. The
analysis may select too many lines, but never too few. So a part of a pattern that can match too
many different strings is treated as `.*`, and anchors and negative look-arounds as always true.
"""

from __future__ import annotations

import re
import struct
from functools import cache
from itertools import product
from math import prod

from engine.kernels.lines import LineFilter
from engine.static_typing import Any, Iterable

CLASS_MAX = 16
"""Largest character class, such as `[a-f]`, that is expanded into its single characters."""

STRINGS_MAX = 100
"""Limit for the number of strings into which consecutive alternatives of a pattern are expanded.
For example, `[ab][cd]` is expanded into four."""

WINDOW_MAX = 32
"""Limit for the number of consecutive elements of a pattern that are joined into one literal."""

LITERAL_COST = 1e-7
"""Estimated cost of searching for one more literal string. It is expressed as false matches per
character of text, so that it can be added to the cost of real false matches."""

_RARE_VARIANTS = frozenset(
    "\u017f\u212a\u212b\u2126\u0345\u1fbe\u03d0\u03d1\u03d5\u03d6\u03f0\u03f1\u03f4\u03f5"
    "\u1c80\u1c81\u1c82\u1c83\u1c84\u1c85\u1c86\u1c87"
)
"""Symbols and historic letters that match common letters if case is ignored, such as the Kelvin
sign for k. Each is searched for by itself, which is cheaper than listing every spelling of a word
with it."""

_ASCII_VARIANTS = {"i": "i\u0130\u0131", "k": "k\u212a", "s": "s\u017f"}
_CASED_END = 0x1F000


def line_filter(pattern: str) -> LineFilter | None:
    """Return a fast filter that passes every line which matches `pattern`, and perhaps others.
    Return None if the pattern requires no literal string.

    The pattern must be valid. The filter assumes that it is applied to a line decoded as UTF-8,
    with U+FFFD for malformed bytes, and without its line end and leading byte-order marks.
    """
    required = required_literals(pattern)
    return LineFilter(*required) if required else None


def required_literals(pattern: str) -> tuple[list[bytes], bool] | None:
    """Return strings of which every match of `pattern` contains one, and whether to ignore the case
    of ASCII letters in them. Return None if there are no such strings."""
    analysis = _Analysis()
    try:
        # The parser is private: any release of Python may remove it or change its results.
        tree = re._parser.parse(pattern)  # type: ignore[attr-defined]
        best = analysis.sequence(tree, bool(tree.state.flags & re.IGNORECASE)).best()
    except AttributeError, LookupError, TypeError, ValueError, RecursionError:
        return None
    if "" in best.strings:
        return None
    return sorted(text.encode() for text in best.strings | analysis.rare), analysis.ignores_case


class _Choice:
    """Alternative strings for one position in a pattern, with an estimate of how often any of them
    occurs per character of ordinary text."""

    def __init__(self, strings: Iterable[str]) -> None:
        self.strings = frozenset(strings)
        self.frequency = sum(prod(map(_frequency, text)) for text in self.strings)


@cache
def _frequency(character: str) -> float:
    """Estimate the probability that the next character of ordinary text is this one."""
    if character.isupper() or character == "\u0131":
        return 0.03
    if character == " ":
        return 0.3
    return 0.15 if character.islower() else 0.07


_Run = list[_Choice]
"""Consecutive positions of a pattern, each with the strings that can occur there."""


class _Shape:
    """What is known about the text that a part of a regular expression matches.

    The match starts with `head` and ends with `tail`. If `tail` is None, `head` is the whole match.
    Each item of `inner` occurs somewhere in the line. All of these are lists with the possible
    strings at each position, such as {a, b} and then {c} for `[ab]c`.
    """

    def __init__(self, head: _Run, tail: _Run | None, inner: Iterable[_Run] = ()) -> None:
        self.head = head
        self.tail = tail
        self.inner = list(inner)

    def end(self) -> _Run:
        """Return the possible strings at each of the last positions of a match, such as {a, b} and
        then {c} for `.*[ab]c`."""
        return self.head if self.tail is None else self.tail

    def runs(self) -> list[_Run]:
        """Return the known stretches that a matching line must contain: the match's beginning, its
        inner parts and its end. Each is a list with the possible strings at each position."""
        return [self.head, *self.inner, self.tail or []]

    def append(self, other: _Shape) -> None:
        """Add what is known about the next part of the pattern, `other`, so that this object
        describes both parts in a row."""
        self.end().extend(other.head)
        self.inner += other.inner
        if other.tail is not None:
            if self.tail:
                self.inner.append(self.tail)
            self.tail = list(other.tail)

    def best(self) -> _Choice:
        """Return the rarest set of strings of which a matching line must contain one. It includes
        "" if no string is required."""
        # A window that starts behind a single string is less selective than one that includes it.
        windows = (
            _prefix(run[start : start + WINDOW_MAX])
            for run in self.runs()
            for start in range(len(run))
            if start == 0 or len(run[start - 1].strings) > 1
        )
        return _Choice(_spell(min(windows, key=_cost, default=[])))


def _prefix(run: _Run) -> _Run:
    """Shorten `run`, a list with the possible strings at each position of a pattern, so that it can
    be expanded into literal strings.

    The result has at most `WINDOW_MAX` positions. It has at most `STRINGS_MAX` combinations, unless
    a single position has more strings than that.
    """
    count = 1
    for index, choice in enumerate(run):
        multiplies = count > 1 and len(choice.strings) > 1
        count *= len(choice.strings)
        if index == WINDOW_MAX or (multiplies and count > STRINGS_MAX):
            return run[:index]
    return run


def _cost(run: _Run) -> tuple[bool, float]:
    """Return a sort key for `run`, a list with the possible strings at each position of a pattern.
    Runs that rarely match come first, and those that can match the empty string last."""
    count = prod(len(choice.strings) for choice in run)
    frequency = prod(choice.frequency for choice in run)
    return all("" in choice.strings for choice in run), frequency + count * LITERAL_COST


def _spell(*runs: _Run) -> Iterable[str]:
    """Yield every string that each of `runs` can match. A run is a sequence of positions in a
    pattern, and a string takes one of the alternatives at each position."""
    for run in runs:
        yield from map("".join, product(*(choice.strings for choice in run)))


def _any_text() -> _Shape:
    return _Shape([], [])


def _either(shapes: list[_Shape]) -> _Shape:
    """Return what is known about a match of `a|b|…`, given what is known about each branch."""
    heads = [_prefix(shape.head) for shape in shapes]
    head = [_Choice(_spell(*heads))]
    inner = [[_Choice(text for shape in shapes for text in shape.best().strings)]]
    if all(s.tail is None and s.head == h for s, h in zip(shapes, heads, strict=True)):
        return _Shape(head, None, inner)
    tails = [_prefix(shape.end()[::-1])[::-1] for shape in shapes]
    return _Shape(head, [_Choice(_spell(*tails))], inner)


def _repeat(shape: _Shape, least: int, most: int) -> _Shape:
    """Return what is known about a match of `x{least,most}`, given what is known about a match of
    `x`."""
    if least == 0:
        return _either([shape, _Shape([], None)]) if most == 1 else _any_text()
    if shape.tail is not None:
        return shape
    copies = min(least, WINDOW_MAX // max(len(shape.head), 1) + 1)
    return _Shape(shape.head * copies, None if copies == most else shape.head * copies, shape.inner)


class _Analysis:
    """Walks the parse tree of a regular expression from `re._parser`, to find the strings that a
    match must contain. An unknown node raises ValueError."""

    def __init__(self) -> None:
        self.ignores_case = False
        self.rare: set[str] = set()

    def sequence(self, nodes: Any, ignore_case: bool) -> _Shape:
        """Return what is known about the text that these consecutive nodes of the parse tree
        match."""
        shape = _Shape([], None)
        for operator, argument in nodes:
            shape.append(self._node(operator.name, argument, ignore_case))
        return shape

    def _node(self, operator: str, argument: Any, ignore_case: bool) -> _Shape:
        match operator, argument:
            case "LITERAL", int(code):
                return self._characters([code], ignore_case)
            case "IN", items:
                return self._characters(_class_members(items), ignore_case)
            case "SUBPATTERN", (_, added, removed, nodes):
                ignore_case = ignore_case or added & re.IGNORECASE
                return self.sequence(nodes, bool(ignore_case and not removed & re.IGNORECASE))
            case "ATOMIC_GROUP", nodes:
                return self.sequence(nodes, ignore_case)
            case "BRANCH", (_, branches):
                return _either([self.sequence(nodes, ignore_case) for nodes in branches])
            case "GROUPREF_EXISTS", (_, yes, no):
                return _either([self.sequence(nodes or [], ignore_case) for nodes in (yes, no)])
            case "MAX_REPEAT" | "MIN_REPEAT" | "POSSESSIVE_REPEAT", (least, most, nodes):
                return _repeat(self.sequence(nodes, ignore_case), least, most)
            case "ASSERT", (_, nodes):
                return _Shape([], None, self.sequence(nodes, ignore_case).runs())
            case "AT" | "ASSERT_NOT" | "FAILURE", _:
                return _Shape([], None)
            case "ANY" | "NOT_LITERAL" | "CATEGORY" | "GROUPREF", _:
                return _any_text()
        raise ValueError(operator)

    def _characters(self, codes: list[int], ignore_case: bool) -> _Shape:
        """Return the `_Shape` of a pattern that matches one character with one of these code
        points. If `codes` is empty, or has U+FFFD or a surrogate, return the shape that matches any
        text."""
        # U+FFFD also stands for malformed bytes, and surrogates have no UTF-8.
        if not codes or any(code == 0xFFFD or 0xD800 <= code <= 0xDFFF for code in codes):
            return _any_text()
        characters = set(map(chr, codes))
        if ignore_case:
            self.ignores_case = True
            variants = set("".join(map(_case_variants, characters)))
            self.rare |= variants & _RARE_VARIANTS
            characters = variants - _RARE_VARIANTS
        return _Shape([_Choice(characters)], None)


def _class_members(items: Any) -> list[int]:
    """Return the code points of a character class such as `[a-f]`. The list is empty if the class
    is large, negated, or has a category such as digits."""
    codes: list[int] = []
    for operator, argument in items:
        if operator.name not in ("LITERAL", "RANGE"):
            return []
        first, last = argument if operator.name == "RANGE" else (argument, argument)
        if len(codes) + last - first >= CLASS_MAX:
            return []
        codes += range(first, last + 1)
    return codes


@cache
def _case_variants(character: str) -> str:
    """Return all characters that match this one if case is ignored. ASCII letters are given in
    lower case only.

    The flag `re.ASCII` is ignored. With it, fewer characters would match, and it does no harm if
    the filter passes too many lines.
    """
    if character.isascii():
        return _ASCII_VARIANTS.get(character.lower(), character.lower())
    if character.lower() == character.upper():
        return character
    found = re.findall(character, _cased_characters(), re.IGNORECASE)
    return "".join(variant.lower() if variant.isascii() else variant for variant in found)


@cache
def _cased_characters() -> str:
    """Return a string with every Unicode character that has an upper or lower case variant. It also
    has some without, since it is built from whole blocks of 128."""
    text = struct.pack(f"<{_CASED_END}I", *range(_CASED_END)).decode("utf-32-le", "surrogatepass")
    blocks = (text[start : start + 128] for start in range(0, _CASED_END, 128))
    return "".join(block for block in blocks if block.lower() != block.upper())
