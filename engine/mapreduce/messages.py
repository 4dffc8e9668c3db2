"""Messages between coordinator and workers, I/O jobs of the scheduler, and journal records.

A worker sends `Join` and gets one `JobConfig`. From then on it receives `Map`, `Decode`, `Commit`,
`Reduce` and `Stop`, and sends `Scanned`, `Decoded`, `Committed`, `Reduced` and `Failed`. A worker
that runs user code does not respond to messages. Its progress page shows its position, and it is
killed to cancel its task. Only a job with the hook `teardown` uses `TearDown` and `TornDown`.

*Reading and committing are separate.* A split is the unit of reading. A worker adds splits to one
table (one `Scanned` each) and commits them as one run (`Committed` has all attempts since the last
commit). Uncommitted splits are lost if the worker dies.

Paths are absolute strings; sizes, offsets and memory are bytes; `digest` is the CRC32C of a run's
index, or of an output's bytes.
"""

# The codec reads these annotations, so they are evaluated here (no `from __future__` import).
from engine.errors import ConnectionFailed, EngineError, NotFoundError, UsageError
from engine.record import Record
from engine.static_typing import Any
from engine.wire.codec import register_message

# --- from a worker -------------------------------------------------------------------------------


@register_message(16)
class Join(Record):
    """First message of a worker."""

    pid: int


class Counters(Record):
    """Counters of a commit or an output, all of them sums. Sent as an array."""

    bytes: int = 0
    records: int = 0
    """Words for a native job, records (lines or files) read for any other."""
    skipped: int = 0
    malformed: int = 0
    """Number of reads that found malformed text; more than 0 if there is any."""
    input_bytes: int = 0
    """Bytes of the input files as they are stored, where `bytes` counts what they decode to."""
    empty_tasks: int = 0
    """Splits after the end of a stream, which the scheduler has added to the run."""


class InputNote(Record):
    """Cause of a warning about a document; see `inputs.input_warnings`."""

    kind: str
    path: str
    """Path of the document; "" if `amount` is the number of further such documents."""
    amount: int
    subject: str = ""
    detail: str = ""
    names: str = ""
    """The fields of the first record that lacks the wanted one."""


@register_message(17)
class Scanned(Record):
    """The split of `attempt` is in the worker's table, but not yet committed. The next one can be
    sent."""

    attempt: int
    is_last: bool = False
    """The split is a chunk, and its stream has nothing after it."""
    input_bytes: int = 0
    """Input bytes of this split; see `Counters`."""


@register_message(21)
class Decoded(Record):
    """The chunk of a `Decode` is in the buffer, as the file at `path`."""

    attempt: int
    path: str


@register_message(18)
class Committed(Record):
    """A run file that contains the splits of `attempts`, in this order."""

    attempts: tuple[int, ...]
    path: str
    size: int
    digest: int
    counters: tuple[int, ...]
    samples: tuple[str, ...]
    """Some of the skipped records, each as one sentence with file, offset and error."""
    job_counters: tuple[tuple[str, int], ...] = ()
    """Sums of `Job.increment` for these splits."""
    partition_bytes: tuple[int, ...] = ()
    """Size of each partition in the run."""
    notes: tuple[InputNote, ...] = ()


@register_message(19)
class Reduced(Record):
    """A file that is the whole output of a partition, not yet published."""

    attempt: int
    path: str
    size: int
    digest: int
    keys: int
    total: int
    """Sum of all counts for a native job, lines written for any other."""
    skipped: int = 0
    """Keys that were skipped because `reduce` failed for them."""
    samples: tuple[str, ...] = ()
    """Same as in `Committed`."""
    job_counters: tuple[tuple[str, int], ...] = ()
    """Sums of `Job.increment` for this partition."""


NO_RUN = -1
"""Value of `Failed.run` for a file that is not one of the job's runs."""


class IrregularArchive(EngineError):
    """A tar archive has turned out to need two passes, so the job must start over."""


