"""Output that all benchmarks share: progress, tables, Markdown, JSON and the HTML page."""

from __future__ import annotations

import os
import sys
from argparse import ArgumentTypeError, Namespace
from typing import TYPE_CHECKING

from engine.errors import OutcomeUnknown
from engine.terminal import print_data, print_lines, print_notice, terminal_width
from engine_cmd import layout
from engine_cmd.flags import Parser, print_json

if TYPE_CHECKING:
    from engine.bench.results import Report, Table

EXIT_CODES = {"ok": 0, "worse": 1, "undecided": OutcomeUnknown.exit_code}
"""Exit codes by the verdict of a comparison."""
THRESHOLD = 5.0


def report_flags(parser: Parser, kind: str) -> None:
    """Add `--json`, `--markdown`, `--html` and `--no-html`."""
    format_flags(parser, "print one JSON object, which `engine bench compare` reads")
    page = f"bench-{kind}.html"
    help_text = (
        "HTML page with the plots; an existing file is replaced only if it is such a page "
        f"(default: {page})"
    )
    group = parser.add_mutually_exclusive_group()
    group.add_argument("--html", metavar="FILE", help=help_text, dest="page", default=page)
    group.add_argument("--no-html", action="store_true", help="write no HTML page")


def format_flags(parser: Parser, json_help: str) -> None:
    parser.exclusive_flags({"--json": json_help, "--markdown": "print the tables as Markdown"})


def threshold_flag(parser: Parser, default: float | None) -> None:
    help_text = f"smallest change that counts in a comparison (default: {THRESHOLD:g})"
    parser.option("--threshold", "PERCENT", help_text, type=_percent, default=default)


def _percent(text: str) -> float:
    try:
        if 0 <= (value := float(text.removesuffix("%"))) <= 1000:
            return value
    except ValueError:
        pass  # refused below
    raise ArgumentTypeError(f"{text!r} is not a percentage from 0 to 1000")


def check_page_path(flags: Namespace) -> None:
    """Raise UsageError if an HTML report is wanted but cannot be written. Call this function before
    measuring."""
    from engine.bench.page import HEAD
    from engine_cmd.instruments.arguments import require_page_path

    if not flags.no_html:
        advice = "name another file with --html, or give --no-html"
        require_page_path(flags.page, HEAD, "a benchmark", advice)


def show_progress(text: str) -> None:
    """Show what is being measured. On a terminal the text replaces the previous one, and "" erases
    it; otherwise each text is a new line."""
    from engine.mapreduce.monitoring.progress_bar import show_line

    show_line(text)


def print_report(flags: Namespace, report: Report) -> None:
    """Print a benchmark's report as text, Markdown or JSON. Also write its HTML page, unless
    `--no-html` was given."""
    from engine.bench.machine import machine_line
    from engine.bench.results import tables_of, to_json

    show_progress("")
    page = None if flags.no_html else _write_page(flags.page, report)
    print_warnings(report.warnings)
    if flags.json:
        print_json({**to_json(report), "page": page, "error": None})
        return
    machine = report.machine
    if terminal_width(sys.stdout):  # without the time of day, it fits two lines
        machine = machine | {"when": machine["when"].partition("T")[0]}
    head, findings = [report.title, machine_line(machine)], list(report.findings)
    if not (report.details or {}).get("outputs_equal", True):
        head.insert(0, findings.pop(0))
    if flags.markdown:
        print_markdown(head, tables_of(report), findings)
        return
    print_lines(*head)
    for table in tables_of(report):
        print_lines("", *table_lines(table))
    lines = ["", *findings, *([f"Plots: {page}"] if page else [])]
    print_lines(*lines)


def print_markdown(head: list[str], tables: list[Table], findings: list[str]) -> None:
    """Print a report as Markdown: the paragraphs `head`, then the tables, then the paragraphs
    `findings`."""
    from engine.bench.markdown import escape_markdown, markdown_table

    blocks = ["\n".join(markdown_table(table)) for table in tables]
    print_data("\n\n".join([*map(escape_markdown, head), *blocks, *map(escape_markdown, findings)]))


def _write_page(path: str, report: Report) -> str | None:
    """Write the HTML report and return its path. If that fails, print a warning and return None, so
    that the figures are still printed."""
    from engine.bench.page import render_page
    from engine.storage.files import write_atomically

    try:
        write_atomically(path, render_page(report), sync=False)
    except OSError as error:
        print_warnings([f"The page {path} cannot be written: {error.strerror}."])
        return None
    return os.path.abspath(path)


def print_warnings(warnings: list[str]) -> None:
    for warning in warnings:
        print_notice(f"warning: {warning}")


def table_lines(table: Table) -> list[str]:
    """Return a table in aligned columns: numbers on the right, texts on the left."""
    from engine.bench.results import numeric_columns

    title = [table.title] if table.title else []
    return title + layout.table_lines(table.rows, numeric_columns(table))
