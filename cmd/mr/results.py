"""Output of `engine mr run`: one line and optionally a table on stdout, or one JSON object."""

from __future__ import annotations

import os
import sys

from engine.errors import JobFailed
from engine.json_text import json_text
from engine.mapreduce.inputs.input_files import HIDDEN_FILES, JOB_OUTPUTS
from engine.mapreduce.units import format_bytes, plural
from engine.runtime.termination import flush_streams, is_main_thread
from engine.static_typing import TYPE_CHECKING
from engine.terminal import Verbatim, print_data, print_lines, print_notice, printable_json

if TYPE_CHECKING:
    from engine.mapreduce.request import Request, Summary

_SKIPPED = {HIDDEN_FILES: "hidden file", JOB_OUTPUTS: "earlier output"}
"""The kinds that the line of the result counts, in place of the line of the documents."""


def print_summary(
    request: Request, summary: Summary, top: int | None, as_json: bool, keeps_output: bool = True
) -> None:
    """Print the result of a finished job. With `top`, also print that many of its keys, those with
    the largest values."""
    table = []
    if top:
        from engine.mapreduce.top_k import top_k

        try:
            table = top_k(summary.output, top)
        except JobFailed as error:
            if keeps_output:
                raise
            advice = "name a folder for the output with --out"
            raise JobFailed(f"{job_title(request)} has no counts for --top; {advice}.") from error
    if not keeps_output:
        summary = summary._replace(output="")
    for warning in summary.warnings:
        print_notice(warning)
    if as_json:
        result = summary_json(summary) | ({"top": table} if top else {})
        print_json_object(result)
        return
    for sample in summary.samples:
        print_notice(f"skipped: {sample}")
    documents = _documents(summary)
    if any(kind != "text" or one["stripped"] or one["skipped"] for kind, one in documents.items()):
        print_notice(documents_line(summary))
    print_lines(*summary_lines(job_title(request), request, summary))
    width = max((len(f"{value:,}") for _, value in table), default=0)
    print_lines(*(Verbatim(f"{value:>{width},}  {key}") for key, value in table))


def print_json_object(value: dict[str, object]) -> None:
    """Print a dict as JSON on stdout. It avoids the slow imports of
    `engine_cmd.flags.print_json`."""
    print_data(printable_json(json_text(value, ensure_ascii=False)), flush=True)


def summary_lines(title: str, request: Request, summary: Summary) -> list[str]:
    """Return the result of a finished job and its counters, for a terminal."""
    counters = (f"  {name}: {value:,}" for name, value in summary.counters.items())
    return [_summary_line(title, request, summary), *counters]


def documents_line(summary: Summary) -> str:
    """Return the numbers of documents by kind, such as `documents: 8 text (2 empty), 1 PDF`."""
    kinds = []
    for kind, numbers in _documents(summary).items():
        total = numbers["read"] + numbers["skipped"] + numbers["empty"]
        rest = ", ".join(f"{n:,} {what}" for what, n in numbers.items() if n and what != "read")
        kinds.append(f"{total:,} {kind}" + (f" ({rest})" if rest else ""))
    return f"documents: {', '.join(kinds)}" if kinds else ""


def _documents(summary: Summary) -> dict[str, dict[str, int]]:
    found = summary.notes.get("documents", {})
    return {kind: numbers for kind, numbers in found.items() if kind not in _SKIPPED}


def job_title(request: Request) -> str:
    """Return the job's name for messages. For a job that a script runs, the script's folder is left
    out."""
    return os.path.basename(request.app) if request.job else request.app


class StdoutToStderr:
    """Context in which whatever a job prints goes to stderr, so that stdout is free for `--json`.

    It is active only if `reserved` is true. File descriptor 1 is redirected too, since worker
    processes inherit it. In a program with other threads, which may be writing, nothing is changed.
    """

    def __init__(self, reserved: bool) -> None:
        self._active = reserved and is_main_thread() and sys.stderr is not None
        self._stream, self._descriptor = sys.stdout, -1

    def __enter__(self) -> None:
        if not self._active:
            return
        if sys.stdout is not None:
            sys.stdout.flush()
        try:
            self._descriptor = os.dup(1)
        except OSError:
            pass  # stdout is closed
        else:
            os.dup2(2, 1)
        sys.stdout = sys.stderr

    def __exit__(self, *error: object) -> None:
        if self._active:
            sys.stdout = self._stream
        if self._descriptor >= 0:
            flush_streams()  # a job may have another reference to `sys.stdout`
            os.dup2(self._descriptor, 1)
            os.close(self._descriptor)


def summary_json(summary: Summary) -> dict[str, object]:
    """Return the JSON object of a finished job."""
    from engine import __version__

    return {
        "seconds": round(summary.seconds, 6),
        "bytes": summary.bytes,
        "mb_per_second": round(_megabytes_per_second(summary), 3),
        "words": summary.words,
        "distinct": summary.distinct,
        "workers": summary.workers,
        "attempts": summary.attempts,
        "rss_max_bytes": summary.rss_max_bytes,
        "output": summary.output,
        "skipped": summary.skipped,
        "deaths": summary.deaths,
        "notes": summary.notes,
        **({"counters": dict(summary.counters)} if summary.counters else {}),
        **({"samples": summary.samples} if summary.samples else {}),
        **({"warnings": summary.warnings} if summary.warnings else {}),
        "version": __version__,
        "error": None,
    }


def _summary_line(app: str, request: Request, summary: Summary) -> str:
    """Return the result of a finished job in one line."""
    if summary.notes.get("complete"):
        return f"{app}: was already complete; output in {summary.output}"
    unit = "words" if summary.notes.get("kernel") == "words" else "records"
    if unit == "words" and dict(request.options).get("ngram", "1") != "1":
        unit = "n-grams"
    what = "written" if summary.notes.get("map_only") else "distinct"
    if summary.notes.get("kernel") == "words" and "by" in dict(request.options):
        what = "rows"
    parts = [
        f"{app}: {format_bytes(summary.bytes)}, {summary.words:,} {unit}, "
        f"{summary.distinct:,} {what} in {summary.seconds:.2f} s "
        f"({format_bytes(_megabytes_per_second(summary) * 1e6)}/s, "
        f"{plural(summary.workers, 'worker')})"
    ]
    if summary.skipped:
        parts.append(f"{plural(summary.skipped, 'bad record')} skipped")
    for kind, numbers in summary.notes.get("documents", {}).items():
        if kind in _SKIPPED:
            parts.append(f"{plural(numbers['skipped'], _SKIPPED[kind])} skipped")
    if summary.deaths:
        was = "was" if summary.deaths == 1 else "were"
        parts.append(f"{plural(summary.deaths, 'worker')} died and {was} replaced")
    if summary.output:
        parts.append(f"output in {summary.output}")
    return "; ".join(parts)


def _megabytes_per_second(summary: Summary) -> float:
    """Return the megabytes (10**6 bytes) of input per second."""
    return summary.bytes / 1e6 / summary.seconds if summary.seconds > 0 else 0.0