INPUT_ERRORS = {
    "usage": UsageError,
    "missing": NotFoundError,
    "connection": ConnectionFailed,
    "archive": IrregularArchive,
}
"""Reasons of `Failed` for which the job ends with another error than `JobFailed`."""


@register_message(20)
class Failed(Record):
    """An attempt has failed.

    `reason`: `user` (the job's own code raised an exception), `input` (missing, unreadable or
    changed), `word` (a word or key is too long), `run` (a run is missing or damaged: `run` is its
    number, or `NO_RUN` for a temporary file of the merge, after which the task is retried), `space`
    (disk full), `memory`, or a key of `INPUT_ERRORS`. `text` is one sentence for the user with
    file, offset and record.
    """

    attempt: int
    reason: str
    text: str
    run: int
    detail: str
    """A traceback, or ""."""


NOT_CREATED = "not created"
"""Reason of a `Failed` from a worker that could not create the job. Its `detail` is the cause of a
`NotForWorkers`."""
TEARDOWN = "teardown"
"""Reason of the `Failed` that answers a `TearDown`."""


@register_message(22)
class TornDown(Record):
    """The job's `teardown` has returned, or was not due because `setup` had failed."""

    last_attempt: int


Report = Scanned | Decoded | Committed | Reduced | Failed | TornDown


# --- to a worker ---------------------------------------------------------------------------------


@register_message(32)
class JobConfig(Record):
    """Configuration of the job for a worker."""

    job: int
    app: str
    """Name of a built-in job, `module:Class`, or file path with an optional `:Class`."""
    options: tuple[tuple[str, str], ...]
    partitions: int
    memory: int
    scratch: str
    """Directory for runs."""
    parts_path: str
    """Directory for outputs until they are published; on the output's own file system."""
    pages_path: str
    slot: int
    skip_bad: int
    isa: str
    state_path: str = ""
    """Path of the values that the job's program has set (`loading.program_state`), or ""."""
    ranges: tuple[bytes, ...] = ()
    """With `Job.total_order`: the first encoded key of each partition but the first. For a job
    without `reduce`, these keys are numbers of splits."""
    output_format: tuple[str, str] = ("text", "")
    """Fields of an `engine.mapreduce.outputs.output_formats.OutputFormat`."""
    timed: bool = False
    """The job has a record timeout: see `engine.mapreduce.execution.timed_methods`."""
    encoding: str = ""
    several_inputs: bool = False
    stop_words: str = ""
    """Stop words of the word count, separated by spaces."""
    join_sides: str = ""
    """The `engine.mapreduce.inputs.join_sides.Sides` of a join as JSON; "" for other jobs."""
    earlier: str = ""
    """The steps before this one in a pipeline; see `engine.mapreduce.earlier_steps`."""
    can_run_inline: bool = False
    """True if the program runs the job itself when a worker reports `NOT_CREATED`."""
    has_found_documents: bool = False
    """The job extracts text, and a folder or a pattern has given some of its inputs."""
    named_inputs: tuple[str, ...] = ()
    """With `has_found_documents`: the paths of the files that were named as INPUTs."""
    lemmas: bytes = b""
    """The list of `--lemmas`, packed by `engine.mapreduce.apps.lemmas`."""

    @property
    def label(self) -> str:
        """Return a text that differs between all steps and their samplers, whose `job` is 0."""
        return f"{self.parts_path}:{self.job}"

    def named_input_set(self) -> frozenset[str] | None:
        """Return the value of `Reading.named_inputs`."""
        return frozenset(self.named_inputs) if self.has_found_documents else None


TaskFile = tuple[str, tuple[int, int, int], str, str]
"""A file of a batch: `path`, `identity`, `location` and `display_name`, as in `Map`."""


