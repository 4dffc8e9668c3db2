"""MapReduce with fault-tolerant workers, on the cores of one computer or on Spark.

This is the lab `mr` of MIT's course 6.824, Distributed Systems. The parts of the lab are here:

* The coordinator: `scheduling` makes its decisions, and `environments/coordinator.py` does its I/O.
* The workers: `execution`, beginning with `execution/worker.py`.
* The apps, such as word count and the inverted index: `apps`.

A *job* (`Job`) has `map` and `reduce`. Its inputs are cut into *splits*. The *coordinator* runs the
*scheduler* (`Scheduler`), which is protocol logic without I/O and assigns splits to *workers*, one
process per core. A worker maps splits into an in-memory table. From time to time it *commits* that
table as a *run*, which is a sorted file (`Executor`). When all splits are committed, each partition
of all runs is shuffled to a worker and *reduced* to one output file. Only the coordinator puts
outputs in place (`OutputDirectory`). The *journal*, a write-ahead log, records each accepted file,
so a new coordinator can resume the job after a crash.

Read `job`, `client` and `planner` first, then `messages`, and then the packages in this order:
`scheduling`, `outputs`, `inputs`, `loading`, `execution`, `monitoring`, `environments`, `sinks`,
`spark` and `counting`. Each package imports only those before it. `docs/guarantees.md` states the
guarantees and their limits.

Differences from the paper (Dean and Ghemawat, "MapReduce", OSDI 2004)

* Section 3.1: there, a worker writes R files per map task. Here, a commit is one file for any
  number of splits, so there are no M x R files.
* Section 3.3: there, workers rename outputs atomically and the file system picks a winner. Here,
  the first *report* of a task wins and is journaled, and only the coordinator renames files.
* Section 3.6: there, the last tasks of a phase get backup executions. On one computer such a copy
  takes CPU time from its original, so a task is copied only if its worker is stopped or gets far
  less CPU time than the others (`scheduling.stragglers`).
"""

from __future__ import annotations

import sys

from engine.mapreduce.job import Job, Loop, Pipeline, hook
from engine.static_typing import TYPE_CHECKING, Any, Sequence

if TYPE_CHECKING:
    from engine.kernels.words import find_words
    from engine.mapreduce.aggregations import (
        Aggregate,
        Count,
        CountDistinct,
        Distinct,
        Max,
        Mean,
        Min,
        Sum,
        Top,
    )
    from engine.mapreduce.apps.stream import Stream
    from engine.mapreduce.counting.library import count
    from engine.mapreduce.join import JoinJob
    from engine.mapreduce.library import Records, Result, run

__all__ = [
    "Aggregate", "Count", "CountDistinct", "Distinct", "Job", "JoinJob", "Loop", "Max", "Mean",
    "Min", "Pipeline", "Records", "Result", "Stream", "Sum", "Top", "count", "find_words", "hook",
    "main", "run",
]  # fmt: skip

_MODULES = {
    "JoinJob": ".join",
    "Records": ".library",
    "Result": ".library",
    "Stream": ".apps.stream",
    "count": ".counting.library",
    "find_words": "..kernels.words",
    "run": ".library",
}


def __getattr__(name: str) -> Any:
    """Import a public name when it is first used. Most processes need only `Job`, and start faster
    this way."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import importlib

    return getattr(importlib.import_module(_MODULES.get(name, ".aggregations"), __name__), name)


def main(job: type[Job], argv: Sequence[object] | None = None) -> int:
    """Run a job as a command with the flags of `engine mr run`, and return the exit code.

        if __name__ == "__main__":
            raise SystemExit(main(MyJob))

    The `__main__` guard is needed because workers that cannot be forked from the program import its
    file. Globals and class attributes that the program has set before the call have the same values
    in the workers. `argv` replaces the program's arguments; paths and numbers in it are converted
    to text.

    After Ctrl-C, this function returns 130. When the script then finishes, its process ends by
    SIGINT, so that a shell loop around it stops too.
    """
    import importlib

    # The command line is a higher layer, so it is imported by name when it is needed.
    program = importlib.import_module("engine_cmd.main")
    words = sys.argv[1:] if argv is None else [str(word) for word in argv]
    is_program = argv is None or sys._getframe(1).f_globals.get("__name__") == "__main__"
    code: int = program.run_job(job, words, is_program=is_program)
    return code
