"""Total order: samples the keys of `map` and chooses the range of keys of each partition.

The sample is taken at fixed positions in the inputs, called *places*. So the ranges, and with them
the output files, do not depend on the workers. Sampling runs in a process of its own, since a
record may crash or hang.
"""

from __future__ import annotations

import os
import socket
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import redirect_stderr, redirect_stdout, suppress
from functools import cache
from itertools import groupby, islice, pairwise
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.errors import EngineError, JobFailed, UsageError
from engine.kernels.shuffle import encode_key
from engine.mapreduce.execution.attempt_failed import AttemptFailed
from engine.mapreduce.execution.hook_runner import HookRunner
from engine.mapreduce.execution.task_runner import configure_job
from engine.mapreduce.execution.worker_start import cause_of, start_job
from engine.mapreduce.inputs.blocks import Block, reading_of
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import InputFile
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.records.record_formats import WHOLE_TEXTS
from engine.mapreduce.inputs.remote.program_settings import fsspec_variables
from engine.mapreduce.inputs.splits import SPLITS_PER_WORKER, split_size
from engine.mapreduce.inputs.task_input import read_whole
from engine.mapreduce.job import Job, bind_input, split_bytes_of
from engine.mapreduce.loading.job_loader import create_job
from engine.mapreduce.messages import JobConfig
from engine.mapreduce.request import PROBE_VARIABLE, NotForWorkers, probed
from engine.mapreduce.scheduling.failure_tracker import was_killed
from engine.record import Record
from engine.runtime.interpreter import import_name
from engine.runtime.packets import receive_packet, send_packet
from engine.runtime.workers.fresh_process import FreshProcess
from engine.runtime.workers.stalls import Stalled, wait_for_process
from engine.runtime.workers.supervisor import Supervisor
from engine.wire.codec import decode, encode

PLACES = 100
"""Number of places in the inputs at which records are sampled."""
RECORDS_PER_PARTITION = 1000
"""Sampled records per partition; the sizes of the partitions then differ by about 3 %."""
PLACE_BYTES = 64 << 10
"""Bytes that are read at each sampled position of a file."""
STREAM_BLOCK_BYTES = 32 << 10
STREAM_BLOCKS_MIN = 32
"""Number of blocks of a compressed file or other stream that the sampler may always hold. If many
positions are sampled in the stream, it may hold two for each instead.

The whole stream is decoded. Whenever the limit is exceeded, every second block is dropped, so that
the rest stay evenly spaced.
"""
KEYS_PER_PLACE = 2000
"""Maximum number of keys in the sample from one position. If `map` yields more, every Nth is kept,
with the weight N."""
KEY_BYTES_MAX = 256
"""Length in bytes to which longer keys are cut in the sample."""
RETRIES = 20
"""Number of times that the sampling process is started again if it is killed from outside."""

Sample = list[tuple[bytes, int]]
"""Sampled keys in encoded form, each with its weight: the number of keys that it represents."""


class Places(Record):
    """The positions in one input file at which keys are sampled."""

    entry: InputFile
    display_name: str
    numbers: list[int]
    """Which parts of the file are sampled. The file is divided into `ranges` parts of `step` bytes
    each, and these are indexes into them."""
    ranges: int
    step: int


def sample_ranges(
    config: JobConfig,
    places: list[Places],
    timeout: float | None,
    supervisor: Supervisor | None = None,
    folder: str = "",
    lacks_threads: bool = False,
) -> tuple[bytes, ...]:
    """Sample the job's keys in a child process, and return the encoded key at which each partition
    after the first begins. There are none if the sample is empty.

    `timeout`, the job's record timeout, limits the time for each sampled position. `supervisor` is
    the one that starts the job's workers. `folder` is the job's unpacked archive on Spark. Raises
    NotForWorkers, also if the process waits for a thread that it lacks.
    """
    total = sum(len(some.numbers) for some in places)
    sample: Sample = []
    kills = done = 0
    while done < total:
        found, killed = _sample_in_child(
            (encode(config), places, done, folder), total - done, timeout, supervisor, lacks_threads
        )
        if found is None:
            return ()  # the workers will report why the job does not start
        sample += [(key, weight) for keys in found for key, weight in keys]
        done += len(found)
        if killed:
            kills += 1
        else:
            done += 1  # skips the place at which the process has crashed or hung
        if kills > RETRIES:
            raise JobFailed(f"The process that samples the keys was killed {kills} times.")
    return _quantiles(sorted(sample), config.partitions)


