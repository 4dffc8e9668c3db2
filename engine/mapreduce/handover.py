"""Decides how a job's code and variables get from the user's program to the workers.

A job must give the same results in workers as in the program itself. These ways are tried in order:

1. Workers are forked from the program, and so have all of its state (`loading.program_copy`).
2. Workers are new processes. These lack what a program has set inside libraries, so the caller must
   ask for them, and they are sent the job's variables (`loading.program_state`). A job that a
   command has loaded from its file has no such program, and they only import that file.
3. `NotForWorkers` is raised, and the job runs in the program's own process.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping

from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.request import NotForWorkers, Request
from engine.record import Record
from engine.runtime.system import has_pidfd, usable_cores
from engine.static_typing import TYPE_CHECKING

if TYPE_CHECKING:
    from engine.mapreduce.job import Job
    from engine.mapreduce.loading.program_state import ProgramState
    from engine.mapreduce.loading.reachable import Reachable
    from engine.runtime.workers.supervisor import Supervisor
    from engine.runtime.workers.threads import MissingThread
    from engine.runtime.workers.zygote import Fork, ForkFunction

FIXED_SEED = "0"
"""The text that `own_hash_seed` returns in a process with PYTHONHASHSEED=0, such as a worker that
is started as a new process."""
_fallbacks: set[object] = set()
"""The modules whose jobs have run in this process, and may have changed what a new import of them
would give to the next step of a pipeline."""


class Handover(Record):
    """Description of how the workers get a job's code and variables: by a fork of the program, or
    by receiving them in a new process."""

    hash_seed: str
    """The value that `own_hash_seed` has in the processes that run the job."""
    variables: Mapping[str, str] | None = None
    """Digests of the variables that the job uses, by name, for the comparison when it is resumed.
    None unless a program has started the job and can resume it."""
    copy: ForkFunction | None = None
    """Function that forks this process to make the zygote, from which the workers are forked in
    turn. None if the workers are new processes."""
    state: ProgramState | None = None
    """The code and values that are sent to workers which are new processes."""
    uses_libraries: bool = False
    """True if the job reaches an installed package, which may hold data that no
    digest of a variable covers."""
    missing_threads: str = ""
    """Description of the program's threads that forked workers lack and might wait for."""
    threads: int = 1
    """Number of threads that each local worker may use: the cores divided by the workers."""
    supervisor: Supervisor | None = None
    """The supervisor that starts the workers. With None, the shared zygote of `fresh_process`
    starts them."""


def own_hash_seed() -> str:
    """Return a text that identifies the hash seed of this process. Two processes get the same text
    exactly if `hash` gives the same results for strings in both."""
    return f"{hash('seed'):x}" if sys.flags.hash_randomization else FIXED_SEED


def expected_hash_seed(request: Request) -> str:
    """Return the value that `own_hash_seed` will have where the job runs, unless it falls back to
    this process. A job that a command has loaded gets the same seed in every run."""
    is_fixed = request.is_on_spark or request.on == "spawn" or _class_of_program(request) is None
    return FIXED_SEED if is_fixed and request.on != "inline" else own_hash_seed()


def keep_here(request: Request, reached: Reachable | None = None) -> Handover:
    """Return the `Handover` for a job that runs in this process, so that nothing has to be sent."""
    cls = request.job or request.loaded
    if reached is None and cls is not None and request.can_resume and request.app not in BUILT_IN:
        from engine.mapreduce.loading.reachable import Reachable

        reached = Reachable.from_job(cls)
    uses_libraries = reached is not None and reached.uses_libraries
    return Handover(own_hash_seed(), digest_variables(request), uses_libraries=uses_libraries)


def note_fallback(request: Request) -> None:
    """Record that a job runs in this process, since it cannot on workers."""
    _fallbacks.add(_module_of(request))


def _module_of(request: Request) -> object:
    return sys.modules.get(getattr(request.loaded, "__module__", ""))


