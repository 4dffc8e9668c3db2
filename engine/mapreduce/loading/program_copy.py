"""Runs workers as forked copies of the user's program: checks whether that is safe, and prepares
each copy.

For each job the program is forked once, before it creates the job's instance. That copy, the
*zygote*, forks all workers. A worker that replaces a killed one therefore starts from the same
state as the first.
"""

from __future__ import annotations

import io
import os
import re
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

from engine.mapreduce.job import Job
from engine.mapreduce.loading.introspection import database_path
from engine.mapreduce.loading.reachable import Reachable
from engine.mapreduce.loading.worker_job import use_copied_class
from engine.mapreduce.loading.written_files import is_engine_file
from engine.mapreduce.random_states import set_state, state_of, with_globals
from engine.mapreduce.request import NotForWorkers
from engine.runtime.workers.descriptors import exclusive_descriptors, list_descriptors
from engine.runtime.workers.process_copy import ProcessState, fork_copy
from engine.runtime.workers.stalls import Stalled, wait_for_process
from engine.runtime.workers.thread_pools import limit_loaded_pools
from engine.runtime.workers.threads import MissingThread, describe_threads
from engine.runtime.workers.zygote import Fork

_STATEFUL_TYPES = (
    r"builtins\.(generator|\w*iterator|enumerate|zip|map|filter)|_csv\.reader|csv\.DictReader"
    r"|(itertools|_?queue)\.\w+"
)


def copy_obstacle(reached: Reachable, threads: list[MissingThread]) -> str:
    """Return why workers cannot be forked from this program, which has these other `threads`, as a
    clause such as "copies would share a pipe to the process 7". Returns "" if they can."""
    of_threads = cache(Reachable.from_thread)
    for one in threads:
        if package := next(
            filter(one.belongs_to, reached.used_packages - reached.own_packages), ""
        ):
            return f"copies would lack {one.description}, and the job uses {package}"
        for lock in of_threads(one.thread).locks if reached.locks and one.thread else ():
            if lock in reached.locks:
                return f"copies would lack {one.description}, which shares {reached.locks[lock]}"
    descriptors = list_descriptors()
    shared = [one for one in descriptors if not (one.can_be_copied() or is_engine_file(one.path))]
    if not shared:
        return ""
    numbers = {one.number for one in shared}
    for name, handle in reached.handles:
        if _may_use(handle, numbers):
            return f"copies would share the file or connection of {name}"
    # A descriptor that neither the program nor a thread holds belongs to a library, which the job
    # may call.
    if hidden := exclusive_descriptors(shared):
        holders = (
            Reachable.from_program(),
            *(of_threads(one.thread) for one in threads if one.thread),
        )
        for _, handle in (named for holder in holders for named in holder.handles):
            hidden.pop(_descriptor_of(handle), None)
    return f"copies would share {min(hidden.values())}" if hidden else ""


def stateful_variable(reached: Reachable, *, mocks: bool = True) -> str:
    """Return the name of a variable of the job that changes whenever it is used, or "" if there is
    none. Such are iterators, queues, files that the job reads sequentially, and `mocks`."""
    for name, value in reached.variables:
        kind = type(value)
        if re.fullmatch(_STATEFUL_TYPES, f"{kind.__module__}.{kind.__name__}"):
            return name
        if mocks and kind.__module__ == "unittest.mock":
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
    whose database is in memory."""
    if hasattr(type(handle), "fileno"):
        return _descriptor_of(handle) in descriptors
    if type(handle).__module__ != "sqlite3":
        return True
    return database_path(getattr(handle, "connection", handle)) != ""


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

    def __init__(self, cls: type[Job], threads: int) -> None:
        self._cls, self._threads = cls, threads
        self._process = ProcessState()
        # Python seeds its global generator in every fork.
        self._random = [(one, state_of(one)) for one in with_globals(())]

    def fork(self, title: str, run: Callable[[], None], missing: list[MissingThread]) -> Fork:
        """Fork this program, and call `run` in the child: the *zygote*, from which all workers are
        forked. Raises NotForWorkers if one of the `missing` threads makes that unsafe."""

        def run_in_copy() -> None:
            os.write(started, b"!")
            use_copied_class(self._enter_worker)
            limit_loaded_pools(self._threads)
            run()

        signal, started = os.pipe()
        try:
            zygote = fork_copy(title, run_in_copy, has_threads=any(one.thread for one in missing))
            if missing:  # a library's handler for forks may wait for one
                wait_for_process(zygote.pid, (signal, zygote.sentinel), None)
        except Stalled:
            zygote.kill()
            zygote.join()
            zygote.close()
            raise NotForWorkers.stalled(describe_threads(missing)) from None
        except TimeoutError:
            raise NotForWorkers.without_copies("another thread may be using OpenBLAS") from None
        finally:
            os.close(signal)
            os.close(started)
        return zygote

    def _enter_worker(self) -> type[Job]:
        """Restore the program's state in a newly forked worker, and return the job's class."""
        self._process.restore()
        for generator, state in self._random:
            set_state(generator, state)
        return self._cls
