"""Messages between coordinator and workers, I/O jobs of the scheduler, and journal records.

A worker sends `Join` and gets one `JobConfig`. From then on it receives `Map`, `Decode`, `Commit`,
`Reduce` and `Stop`, and sends `Scanned`, `Decoded`, `Committed`, `Reduced` and `Failed`. While a
worker runs user code, it does not respond to messages. Its progress page, in shared memory, shows
its position, and the coordinator kills it to cancel its task. Only a job with the hook `teardown`
uses `TearDown` and `TornDown`.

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
    """Sums that describe the input from which one file of map output was made, such as its bytes
    and records. They are sent as an array."""

    bytes: int = 0
    records: int = 0
    """Number of words for the compiled word count. For any other job, the number of records read,
    such as lines or files."""
    skipped: int = 0
    input_bytes: int = 0
    """Size of the input as it is stored. The field `bytes` is its size after decompression and
    decoding."""
    empty_tasks: int = 0
    """Number of splits that turned out to be empty, because they lie past the end of a compressed
    file or another input of unknown length. They count as done once the scheduler accepts the map
    output that these counters describe."""


class InputNote(Record):
    """Something that a worker has noticed about an input document, such as damage.
    `inputs.input_warnings` turns these notes into warnings."""

    kind: str
    path: str
    """Path of the document. It is "" in a note that only counts, in `amount`, further documents of
    this kind."""
    amount: int
    subject: str = ""
    detail: str = ""
    names: str = ""
    """For a note about a missing `--field`: the fields that the first record without it has
    instead."""


@register_message(17)
class Scanned(Record):
    """Report of a worker that it has mapped the split of `attempt`. The output is not safely on
    disk yet and is lost if the worker dies, but the coordinator can send the next split."""

    attempt: int
    is_last: bool = False
    """True if the split is the last chunk of a stream, such as a compressed file."""
    input_bytes: int = 0
    """Size of this split as it is stored, before any decompression."""


@register_message(21)
class Decoded(Record):
    """A worker's answer to `Decode`: it has saved the decoded chunk in the file at `path`, for
    another worker to map."""

    attempt: int
    path: str


@register_message(18)
class Committed(Record):
    """Report of a worker that it has written the map output of `attempts`, in this order, to one
    sorted file."""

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
    """Size of each partition in the file of map output."""
    notes: tuple[InputNote, ...] = ()
    reads: tuple[tuple[str, str], ...] = ()
    """What the job's code has read since the worker's last report; see `job_reads`."""


@register_message(19)
class Reduced(Record):
    """Report of a worker that it has written the whole output of a partition to `path`. The file is
    not published yet."""

    attempt: int
    path: str
    size: int
    digest: int
    keys: int
    total: int
    """For the compiled word count, the sum of all counts. For any other job, the number of lines
    written."""
    skipped: int = 0
    """Keys that were skipped because `reduce` failed for them."""
    samples: tuple[str, ...] = ()
    """Some of the skipped keys, each described in one sentence with its error."""
    job_counters: tuple[tuple[str, int], ...] = ()
    """Sums of `Job.increment` for this partition."""
    reads: tuple[tuple[str, str], ...] = ()
    """As in `Committed`."""


NO_RUN = -1
"""Value of `Failed.run` if the damaged file is not the output of map tasks, but for example a
temporary file of the merge."""


class IrregularArchive(EngineError):
    """Error for a tar archive that cannot be read in one pass, for example because a later member
    replaces an earlier one. The job then starts over with two passes."""


INPUT_ERRORS = {
    "usage": UsageError,
    "missing": NotFoundError,
    "connection": ConnectionFailed,
    "archive": IrregularArchive,
}
"""Maps some values of `Failed.reason` to the exception with which the job ends. All other reasons
give `JobFailed`."""


@register_message(20)
class Failed(Record):
    """Report of a worker that an attempt has failed.

    `text` is one sentence for the user, with file, offset and record. `reason` is one of these:

    * "user": the job's own code raised an exception.
    * "input": an input is missing, unreadable or changed.
    * "word": a word or key is too long.
    * "run": a run file is missing or damaged, and the task is retried. The field `run` is its
      number, or `NO_RUN` for a temporary file of the merge.
    * "space": the disk is full.
    * "memory", or a key of `INPUT_ERRORS` or of `inputs.file_types.SKIPPABLE`.
    """

    attempt: int
    reason: str
    text: str
    run: int
    detail: str
    """A traceback, or ""."""


NOT_CREATED = "not created"
"""Value of `Failed.reason` if a worker could not create the job object. The message's `detail` then
becomes the `cause` of a `NotForWorkers` error."""
CHANGED_PROGRAM = "changed program"
"""Value of `Failed.reason` if the job has changed a variable of its program. The message's `detail`
then becomes the `cause` of a `ChangesProgram` error."""
TEARDOWN = "teardown"
"""Value of `Failed.reason` if the job's `teardown` hook has failed."""


