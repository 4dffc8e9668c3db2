"""The page of `engine count --html`: top words, Zipf plot, comparison or collocations."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Any

from engine.kernels.frequencies import Batch
from engine.mapreduce.counting.word_counts import WordCounts, corpus_name
from engine.mapreduce.units import format_bytes
from engine.static_files import read_static
from engine.storage.result_file import kind_with_heads
from engine.web.job_page import STYLE as JOB_STYLE
from engine.web.job_page import escape_text, page_head
from engine.web.plots import COLOURS, Plot, Series, plot_html

HEAD = '<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta name="generator" content="engine count">\n'
PAGE = kind_with_heads("the page of a count", HEAD)
STYLE = JOB_STYLE + read_static("web", "plots.css", "count.css")
ROWS = 25
GROUPS_MAX = 2 * COLOURS
CHARACTERS_MAX = 100
RANK_STEP = 1.1
"""Ratio between the word ranks of neighbouring points in the Zipf plot, which spaces them evenly on
its logarithmic axis."""

Row = tuple[Any, ...]


class _Ranking:
    """The most frequent words of a corpus, or of one group of its documents, and the points of its
    Zipf curve.

    `limits` are the minimal count and the minimal number of documents for a word to be listed. The
    curve includes all words regardless.
    """

    def __init__(self, name: str, limits: tuple[int, int]) -> None:
        self._min_count, self._min_documents = limits
        self.name = name[: CHARACTERS_MAX + 1]
        self.rows: list[Row] = []
        self.points: list[tuple[float, float]] = []
        self._size, self._next_rank = 0, 1

    def add(self, batch: Batch, start: int, end: int) -> None:
        """Add the words in rows `start` up to, but excluding, `end` of a batch. Words must be added
        in the order of descending count."""
        counts, documents = (memoryview(one).cast("q")[start:end] for one in batch.numbers[:2])
        for at, count in enumerate(counts):
            if len(self.rows) == ROWS or count < max(self._min_count, self._min_documents):
                break
            if documents[at] >= self._min_documents:
                self.rows.append(_short(batch.row(start + at)[-4:]))
        while self._next_rank <= self._size + len(counts):
            self.points.append((self._next_rank, counts[self._next_rank - self._size - 1]))
            self._next_rank = int(self._next_rank * RANK_STEP) + 1
        self._size += len(counts)
        self._last = (self._size, counts[-1])

    def series(self) -> Series:
        """Return the Zipf curve, from the most frequent word to the rarest."""
        return Series(_cut(self.name), list(dict.fromkeys([*self.points, self._last])))


def render_page(counts: WordCounts) -> bytes:
    """Return the HTML page for the result of a word count. It lists only the top words, so its size
    does not grow with the corpus."""
    names = [corpus_name(request) for request in counts.requests]
    sections = _collocations(counts, names[0]) if counts.collocations else _words(counts, names)
    warnings = "".join(f"<li>{escape_text(text[:1000])}</li>" for text in counts.warnings())
    if warnings:
        warnings = f'<h2>Warnings</h2><ul class="card messages">{warnings}</ul>'
    title = " against ".join(map(_text, names))
    return (
        f"{page_head(HEAD, title, STYLE, saved=True)}"
        f"<h1>{title} <span>· engine count</span></h1>\n<main>\n{_facts(counts)}\n"
        f'<section id="warnings">{warnings}</section>\n{sections}</main>\n</body>\n</html>\n'
    ).encode()


def _words(counts: WordCounts, names: list[str]) -> str:
    """Return the HTML for three sections of a word count's page: the comparison of two corpora, the
    most frequent words, and the Zipf plot."""
    # The limits of a comparison are for both corpora together, so the list of one cannot use them.
    limits = (counts.min_count, counts.min_documents) if len(names) == 1 else (1, 1)
    rankings = [
        ranking
        for index, name in enumerate(names)
        for ranking in _rankings(name, counts.batches(None, corpus=index), limits)
    ]
    totals = ", and of ".join(counts.totals(index).describe() for index in range(len(names)))
    note = f"Per million: of {totals}."
    if rankings[GROUPS_MAX:]:
        note += f" The first {GROUPS_MAX} groups; --out writes all."
    del rankings[GROUPS_MAX:]
    lists = "".join(
        _table(one.name, ("count", "documents", "per million"), one.rows, 1) for one in rankings
    )
    return (
        f'<section id="comparison">{_comparison(counts, names)}</section>\n'
        f'<section id="top"><h2>Most frequent</h2><p class="note">{note}</p>'
        f'<div class="lists">{lists}</div></section>\n'
        f'<section id="zipf">{plot_html(_zipf_plot(rankings))}</section>\n'
    )


def _collocations(counts: WordCounts, name: str) -> str:
    rows = list(map(_short, counts.rows(2 * ROWS)))
    table = _table(name, ("count", "documents", "G²", "PMI", "logDice"), rows, 3)
    return (
        '<section id="collocations"><h2>Collocations</h2><p class="note">The log-likelihood G² '
        "measures the evidence that two words do not meet by chance, and PMI and logDice how "
        "closely they belong together. Pairs that are rarer than chance have a negative PMI, and "
        f"come after all others. Scores are from {counts.totals(0).describe()}.</p>"
        f'<div class="lists">{table}</div></section>\n'
    )


def _rankings(name: str, batches: Iterable[Batch], limits: tuple[int, int]) -> list[_Ranking]:
    """Return the word ranking of a corpus or, if it is counted by groups, one ranking per group. At
    most `GROUPS_MAX` + 1 are returned; the extra one shows the caller that groups were left out."""
    found: dict[str, _Ranking] = {}
    for batch in batches:
        groups = [name] if batch.groups is None else batch.groups.to_list()
        indexes = [] if batch.groups is None else memoryview(batch.group_indexes).cast("i").tolist()
        starts = [0, *(indexes.index(n) for n in range(1, min(len(groups), GROUPS_MAX + 2)))]
        for group, start, end in zip(groups, starts, [*starts[1:], len(batch)], strict=False):
            found.setdefault(group, _Ranking(group or "(empty)", limits)).add(batch, start, end)
            if len(found) > GROUPS_MAX:
                return list(found.values())
    return list(found.values())


def _zipf_plot(rankings: list[_Ranking]) -> Plot:
    series = [one.series() for one in rankings]
    largest = max(one.points[0][1] for one in series)
    end = min(largest, max(one.points[-1][0] for one in series))
    law = Series("Zipf's law: count ∝ 1 / rank", [(1, largest), (end, largest / end)], ideal=True)
    return Plot("Zipf plot", "rank", "count", [*series, law], log_y=True, log_x=True)


def _facts(counts: WordCounts) -> str:
    facts = []
    for prefix, summary in zip(("", "other "), counts.summaries, strict=False):
        documents = sum(kind["read"] for kind in summary.notes.get("documents", {}).values())
        values = {"input": format_bytes(summary.bytes), "documents": documents}
        unit = "words" if dict(counts.requests[0].options).get("ngram", "1") == "1" else "n-grams"
        values |= {unit: summary.words, "rows" if counts.by else "distinct": summary.distinct}
        facts += [
            f"<div><dt>{prefix}{name}</dt><dd>{_cell(value)}</dd></div>"
            for name, value in values.items()
            if value
        ]
    return f'<dl class="facts">{"".join(facts)}</dl>'


def _comparison(counts: WordCounts, names: list[str]) -> str:
    if len(names) == 1:
        return ""
    sides: tuple[list[Row], list[Row]] = ([], [])
    for batch in counts.batches(None):
        keyness = memoryview(batch.numbers[4]).cast("d")
        for rows, sign in zip(sides, (1, -1), strict=True):
            found = (batch.row(at) for at, value in enumerate(keyness) if value * sign > 0)
            rows += (_short((*row[:3], *row[5:])) for row in islice(found, ROWS - len(rows)))
        if not keyness[-1] or all(len(rows) == ROWS for rows in sides):
            break
    headings = ("count", "other", "G²", "log ratio")
    tables = "".join(
        _table(f"More frequent in {name}", headings, rows, 3)
        for name, rows in zip(names, sides, strict=True)
    )
    return (
        '<h2>Comparison</h2><p class="note">The log-likelihood G² measures the evidence for a '
        "difference, and the log ratio its size: each unit doubles the relative frequency.</p>"
        f'<div class="lists">{tables}</div>'
    )


def _table(title: str, headings: Sequence[str], rows: list[Row], measure: int) -> str:
    """Return an HTML table of words and their figures. Each word has a bar whose length is
    proportional to its value in column number `measure`."""
    head = "".join(f'<th scope="col">{text}</th>' for text in ("word", *headings))
    body = "" if rows else f'<tr><td colspan="{len(headings) + 1}">none</td></tr>'
    longest = max((abs(row[measure]) for row in rows), default=0) or 1
    for row in rows:
        width = 100 * abs(row[measure]) / longest
        bar = f'<svg aria-hidden="true"><rect width="{width:.1f}%" height="100%"/></svg>'
        cells = "".join(f"<td>{_cell(value)}</td>" for value in row[1:])
        body += f'<tr><th scope="row">{bar}<bdi>{_text(row[0])}</bdi></th>{cells}</tr>'
    return (
        f'<div class="card figures" tabindex="0"><h3><bdi>{_text(title)}</bdi></h3>'
        f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>\n"
    )


def _cell(value: object) -> str:
    return format(value, {int: ",", float: ",.1f"}.get(type(value), ""))


def _short(row: Row) -> Row:
    return (row[0][: CHARACTERS_MAX + 1], *row[1:])


def _cut(text: str) -> str:
    return text if len(text) <= CHARACTERS_MAX else f"{text[: CHARACTERS_MAX - 1]}…"


def _text(text: str) -> str:
    return escape_text(_cut(text))
