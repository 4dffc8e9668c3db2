"""`--status` and `--report` of `engine mr`: runs a job while serving a status page, and writes a
report when it ends."""

from __future__ import annotations

import sys
from contextlib import ExitStack, redirect_stdout

from engine.errors import EngineError, JobFailed, NotFoundError, RefusedError, UsageError
from engine.mapreduce import client
from engine.mapreduce.inputs.input_files import public_name
from engine.mapreduce.monitoring.monitor import Monitor, Status
from engine.mapreduce.request import Request, Summary
from engine.storage.result_file import ResultFile
from engine.terminal import print_notice
from engine.web.job_report import default_report_path, report_file, write_report
from engine.web.job_server import JobStatusServer
from engine_cmd.mr.results import StdoutToStderr, job_title, summary_json


def run_watched(request: Request, port: int | None, report: str | None, as_json: bool) -> Summary:
    """Run a job and write its report. If `port` is given, serve a status page there while it
    runs."""
    with redirect_stdout(sys.stderr):  # it may import the job
        file = report_file(default_report_path(request.out) if report is None else report, request)
    monitor = Monitor(job_title(request), public_name(request.out), request.on)
    with file.without_earlier() as earlier, ExitStack() as stack:
        if port is not None:
            server = stack.enter_context(JobStatusServer(port, monitor.status()))
            monitor.listener = server.publish
            stack.callback(lambda: server.publish(monitor.status()))
            print_notice(f"status page at {server.address}")
        try:
            with StdoutToStderr(as_json):
                summary = client.run(request._replace(monitor=monitor))
        except BaseException as error:
            monitor.fail(error)
            if monitor.has_begun or not isinstance(
                error, UsageError | NotFoundError | RefusedError
            ):
                try:
                    _save(file, monitor.status())
                except EngineError as second:
                    error.add_note(f"The report {second}")
            raise
        monitor.finish(summary, summary_json(summary))
        try:
            if not (summary.notes.get("complete") and earlier.put_back()):
                _save(file, monitor.status())
        except EngineError as error:
            raise JobFailed(f"The job has finished, but its report {error}") from None
    return summary


def _save(file: ResultFile, status: Status) -> None:
    write_report(file, status)
    print_notice(f"report in {file.shown}")