@register_message(22)
class TornDown(Record):
    """A worker's answer to `TearDown`: the job's `teardown` has returned, or was skipped because
    `setup` had failed."""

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
    """Directory for the run files, which hold the sorted output of `map`."""
    parts_path: str
    """Directory for output files until they are published. It is on the file system of the output,
    so that they can be renamed."""
    pages_path: str
    slot: int
    skip_bad: int
    isa: str
    state_path: str = ""
    """Path of the file with the code and variables that the user's program sends to its workers
    (`loading.program_state`), or "" if there is none."""
    ranges: tuple[bytes, ...] = ()
    """With `Job.total_order`: the smallest encoded key of each partition, beginning with the second
    partition. For a job without `reduce`, the keys are the numbers of splits."""
    output_format: tuple[str, str] = ("text", "")
    """Fields of an `engine.mapreduce.outputs.output_formats.OutputFormat`."""
    timed: bool = False
    """True if the job has a `--record-timeout`; see `engine.mapreduce.execution.timed_methods`."""
    encoding: str = ""
    several_inputs: bool = False
    stop_words: str = ""
    """Stop words of the word count, separated by spaces."""
    join_sides: str = ""
    """For a join: which inputs are on its left side, as the JSON of an
    `engine.mapreduce.inputs.join_sides.Sides`. It is "" for other jobs."""
    earlier: str = ""
    """For a step of a pipeline: the counters and output folders of the earlier steps, as JSON. See
    `engine.mapreduce.earlier_steps`."""
    can_run_inline: bool = False
    """True if the program will run the job in its own process should a worker fail to create it."""
    has_found_documents: bool = False
    """True if some of the job's files were found through a folder or a pattern, instead of being
    named one by one. Binary files among these are skipped."""
    named_inputs: tuple[str, ...] = ()
    """The paths of the files that the user has named one by one. It is only filled if
    `has_found_documents` is true."""
    lemmas: bytes = b""
    """The list of `--lemmas`, packed by `engine.mapreduce.apps.lemmas`."""
    release: str = ""
    """Version of the coordinator's engine, which a worker that joins must have too."""
    start_folder: str = ""
    """A path whose folders are no partitions of the inputs, even if they are named like `day=1`;
    see `inputs.records.partitions.start_folder`."""
    records_reads: bool = False
    """True if workers must report what the job's code reads, since its work can be resumed."""
    has_one_worker: bool = False
    run_seed: int = 0
    """Seed of the global random generators whose state a worker does not get from the program."""
    step: int = 1
    """Number of this job among those that its pipeline runs."""
    has_program: bool = False
    """True if a program has started the job, and may have seeded its generators in any way."""

    @property
    def label(self) -> str:
        """Return a text that identifies this job among the steps of a pipeline, for `engine bench`.

        The process that samples keys for `total_order` gets a label of its own, since the field
        `job` is 0 in its configuration.
        """
        return f"{self.parts_path}:{self.job}"

    def named_input_set(self) -> frozenset[str] | None:
        """Return `named_inputs` as a set, or None unless `has_found_documents` is true."""
        return frozenset(self.named_inputs) if self.has_found_documents else None


TaskFile = tuple[str, tuple[int, int, int], str, str]
"""One of several small files that share a map task: (path, identity, location, display name). `Map`
explains these fields."""


