"""Renders the report of a crash test as one HTML page with a timeline. The page has no script and
loads nothing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator

from engine.static_files import read_static
from engine.storage.result_file import kind_with_heads
from engine.testing.crash.report import CrashFinding, CrashReport, crash_text, source_text
from engine.testing.crash.settings import FAILURE_KINDS, KINDS
from engine.testing.crash.tree import counted
from engine.web.job_page import STYLE, escape_text, page_head

HEAD = '<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta name="generator" content="engine crash">\n'
PAGE = kind_with_heads("the page of a crash test", HEAD, is_private=True)
COLORS = {"ok": "good", "failed": "bad", "undecided": "care"}
PRINTED_BYTES = 300
FAILURE = "failure"


def render_page(report: CrashReport, command: str) -> bytes:
    title, style = escape_text(command), STYLE + read_static("testing/crash", "timeline.css")
    notes = "".join(f'<p class="note">{escape_text(note)}</p>' for note in report.notes)
    findings = "".join(_finding(report, finding) for finding in report.findings)
    headings = "".join(f"<th>{name}</th>" for name in ("", "operation", *_columns(report)))
    timeline = (
        '<h2>Timeline</h2><p class="note">Each box is a state after that operation, with its '
        "number for --replay. Filled ones failed. Point at a box to see what was lost.</p>"
        f'<div class="card figures"><table><thead><tr>{headings}</tr></thead>'
        f"<tbody>{''.join(_rows(report))}</tbody></table></div>"
    )
    return (
        f"{page_head(HEAD, title, style, saved=True)}"
        f"<h1>{title} <span>· engine crash</span></h1>\n<main>\n"
        f'<div id="verdict"><p class="{COLORS[report.verdict]}">{report.verdict.title()}</p>'
        f"<p>{escape_text(report.summary)}</p>{_output(report.output)}{notes}</div>\n"
        f'<section id="errors">{findings}</section>\n'
        f'<section id="timeline">{timeline if report.crashes else ""}</section>\n'
        "</main>\n</body>\n</html>\n"
    ).encode()


def _columns(report: CrashReport) -> tuple[str, ...]:
    return (*KINDS, FAILURE) if report.settings.failures else KINDS


def _output(text: str) -> str:
    return f"<pre>{escape_text(text)}</pre>" if text else ""


def _finding(report: CrashReport, finding: CrashFinding) -> str:
    lines = (
        f"<dt>{label}</dt><dd>{escape_text(text)}</dd>" for label, text in report.details(finding)
    )
    whole = f"<details><summary>Output</summary>{_output(finding.output)}</details>"
    return (
        f'<div class="card"><h2><a href="#operation-{finding.group.operation}">'
        f"{escape_text(finding.explanation)}</a></h2><dl>{''.join(lines)}</dl>"
        f"{whole if finding.output else ''}</div>"
    )


def _rows(report: CrashReport) -> Iterator[str]:
    """Yield a row of the timeline for each operation after which a crash was tried, or which a
    finding blames. The row includes what the program printed next."""
    boxes: defaultdict[int, dict[int, tuple[str, str]]] = defaultdict(dict)
    for crash, (number, failed) in report.crashes.items():
        column = FAILURE if crash.kind in FAILURE_KINDS else crash.kind
        result = "fails" if failed else "passes"
        box = f'<b class="{result}" title="{result}: {escape_text(crash_text(crash))}">{number}</b>'
        boxes[crash.point].setdefault(number, (column, box))
    culprits, previous = {finding.group.operation for finding in report.findings}, -1
    columns = _columns(report)
    marks = [(0, 0), *(operation.printed for operation in report.operations), (None, None)]
    for point in sorted(boxes.keys() | culprits):
        if skipped := point - previous - 1:
            text = f"{counted(skipped, 'operation')} not tried"
            yield f'<tr><td colspan="{2 + len(columns)}">{text}</td></tr>'
        text, previous = "start", point
        if point:
            operation = report.operations[point - 1]
            source = escape_text(source_text(operation.source))
            text = f"{escape_text(str(operation))}<small>{source}</small>"
        for data, start, end in zip(report.printed, marks[point], marks[point + 1], strict=True):
            text += _output(data[start:end][-PRINTED_BYTES:].decode(errors="replace"))
        cells = [" ".join(box for of, box in boxes[point].values() if of == one) for one in columns]
        style = ' class="culprit"' if point in culprits else ""
        row = "".join(f"<td>{cell}</td>" for cell in (point, text, *cells))
        yield f'<tr id="operation-{point}"{style}>{row}</tr>\n'
