"""HTML of a job's status: the live page and the report, which is the same page without a script.

Texts that come from a job or its input pass through `escape_text`. In addition, the content
security policy allows only the page's own style and script, by their digests.
"""

from __future__ import annotations

import re
from html import escape
from time import localtime, strftime
from typing import Any

from engine.mapreduce.units import format_bytes, format_duration, plural
from engine.static_files import read_static
from engine.web import job_charts
from engine.web.http_server import page_policy, source_hash

Status = dict[str, Any]

HEAD = '<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta name="generator" content="engine mr">\n'
"""First bytes of every job page. An existing file that begins with them is recognised as an earlier
report, which may be overwritten."""

STYLE = read_static("web", "dashboard.css", "job.css")
SCRIPT = read_static("web", "job.js")
POLICY = page_policy(SCRIPT, STYLE)
_INVISIBLE = re.compile("[\0-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
"""Pattern for characters that are shown as escape sequences: control characters, marks that change
the writing direction, and bytes that were not valid UTF-8."""


def has_ended(status: Status) -> bool:
    """Return whether this is the final status of its job."""
    return status["phase"] in ("done", "failed", "interrupted")


def _report_policy(style: str) -> str:
    """Return the content security policy of a saved page, which allows only its own style."""
    return (
        f"default-src 'none'; style-src {source_hash(style)}; img-src data:; base-uri 'none'; "
        "form-action 'none'"
    )


def page_head(start: str, title: str, style: str, *, saved: bool) -> str:
    """Return the HTML of a page from its first line, `start`, up to the opening `<body>`. A page
    that is `saved` to a file contains its Content-Security-Policy; a served page gets it in an HTTP
    header."""
    policy = f'<meta http-equiv="Content-Security-Policy" content="{_report_policy(style)}">\n'
    return (
        f'{start}<meta charset="utf-8">\n{policy if saved else ""}'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        '<link rel="icon" href="data:,">\n'
        f"<title>{title}</title>\n<style>{style}</style>\n</head>\n<body>\n"
    )


def render_page(status: Status, *, live: bool, query: str = "") -> bytes:
    """Return the whole status page of a job as HTML. With `live`, the page keeps updating itself
    until the job ends, and its links end with `query`."""
    head = page_head(HEAD, _title(status), STYLE, saved=not live)
    head += f"<h1>{escape_text(status['job'])} <span>· engine mr</span></h1>\n"
    tail = "</main>\n</body>\n</html>\n"
    if live:
        head += (
            '<p id="lost" role="alert" hidden>The job cannot be reached, and may have been killed. '
            "This is its last known state.</p>\n"
        )
        tail = f"</main>\n<script>{SCRIPT}</script>\n</body>\n</html>\n"
    content = render_content(status, live=live, query=query)
    return f"{head}<main>\n".encode() + content + tail.encode()


def render_content(status: Status, *, live: bool, query: str = "") -> bytes:
    """Return the HTML for the parts of the status page that change while the job runs. It always
    has the same top-level elements, each with an ID, so that the page's script can replace them one
    by one."""
    sections = {
        "timeline": _timeline(status),
        "errors": _errors(status),
        "workers": _workers(status),
        "tasks": _tasks(status),
        "partitions": _partitions(status),
        "rate": _rate(status),
        "counters": _counters(status),
        "skipped": _skipped(status),
        "warnings": _list("Warnings", [escape_text(text) for text in status["warnings"]]),
    }
    parts = [_verdict(status), _facts(status)]
    parts += [f'<section id="{name}">{html}</section>' for name, html in sections.items()]
    started = strftime("%Y-%m-%d %H:%M:%S %Z", localtime(status["started_at"]))
    link = f'<a href="status.json{query}">as JSON</a>' if live and not has_ended(status) else ""
    parts.append(f'<footer id="footer" class="small"><span>Started {started}</span>{link}</footer>')
    return "\n".join(parts).encode()


def escape_text(text: str) -> str:
    """Return a text as HTML, with invisible characters as escape sequences."""
    return escape(_INVISIBLE.sub(lambda match: ascii(match[0])[1:-1], text))


# --- verdict and figures -------------------------------------------------------------------------


def _state(status: Status) -> str:
    """Return the phase with its progress, such as `Map 62 %`."""
    phase: str = status["phase"]
    text = {"publish": "publishing"}.get(phase, phase)
    if phase in ("map", "reduce"):
        text += f" {int(100 * status['fraction'])} %"
    if status["step_count"] > 1 and phase != "done":
        text = f"step {status['step']} of {status['step_count']}: {text}"
    return text[0].upper() + text[1:]


def _title(status: Status) -> str:
    return f"{_state(status)} · {escape_text(status['job'])}"


def _verdict(status: Status) -> str:
    phase, line, style, bar = status["phase"], _state(status), "", ""
    seconds = format_duration(status["seconds"])
    detail = f"Output goes to <code>{escape_text(status['output'])}</code>"
    if phase == "done":
        line, style = f"Done in {seconds}", "good"
        detail = f"Output in <code>{escape_text(status['output'])}</code>"
    elif phase == "failed":
        line, style, detail = f"{line} after {seconds}", "bad", escape_text(status["error"] or "")
    elif phase == "interrupted":
        line, style, detail = f"{line} after {seconds}", "care", "The job was stopped by a signal."
    elif phase in ("map", "reduce"):
        bar = job_charts.meter(status["fraction"], phase)
        if status["seconds_left"] is not None:
            line += f", about {format_duration(max(0.1, status['seconds_left']))} left"
    ended = " data-ended" if has_ended(status) else ""
    return (
        f'<div id="verdict" data-title="{_title(status)}"{ended}>'
        f'<p class="{style}">{line}</p><p>{detail}</p>{bar}</div>'
    )


def _facts(status: Status) -> str:
    summary, steps = status["summary"], status["steps"]
    facts = [("Time", format_duration(status["seconds"]), "")]
    if summary or steps:
        facts.append(("Input", format_bytes(status["bytes_total"]), ""))
        facts.append(("Input rate", f"{format_bytes(status['mb_per_second'] * 1e6)}/s", ""))
    if summary:
        facts.append(("Keys", f"{summary['distinct']:,}", ""))
        facts.append(("Workers", f"{summary['workers']:,}", ""))
    elif steps:
        step = steps[-1]
        name = "splits" if step["splits_done"] < step["splits"] else "partitions"
        facts.append((f"{name.title()} done", f"{step[f'{name}_done']}/{step[name]}", ""))
        if not has_ended(status):
            facts.append(("Workers", f"{sum(one['alive'] for one in status['workers']):,}", ""))
    if summary or steps:
        facts.append(("Deaths", f"{status['deaths']:,}", "bad" if status["deaths"] else ""))
        facts.append(("Skipped", f"{status['skipped']:,}", "care" if status["skipped"] else ""))
    pairs = [f'<div><dt>{n}</dt><dd class="{style}">{v}</dd></div>' for n, v, style in facts]
    return f'<dl id="facts" class="facts">{"".join(pairs)}</dl>'


# --- sections ------------------------------------------------------------------------------------


def _heading(title: str, extra: str = "") -> str:
    return f'<div class="head"><h2>{title}</h2>{extra}</div>'


def _list(title: str, items: list[str], note: str = "") -> str:
    if not items:
        return ""
    rows = "".join(f"<li>{item}</li>" for item in items)
    return f'{_heading(title, note)}<ul class="card messages">{rows}</ul>'


def _errors(status: Status) -> str:
    """Return an HTML list of a job's errors, the newest first."""
    items = []
    for error in reversed(status["errors"]):
        where = [f"after {format_duration(error['seconds'])}"]
        if status["step_count"] > 1:
            where.append(f"step {error['step']}")
        if error["node"] is not None:
            where.append(f"worker {error['node']}")
        detail = f"<pre>{escape_text(error['detail'].rstrip())}</pre>" if error["detail"] else ""
        items.append(
            f'<span class="small">{", ".join(where)}</span>{escape_text(error["text"])}{detail}'
        )
    return _list("Errors", items)


def _timeline(status: Status) -> str:
    if status["on"] == "spark":
        note = "On Spark, tasks and partitions are shown by Spark's own web UI."
        return f'{_heading("Timeline")}<p class="note">{note}</p>'
    if not status["workers"]:
        return ""
    return _heading("Timeline", job_charts.legend(status["timeline"])) + job_charts.timeline(status)


def _table(title: str, columns: list[str], rows: list[str]) -> str:
    head = "".join(f'<th scope="col">{name}</th>' for name in columns)
    body = "".join(f"<tr>{row}</tr>" for row in rows)
    return (
        f'{_heading(title)}<div class="card figures"><table aria-label="{title}">'
        f"<thead><tr>{head}</tr></thead><tbody>{body}</tbody></table></div>"
    )


def _cells(texts: list[str]) -> str:
    return "".join(f"<td>{text.replace(' ', '&nbsp;')}</td>" for text in texts)


def _step_prefix(status: Status, step: int) -> str:
    return f"step {step}, " if status["step_count"] > 1 else ""


def _workers(status: Status) -> str:
    """Return an HTML table with the processor time and the memory of each worker process."""
    columns = ["CPU time", "Peak memory"]
    if not has_ended(status):
        columns = ["CPU", "Memory", *columns]
    rows = []
    for one in status["processes"]:
        name = f"{_step_prefix(status, one['step'])}worker&nbsp;{one['node']}"
        style, note = (' class="dead"', ", died") if one["died"] else ("", "")
        head = f'<th scope="row"{style}>{name} <small>pid&nbsp;{one["pid"]}{note}</small></th>'
        if one["cpu_seconds"] is None:
            reason = "it runs on another host or in a container, or has ended too soon"
            rows.append(f'{head}<td colspan="{len(columns)}">unknown: {reason}</td>')
            continue
        cpu, memory = one["cpu"], one["resident_bytes"]
        texts = [
            "–" if cpu is None else f"{cpu * 100:.0f} %",
            "–" if memory is None else format_bytes(memory),
            format_duration(one["cpu_seconds"]),
            format_bytes(one["peak_bytes"]),
        ]
        rows.append(head + _cells(texts[-len(columns) :]))
    return _table("Workers", ["Worker", *columns], rows) if rows else ""


def _tasks(status: Status) -> str:
    rows = [
        f'<th scope="row">{_step_prefix(status, step["step"])}{kind}</th>'
        + _cells([format_duration(one) for one in seconds])
        for step in status["steps"]
        for kind, seconds in step["task_seconds"].items()
    ]
    columns = ["Tasks", "Min", "25&nbsp;%", "Median", "75&nbsp;%", "Max"]
    return _table("Task durations", columns, rows) if rows else ""


def _partitions(status: Status) -> str:
    charts = []
    for step in status["steps"]:
        if any(step["partition_bytes"]):
            name = f'<p class="small">step {step["step"]}: {escape_text(step["name"])}</p>'
            heading = _heading("Bytes per partition", name if status["step_count"] > 1 else "")
            chart = job_charts.partitions(step["partition_bytes"])
            charts.append(f"<section>{heading}{chart}</section>")
    return "".join(charts)


def _rate(status: Status) -> str:
    rates = status["rates"]
    if len(rates) < 4 or not any(value for _, value in rates):
        return ""
    return _heading("Input read per second") + job_charts.rate(rates, status["seconds"])


def _counters(status: Status) -> str:
    rows = [
        f"<div><dt>{escape_text(name)}</dt><dd>{value:,}</dd></div>"
        for name, value in status["counters"].items()
    ]
    return f'{_heading("Counters")}<dl class="card pairs">{"".join(rows)}</dl>' if rows else ""


def _skipped(status: Status) -> str:
    samples = status["samples"]
    note = f'<p class="small">{plural(len(samples), "sample")} of {status["skipped"]:,}</p>'
    return _list("Skipped records", [escape_text(sample) for sample in samples], note)
