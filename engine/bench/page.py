"""Report of a benchmark as one HTML page, which has no script and loads nothing."""

from __future__ import annotations

import re

from engine.bench.machine import machine_line
from engine.bench.results import (
    SINGLE_SAMPLE_NOISE,
    Bars,
    Report,
    Table,
    format_seconds,
    numeric_columns,
    tables_of,
)
from engine.static_files import read_static
from engine.storage.result_file import kind_with_heads
from engine.web.job_page import STYLE as JOB_STYLE
from engine.web.job_page import escape_text, page_head
from engine.web.plots import plot_html

HEAD = '<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta name="generator" content="engine bench">\n'
PAGE = kind_with_heads("the page of a benchmark", HEAD)
STYLE = JOB_STYLE + read_static("web", "plots.css") + read_static("bench", "report.css")
PLOTS_ABOVE = 2
"""Number of plots above the tables, unless there are bars. The others follow the tables."""
_CELL = '<td{} data-of="{}">{}</td>'


def render_page(report: Report) -> bytes:
    """Return a report as a complete HTML page, encoded in UTF-8."""
    title = escape_text(report.title)
    answer, findings = (
        "".join(f"<p>{_sentence(text)}</p>" for text in texts)
        for texts in (report.answer, report.findings)
    )
    warnings = "".join(f"<li>{_sentence(text)}</li>" for text in report.warnings)
    if warnings:
        warnings = f'<h2>Warnings</h2><ul class="card messages">{warnings}</ul>'
    settings = "".join(
        f"<div><dt>{escape_text(key)}</dt><dd>{escape_text(_setting(value))}</dd></div>"
        for key, value in report.settings.items()
    )
    plots = [plot_html(plot) for plot in report.plots]
    above = "".join(plots[:PLOTS_ABOVE])
    if report.bars:
        above = _bars(report.bars)
    below = "".join(plots[0 if report.bars else PLOTS_ABOVE :])
    return (
        f"{page_head(HEAD, title, STYLE, saved=True)}"
        f"<h1>{title} <span>· engine bench {report.kind}</span></h1>\n<main>\n"
        f'<div id="verdict">{answer}</div>\n<section class="plots">{above}</section>\n'
        f'<section id="findings">{findings}</section>'
        f'<section id="warnings">{warnings}</section>\n'
        f'<section id="results"><h2>Results</h2><p class="note">A figure with ± is the median of '
        "the rounds, with its noise.</p>"
        f"{''.join(map(_table, tables_of(report)))}</section>\n"
        f'<section class="plots">{below}</section>\n'
        f'<section id="settings"><h2>Settings</h2><dl class="card pairs">{settings}</dl>'
        f'<p class="note">{escape_text(machine_line(report.machine))}</p></section>\n'
        "</main>\n</body>\n</html>\n"
    ).encode()


def _bars(bars: Bars) -> str:
    """Return a figure with a bar for each version, and a line over its confidence interval."""
    longest = max(seconds[0] for _, seconds in bars.seconds) or 1.0
    end = min(2 * longest, max(longest, *(max(seconds) for _, seconds in bars.seconds)))
    shares = [(one[0] - one[1]) / (one[0] or 1) for _, one in bars.seconds if one[1:]]
    rows = ""
    for name, seconds in bars.seconds:
        width, *bounds = (f"{100 * min(1, max(0, one / end)):.2f}%" for one in seconds)
        low, high = [*bounds, "100%"][:2] if bounds else (width, width)
        line = f'<line x1="{low}" x2="{high}" y1="50%" y2="50%"/>'
        text = format_seconds(seconds[0], seconds[0] * min(shares, default=SINGLE_SAMPLE_NOISE))
        rows += (
            f'<dt>{escape_text(name)}</dt><dd><svg aria-hidden="true">'
            f'<rect width="{width}" height="100%" rx="2"/>{line}</svg>{text}</dd>'
        )
    return f'<figure class="card" id="bars"><h2>{bars.title}</h2><dl>{rows}</dl></figure>\n'


def _sentence(text: str) -> str:
    return re.sub("`([^`]+)`", r"<code>\1</code>", escape_text(text))


def _setting(value: object) -> str:
    if isinstance(value, list):
        return " ".join(map(_setting, value))
    return f"{value:,}" if type(value) is int else str(value)


def _table(table: Table) -> str:
    styles = [' class="number"' if is_number else "" for is_number in numeric_columns(table)]
    headings, *rows = ([escape_text(text) for text in row] for row in table.rows)
    head = "".join(f"<th{style}>{text}</th>" for style, text in zip(styles, headings, strict=True))
    body = ""
    for row in rows:
        cells = zip(styles, headings, row, strict=True)
        body += f"<tr>{''.join(_CELL.format(*cell) for cell in cells)}</tr>"
    title = f"<h3>{escape_text(table.title)}</h3>" if table.title else ""
    return (
        f'{title}<div class="scroll" tabindex="0"><table><thead><tr>{head}</tr></thead>'
        f"<tbody>{body}</tbody></table></div>\n"
    )