class Split(Record):
    """The input of one map task: a range of a file, a chunk of a stream, or several small files.
    `Map` explains the fields."""

    path: str
    start: int
    end: int
    identity: tuple[int, int, int]
    location: str = ""
    display_name: str = ""
    files: tuple[TaskFile, ...] = ()
    chunk_bytes: int = 0

    def describe(self, record: int | None = None) -> str:
        """Describe the split for a message to the user. With `record`, describe the record with
        that number in it."""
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
"""If a split has several files, the records of its Nth file are numbered from N times this. So a
record's number also identifies its file."""


@register_message(33)
class Map(Record):
    """Task for a worker: map one split, and keep the output until it is written to disk together
    with that of other splits.

    `engine.mapreduce.inputs.splits` describes the three kinds of splits. `identity` is (size, mtime
    in ns, inode), which the file must still have. `skip` lists the records of this split (counted
    from 0) to skip, because they crashed workers or timed out.
    """

    attempt: int
    task: int
    path: str
    start: int
    end: int
    """End of the split. `start` and `end` are byte offsets, except in a stream, such as a
    compressed file, where they are numbers of chunks."""
    identity: tuple[int, int, int]
    skip: tuple[int, ...]
    location: str = ""
    """Where to read the data if that is not `path`: the full URL, or the file in which a pipe was
    saved."""
    display_name: str = ""
    """Name of the input in outputs and messages: its path as given if several inputs have the same
    base name, or else ""."""
    files: tuple[TaskFile, ...] = ()
    """If the split consists of whole small files: all of these."""
    chunk_bytes: int = 0
    """If the file is a stream, such as a compressed file: the size of its first chunk. Otherwise
    0."""
    buffer_path: str = ""
    """File in which another worker has saved this chunk after decoding it, or ""."""
    threads: int = 1
    """Number of threads with which the worker may decode the stream. They use the cores of the
    workers that are waiting for its chunks."""

    @classmethod
    def of(cls, attempt: int, task: int, split: Split, skip: tuple[int, ...] = ()) -> Map:
        """Build the `Map` message for one attempt at a split."""
        return cls(attempt, task, *split[:4], skip, *split[4:], "", 1)

    @property
    def split(self) -> Split:
        """Return the `Split` that this task reads."""
        return Split(*self[2:6], *self[7:11])


@register_message(37)
class Decode(Record):
    """Task for a worker: decode one chunk of a stream and save it in a file, so that another worker
    can map it. The answer is `Decoded`."""

    attempt: int
    task: Map


@register_message(34)
class Commit(Record):
    """Task for a worker: write the map output that it holds in memory to a sorted file and report
    it, since there are no more splits for it for now."""

    last_attempt: int
    """Number of the last attempt that was sent to this worker. It is only there to make traces
    readable."""


@register_message(35)
class Reduce(Record):
    """Task for a worker: merge one partition from all `runs`, the sorted files of map output, in
    this order, and reduce it to one output file."""

    attempt: int
    partition: int
    runs: tuple[tuple[int, str, int, int], ...]
    """(number, path, size, digest) of each file of map output."""
    skip: tuple[int, ...] = ()
    """Positions in this partition, counted from 0, of the keys to skip because they have crashed
    workers or timed out."""


@register_message(36)
class Stop(Record):
    """Message to a worker that the job has ended, so that it can exit."""

    outcome: str


@register_message(38)
class TearDown(Record):
    """Task for a worker: call the job's `teardown` hook.

    If the worker gets another task afterwards, because an output file was lost, it calls `setup`
    again.
    """

    last_attempt: int
    """Number of the last attempt that was sent to this worker. The answer repeats it."""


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
    """Always empty: a resumed job cuts its splits again, and compares a checksum in `extra`."""
    extra: tuple[tuple[str, str], ...]
    """The job's fingerprint: further (name, value) pairs that a resume compares, such as checksums
    of its code and its inputs."""


@register_message(65)
class RunAccepted(Record):
    """Journal record: the file at `path` is the accepted output of these map tasks."""

    run: int
    tasks: tuple[int, ...]
    path: str
    size: int
    digest: int
    counters: tuple[int, ...]


@register_message(66)
class RunDropped(Record):
    """Journal record: a file of map output is missing or damaged, so its tasks must run again."""

    run: int


@register_message(67)
class OutputAccepted(Record):
    """Journal record: this file is the accepted output of the partition."""

    partition: int
    path: str
    size: int
    digest: int
    keys: int
    total: int


