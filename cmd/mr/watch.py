"""`--status` and `--report` of `engine mr`: runs a job while serving a status page, and writes a
report when it ends."""

from __future__ import annotations

import os
from contextlib import ExitStack

from engine.errors import NotFoundError, RefusedError, UsageError
from engine.mapreduce import client
from engine.mapreduce.inputs.input_files import public_name
from engine.mapreduce.monitoring.monitor import Monitor, Status
from engine.mapreduce.request import Request, Summary
from engine.terminal import print_notice
from engine.web.job_report import check_report_path, default_report_path, write_report
from engine.web.job_server import JobStatusServer
from engine_cmd.mr.results import job_title, summary_json


def run_watched(request: Request, port: int | None, report: str | None) -> Summary:
    """Run a job and write its report. If `port` is given, serve a status page there while it
    runs."""
    path = default_report_path(request.out) if report is None else report
    check_report_path(path, request.out)
    path = os.path.abspath(path)  # an inline job may change the working directory
    if os.path.dirname(path) in map(os.path.abspath, request.inputs):
        print_notice(f"later jobs will read {path} as input; name another place with --report.")
    monitor = Monitor(job_title(request), public_name(request.out), request.on)
    with ExitStack() as stack:
        if port is not None:
            server = stack.enter_context(JobStatusServer(port, monitor.status()))
            monitor.listener = server.publish
            stack.callback(lambda: server.publish(monitor.status()))
            print_notice(f"status page at {server.address}")
        if request.is_on_spark:
            print_notice("on Spark, the status has the summary, counters and errors, but no tasks.")
        try:
            summary = client.run(request._replace(monitor=monitor))
        except BaseException as error:
            monitor.fail(error)
            # A command that is refused keeps the report of the job before it.
            if monitor.has_begun or not isinstance(
                error, UsageError | NotFoundError | RefusedError
            ):
                _save(path, monitor.status())
            raise
        monitor.finish(summary, summary_json(summary))
        if not (summary.notes.get("complete") and os.path.exists(path)):
            _save(path, monitor.status())
    return summary


def _save(path: str, status: Status) -> None:
    """Write a job's report to `path`. If that fails, only print a notice, so that the job's own
    result or error is still printed."""
    try:
        write_report(path, status)
    except OSError as error:
        print_notice(f"the report cannot be written to {path}: {error.strerror}.")
    else:
        print_notice(f"report in {path}")
