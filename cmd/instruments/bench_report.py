"""Output that all benchmarks share: progress, tables, Markdown, JSON and the HTML page."""

from __future__ import annotations

import sys
from argparse import ArgumentTypeError, Namespace
from collections.abc import Iterable
from typing import TYPE_CHECKING

from engine.errors import EngineError, OutcomeUnknown
from engine.terminal import print_data, print_lines, print_notice, terminal_width
from engine_cmd import layout
from engine_cmd.flags import Parser, fail_with_result, print_result
from engine_cmd.instruments.verdicts import CheckFailed

if TYPE_CHECKING:
    from engine.bench.results import Report, Table
    from engine.storage.result_file import ResultFile

EXIT_CODES = {"ok": 0, "worse": 1, "undecided": OutcomeUnknown.exit_code}
"""Exit codes by the verdict of a comparison."""
THRESHOLD = 5.0


def report_flags(parser: Parser, kind: str) -> None:
    """Add `--json`, `--markdown`, `--html`, `--no-html` and `--force`."""
    format_flags(parser, "print one JSON object, which `engine bench compare` reads")
    page = f"bench-{kind}.html"
    help_text = f"write an HTML page with the plots (default: {page})"
    group = parser.add_mutually_exclusive_group()
    group.add_argument("--html", metavar="FILE", help=help_text, dest="page", default=page)
    group.add_argument("--no-html", action="store_true", help="write no HTML page")
    parser.flag("--force", "replace a file at --html that is not such a page")


def format_flags(parser: Parser, json_help: str) -> None:
    parser.exclusive_flags({"--json": json_help, "--markdown": "print the tables as Markdown"})


def threshold_flag(parser: Parser, default: float | None) -> None:
    help_text = f"smallest change that counts in a comparison (default: {THRESHOLD:g})"
    parser.option("--threshold", "PERCENT", help_text, type=_percent, default=default)


def judge_flag(parser: Parser, default_text: str = "all three") -> None:
    help_text = (
        "figures that decide the verdict, out of cpu, elapsed and memory, with commas between them "
        f"(default: {default_text})"
    )
    parser.option("--judge", "LIST", help_text, type=_figures)


def _figures(text: str) -> list[str]:
    from engine.bench.compare import FIGURES

    names = [name.strip().lower() for name in text.split(",")]
    if unknown := [name for name in names if name not in FIGURES]:
        raise ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(FIGURES)}")
    return names


def _percent(text: str) -> float:
    try:
        if 0 <= (value := float(text.removesuffix("%"))) <= 1000:
            return value
    except ValueError:
        pass  # refused below
    raise ArgumentTypeError(f"{text!r} is not a percentage from 0 to 1000")


def page_file(flags: Namespace, inputs: Iterable[str]) -> ResultFile:
    """Return the file for the page of a benchmark that reads `inputs`. Raises EngineError."""
    from engine.bench.page import PAGE
    from engine.storage.result_file import ResultFile

    return ResultFile("--html", flags.page, PAGE, inputs=inputs, force=flags.force)


def show_progress(text: str) -> None:
    """Show what is being measured. On a terminal the text replaces the previous one, and "" erases
    it; otherwise each text is a new line."""
    from engine.mapreduce.monitoring.progress_bar import show_line

    show_line(text)


def print_report(flags: Namespace, report: Report) -> int:
    """Print a benchmark's report as text, Markdown or JSON, and write its HTML page to
    `flags.page_file`, if that is set. Return 0.

    If the page cannot be written, the figures are printed all the same. The error is then raised,
    or with `--json` printed with them and returned as an exit code.
    """
    from engine.bench.page import render_page
    from engine.bench.results import to_json

    show_progress("")
    page, failure = None, None
    if flags.page_file is not None:
        try:
            flags.page_file.write(render_page(report))
            page = flags.page_file.shown
        except EngineError as error:
            failure = CheckFailed(f"The page {error}")
    if not flags.json:
        _print_text(report, page, as_markdown=flags.markdown)
    print_warnings(report.warnings)
    result = {**to_json(report), "page": page}
    if failure is not None:
        return fail_with_result(flags, failure, result)
    print_result(flags, result)
    return 0


def _print_text(report: Report, page: str | None, *, as_markdown: bool) -> None:
    from engine.bench.machine import machine_line
    from engine.bench.results import tables_of

    machine = report.machine
    if terminal_width(sys.stdout):  # without the time of day, it fits two lines
        machine = machine | {"when": machine["when"].partition("T")[0]}
    head = [report.title, machine_line(machine)]
    if as_markdown:
        print_markdown([*report.answer], tables_of(report), [*report.findings, *head])
        return
    print_lines(*report.answer, *([""] if report.answer else []), *head)
    for table in tables_of(report):
        print_lines("", *table_lines(table))
    print_lines("", *report.findings, *([f"Plots: {page}"] if page else []))


def print_markdown(head: list[str], tables: list[Table], findings: list[str]) -> None:
    """Print a report as Markdown: the paragraphs `head`, then the tables, then the paragraphs
    `findings`."""
    from engine.bench.markdown import escape_markdown, markdown_table

    blocks = ["\n".join(markdown_table(table)) for table in tables]
    print_data("\n\n".join([*map(escape_markdown, head), *blocks, *map(escape_markdown, findings)]))


def print_warnings(warnings: list[str]) -> None:
    for warning in warnings:
        print_notice(f"warning: {warning}")


def table_lines(table: Table) -> list[str]:
    """Return a table in aligned columns: numbers on the right, texts on the left."""
    from engine.bench.results import numeric_columns

    title = [table.title] if table.title else []
    return title + layout.table_lines(table.rows, numeric_columns(table))
