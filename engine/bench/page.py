"""Report of a benchmark as one HTML page, which has no script and loads nothing."""

from __future__ import annotations

import re

from engine.bench.machine import machine_line
from engine.bench.page_plots import plot_html
from engine.bench.results import Report, Table, numeric_columns, tables_of
from engine.web import job_style
from engine.web.job_page import escape_text, page_head

HEAD = '<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta name="generator" content="engine bench">\n'
"""Beginning of every page, by which an earlier one is recognised."""
_STYLE = """
.figures { display: grid; grid-template-columns: repeat(auto-fit, minmax(min(26rem, 100%), 1fr));
  gap: 0 .7rem; }
.figures .card { margin-inline: 0; }
.chart { display: block; overflow: visible; width: calc(100% - 4rem); height: 210px;
  margin: .7rem 1.2rem 1.5rem 2.8rem; }
.chart svg { overflow: visible; }
.chart text { font-size: 12px; fill: var(--faint); }
.chart .event { fill: var(--bad); }
.x { text-anchor: middle; text-align: center; } .y { text-anchor: end; }
.grid { stroke: var(--line); }
.mark { stroke: var(--fail); stroke-dasharray: 2 3; }
.series line, .series polyline { fill: none; stroke: currentColor; stroke-width: 2;
  vector-effect: non-scaling-stroke; }
.series circle { fill: currentColor; }
.legend .series { width: 1.4rem; }
.s0 { color: var(--map); } .s1 { color: var(--copy); } .s2 { color: var(--reduce); }
.s3 { color: var(--commit); } .s4 { color: var(--fail); } .s5 { color: var(--ink); }
.ideal { color: var(--idle); } .ideal, .d1 { stroke-dasharray: 6 4; }
.d2 { stroke-dasharray: 2 3; }
#results td { padding-block: .4rem; overflow-wrap: anywhere; }
#results .number { text-align: right; white-space: nowrap; }
#results h3 { margin: 1rem 0 0; font-size: 1rem; }
.pairs dd { overflow-wrap: anywhere; min-width: 0; } #settings dt { flex: none; }
@media (max-width: 52rem) {
  #results .number { text-align: left; }
  #results td:empty { display: none; }
  #results td:first-child { grid-column: 1 / -1; font-weight: 600; }
}
"""
STYLE = job_style.STYLE + _STYLE
_CELL = '<td{} data-of="{}">{}</td>'


def render_page(report: Report) -> bytes:
    """Return the whole page."""
    title = escape_text(report.title)
    findings = "".join(f"<p>{_sentence(text)}</p>" for text in report.findings)
    warnings = "".join(f"<li>{_sentence(text)}</li>" for text in report.warnings)
    if warnings:
        warnings = f'<h2>Warnings</h2><ul class="card messages">{warnings}</ul>'
    settings = "".join(
        f"<div><dt>{escape_text(key)}</dt><dd>{escape_text(_setting(value))}</dd></div>"
        for key, value in report.settings.items()
    )
    return (
        f"{page_head(HEAD, title, STYLE, saved=True)}"
        f"<h1>{title} <span>· engine bench {report.kind}</span></h1>\n<main>\n"
        f'<div id="verdict">{findings}</div>\n<section id="warnings">{warnings}</section>\n'
        f'<section class="figures">{"".join(map(plot_html, report.plots))}</section>\n'
        f'<section id="results"><h2>Results</h2><p class="note">Medians of the rounds, ± half of '
        f"their range.</p>{''.join(map(_table, tables_of(report)))}</section>\n"
        f'<section id="settings"><h2>Settings</h2><dl class="card pairs">{settings}</dl>'
        f'<p class="note">{escape_text(machine_line(report.machine))}</p></section>\n'
        "</main>\n</body>\n</html>\n"
    ).encode()


def _sentence(text: str) -> str:
    return re.sub("`([^`]+)`", r"<code>\1</code>", escape_text(text))


def _setting(value: object) -> str:
    if isinstance(value, list):
        return " ".join(map(_setting, value))
    return f"{value:,}" if type(value) is int else str(value)


def _table(table: Table) -> str:
    styles = [' class="number"' * is_number for is_number in numeric_columns(table)]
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
