"""Runs workers as forked copies of the user's program: checks whether that is safe, and prepares
each copy.

For each job the program is forked once, before it creates the job's instance. That copy, the
*zygote*, forks all workers. A worker that replaces a killed one therefore starts from the same
state as the first.
"""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from engine.mapreduce.job import Job, own_members
from engine.mapreduce.loading.random_states import RandomStates
from engine.mapreduce.loading.reachable import Reachable
from engine.mapreduce.loading.worker_job import use_copied_class
from engine.mapreduce.loading.written_files import is_engine_file
from engine.mapreduce.request import NotForWorkers
from engine.runtime.system import has_pidfd
from engine.runtime.workers.descriptors import exclusive_descriptors, list_descriptors
from engine.runtime.workers.process_copy import ProcessState, fork_copy
from engine.runtime.workers.thread_pools import limit_loaded_pools
from engine.runtime.workers.threads import can_list_threads, missed_thread
from engine.runtime.workers.zygote import Fork
from engine.terminal import print_notice

_STATEFUL_TYPES = (
    r"builtins\.(generator|\w*iterator|enumerate|zip|map|filter)|_csv\.reader|csv\.DictReader"
    r"|(itertools|_?queue|unittest\.mock)\.\w+"
)
_SQL_WRITES = ("insert into ", "insert or ", "replace into ", "update ", "delete from ")


def copy_obstacle(reached: Reachable) -> str:
    """Return the reason why workers cannot be forked from this program, as part of a sentence, such
    as "that needs Linux 5.3". Returns "" if they can."""
    if not has_pidfd() or not can_list_threads():
        return "that needs Linux 5.3"
    if thread := missed_thread():
        return f"a copy would lack {thread}"
    if name := stateful_variable(reached):
        return f"{name} changes with each use"
    descriptors = list_descriptors()
    shared = [one for one in descriptors if not (one.can_be_copied() or is_engine_file(one.path))]
    if not shared:
        return ""
    numbers = {one.number for one in shared}
    for name, handle in reached.handles:
        if _may_use(handle, numbers):
            return f"copies would share the file or connection of {name}"
    # A descriptor that no variable of the program holds belongs to a library, which the job may
    # call.
    if hidden := exclusive_descriptors(shared):
        for _, handle in Reachable.from_program().handles:
            hidden.pop(_descriptor_of(handle), None)
    return f"copies would share {min(hidden.values())}" if hidden else ""


def stateful_variable(reached: Reachable) -> str:
    """Return the name of a variable of the job that changes whenever it is used, or "" if there is
    none.

    Such variables are iterators, queues, mocks, files that the job reads sequentially, and
    in-memory SQLite databases that it writes to. Forked workers would each change only their own
    copy.
    """
    writes_sql = any(text.lstrip().lower().startswith(_SQL_WRITES) for text in reached.texts)
    for name, value in reached.variables:
        kind = type(value)
        if re.fullmatch(_STATEFUL_TYPES, f"{kind.__module__}.{kind.__name__}"):
            return name
        if writes_sql and _database_files(value) == []:
            return name
        if _is_read_in_order(value) and reached.names.isdisjoint(("seek", "fileno")):
            return name
    return ""


def _is_read_in_order(value: Any) -> bool:
    is_open = issubclass(type(value), io.IOBase) and not value.closed
    return is_open and value.readable() and not value.writable()


def _may_use(handle: Any, descriptors: set[int]) -> bool:
    """Return whether a file object or connection may use one of these file descriptors. If the
    object has no method `fileno`, the answer is True, unless it is a SQLite connection or cursor
    without a database file."""
    if hasattr(type(handle), "fileno"):
        return _descriptor_of(handle) in descriptors
    return _database_files(handle) != []


def _database_files(value: Any) -> list[str] | None:
    """Return the database files of a SQLite connection or cursor. The list is empty if the database
    is in memory or closed. Returns None for any other object."""
    sqlite = sys.modules.get("sqlite3")
    if sqlite is None or not issubclass(type(value), sqlite.Connection | sqlite.Cursor):
        return None
    try:
        cursor = sqlite.Cursor(getattr(value, "connection", value))
        return [path for _, _, path in cursor.execute("pragma database_list").fetchall() if path]
    except sqlite.Error:  # it is closed
        return []


def _descriptor_of(handle: Any) -> int:
    try:
        return int(handle.fileno())
    except Exception:  # it is closed or in memory, for which each library has its own error
        return -1


def flush_files(reached: Reachable) -> None:
    """Flush all open files that the job can reach."""
    for _, handle in reached.handles:
        if isinstance(handle, io.IOBase):
            with suppress(ValueError):  # it is closed
                handle.flush()


class ProgramCopy:
    """Forks this program to create the workers of one job. `threads` limits the thread pools of
    libraries such as BLAS in each worker."""

    def __init__(self, cls: type[Job], reached: Reachable, workers: int, threads: int) -> None:
        self._cls, self._reached, self._workers, self._threads = cls, reached, workers, threads
        self._process = ProcessState()
        self._random = RandomStates(cls, (generator for _, generator in reached.generators))
        self._has_forked = False

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each seeded random generator from which workers will draw other
        numbers than the program itself would."""
        names = self._reached.names
        if "seed" in names:  # the job sets the state itself
            return
        for name, generator in self._reached.generators:
            may_draw = not names.isdisjoint(dir(generator))  # a fitted model only keeps one
            if may_draw and self._random.diverges(generator, self._workers):
                yield (
                    f"each worker draws other numbers from {name} than the program would; "
                    "for results that can be repeated, seed a generator with each record."
                )

    def fork(self, title: str, run: Callable[[], None]) -> Fork:
        """Fork this program, and call `run` in the child: the *zygote*, from which all workers are
        forked.

        Call this again to replace a zygote that was killed. That call raises NotForWorkers if the
        program has meanwhile started a thread, which the fork would lack.
        """

        def run_in_copy() -> None:
            use_copied_class(self._enter_worker)
            limit_loaded_pools(self._threads)
            run()

        if self._has_forked:
            self._check_second_copy()
        self._has_forked = True
        return fork_copy(title, run_in_copy)

    def _check_second_copy(self) -> None:
        if thread := missed_thread():
            raise NotForWorkers(
                f"has lost the copy of its program, and a new one would lack {thread}; start "
                "threads in the job's setup"
            )
        if "__init__" in dict(own_members(self._cls)):
            print_notice(
                "the copy of this program was killed; further workers also see what the job's "
                "__init__ has changed in the program."
            )

    def _enter_worker(self, node: int) -> type[Job]:
        """Set up the newly forked worker number `node`: restore the program's process state, and
        prepare the worker's own random numbers. Return the job's class."""
        self._process.restore()
        self._random.enter_worker(node if self._workers > 1 else 0)
        return self._cls