def sample_inline(config: JobConfig, places: list[Places], job: Job) -> tuple[bytes, ...]:
    """Sample the job's keys in this process, and return the key at which each partition after the
    first begins.

    A second instance of the job is used, so that sampling does not change the state of `job`.
    Raises UsageError if it has changed a variable of the program.
    """
    from engine.mapreduce.execution.program_variables import ProgramVariables
    from engine.mapreduce.loading.program_copy import stateful_variable
    from engine.mapreduce.loading.reachable import Reachable

    sample: Sample = []
    reached = Reachable.from_job(type(job))
    variables = ProgramVariables(reached)

    def check(name: str) -> None:
        if name:
            raise UsageError(
                f"{type(job).__name__} changes {name}, which sampling for total_order would spoil "
                "in this process; create it in the hook setup, or give --reducers 1."
            )

    check(stateful_variable(reached, mocks=False))
    with open(os.devnull, "w") as null, redirect_stdout(null), redirect_stderr(null):
        other = probed(create_job, "load")(type(job), config.app, config.options)
        sampler = _Sampler(other, config, places, cache(variables.remember))
        try:
            sampler.sample(0, sample.extend, lambda: check(variables.changed()))
        except AttemptFailed:
            return ()
    return _quantiles(sorted(sample), config.partitions)


