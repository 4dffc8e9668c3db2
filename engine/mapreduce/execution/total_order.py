"""Total order: samples the keys of `map` and chooses the range of keys of each partition.

The sample is taken at fixed places of the inputs, so the ranges, and with them the output files, do
not depend on the workers. It runs in a child process, since a record may crash or hang.
"""

from __future__ import annotations

import os
import select
import signal
import warnings
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import NoReturn

import msgpack  # type: ignore[import-untyped]

from engine.errors import JobFailed
from engine.kernels.shuffle import encode_key
from engine.mapreduce.inputs import splits
from engine.mapreduce.inputs.record_reader import read_records
from engine.mapreduce.job import Job, bind_input
from engine.storage.files import write_all

PLACES = 100
"""Number of places in the inputs at which records are sampled."""
RECORDS_PER_PARTITION = 1000
"""Sampled records per partition; the sizes of the partitions then differ by about 3 %."""
PLACE_BYTES = 64 << 10
"""Bytes that are read at a place."""
KEYS_PER_PLACE = 2000
"""If a place has more keys, each key in the sample stands for several."""
KEY_BYTES_MAX = 256
"""Longer keys are cut in the sample."""
RETRIES = 20
"""Attempts if the sampling process is killed from outside."""

Sample = list[tuple[bytes, int]]
"""Encoded keys, each with the number of keys that it stands for."""


def sample_ranges(
    job: Job,
    inputs: list[splits.InputFile],
    copies: splits.Copies,
    names: Mapping[str, str],
    partitions: int,
    timeout: float | None,
) -> tuple[bytes, ...]:
    """Return the first encoded key of each partition but the first; fewer if the sample is empty.

    `names` are the display names of the inputs, and `timeout` is the limit for one place.
    """
    if partitions == 1:
        return ()
    cut = splits.make_splits(inputs, job, PLACES // splits.SPLITS_PER_WORKER, copies)
    count = min(PLACES, len(cut))
    places = [cut[number * len(cut) // count] for number in range(count)]
    limit = -(-RECORDS_PER_PARTITION * partitions // max(count, 1))
    sample: Sample = []
    kills = 0
    while places:
        found, killed = _sample_in_child(
            (_sample_place(job, place, copies, names, limit) for place in places), timeout
        )
        sample += [(key, weight) for keys in found for key, weight in keys]
        kills += killed
        if kills > RETRIES:
            raise JobFailed(f"The process that samples the keys was killed {kills} times.")
        places = places[len(found) + (not killed) :]  # without the place that crashed or hung
    return _quantiles(sorted(sample), partitions)


def _quantiles(sample: Sample, partitions: int) -> tuple[bytes, ...]:
    total = sum(weight for _, weight in sample)
    ranges: list[bytes] = []
    before = 0
    for key, weight in sample:
        while (len(ranges) + 1) * total < (before + weight) * partitions:
            ranges.append(key)
        before += weight
    return tuple(ranges)


def _sample_place(
    job: Job, split: splits.Split, copies: splits.Copies, names: Mapping[str, str], limit: int
) -> Sample:
    """Return the sorted keys of the first `limit` records of a split."""
    path, start, end, _ = split
    if job.records != "files":
        end = min(end, start + PLACE_BYTES)
    function, document = bind_input(job, path, names.get(path, ""))
    keys: list[bytes] = []
    try:
        records = read_records(job, copies.get(path, (path,))[0], start, end)
    except (JobFailed, OSError):
        return []  # the task of this split reports it
    for record in islice(records, limit):
        try:
            pairs = function(document, record)
            keys += [encode_key(job.keys, key)[:KEY_BYTES_MAX] for key, _ in pairs]
        except (Exception, SystemExit):
            continue  # the task of this split reports or skips the record
    step = max(1, -(-len(keys) // KEYS_PER_PLACE))
    return [(key, step) for key in sorted(keys)[step // 2 :: step]]


def _sample_in_child(places: Iterator[Sample], timeout: float | None) -> tuple[list[Sample], bool]:
    """Return the samples that a child process has sent, and whether it was killed from outside."""
    from engine.mapreduce.scheduling.failure_tracker import was_killed
    from engine.runtime.termination import flush_streams

    reader, writer = os.pipe()
    flush_streams()
    parent = os.getpid()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # threads of C libraries
        pid = os.fork()
    if not pid:
        _send_samples(places, writer, parent)
    os.close(writer)
    unpacker = msgpack.Unpacker()
    found: list[Sample] = []
    ended = False
    try:
        poll = select.poll()
        poll.register(reader, select.POLLIN)
        while not ended and poll.poll(None if timeout is None else timeout * 1000):
            data = os.read(reader, 1 << 20)
            unpacker.feed(data)
            found += unpacker
            ended = not data
    finally:
        os.close(reader)
        if not ended:
            os.kill(pid, signal.SIGKILL)
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    return found, ended and was_killed(code)


def _send_samples(places: Iterator[Sample], pipe: int, parent: int) -> NoReturn:
    code = 1
    try:
        from engine.runtime.child_setup import become_child

        become_child("engine: sampler", parent, None)
        silent = os.open(os.devnull, os.O_WRONLY)
        for stream in (1, 2):  # what `map` prints appears when its task runs
            os.dup2(silent, stream)
        for keys in places:
            write_all(pipe, msgpack.packb(keys))
        code = 0
    finally:
        os._exit(code)
