"""Decides how a job's code and variables get from the user's program to the workers.

A job must give the same results in workers as in the program itself. These ways are tried in order:

1. Workers are forked from the program, and so have all of its state (`loading.program_copy`).
2. Workers are new processes that are sent the job's variables (`loading.program_state`), and a
   notice says what they lack. If the job was named on a command line, they only import its file.
3. `NotForWorkers` is raised, and the job runs in the program's own process.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from engine.mapreduce.apps import BUILT_IN
from engine.mapreduce.request import Request
from engine.record import Record
from engine.runtime.system import usable_cores
from engine.static_typing import TYPE_CHECKING
from engine.terminal import print_notice

if TYPE_CHECKING:
    from engine.mapreduce.job import Job
    from engine.mapreduce.loading.program_state import ProgramState
    from engine.runtime.workers.supervisor import Supervisor
    from engine.runtime.workers.zygote import ForkFunction

FIXED_SEED = "0"
"""The text that `own_hash_seed` returns in a process with PYTHONHASHSEED=0, such as a worker that
is started as a new process."""
_has_explained = False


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
    warnings: tuple[str, ...] = ()
    threads: int = 1
    """Number of threads that each local worker may use: the cores divided by the workers."""
    supervisor: Supervisor | None = None
    """The supervisor that starts the workers. With None, the shared zygote of `fresh_process`
    starts them."""


def own_hash_seed() -> str:
    """Return a text that identifies the hash seed of this process. Two processes get the same text
    exactly if `hash` gives the same results for strings in both."""
    return f"{hash('seed'):x}" if sys.flags.hash_randomization else FIXED_SEED


def needs_fixed_seed(request: Request, *, calls_hash: bool) -> bool:
    """Return whether local workers must run with PYTHONHASHSEED=0, even if they then cannot be
    forked from this process.

    That holds for a job named on a command line, where no program has set any state to inherit. It
    also holds for a job that a script starts with `mapreduce.main`, if its code calls `hash`.
    Workers of `mapreduce.run` keep the seed of their program instead.
    """
    return not request.fork and (request.job is None or calls_hash)


def keep_here(request: Request) -> Handover:
    """Return the `Handover` for a job that runs in this process, so that nothing has to be sent."""
    return Handover(own_hash_seed(), digest_variables(request))


def hand_to_local_workers(request: Request, workers: int) -> Handover:
    """Decide whether workers on this computer are forked or started as new processes, and return
    the `Handover` for that. Raises NotForWorkers if neither works for this job."""
    from engine.mapreduce.inputs.remote.program_settings import check_file_systems

    threads = max(1, usable_cores() // max(1, workers))
    if request.app in BUILT_IN:
        check_file_systems(request.inputs)
        return Handover(FIXED_SEED, threads=threads)
    from engine.mapreduce.loading.program_copy import (
        ProgramCopy,
        copy_obstacle,
        flush_files,
        stateful_variable,
    )
    from engine.mapreduce.loading.reachable import Reachable

    cls = request.job or request.loaded
    assert cls is not None
    reached = Reachable.from_job(cls)
    has_other_seed = own_hash_seed() != FIXED_SEED
    if request.listen is not None and (request.job or has_other_seed):
        obstacle = "they must agree with workers that join"
    elif has_other_seed and needs_fixed_seed(request, calls_hash=reached.calls_hash):
        obstacle = "the job calls hash, which a command must compute alike in every run"
    else:
        obstacle = copy_obstacle(reached)
    if obstacle:
        check_file_systems(request.inputs)
        flush_files(reached)  # before workers append to them
        sent = hand_to_new_processes(request, obstacle)
        warnings = list(sent.warnings)
        if workers != 1 and (name := stateful_variable(reached)):
            warnings.append(
                f"each worker has its own {name}, and does not see how the others use theirs; if "
                "the result depends on that, run the job inline."
            )
        return sent._replace(warnings=tuple(warnings), threads=threads)
    copy = ProgramCopy(cls, reached, workers, threads)
    warnings = list(copy.warnings())
    if has_other_seed and reached.calls_hash and not os.environ.get("PYTHONHASHSEED", "").isdigit():
        warnings.append(
            "the job calls hash, whose result for a text differs in each run of this program; "
            "use zlib.crc32, or start the program with PYTHONHASHSEED=0."
        )
    return keep_here(request)._replace(copy=copy.fork, warnings=tuple(warnings), threads=threads)


def hand_to_new_processes(request: Request, reason: str) -> Handover:
    """Collect the job's code and variables for workers that cannot be forked from this program.

    `reason` says why they cannot, and is shown in a notice. Raises NotForWorkers if the job cannot
    be sent.
    """
    global _has_explained
    cls = _class_of_program(request)
    if cls is None:
        return Handover(FIXED_SEED)
    from engine.mapreduce.loading.capture import capture_state

    state = capture_state(
        cls,
        is_command=not request.fork,
        on_spark=request.is_on_spark,
        reads_objects=request.has_memory_inputs,
    )
    if not _has_explained:
        _has_explained = True
        print_notice(
            f"workers are not copies of this program, since {reason}; new processes get the "
            "job's variables, but settings and data inside libraries stay behind, as does the hash "
            "seed."
        )
    variables = digest_variables(request)
    return Handover(FIXED_SEED, variables, state=state, warnings=tuple(state.warnings))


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
