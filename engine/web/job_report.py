"""Report of a MapReduce job: its final status as one HTML or JSON file."""

from __future__ import annotations

import json
import os
from typing import Any
from urllib.parse import unquote, urlsplit

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import is_url, public_name
from engine.storage.files import write_atomically
from engine.web.job_page import HEAD, render_page

_JSON_HEAD = '{"format": "engine job status 1"'


def default_report_path(out: str) -> str:
    """Return the default path of a job's report, `OUT-report.html`. It lies next to a local output
    directory, or in the working directory if the output is a URL."""
    if not is_url(out := _local_path(out)):
        return f"{os.path.abspath(out)}-report.html"
    scheme, _, rest = public_name(out).partition("://")
    name = rest.partition("?")[0].rstrip("/").rpartition("/")[2]
    return os.path.abspath(f"{name or scheme}-report.html")


def _local_path(out: str) -> str:
    """Return the local path of a `file://` URL. Return any other path or URL unchanged."""
    return unquote(urlsplit(out).path) if out.startswith("file://") else out


def check_report_path(path: str, out: str) -> None:
    """Raise UsageError unless a report may be written to this path."""
    if not path or "://" in path or os.path.isdir(path) or path.endswith("/"):
        raise UsageError(f"--report {path}: give the name of a local file, such as report.html.")
    real, output = os.path.realpath(path), os.path.realpath(_local_path(out))
    if os.path.commonpath([real, output]) == output:
        raise UsageError(
            f"--report {path}: give a file outside of --out, which is only for results."
        )
    folder = os.path.dirname(real)
    if not os.path.isdir(folder) and os.path.commonpath([folder, output]) != folder:
        raise UsageError(f"--report {path}: there is no folder {folder}; make it first.")
    if os.path.lexists(path) and not is_replaceable(path, HEAD, _JSON_HEAD):
        raise UsageError(f"{path} exists and is not a report; name another file with --report.")


def is_replaceable(path: str, *heads: str) -> bool:
    """Return whether a file may be overwritten by a report: it is empty, or begins with one of
    `heads`. This protects an input file that was named by mistake."""
    if not os.path.isfile(path):
        return False
    try:
        with open(path, "rb") as file:
            start = file.read(max(map(len, heads)))
    except OSError:
        return False
    return not start or start.startswith(tuple(head.encode() for head in heads))


def write_report(path: str, status: dict[str, Any]) -> None:
    """Write the report: as JSON if the name ends in `.json`, else as a page. Raises OSError."""
    if path.lower().endswith(".json"):
        data = json.dumps(status).encode() + b"\n"
    else:
        data = render_page(status, live=False)
    os.makedirs(os.path.dirname(os.path.abspath(path)), exist_ok=True)
    write_atomically(path, data, sync=False)
