"""Reassembles the lines of a PDF page from the positions of its glyphs. This is for scripts such as
Arabic, whose order PDFium gets wrong."""

from __future__ import annotations

import math
import re
from bisect import bisect
from collections import defaultdict
from collections.abc import Iterator
from itertools import accumulate
from unicodedata import bidirectional, category

from engine.mapreduce.inputs.extraction.pdf_characters import SPACE_MIN, GlyphPlace
from engine.mapreduce.inputs.extraction.pdf_clusters import Cluster, is_mark

_SHIFT_MAX, _SHIFT_IN_WORD_MAX = 0.4, 0.8
"""How far the baselines of two consecutive glyphs may differ if they are to count as one line, as
shares of the font size. The larger limit applies inside a word."""
_DIRECTIONS = {"L": "L", "R": "R", "AL": "R", "EN": "9", "AN": "9", "CS": ".", "ES": ".", "WS": " "}
"""Maps Unicode's bidirectional classes to one-character codes, so that regular expressions can find
the runs of each writing direction. Any other class becomes "?"."""
_left_to_right = re.compile(r"(?:9\.?)*+L(?:[^R]*L)?(?:[ .]?9)*|9(?:\.?9)*")
_right_to_left = re.compile(r"R(?:[^L]*R)?")
_bracket = re.compile(r"[()\[\]]")
_PAIRS = {"(": "()", ")": "()", "[": "[]", "]": "[]"}


def lines_text(clusters: list[Cluster]) -> str:
    """Return the text of a PDF page from its positioned glyphs, line by line and in reading
    order."""
    page = "".join([_direction(cluster.text) for cluster in clusters])
    is_page_right_to_left = page.count("R") > page.count("L")
    lines = []
    for line in map(_without_doubles, _lines(clusters)):
        if any(_direction(cluster.text) == "R" for cluster in line):
            texts = _with_spaces(_with_marks_on_letters(line))
            lines.append(_with_brackets_turned(_in_reading_order(texts, is_page_right_to_left)))
        else:
            lines.append("".join(_with_spaces(_from_left_to_right(line))))
    return "\n".join(filter(None, map(str.strip, lines)))


def _lines(clusters: list[Cluster]) -> Iterator[list[Cluster]]:
    """Split the glyphs of a PDF page into lines, and yield each line. A line is a run of
    consecutive glyphs with about the same baseline."""
    line: list[Cluster] = []
    for cluster in clusters:
        if line and not _is_same_line(line[-1], cluster):
            yield line
            line = []
        line.append(cluster)
    if line:
        yield line


def _is_same_line(first: Cluster, second: Cluster) -> bool:
    one, other = first.place, second.place
    size = max(one.size, other.size)
    is_near = max(one.left, other.left) - min(one.right, other.right) < size
    is_in_word = is_near or is_mark(first.text) or is_mark(second.text)
    shift_max = _SHIFT_IN_WORD_MAX if is_in_word else _SHIFT_MAX
    return one.angle == other.angle and abs(one.baseline - other.baseline) <= shift_max * size


def _from_left_to_right(line: list[Cluster]) -> list[Cluster]:
    """Sort the glyphs of a line from left to right. Glyphs that are close together, as within a
    syllable, keep the order in which they are drawn."""
    keys: list[float] = []
    last = -math.inf
    for text, place in line:
        key = (place.left + place.right) / 2
        if abs(key - last) < place.size and not text.isspace():
            key = last if is_mark(text) else max(key, last)
        last = -math.inf if text.isspace() else key
        keys.append(key)
    return [line[index] for index in sorted(range(len(line)), key=keys.__getitem__)]


def _with_marks_on_letters(line: list[Cluster]) -> list[Cluster]:
    """Sort the glyphs of a line from left to right, and append each combining mark to the letter
    that it is drawn over or under."""
    letters = [cluster for cluster in line if not is_mark(cluster.text)]
    letters.sort(key=lambda cluster: _position(cluster.place))
    centers = [_position(place) for _, place in letters]
    for text, place in line:
        if is_mark(text):
            right = bisect(centers, place.middle)
            neighbors = range(max(right - 1, 0), min(right + 1, len(letters)))
            at = min(neighbors, key=lambda at: _distance(letters[at], place.middle))
            letters[at] = Cluster(letters[at].text + text, letters[at].place)
    return letters


