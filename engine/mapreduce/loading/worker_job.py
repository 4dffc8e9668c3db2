"""Creates the job's instance in a worker. The class comes from the forked program, from the state
that the program has sent, or from an import of the job's file."""

from __future__ import annotations

import os
from collections.abc import Callable

from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.job import Job
from engine.mapreduce.loading.job_loader import create_job, load_class
from engine.mapreduce.messages import JobConfig

_enter_copy: Callable[[], type[Job]] | None = None


def use_copied_class(enter: Callable[[], type[Job]]) -> None:
    """Make the workers that are forked from this process get their job's class by calling `enter`,
    instead of loading the class by name."""
    global _enter_copy
    _enter_copy = enter


def create_in_worker(config: JobConfig, own_folder: str = "") -> Job:
    """Create this worker's own instance of the job that `config` describes. Raises an EngineError
    if that fails.

    `own_folder` is a folder that only workers use, so importing the job may change the files in it.
    """
    if config.app in BUILT_IN:
        return create_job(load_class(config.app), config.app, config.options)
    from engine.mapreduce.loading.written_files import protected, read_written_files

    is_on_same_host, written = read_written_files(os.path.dirname(config.pages_path))

    def is_private(path: str) -> bool:
        if own_folder and path.startswith(os.path.realpath(own_folder) + os.sep):
            return True
        return not is_on_same_host and _is_on_own_disk(path)

    if _enter_copy is not None:
        cls = _enter_copy()
    else:
        from engine.mapreduce.loading.import_guard import ImportGuard

        with ImportGuard(is_private, can_run_inline=config.can_run_inline):
            cls = load_class(config.app, config.state_path, config.earlier)
    with protected(path for path in written if not is_private(path)):
        return create_job(cls, config.app, config.options)


def _is_on_own_disk(path: str) -> bool:
    """Return whether a path is on the same file system as / or /tmp. Such a path is assumed to be
    local to this host, and not shared with others."""
    while not os.path.exists(path):
        path = os.path.dirname(path)
    return any(os.stat(path).st_dev == os.stat(own).st_dev for own in ("/", "/tmp"))