@register_message(68)
class OutputDropped(Record):
    """Journal record: the output file of this partition was found missing or damaged before it was
    published."""

    partition: int


@register_message(69)
class Publishing(Record):
    """Journal record: all output files are accepted, and are being renamed into place."""

    partitions: int


@register_message(70)
class Published(Record):
    """Journal record: the manifest is written and synced, so the job is done."""

    partitions: int


@register_message(71)
class JobResumed(Record):
    """Journal record: a new coordinator has resumed the job. `epoch` is 2 for the first resume,
    then 3, and so on.

    Its attempts are numbered from `epoch << EPOCH_BITS`, so they and their files have other numbers
    than those of earlier coordinators. The record is synced before the first `Map` is sent.
    """

    epoch: int


@register_message(72)
class KeysSkipped(Record):
    """Journal record: the number of keys that the output file at `path` lacks, because `reduce`
    failed for them.

    It is written just before the `OutputAccepted` of that path, in the same write, and has no
    effect without that record.
    """

    partition: int
    path: str
    keys: int
    samples: tuple[str, ...]
    """Some of the skipped keys, each described in one sentence with its error."""


@register_message(73)
class JobCounted(Record):
    """Journal record: the sums of `Job.increment` for the run or output file at `path`.

    It is written just before the record that accepts this path, in the same write, and has no
    effect without that record.
    """

    path: str
    counters: tuple[tuple[str, int], ...]


@register_message(74)
class InputsNoted(Record):
    """Journal record: a worker's findings, such as skipped files, about the inputs whose map
    output is in the file at `path`.

    It is written just before the record that accepts this path, and has no effect without that
    record.
    """

    path: str
    notes: tuple[InputNote, ...]


@register_message(75)
class ReadsRecorded(Record):
    """Journal record: files and environment variables that the job's code has read; see
    `job_reads`. It is written before any work that depends on them is accepted."""

    reads: tuple[tuple[str, str], ...]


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
    | ReadsRecorded
)
"""Any journal record other than the first, which is `JobPlanned`."""

EPOCH_BITS = 22
"""Number of low bits of an attempt's number that count the attempts of one coordinator. The higher
bits are its epoch, which grows with each resume.

This allows four million attempts per epoch (a job has at most one million splits), and a thousand
epochs in the 32 bits of a run's block header.
"""


# --- jobs of the scheduler (never cross the wire) ------------------------------------------------


class Spawn(Record):
    """Request of the scheduler to start worker process `node`.

    It is answered by `JobFinished` with the pid as its result. The end of the process is reported
    as `ProcessExited`.
    """

    node: int


class Kill(Record):
    """Request of the scheduler to send SIGKILL to worker `node`, if it runs. `ProcessExited`
    follows if the coordinator has started that worker."""

    node: int


class Activity(Record):
    """State and times of a worker's process, according to the operating system."""

    node: int
    state: str
    """Process state as in `ps`: "R" is running or ready, "T" and "t" are stopped, and any other
    letter counts as sleeping."""
    running: int
    """Nanoseconds of CPU time since the process started; 0 if unknown."""
    waiting: int
    """Nanoseconds in which the process was ready to run, but had no core."""


class Probe(Record):
    """Request of the scheduler to read the state and CPU time of worker processes. Its result is a
    tuple with the `Activity` of those that run on this computer."""

    processes: tuple[tuple[int, int], ...]
    """(node, pid) of each worker to look up."""


class Publish(Record):
    """Request of the scheduler to publish the output: sync the output files, rename them into
    place, write the manifest last, and sync the directory.

    It can be repeated, since a file that is already in place stays there. Its result is a tuple of
    the partitions whose file is missing or damaged. If there are any, no file was renamed.
    """

    parts: tuple[OutputAccepted, ...]
    totals: tuple[tuple[str, Any], ...]


class DeleteFiles(Record):
    """Request of the scheduler to delete files that are not needed. Missing files are ignored."""

    paths: tuple[str, ...]


class DeleteScratch(Record):
    """Request of the scheduler to delete the directories for runs and for unpublished outputs,
    including files that no worker has reported.

    It is made once, after the job is published. A suspended worker that continues later can then no
    longer write there.
    """


Work = Spawn | Kill | Probe | Publish | DeleteFiles | DeleteScratch