def _position(place: GlyphPlace) -> float:
    """Return the x coordinate by which a glyph is sorted. It is near the glyph's left edge, because
    its shape may reach far over the next glyph."""
    return place.left + 0.15 * (place.right - place.left)


def _distance(letter: Cluster, middle: float) -> tuple[bool, float]:
    return letter.text.isspace(), max(letter.place.left - middle, middle - letter.place.right)


def _with_spaces(line: list[Cluster]) -> list[str]:
    """Return the texts of a line's glyphs, which are sorted from left to right, with one space
    inserted wherever the gap between two glyphs is wide."""
    rights = accumulate((place.right for _, place in line), max)
    gaps = [0.0] + [place.left - right for (_, place), right in zip(line[1:], rights, strict=False)]
    letter_spacing = max(0.0, sorted(gaps)[len(gaps) // 4])
    texts: list[str] = []
    for (text, place), gap in zip(line, gaps, strict=True):
        gap_min = SPACE_MIN * place.size + min(letter_spacing, SPACE_MIN * place.size)
        is_attached = is_mark(text) and category(text[0]) == "Mn"  # other marks take room
        is_gap = gap > gap_min and not is_attached
        if (is_gap or text.isspace()) and texts and texts[-1] != " ":
            texts.append(" ")
        if text.strip():
            texts.append(text)
    return texts


def _without_doubles(line: list[Cluster]) -> list[Cluster]:
    """Remove each glyph that repeats an earlier one at almost the same position. Some PDFs draw
    text twice to make it look bold."""
    kept = []
    lefts: dict[str, list[float]] = defaultdict(list)
    for cluster in line:
        text, place = cluster
        shift_max = min(0.1 * place.size, (place.right - place.left) / 3)
        at = bisect(lefts[text], place.left - shift_max)
        if at == len(lefts[text]) or lefts[text][at] > place.left + shift_max:
            lefts[text].insert(at, place.left)
            kept.append(cluster)
    return kept


def _direction(text: str) -> str:
    return _DIRECTIONS.get(bidirectional(text[:1] or "?"), "?")


def _in_reading_order(texts: list[str], is_page_right_to_left: bool) -> str:
    """Join the texts of a line's glyphs, which are given from left to right, in reading order: the
    right-to-left parts are reversed."""
    directions = "".join(map(_direction, texts))
    if is_page_right_to_left or directions.count("R") > directions.count("L"):
        return _from_right_to_left(texts, directions)
    pieces, end = [], 0
    for run in _right_to_left.finditer(directions):
        pieces += texts[end : run.start()]
        end = run.end()
        pieces.append(_from_right_to_left(texts[run.start() : end], run[0]))
    return "".join(pieces + texts[end:])


def _from_right_to_left(texts: list[str], directions: str) -> str:
    """Join the texts of glyphs in reverse order, for a right-to-left script. Numbers, and words in
    left-to-right scripts, keep their own order."""
    for run in _left_to_right.finditer(directions):
        texts[run.start() : run.end()] = texts[run.start() : run.end()][::-1]
    return "".join(reversed(texts))


def _with_brackets_turned(line: str) -> str:
    """Decide from the surrounding spaces whether each bracket in a right-to-left line opens or
    closes, and correct it. PDFium and the programs that write PDF mirror some brackets but not
    others."""
    is_open: set[str] = set()

    def turned(found: re.Match[str]) -> str:
        pair, at = _PAIRS[found[0]], found.start()
        follows_space = not line[at - 1 : at].strip()
        precedes_space = not line[at + 1 : at + 2].strip()
        opens = follows_space if follows_space != precedes_space else pair not in is_open
        if opens:
            is_open.add(pair)
            return pair[0]
        is_open.discard(pair)
        return pair[1]

    return _bracket.sub(turned, line)
