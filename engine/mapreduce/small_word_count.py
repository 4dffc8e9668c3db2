"""Word count of a small input of plain text: the kernels, called in order in this process.

Importing the planner, the scheduler and the executor takes longer than such a job. Splits, kernels,
manifest and publishing are those of every job, so the output has the same bytes and guarantees.
Nothing is journaled, since the job starts over after a crash: its journal is an empty file.

Only the usual case is handled here. For any other, and after any error before publishing, the job
runs with the scheduler, which spills, retries or reports the error.
"""

from __future__ import annotations

import _thread
import os
import sys
from time import monotonic

from engine.errors import JobFailed
from engine.kernels.count_merge import DamagedBlock, merge_to_text
from engine.kernels.words import WordTable
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.inputs import splits
from engine.mapreduce.inputs.input_files import InputFile, is_local
from engine.mapreduce.inputs.input_warnings import input_warnings
from engine.mapreduce.loading.job_loader import create_job
from engine.mapreduce.manifest import describe_output
from engine.mapreduce.outputs.output_committer import OutputDirectory, Part
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.request import ATTEMPT_OUTCOMES, Request, Summary, default_memory
from engine.runtime.limits import own_peak_memory, usable_cores
from engine.static_typing import Any, Callable, Iterator
from engine.storage.files import unlink_if_exists

THREADS_MAX = 2
"""Each thread fills and sorts a table of its own, so more of them save little."""
THREAD_BYTES_MIN = 512 << 10
_JOB = 1
"""Number of the job in the blocks of its runs, which no other job can open."""
_NEW_FILE = os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_CLOEXEC


def run_small_word_count(request: Request, output: OutputDirectory, start: float) -> Summary | None:
    """Run a new job; return None, with nothing changed, if it needs the scheduler."""
    if not _has_usual_flags(request):
        return None
    inputs = splits.find_inputs(request.inputs)
    size = sum(entry.size for entry in inputs)
    if size >= splits.SMALL_INPUT_BYTES or not all(map(_is_plain_file, inputs)):
        return None
    splits.check_outside_output(inputs, output.path)
    job = create_job(WordCount, request.app, request.options)
    cut, memory = splits.make_splits(inputs, job, 1), default_memory(1)
    threads = max(1, min(THREADS_MAX, usable_cores(), size // THREAD_BYTES_MIN))
    runs = [_Run(request, job.settings, memory // threads) for _ in range(threads)]
    paths = [os.path.join(output.parts_path, f"part-{n}") for n in range(request.reducers)]
    try:
        if not _count(runs, cut, output.parts_path):
            return None
        parts = [_merge(runs, number, path, memory) for number, path in enumerate(paths)]
        os.close(os.open(output.journal_path, _NEW_FILE, 0o600))
    except (OSError, DamagedBlock):
        _remove(paths)
        return None
    finally:
        for run in runs:
            run.close()
    words, keys = sum(part.total for part in parts), sum(part.keys for part in parts)
    totals = {"bytes": size, "records": words, "skipped": 0, "keys": keys, "total": words}
    manifest = describe_output(request, request.app, job, inputs, OutputFormat(), totals.items())
    try:
        lost = output.publish_parts(parts, manifest)
    except OSError as error:
        raise JobFailed(output.describe_publish_error(error)) from error
    if lost:
        _remove([*paths, output.journal_path])
        return None
    warnings = input_warnings(inputs, job, "", malformed=any(run.malformed for run in runs))
    attempts = dict.fromkeys(ATTEMPT_OUTCOMES, 0) | {"committed": len(cut) + len(parts)}
    notes = {"native": True, "kernel": job.native, "runs": threads, "splits": len(cut)}
    return Summary(
        seconds=monotonic() - start, bytes=size, words=words, distinct=keys, workers=1,
        attempts=attempts, rss_max_bytes=own_peak_memory(), output=output.path, skipped=0,
        samples=(), deaths=0, notes=notes | {"memory_bytes": memory}, warnings=warnings,
    )  # fmt: skip


def _has_usual_flags(request: Request) -> bool:
    # A terminal shows progress only after 0.2 s, a log at once.
    logs_progress = request.progress and not (sys.stderr and sys.stderr.isatty())
    rest = (request.encoding, request.output_format, request.compress, request.spark_settings)
    unset = (request.job, request.scratch, request.memory, request.monitor)
    return not logs_progress and not any(rest) and all(value is None for value in unset)


def _is_plain_file(entry: InputFile) -> bool:
    return is_local(entry.path) and splits.looks_plain(entry, lines=False)


class _Run:
    """The words that one thread has counted, sorted, in a file without a name."""

    def __init__(self, request: Request, settings: dict[str, Any], memory: int) -> None:
        rule, fold = settings["words"], settings["fold_case"] == "yes"
        self._new_table: Callable[[], WordTable] = lambda: WordTable(
            request.reducers, memory, rule=rule, fold_case=fold, isa=request.isa
        )
        self.fd = -1
        self.segments: list[tuple[int, int, int]] = []
        """(offset, length, records) of each partition; empty unless the run is complete."""
        self.malformed = False
        self.running = _thread.allocate_lock()

    def create(self, path: str) -> None:
        self.fd = os.open(path, _NEW_FILE, 0o600)
        os.unlink(path)

    def fill(self, tasks: Iterator[splits.Split]) -> None:
        """Count splits until there are no more, write the table, and release `running`."""
        try:
            table = self._new_table()
            for path, start, end, identity in tasks:
                if table.count(path, start, end) < end:
                    return  # the table is full
                splits.check_unchanged(path, identity)
            self.malformed = table.malformed > 0
            self.segments = table.write_section(self.fd, 0, _JOB, 0, 0)
        except Exception:
            self.segments = []  # the scheduler meets the same error, and reports it
        finally:
            self.running.release()

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)


def _count(runs: list[_Run], cut: tuple[splits.Split, ...], folder: str) -> bool:
    """Fill the runs, the first one in this thread; return whether all are complete."""
    for run in runs:
        run.create(os.path.join(folder, "run"))
    first, *others = runs
    for number, run in enumerate(others, 1):
        run.running.acquire()
        _thread.start_new_thread(run.fill, (iter(cut[number :: len(runs)]),))
    try:
        first.running.acquire()
        first.fill(iter(cut[:: len(runs)]))
    finally:
        for run in others:
            run.running.acquire()
    return all(run.segments for run in runs)


def _merge(runs: list[_Run], partition: int, path: str, memory: int) -> Part:
    found = [(run.fd, *run.segments[partition][:2]) for run in runs]
    segments = [(fd, offset, length) for fd, offset, length in found if length]
    out = os.open(path, _NEW_FILE, 0o666)
    try:
        merged = merge_to_text(segments, out, job=_JOB, partition=partition, memory=memory)
    finally:
        os.close(out)
    keys, total, size, digest = merged
    return Part(partition, path, size, digest, keys, total)


def _remove(paths: list[str]) -> None:
    for path in paths:
        unlink_if_exists(path)
