"""Report of a MapReduce job: its final status as one HTML or JSON file."""

from __future__ import annotations

import json
import os
from typing import Any
from urllib.parse import unquote, urlsplit

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import is_url, public_name
from engine.mapreduce.request import Request
from engine.mapreduce.result_paths import job_result_file
from engine.storage.result_file import ResultFile, kind_with_heads
from engine.web.job_page import HEAD, render_page

REPORT = kind_with_heads("a report", HEAD, '{"format": "engine job status 1"', is_private=True)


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


def report_file(path: str, request: Request) -> ResultFile:
    """Return the file for a job's report. Raises EngineError if it may not be written."""
    real, output = os.path.realpath(path), os.path.realpath(_local_path(request.out))
    if os.path.commonpath([real, output]) == output:
        raise UsageError(
            f"--report {path}: give a file outside of --out, which is only for results."
        )
    folder = os.path.dirname(real)
    is_above_output = os.path.commonpath([folder, output]) == folder
    return job_result_file(
        "--report", path, REPORT, [request], force=request.force, makes_folder=is_above_output
    )


def write_report(file: ResultFile, status: dict[str, Any]) -> None:
    """Write the report: as JSON if the name ends in `.json`, else as a page. Raises EngineError."""
    is_json = file.name.lower().endswith(".json")
    file.write(json.dumps(status).encode() + b"\n" if is_json else render_page(status, live=False))
