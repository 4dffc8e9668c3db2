"""`Request`, the definition of a job to run, and `Summary`, its result."""

from __future__ import annotations

import os

from engine.errors import JobFailed, UsageError
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any, Callable, Mapping

if TYPE_CHECKING:
    from engine.mapreduce.job import Job


PROBE_VARIABLE = "ENGINE_BENCH_PROBE"
"""Environment variable with which `engine bench` makes a job's processes time or profile their
tasks; see `task_probes`."""
MEMORY_BYTES = 512 << 20
"""Default memory for the table and the sort buffers of a worker. It is enough for five million
distinct words."""
MEMORY_BYTES_MIN = 1 << 20
INTERPRETER_BYTES = 28 << 20
MEMORY_SHARE = 0.6
"""Fraction of the available memory that all workers together may use by default."""
ATTEMPT_OUTCOMES = ("committed", "failed", "lost", "stale", "superseded", "copies")
"""Keys of `Summary.attempts`."""
WARNINGS_MAX = 10
"""Maximum number of warnings of one kind; further ones are only counted."""


class ClusterFailed(JobFailed):
    """Error for a failure of Spark itself, as opposed to one of the job. A pipeline then keeps its
    finished steps for `--resume`."""


class NotForWorkers(UsageError):
    """Error for a job that could run in the user's own process, but cannot be passed to workers.

    `cause` gives the reason, as the rest of a sentence that begins with "The job".
    """

    def __init__(self, cause: str) -> None:
        super().__init__(cause)
        self.cause = cause

    def __str__(self) -> str:
        return f"The job {self.cause}, or run the job with --on inline."

    @classmethod
    def without_copies(cls, obstacle: str) -> NotForWorkers:
        """Return the error for a job whose program cannot be forked, because of `obstacle`."""
        return cls(
            f'cannot be forked from its program: {obstacle}; on="spawn" or --on spawn asks for new '
            "processes all the same, which lack the settings that the program has made in libraries"
        )

    @classmethod
    def stalled(cls, threads: str) -> NotForWorkers:
        """Return the error for a copy that waits for one of the program's `threads`."""
        return cls(
            f"has stalled in a copy of its program, which lacks {threads}; start what it needs in "
            "the hook setup, and not before the job"
        )


class ChangesProgram(NotForWorkers):
    """Error for a job that changes a variable of its program. What workers have done is wrong."""

    @classmethod
    def of(cls, name: str) -> ChangesProgram:
        """Return the error for the variable `name`."""
        return cls(
            f"changes {name}, of which each worker would have its own copy; to keep a cache for "
            "each worker, create it as an attribute of self in the hook setup"
        )