def hand_to_local_workers(request: Request, workers: int) -> Handover:
    """Decide whether workers on this computer are forked or started as new processes, and return
    the `Handover` for that. Raises NotForWorkers if neither works for this job."""
    from engine.mapreduce.inputs.remote.program_settings import check_file_systems

    threads = max(1, usable_cores() // max(1, workers))
    if request.app in BUILT_IN:
        check_file_systems(request.inputs)
        return Handover(FIXED_SEED, threads=threads)
    from engine.mapreduce.loading.program_copy import copy_obstacle, flush_files
    from engine.mapreduce.loading.reachable import Reachable
    from engine.runtime.workers.threads import can_list_threads, describe_threads, missing_threads

    cls = request.job or request.loaded
    assert cls is not None
    reached = Reachable.from_job(cls)
    has_other_seed = own_hash_seed() != FIXED_SEED
    must_agree = request.listen is not None and (request.job or has_other_seed)
    if request.on == "spawn" or must_agree or expected_hash_seed(request) != own_hash_seed():
        obstacle = "workers need the hash seed 0"
    elif not has_pidfd() or not can_list_threads():
        obstacle = "that needs Linux 5.3"
    elif not (obstacle := copy_obstacle(reached, missing := missing_threads())):
        _check_stateless(request, reached, workers)
        _count_run(request, reached)
        copy = _copy_function(cls, reached, missing, threads)
        names = describe_threads(missing)
        return keep_here(request, reached)._replace(
            copy=copy, missing_threads=names, threads=threads
        )
    _check_stateless(request, reached, workers)
    is_requested = request.on == "spawn" or not request.can_run_inline
    if request.step[0] > 1 and _module_of(request) in _fallbacks and not _class_of_program(request):
        raise NotForWorkers("follows a step that has run in this process; correct that step")
    if not is_requested and _class_of_program(request):
        raise NotForWorkers.without_copies(obstacle)
    check_file_systems(request.inputs)
    flush_files(reached)  # before workers append to them
    return _send(request, reached)._replace(threads=threads)


def hand_to_spark(request: Request, cls: type[Job]) -> Handover:
    """Collect what Spark's executors need to run the job `cls`. Raises NotForWorkers."""
    if request.app in BUILT_IN:
        return Handover(FIXED_SEED)
    from engine.mapreduce.loading.reachable import Reachable

    reached = Reachable.from_job(cls)
    _check_stateless(request, reached, 0)
    return _send(request, reached)


def _check_stateless(request: Request, reached: Reachable, workers: int) -> None:
    """Raise NotForWorkers if the job uses an iterator or the like, of which each worker would use
    up its own copy. A job that cannot do without workers may use one in its only worker."""
    from engine.mapreduce.loading.program_copy import stateful_variable

    has_only_worker = not request.can_run_inline and request.listen is None and workers == 1
    if not has_only_worker and (name := stateful_variable(reached)):
        raise NotForWorkers(
            f"uses {name}, which changes with each use; create it in the hook setup if each worker "
            "can have its own"
        )


def _count_run(request: Request, reached: Reachable) -> None:
    from engine.mapreduce.random_states import count_run

    count_run((generator for _, generator in reached.generators), request.run_seed)


def _copy_function(
    cls: type[Job], reached: Reachable, missing: list[MissingThread], threads: int
) -> ForkFunction:
    """Return the function that forks the zygote from this program.

    It is called again if the zygote is killed. By then the program has created its own instance of
    the job, so it raises NotForWorkers if that has changed a variable.
    """
    from engine.mapreduce.execution.job_watch import JobWatch
    from engine.mapreduce.execution.worker_start import use_watch
    from engine.mapreduce.job import own_members
    from engine.mapreduce.loading.program_copy import ProgramCopy
    from engine.runtime.workers.threads import missing_threads

    copy, watch = ProgramCopy(cls, threads), JobWatch(reached)
    has_constructor, has_forked = "__init__" in dict(own_members(cls)), False
    if has_constructor:
        watch.variables.remember()

    def fork(title: str, run: Callable[[], None]) -> Fork:
        nonlocal has_forked

        def run_with_watch() -> None:
            use_watch(watch)
            run()

        if has_forked and has_constructor and (name := watch.variables.changed()):
            raise NotForWorkers(
                f"has lost the copy of its program, and its __init__ has changed {name} since; "
                "move that to the hook setup"
            )
        now, has_forked = missing_threads() if has_forked else missing, True
        return copy.fork(title, run_with_watch, now)

    return fork


def _send(request: Request, reached: Reachable) -> Handover:
    """Collect the job's code and variables for workers that are new processes. Raises NotForWorkers
    if they cannot be sent."""
    cls = _class_of_program(request) or _class_with_random_values(request)
    handover = keep_here(request, reached)._replace(hash_seed=FIXED_SEED)
    if cls is None:
        return handover
    from engine.mapreduce.loading.capture import capture_state

    _count_run(request, reached)
    state = capture_state(
        cls,
        reached,
        is_command=not request.fork,
        on_spark=request.is_on_spark,
        reads_objects=request.has_memory_inputs,
    )
    return handover._replace(state=state)


def _class_with_random_values(request: Request) -> type[Job] | None:
    """Return the class of a command's job if each import of its file would give other values."""
    from engine.mapreduce.job_reads import UNREPEATABLE
    from engine.mapreduce.loading.job_loader import import_reads

    reads = import_reads.get(getattr(request.loaded, "__module__", ""), ())
    return request.loaded if any(digest == UNREPEATABLE for _, digest in reads) else None


def digest_variables(request: Request, step: type[Job] | None = None) -> dict[str, str] | None:
    """Return a digest of each variable that the job, or one `step` of it, uses.

    A resume compares these digests. Returns None if no program has started the job, or if it cannot
    be resumed.
    """
    cls = _class_of_program(request)
    if cls is None or not request.can_resume:
        return None
    from engine.mapreduce.loading.variable_digests import variable_digests

    return variable_digests(step or cls)


def _class_of_program(request: Request) -> type[Job] | None:
    """Return the job's class if the job was started from a user's program, which may have set
    variables that the job uses. Return None for a built-in job, or for one named on a command line.
    """
    if request.app in BUILT_IN:
        return None
    return request.job or (request.loaded if request.fork else None)