class Split(Record):
    """The input of a map task; the fields are those of `Map`."""

    path: str
    start: int
    end: int
    identity: tuple[int, int, int]
    location: str = ""
    display_name: str = ""
    files: tuple[TaskFile, ...] = ()
    chunk_bytes: int = 0

    def describe(self, record: int | None = None) -> str:
        """Return the split for messages to the user, or one of its records by its number."""
        if self.chunk_bytes:
            what = f"{self.path}, chunk {self.start + 1}"
        elif len(self.files) <= 1:
            what = f"{self.path}, bytes {self.start} to {self.end}"
        elif record is None:
            return f"the {len(self.files)} files from {self.path} to {self.files[-1][0]}"
        else:
            number, record = divmod(record, RECORDS_PER_FILE)
            what = self.files[min(number, len(self.files) - 1)][0]
        return what if record is None else f"record {record} of {what}"


RECORDS_PER_FILE = 1 << 40
"""The records of a batch are numbered from a multiple of this for each of its files."""


@register_message(33)
class Map(Record):
    """Read a split into the table; `engine.mapreduce.inputs.splits` describes its three kinds.

    `identity` is (size, mtime in ns, inode), which the file must still have. `skip` lists the
    records of this split (counted from 0) to skip, because they crashed workers.
    """

    attempt: int
    task: int
    path: str
    start: int
    end: int
    """`start` and `end` count the bytes of a range or of a batch's files, or else chunks."""
    identity: tuple[int, int, int]
    skip: tuple[int, ...]
    location: str = ""
    """Where the data is if not at `path`: a whole URL, or the file that has saved a pipe."""
    display_name: str = ""
    """Name of the input in outputs and messages: its path as given if several inputs have the same
    base name, or else ""."""
    files: tuple[TaskFile, ...] = ()
    """All files of a batch."""
    chunk_bytes: int = 0
    """Size of the first chunk if the file is a stream, else 0."""
    buffer_path: str = ""
    """File in which another worker has left this chunk, or ""."""
    threads: int = 1
    """Threads that may decode the stream, in place of the workers that wait for its chunks."""

    @classmethod
    def of(cls, attempt: int, task: int, split: Split, skip: tuple[int, ...] = ()) -> "Map":
        """Return the message for a split."""
        return cls(attempt, task, *split[:4], skip, *split[4:], "", 1)

    @property
    def split(self) -> Split:
        """Return what the task reads."""
        return Split(*self[2:6], *self[7:11])


@register_message(37)
class Decode(Record):
    """Put the chunk of a task into the buffer instead of the table, and answer with `Decoded`."""

    attempt: int
    task: Map


@register_message(34)
class Commit(Record):
    """Commit the table; there are no more splits to read for now."""

    last_attempt: int
    """The last attempt that was sent before, for readers of a trace."""


@register_message(35)
class Reduce(Record):
    """Merge a partition of all runs, in this order, into one output file."""

    attempt: int
    partition: int
    runs: tuple[tuple[int, str, int, int], ...]
    """(number of the run, path, size, digest)"""
    skip: tuple[int, ...] = ()
    """Keys of this partition (counted from 0) to skip."""


@register_message(36)
class Stop(Record):
    """The job has ended, and the worker can exit."""

    outcome: str


@register_message(38)
class TearDown(Record):
    """Call the job's `teardown`. If a lost output brings another task, `setup` runs again."""

    last_attempt: int
    """The last attempt that was sent before; the answer repeats it."""


Task = Map | Decode | Commit | Reduce | TearDown
ToWorker = JobConfig | Task | Stop


# --- the journal ---------------------------------------------------------------------------------


@register_message(64)
class JobPlanned(Record):
    """First journal record: the job's definition. A resume with another definition is refused."""

    job: int
    app: str
    options: tuple[tuple[str, str], ...]
    partitions: int
    scratch: str
    splits: tuple[tuple[str, int, int, tuple[int, int, int]], ...]
    """(path, start, end, identity) of ranges, in journals of 0.1 and 0.2. Later ones have none: the
    splits are cut again, and `extra` has checksums of the inputs and of the cut."""
    extra: tuple[tuple[str, str], ...]
    """Further properties of the job, which a resume compares: version, letter table and others."""