def choose_places(job: Job, inputs: InputList, name_of: Callable[[str], str]) -> Iterator[Places]:
    """Choose up to `PLACES` positions for sampling, evenly spread over all input, and yield them
    file by file."""
    step = split_size(inputs.bytes, split_bytes_of(job), PLACES // SPLITS_PER_WORKER)

    def ranges(entry: InputFile) -> int:
        return 1 if job.records in WHOLE_TEXTS else -(-entry.size // step)

    total = sum(map(ranges, inputs))
    chosen = deque(number * total // min(PLACES, total) for number in range(min(PLACES, total)))
    first = 0
    for entry in inputs:
        count, numbers = ranges(entry), []
        while chosen and chosen[0] < first + count:
            numbers.append(chosen.popleft() - first)
        if numbers:
            yield Places(entry, name_of(entry.path), numbers, count, step)
        first += count


def _quantiles(sample: Sample, partitions: int) -> tuple[bytes, ...]:
    total = sum(weight for _, weight in sample)
    ranges: list[bytes] = []
    before = 0
    for key, weight in sample:
        while (len(ranges) + 1) * total < (before + weight) * partitions:
            ranges.append(key)
        before += weight
    return tuple(ranges)


class _Sampler:
    """Calls `map` for the first records at each sampled position, and collects their keys.

    `beat` is called after `setup` and during long reads, to show that the sampler is alive.
    """

    def __init__(
        self,
        job: Job,
        config: JobConfig,
        places: list[Places],
        beat: Callable[[], Any] = lambda: None,
    ) -> None:
        configure_job(job, config)
        self._config = config
        self._job, self._places, self._beat, self._hooks = job, places, beat, HookRunner(job)
        reading = reading_of(job, config.encoding)._replace(beat=beat)
        reading = reading._replace(named_inputs=config.named_input_set())
        reading = reading._replace(start_folder=config.start_folder)
        self._documents = DocumentReader(reading, config.several_inputs)
        total = sum(len(some.numbers) for some in places)
        self._limit = -(-RECORDS_PER_PARTITION * config.partitions // max(total, 1))

    def sample(
        self, done: int, send: Callable[[Sample], None], finish: Callable[[], None] = lambda: None
    ) -> None:
        """Sample the keys at each chosen position in the inputs, and pass each position's sample to
        `send`.

        The first `done` positions are skipped, since an earlier process has handled them. The job's
        `setup` and `teardown` run before and after, and `finish` just before `teardown`. Raises
        AttemptFailed.
        """
        sample_places = self._sample_places
        if os.environ.get(PROBE_VARIABLE):
            from engine.mapreduce.execution.probes import probed_sample

            sample_places = probed_sample(sample_places, self._job, self._config)
        probed(self._hooks.set_up, "start", self._config.label)()
        self._beat()
        sample_places(done, send)
        finish()
        probed(self._hooks.tear_down, "teardown", self._config.label)()

    def _sample_places(self, done: int, send: Callable[[Sample], None]) -> None:
        for some in self._places:
            skipped, done = min(done, len(some.numbers)), max(0, done - len(some.numbers))
            if skipped < len(some.numbers):
                for blocks in self._read_places(some)[skipped:]:
                    send(self._sample_blocks(blocks))

    def _read_places(self, places: Places) -> list[Iterable[Block]]:
        """Return the blocks of input for each sampled position in one file.

        If the file cannot be read, the positions have no blocks. Its map task will report the
        error.
        """
        entry, name, numbers, count, step = places
        try:
            if (ends := self._documents.cut(entry, step) if entry.size else [0]) is None:
                blocks = _spread(
                    read_whole(self._documents, entry, name, STREAM_BLOCK_BYTES), len(numbers)
                )
                return [blocks[number :: len(numbers)] for number in range(len(numbers))]
        except EngineError, OSError:
            return [()] * len(numbers)
        spans = list(pairwise([0, *ends]))
        found: list[Iterable[Block]] = []
        for start, end in (spans[number * len(spans) // count] for number in numbers):
            end = end if self._job.records in WHOLE_TEXTS else min(end, start + PLACE_BYTES)
            found.append(self._documents.read_range(entry, name, start, end, PLACE_BYTES))
        return found

    def _sample_blocks(self, blocks: Iterable[Block]) -> Sample:
        """Map the first records of these blocks, and return their keys in sorted order, each with
        its weight."""
        keys: list[bytes] = []
        share = (
            self._limit // len(blocks) + 1 if isinstance(blocks, list) and blocks else self._limit
        )
        try:
            pairs = (pair for block in blocks for pair in islice(self._records(block), share))
            for document, some in groupby(islice(pairs, self._limit), lambda one: one[0].document):
                keys += self._keys_of_split(document, [record for _, record in some])
        except EngineError, OSError:
            return []  # the task of this split reports it
        step = max(1, -(-len(keys) // KEYS_PER_PLACE))
        return [(key, step) for key in sorted(keys)[step // 2 :: step]]

    def _records(self, block: Block) -> Iterator[tuple[Block, Any]]:
        reader = self._documents.reader(block.document.format)
        if reader.reading.batches:
            from engine.mapreduce.inputs.records.arrow_batches import BatchReader

            batches = BatchReader(type(self._job).__name__, self._job.batch_columns)
            batch, _ = batches.read(reader, block, lambda index, reason: None)
            return iter([(block, batch[: self._limit])] if batch else [])
        read = reader.field_values if reader.reading.field else reader.records
        return ((block, record) for record in read(block, lambda index, reason: None))

    def _keys_of_split(self, document: Any, records: list[Any]) -> list[bytes]:
        function, name = bind_input(self._job, *document[:3])
        with suppress(AttemptFailed):
            self._hooks.start_split(document.path)
        keys = [key for record in records for key in self._keys_of(function, name, record)]
        return keys + self._keys_of(self._hooks.final_pairs)

    def _keys_of(self, function: Callable[..., Any], *arguments: Any) -> list[bytes]:
        try:
            pairs = function(*arguments)
            if self._documents.reading.batches:
                from engine.mapreduce.batch_pairs import pairs_of_columns

                pairs = pairs_of_columns(pairs, self._job)
            return [encode_key(self._job.keys, key)[:KEY_BYTES_MAX] for key, _ in pairs]
        except Exception, SystemExit:
            return []  # the task of this split reports or skips the record


def _spread(blocks: Iterable[Block], places: int) -> list[Block]:
    """Read a stream of unknown length to its end, and return an evenly spaced sample of its blocks:
    at most `2 * places`, or `STREAM_BLOCKS_MIN` if that is more."""
    kept: list[Block] = []
    stride = 1
    for number, block in enumerate(blocks):
        if number % stride == 0:
            kept.append(block)
        if len(kept) > max(2 * places, STREAM_BLOCKS_MIN):
            kept, stride = kept[::2], 2 * stride
    return kept


def _sample_in_child(
    arguments: tuple[Any, ...],
    count: int,
    timeout: float | None,
    supervisor: Supervisor | None,
    lacks_threads: bool,
) -> tuple[list[Sample] | None, bool]:
    """Start a sampling process, and collect up to `count` samples from it until it ends or times
    out.

    Returns the samples, and whether the process was killed from outside. The samples are None if
    the job failed before its first record.
    """
    channel, theirs = socket.socketpair()
    channel.setblocking(True)
    with theirs, open(os.devnull, "wb") as null:  # the output of `map` appears when its task runs
        child = FreshProcess(
            import_name(_send_samples),
            (theirs.fileno(),),
            arguments,
            title="engine: sampler",
            streams=(null.fileno(), null.fileno()),
            variables=fsspec_variables(),
            supervisor=supervisor,
        )
    found: list[Sample] = []
    has_begun = ended = False
    try:
        # A pool of the job may keep the socket open after the process has ended.
        sources = channel.fileno(), child.sentinel
        while True:
            limit = timeout if has_begun and len(found) < count else None
            if not (
                ready := wait_for_process(child.pid if lacks_threads else None, sources, limit)
            ):
                break
            packet = receive_packet(channel) if channel.fileno() in ready else b""
            if not packet:
                ended = True
                break
            has_begun = True
            keys = msgpack.unpackb(packet, unicode_errors="surrogatepass")
            if isinstance(keys, str):
                raise NotForWorkers(keys)
            if keys is not None:
                found.append(keys)
    except Stalled:
        raise NotForWorkers.stalled("a thread") from None
    finally:
        if not ended:
            child.kill()
        channel.close()
        killed = was_killed(child.reap()) and ended
    return found if has_begun or killed else None, killed


def _send_samples(
    channel: int, message: tuple[int, bytes], fields: Any, done: int, folder: str
) -> None:
    """Main function of the sampling process, which sends its results through the socket `channel`.

    Each message is the sample of one position, None as a sign of life, or a text that says why the
    job could not be created.
    """
    connection = socket.socket(fileno=channel)
    connection.setblocking(True)
    sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__

    def send(item: Sample | str | None = None) -> None:
        send_packet(connection, msgpack.packb(item, unicode_errors="surrogatepass"))

    config = decode(*message)
    assert isinstance(config, JobConfig)
    places = [Places(InputFile(*entry), *rest) for entry, *rest in fields]
    try:
        job = start_job(config, folder=folder)
    except EngineError as error:
        send(cause_of(error))
        return
    _Sampler(job, config, places, send).sample(done, send)
