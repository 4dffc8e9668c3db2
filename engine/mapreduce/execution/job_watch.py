"""Watches what a user's job does besides yielding pairs, in the process that runs its tasks: which
variables of the program it changes, what it reads, and which random numbers it draws."""

from __future__ import annotations

import io
import os
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from time import thread_time_ns

from engine.mapreduce.execution.attempt_failed import AttemptFailed
from engine.mapreduce.execution.program_variables import ProgramVariables
from engine.mapreduce.job import Job
from engine.mapreduce.job_reads import CHANGED, FILE, Read, ReadRecorder
from engine.mapreduce.loading.introspection import database_path
from engine.mapreduce.loading.reachable import Reachable
from engine.mapreduce.messages import CHANGED_PROGRAM, JobConfig
from engine.mapreduce.random_states import CommonSeed, RandomStreams, position_of, with_globals
from engine.mapreduce.request import ChangesProgram
from engine.runtime.system import path_of

COST_FACTOR = 30
"""Between two tasks, the variables are compared only if the job has run this many times as long as
the comparison takes."""


class JobWatch:
    """The watch over one job. It is prepared once, and started in each process that runs tasks."""

    def __init__(self, reached: Reachable) -> None:
        self.variables = ProgramVariables(reached)
        self.cost_ns = 0
        """The time that a comparison of the variables takes."""
        self._reached = reached
        self._recorder: ReadRecorder | None = None
        self._after_setup: Callable[[list[object]], None] | None = None
        self._positions: list[tuple[object, str]] = []
        """The random generators of a job in the program's own process, with their first states."""
        self._random: RandomStreams | None = None
        self._stack = ExitStack()
        self._compared_at: int | None = None
        """CPU time at the last comparison of the variables; None until `setup` has run."""
        self._has_changed = self._is_worker = False

    def start(
        self,
        job: Job,
        config: JobConfig,
        seed: CommonSeed,
        own_folder: str = "",
        hidden: Iterable[str] = (),
    ) -> None:
        """Begin to record the job's reads, if it can be resumed. Files in `own_folder` and the
        environment variables `hidden` are the worker's own, and not the user's. `seed` is stopped
        after the job's `setup`."""
        self._after_setup = partial(self._watch_generators, job, config, seed)
        self._stack.callback(seed.stop)
        if config.records_reads:
            environment = {name: os.environ[name] for name in os.environ.keys() - hidden}
            recorder = ReadRecorder(
                self._reached.own_packages, self._reached.codes, environment, own_folder
            )
            self._recorder = self._stack.enter_context(recorder)
            recorder.remember_generators()
            for path in filter(None, (_file_read_by(one) for _, one in self._reached.handles)):
                recorder.add(FILE, path)

    def enter_worker(self) -> None:
        """Give the job random numbers of its own, and fail its tasks if it changes a variable."""
        self._is_worker = True

    def stop(self) -> None:
        """Stop recording."""
        self._stack.close()

    def begin_task(self, number: int) -> None:
        """Prepare for a map task, or with a negative `number` for a reduce task. The job's `setup`
        has run, and may have changed variables, as it does in every worker."""
        if self._compared_at is None:
            started_at = thread_time_ns()
            created = self.variables.remember()
            self._note_cost(started_at)
            if self._after_setup is not None:
                self._after_setup(created)
                self._after_setup = None
        if self._random is not None:
            self._random.begin_task(number)

    def _watch_generators(
        self, job: Job, config: JobConfig, seed: CommonSeed, created: list[object]
    ) -> None:
        """Find the program's generators and those that the job has made. A worker seeds them for
        each task. In the program's process they advance, which is a change like any other."""
        seed.stop()
        if self._recorder is not None:
            self._recorder.after_setup(seed.positions, has_program=config.has_program)
        own = [value for name, value in vars(job).items() if not name.startswith("_engine_")]
        found = Reachable(
            (("", value) for value in own + created), skipped=[job, type(job)], skips_tables=True
        )
        of_program, made = ([one for _, one in it.generators] for it in (self._reached, found))
        if self._is_worker:
            self._random = RandomStreams(
                of_program, made, config.step, is_only_worker=config.has_one_worker
            )
        else:
            self._positions = [(one, position_of(one)) for one in with_globals(of_program + made)]

    def after_teardown(self) -> None:
        """Accept the changes of the job's `teardown`, and of its next `setup`."""
        self._compared_at = None

    def after_split(self) -> None:
        """Compare the variables if that is cheap, so that a change is found early."""
        if thread_time_ns() - (self._compared_at or 0) >= COST_FACTOR * self.cost_ns:
            self._compare()

    def before_report(self, *, has_run_job: bool = True) -> tuple[Read, ...]:
        """Compare the variables before a result is reported, and return the job's reads since the
        last report. Raises AttemptFailed.

        `has_run_job` is False if the task has not called the user's code.
        """
        if has_run_job:
            self._compare()
        return self._recorder.take() if self._recorder else ()

    def _compare(self) -> None:
        if self._has_changed or self._compared_at is None:
            return
        started_at = thread_time_ns()
        has_drawn = any(position_of(one) != first for one, first in self._positions)
        name = "a random generator" if has_drawn else self.variables.changed()
        self._note_cost(started_at)
        if name and self._is_worker:
            error = ChangesProgram.of(name)
            raise AttemptFailed(CHANGED_PROGRAM, str(error), 0, error.cause)
        if name and self._recorder is not None:
            self._has_changed = True
            self._recorder.add(CHANGED, name)

    def _note_cost(self, started_at: int) -> None:
        self._compared_at = thread_time_ns()
        self.cost_ns = self._compared_at - started_at


def _file_read_by(handle: object) -> str | None:
    """Return the path that an open file or a SQLite connection of the program reads."""
    if isinstance(handle, io.FileIO) and not handle.closed and handle.readable():
        return path_of(handle.fileno())
    return database_path(handle)