@register_message(65)
class RunAccepted(Record):
    """The run file is the output of these tasks from now on."""

    run: int
    tasks: tuple[int, ...]
    path: str
    size: int
    digest: int
    counters: tuple[int, ...]


@register_message(66)
class RunDropped(Record):
    """The run is missing or damaged, so its tasks must run again."""

    run: int


@register_message(67)
class OutputAccepted(Record):
    """The file is the output of the partition from now on."""

    partition: int
    path: str
    size: int
    digest: int
    keys: int
    total: int


@register_message(68)
class OutputDropped(Record):
    """The output file was missing or damaged before it was published."""

    partition: int


@register_message(69)
class Publishing(Record):
    """The outputs are all accepted, and are being renamed into place."""

    partitions: int


@register_message(70)
class Published(Record):
    """The manifest is written and synced: the job is done."""

    partitions: int


@register_message(71)
class JobResumed(Record):
    """A new coordinator has resumed the job. Its `epoch` is 2, 3, …

    Its attempts are numbered from `epoch << EPOCH_BITS`, so they and their files have other numbers
    than those of earlier coordinators. The record is synced before the first `Map` is sent.
    """

    epoch: int


@register_message(72)
class KeysSkipped(Record):
    """Number of keys that the output at `path` lacks, because `reduce` failed for them.

    It is written before the `OutputAccepted` of that path, in the same group; without that record
    it has no effect. Earlier versions had no such record, and skipped no keys.
    """

    partition: int
    path: str
    keys: int
    samples: tuple[str, ...]
    """Same as in `Reduced`."""


@register_message(73)
class JobCounted(Record):
    """Counters of the job's own code for the run or output at `path`.

    It is written before the record that accepts this path, in the same group; without that record
    it has no effect.
    """

    path: str
    counters: tuple[tuple[str, int], ...]


@register_message(74)
class InputsNoted(Record):
    """Notes about the inputs of the run at `path`; written and used like `JobCounted`."""

    path: str
    notes: tuple[InputNote, ...]


JournalRecord = (
    RunAccepted
    | RunDropped
    | OutputAccepted
    | OutputDropped
    | Publishing
    | Published
    | JobResumed
    | KeysSkipped
    | JobCounted
    | InputsNoted
)
"""A record after `JobPlanned`."""

EPOCH_BITS = 22
"""Allows four million attempts per epoch (a job has at most one million splits), and a thousand
epochs in the 32 bits of a run's block header."""


# --- jobs of the scheduler (never cross the wire) ------------------------------------------------


class Spawn(Record):
    """Start worker process `node`. Ends with `JobFinished(result=pid)`; its death is a
    `ProcessExited`."""

    node: int


class Kill(Record):
    """Send SIGKILL to worker `node` if it runs. `ProcessExited` follows if it was supervised."""

    node: int


class Activity(Record):
    """State and times of a worker's process, according to the operating system."""

    node: int
    state: str
    """Process state as in `ps`: "R" is running or ready, "T" and "t" are stopped, others sleep."""
    running: int
    """Nanoseconds on a core since its start; 0 if unknown."""
    waiting: int
    """Nanoseconds in which it was ready to run, but had no core."""


class Probe(Record):
    """Look up processes. Result: a tuple with the `Activity` of those on this computer."""

    processes: tuple[tuple[int, int], ...]
    """(node, pid)"""


class Publish(Record):
    """fsync the parts, rename them into place, write the manifest last, fsync the directory.

    It can be repeated: a part that is already in place stays there. Result: a tuple of the
    partitions whose part is missing or damaged (then no file was renamed).
    """

    parts: tuple[OutputAccepted, ...]
    totals: tuple[tuple[str, Any], ...]


class DeleteFiles(Record):
    """Delete files that are not needed; missing ones are ignored."""

    paths: tuple[str, ...]


class DeleteScratch(Record):
    """Delete the directories of runs and parts with all files in them, including unreported ones.

    Started once, after the job is published. A suspended worker that continues later can no longer
    write there.
    """


Work = Spawn | Kill | Probe | Publish | DeleteFiles | DeleteScratch
