"""`Request`, the definition of a job to run, and `Summary`, its result."""

from __future__ import annotations

import os

from engine.errors import JobFailed, UsageError
from engine.record import Record
from engine.static_typing import TYPE_CHECKING, Any, Callable, Mapping

if TYPE_CHECKING:
    from typing import TypeVar

    from engine.mapreduce.job import Job

    T = TypeVar("T")

PROBE_VARIABLE = "ENGINE_BENCH_PROBE"
"""Environment variable with which `engine bench` attaches a probe; see `task_probes`."""
MEMORY_BYTES = 512 << 20
"""Memory for the table and sort buffers of a worker: enough for five million distinct words."""
MEMORY_BYTES_MIN = 1 << 20
INTERPRETER_BYTES = 28 << 20
MEMORY_SHARE = 0.6
"""Default share of the available memory for all workers together."""
ATTEMPT_OUTCOMES = ("committed", "failed", "lost", "stale", "superseded", "copies")
"""Keys of `Summary.attempts`."""
WARNINGS_MAX = 10
"""Maximum number of warnings of one kind; further ones are only counted."""


class ClusterFailed(JobFailed):
    """Spark has failed, and not the job. A pipeline keeps its finished steps for `--resume`."""


class NotForWorkers(UsageError):
    """Workers cannot get a job that the program itself could run. `cause` follows "The job"."""

    def __init__(self, cause: str) -> None:
        super().__init__(cause)
        self.cause = cause

    def __str__(self) -> str:
        return f"The job {self.cause}, or run the job with --on inline."


class Request(Record):
    """A job to run. Sizes are in bytes, times in seconds."""

    app: str
    """Name of a built-in job, `module:Class`, or file path, with `:Class` if it has several jobs.
    """
    inputs: tuple[str, ...]
    out: str
    workers: int | None = None
    reducers: int = 10
    on: str = ""
    """"inline", "local", "spark", the address of a Spark cluster, or "" to choose by the size of
    the inputs."""
    scratch: str | None = None
    memory: int | None = None
    record_timeout: float | None = None
    skip_bad: int = 0
    resume: bool = False
    force: bool = False
    options: tuple[tuple[str, str], ...] = ()
    isa: str = ""
    listen: str | None = None
    """Address for workers that are started separately; None: they cannot join."""
    advertise: str = ""
    """Address that these workers connect to, if it differs from `listen`."""
    keys: str | None = None
    """Path of the key file, which is required for addresses beyond this computer."""
    progress: bool = False
    """Draw a progress bar on stderr."""
    encoding: str = ""
    """Encoding of inputs without a byte-order mark; "": UTF-8."""
    job: type[Job] | None = None
    """The class itself, if the program has it; then `app` is only its name."""
    loaded: type[Job] | None = None
    """The class that the engine has imported by the name `app`."""
    output_format: str = ""
    """Format of the output files; "": that of the job."""
    compress: str = ""
    spark_settings: tuple[tuple[str, str], ...] = ()
    """Configuration of the Spark session."""
    fork: bool = False
    """The caller is `run` or `count`, whose workers get their tasks through pairs of sockets."""
    step: tuple[int, int] = (1, 1)
    """Number of this step of a pipeline, and the number of its steps."""
    monitor: Any = None
    """Observer that records the progress of the job, for the status page and the report."""
    spreadsheet: bool = False
    """Write CSV for Excel and LibreOffice."""
    manifest: str = ""
    """Place of the manifest: "hidden", "beside", or "" for its default name in the output."""
    input_lists: tuple[tuple[str, ...], ...] = ()
    """`inputs` by the arguments of `run`, if that has got several; a join counts these."""
    spark_session: Any = None
    """The caller's own session, if `on` is "spark"."""
    selection: Any = None
    """The `Selection` in `options`, which `client.run` completes."""
    has_memory_inputs: bool = False
    """Some of the inputs are the folders of `memory_inputs`."""
    can_resume: bool = True
    """False if the output is temporary."""

    @property
    def is_on_spark(self) -> bool:
        """Return whether the job runs on Spark."""
        return self.on == "spark" or self.on.startswith(("spark://", "sc://"))

    @property
    def can_run_inline(self) -> bool:
        """Return whether the job's program can run it instead if workers cannot."""
        return self.record_timeout is None and self.listen is None and not self.is_on_spark


class Summary(Record):
    """Result of a finished job. `words` is the number of records for jobs that are not native."""

    seconds: float
    bytes: int
    words: int
    distinct: int
    workers: int
    """Worker processes that the job has started with, and those that joined it."""
    attempts: dict[str, int]
    rss_max_bytes: int
    output: str
    skipped: int
    samples: tuple[str, ...]
    deaths: int
    notes: dict[str, Any]
    warnings: tuple[str, ...] = ()
    """Warnings about inputs that the user may not have intended."""
    counters: Mapping[str, int] = {}  # noqa: RUF012
    """Sums of `Job.increment`, by name."""


def default_memory(workers: int) -> int:
    """Return 512 MB per worker, or an equal share of the available memory if that is less."""
    from engine.runtime.system import available_memory

    share = int(available_memory() * MEMORY_SHARE) // max(workers, 1)
    return max(MEMORY_BYTES_MIN, min(MEMORY_BYTES, share))


def memory_to_fill(memory: int) -> int:
    """Return the size for a buffer that uses all it gets, so that the process fits `memory`."""
    return max(memory - INTERPRETER_BYTES, memory // 2)


def probed(
    function: Callable[..., T], method: str, job: str = "", seconds: dict[str, float] | None = None
) -> Callable[..., T]:
    """Return `function`; in a run of `engine bench`, each of its calls is recorded as a task.

    The other arguments are fields of `bench.job_limits.TaskTime`.
    """
    if not os.environ.get(PROBE_VARIABLE):
        return function
    from engine.mapreduce.task_probes import wrap_task

    return wrap_task(PROBE_VARIABLE, function, method, job, seconds or {})
