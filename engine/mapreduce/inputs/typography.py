"""Advises `--words prose` if typography, such as curly apostrophes, makes a word count list one
word in several spellings."""

from __future__ import annotations

from engine.mapreduce.messages import InputNote
from engine.static_typing import Iterable, Mapping

TYPOGRAPHY = "typography"
"""Kind of the `InputNote`s that count typographic features. Their `path` says what is counted:
"bytes" of text, or a key of `Tokenizer.take_typography`."""
_BYTES_PER_CASE = 100_000
"""A typographic feature causes advice only if it occurs at least once in this many bytes of
text."""
_BYTES_PER_ARTICLE = 2_000
"""The elided article l' causes advice only if it occurs at least once in this many bytes. French
novels have it about every 350 bytes, and Italian ones every 700."""


def typography_counts(notes: Iterable[InputNote]) -> dict[str, int]:
    """Add up the counts of typographic features, such as curly apostrophes, in a job's
    `InputNote`s."""
    counts: dict[str, int] = {}
    for note in notes:
        if note.kind == TYPOGRAPHY:
            counts[note.path] = counts.get(note.path, 0) + note.amount
    return counts


def prose_advice(counts: Mapping[str, int], options: Mapping[str, str]) -> str:
    """Return one sentence of advice if the typography of a text has distorted a word count with
    these `options`, and otherwise "". `counts` is the result of `typography_counts`."""

    def is_frequent(count: int, bytes_per_case: int) -> bool:
        return count > 0 and count * bytes_per_case >= counts["bytes"]

    if not counts:
        return ""
    if is_frequent(counts["articles"], _BYTES_PER_ARTICLE) and "language" not in options:
        return (
            "elided articles, as in l'eau, were counted with their nouns; to split them by the "
            "rule prose, add --language fr, it or ca."
        )
    if options["words"] == "prose":
        return ""
    harms = []
    if is_frequent(min(counts["straight"], counts["curly"]), _BYTES_PER_CASE):
        harms.append("words like don't and don’t were counted apart")
    elif is_frequent(counts["curly"], _BYTES_PER_CASE) and "stem" in options:
        harms.append("words like reader’s have kept their apostrophe in the stem")
    if is_frequent(counts["italics"], _BYTES_PER_CASE):
        harms.append("italics like _you_ have kept their underscores")
    if not harms:
        return ""
    return f"{', and '.join(harms)}; add --words prose, or --words unicode to keep them so."
