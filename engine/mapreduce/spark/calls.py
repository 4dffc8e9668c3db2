"""Calls one of engine's own functions on Spark's executors, with one task for each call."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from engine.mapreduce.loading.job_loader import find_job_class
from engine.mapreduce.request import Request
from engine.mapreduce.spark.archive import JobArchive
from engine.mapreduce.spark.messages import CALL
from engine.mapreduce.spark.session import open_session
from engine.mapreduce.spark.shared_folder import open_folder
from engine.mapreduce.spark.task_sender import TaskSender


def call_on_executors(
    request: Request, folder: str, title: str, function: str, calls: Sequence[tuple[Any, ...]]
) -> list[Any]:
    """Return the result of a function for each tuple of arguments. Raises JobFailed.

    `function` is `MODULE:NAME`. `request` must be for a built-in job, and only selects the Spark
    session. `folder` is shared with the executors, and `title` names the work in the progress line.

    Arguments and results must be plain values, and lists in them arrive as tuples. Spark repeats a
    call if its executor is lost, or if it fails to reach a disk or a server.
    """
    if not calls:
        return []
    with open_session(request) as session:
        archive = JobArchive(find_job_class(request.app), None).write(session.folder)
        sender = TaskSender(session, request, archive, open_folder(folder))
        sender.check_executors()
        reports, _ = sender.submit(CALL, [(function, one) for one in calls], title=title)
    return [report.fields[0] for report in reports]