class Request(Record):
    """A job to run. Sizes are in bytes, times in seconds."""

    app: str
    """Name of the job: a built-in one, `module:Class`, or the path of a file. If the file has
    several jobs, `:Class` follows the path."""
    inputs: tuple[str, ...]
    out: str
    workers: int | None = None
    reducers: int = 10
    on: str = ""
    """Where the job runs: "inline", "local", "spawn", "spark" or the address of a Spark cluster.
    With "", the size of the inputs decides."""
    scratch: str | None = None
    memory: int | None = None
    record_timeout: float | None = None
    skip_bad: int = 0
    resume: bool = False
    force: bool = False
    options: tuple[tuple[str, str], ...] = ()
    isa: str = ""
    listen: str | None = None
    """Address at which the coordinator accepts workers that are started separately. With None, no
    such workers can join."""
    advertise: str = ""
    """Address that separately started workers connect to, if it differs from `listen`."""
    keys: str | None = None
    """Path of the key file, which is required for addresses beyond this computer."""
    progress: bool = False
    """Draw a progress bar on stderr."""
    encoding: str = ""
    """Encoding of inputs without a byte-order mark. With "", it is UTF-8."""
    job: type[Job] | None = None
    """The job's class, if the caller is a program that has it. `app` is then only used as its
    name."""
    loaded: type[Job] | None = None
    """The job's class, once engine has imported it by the name `app`."""
    output_format: str = ""
    """Format of the output files. With "", the job's own `output_format` applies."""
    compress: str = ""
    spark_settings: tuple[tuple[str, str], ...] = ()
    """Configuration of the Spark session."""
    fork: bool = False
    """True if the caller is the function `run` or `count`. Workers then get their tasks through
    socket pairs instead of ZeroMQ."""
    step: tuple[int, int] = (1, 1)
    """In a pipeline: (number of this step, number of all steps)."""
    run_seed: int = 0
    """A random number that `client.run` chooses, and that the steps of a pipeline share."""
    monitor: Any = None
    """Observer that records the progress of the job, for the status page and the report."""
    spreadsheet: bool = False
    """Write CSV for Excel and LibreOffice."""
    manifest: str = ""
    """Place of the manifest: "hidden", "beside", or "" for its default name in the output."""
    input_lists: tuple[tuple[str, ...], ...] = ()
    """If `run` got several input arguments: `inputs` grouped by argument. A join whose `left_input`
    is a position counts these groups."""
    spark_session: Any = None
    """The caller's own session, if `on` is "spark"."""
    selection: Any = None
    """The `Selection` that says which input files are read and how. With None, it is derived from
    `options`."""
    has_memory_inputs: bool = False
    """True if some inputs are lists or tables of the caller, which `memory_inputs` has saved as
    files."""
    can_resume: bool = True
    """False if the output is temporary, so that the job will never be resumed."""
    starts_over: bool = False
    """True if the user has asked to resume a pipeline or a count, and this job of it runs with
    `force` instead. As with `resume`, an empty standard input is then refused."""

    @property
    def is_on_spark(self) -> bool:
        """Return whether the job runs on Spark."""
        return self.on == "spark" or self.on.startswith(("spark://", "sc://"))

    @property
    def can_run_inline(self) -> bool:
        """Return whether the job may fall back to this process if it cannot be passed to
        workers."""
        return self.record_timeout is None and self.listen is None and not self.is_on_spark


class Summary(Record):
    """Figures of a finished job. `words` counts words for the compiled word count, and records for
    other jobs."""

    seconds: float
    bytes: int
    words: int
    distinct: int
    workers: int
    """Number of workers: those that the job has started with, plus those that have joined it."""
    attempts: dict[str, int]
    rss_max_bytes: int
    output: str
    skipped: int
    samples: tuple[str, ...]
    deaths: int
    notes: dict[str, Any]
    warnings: tuple[str, ...] = ()
    """Warnings for the user, for example about inputs that may have been included by mistake."""
    counters: Mapping[str, int] = {}  # noqa: RUF012
    """Sums of `Job.increment`, by name."""


def default_memory(workers: int) -> int:
    """Return 512 MB per worker, or an equal share of the available memory if that is less."""
    from engine.runtime.system import available_memory

    share = int(available_memory() * MEMORY_SHARE) // max(workers, 1)
    return max(MEMORY_BYTES_MIN, min(MEMORY_BYTES, share))


def memory_to_fill(memory: int) -> int:
    """Return how large a buffer may grow so that the whole process, with its interpreter, stays
    within `memory` bytes."""
    return max(memory - INTERPRETER_BYTES, memory // 2)


def probed[T](
    function: Callable[..., T], method: str, job: str = "", seconds: dict[str, float] | None = None
) -> Callable[..., T]:
    """Wrap `function` so that `engine bench` times each call as a task. Outside a benchmark, return
    it unchanged.

    The other arguments are recorded as fields of a `bench.job_limits.TaskTime`.
    """
    if not os.environ.get(PROBE_VARIABLE):
        return function
    from engine.mapreduce.task_probes import wrap_task

    return wrap_task(PROBE_VARIABLE, function, method, job, seconds or {})
