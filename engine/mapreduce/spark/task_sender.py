"""`TaskSender`: hands tasks to a session through the shared folder, and checks their reports."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import accumulate
from time import monotonic
from typing import Any

from engine.errors import EngineError, JobFailed
from engine.mapreduce.inputs.file_types import SKIPPABLE
from engine.mapreduce.inputs.remote.program_settings import settings_for
from engine.mapreduce.messages import INPUT_ERRORS
from engine.mapreduce.request import MEMORY_BYTES, Request
from engine.mapreduce.spark.messages import (
    FAILED,
    PROBE,
    ArchiveFile,
    ClusterStatus,
    Failure,
    Submission,
    TaskReport,
    TaskSettings,
    pack,
    unpack,
)
from engine.mapreduce.spark.session import Session
from engine.mapreduce.spark.shared_folder import SharedFolder
from engine.mapreduce.spark.status import StatusLine, notice


class TaskSender:
    """Submits the tasks of one request to a Spark session. It passes their arguments through the
    shared folder, and raises their failures."""

    def __init__(
        self, session: Session, request: Request, archive: ArchiveFile, shared: SharedFolder
    ) -> None:
        self._session, self._request = session, request
        self._archive, self._shared = archive, shared
        options = dict(getattr(request.loaded or request.job, "options", None) or {})
        values = map(str, (options | dict(request.options)).values())
        self._fsspec, self._withheld = settings_for((*request.inputs, shared.path, *values))

    def check_executors(self) -> None:
        """In a new session, run a test task to see that executors can start and write to the shared
        folder. Print a warning if they have too little memory."""
        session = self._session
        if not session.cores:
            reports, status = self.submit(PROBE, [()])
            session.cores = status.cores or len(reports)
        warning = session.resources.memory_warning(self._request.memory or MEMORY_BYTES)
        if warning and warning not in session.warnings:
            session.warnings.add(warning)
            notice(warning)

    def submit(
        self, kind: str, tasks: Sequence[Any], *, title: str = "", **fields: Any
    ) -> tuple[list[TaskReport], ClusterStatus]:
        """Run one Spark task for each argument in `tasks`. Return their reports, sorted by kind and
        number, and the cluster's final status.

        `fields` are further fields of the `TaskSettings`. A `title` replaces `kind` in the progress
        line. Raises JobFailed with the first failure.
        """
        request, shared = self._request, self._shared
        archive = self._archive._replace(path=f"{shared.path}/archive-{self._archive.digest[:16]}")
        if not shared.exists(archive.path):
            shared.upload(self._archive.path, archive.path)
        arguments = list(map(pack, tasks))
        settings = TaskSettings(
            shared.path,
            shared.new_path("failure"),
            shared.new_path("arguments"),
            tuple(accumulate(map(len, arguments), initial=0)),
            withheld_protocols=self._withheld,
            **fields,
        )
        shared.write(settings.arguments_path, b"".join(arguments))
        submission = Submission(
            f"{os.path.basename(request.app)}: {title or kind}",
            archive,
            kind,
            pack(settings),
            len(tasks),
            request.reducers,
            self._fsspec,
        )
        line = StatusLine(title or kind, request, monotonic())
        try:
            reports, status = self._session.submit(
                submission, lambda status: line.update(status, monotonic())
            )
        finally:
            line.erase()
        if shared.exists(settings.failure_path):
            raise _job_failed(Failure(*unpack(shared.read(settings.failure_path))))
        for report in reports:
            if report.kind == FAILED:
                raise _job_failed(Failure(*report.fields))
        return sorted(reports, key=lambda report: (report.kind, report.number)), status


def _job_failed(failure: Failure) -> EngineError:
    error = (INPUT_ERRORS | SKIPPABLE).get(failure.reason, JobFailed)(failure.text)
    if failure.detail:
        error.add_note(failure.detail)
    return error
