"""Fast path for the word count of a small input of plain text, which calls the kernels directly in
this process.

Importing the planner, the scheduler and the executor would take longer than such a job. The
kernels, the manifest and the publishing are the same as for every job, so the output has the same
bytes and guarantees. The journal is an empty file, since the job simply starts over after a crash.

Only the usual case is handled here. For any other, and after any error before publishing, the job
runs with the scheduler, which spills, retries or reports the error.
"""

from __future__ import annotations

import os
import sys
from time import monotonic

from engine.errors import JobFailed
from engine.kernels.count_merge import DamagedBlock, merge_to_text
from engine.kernels.words import WordTable
from engine.mapreduce.apps.text_job import BOUNDARY_RULES
from engine.mapreduce.apps.wordcount import WordCount
from engine.mapreduce.inputs.file_types import is_plain_file
from engine.mapreduce.inputs.input_files import HEAD_BYTES, InputFile, check_unchanged, is_local
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.listing import check_outside_output
from engine.mapreduce.inputs.splits import Splits, even_ends
from engine.mapreduce.job import NATIVE_SPLIT_BYTES
from engine.mapreduce.loading.job_loader import create_job
from engine.mapreduce.manifest import describe_output
from engine.mapreduce.outputs.output_committer import OutputDirectory, Part
from engine.mapreduce.outputs.output_formats import OutputFormat
from engine.mapreduce.request import ATTEMPT_OUTCOMES, Request, Summary, default_memory, probed
from engine.runtime.system import own_peak_memory
from engine.storage.files import OpenFile, unlink_if_exists

_JOB = 1
"""The job number that is written into the blocks of the run file. A constant is enough, since the
file has no name and no other job can open it."""
_INSPECTED_BYTES = 64 << 10
"""Bytes at the beginning of each file that are searched for the escape sequences of ISO-2022."""
_NEW_FILE = os.O_CREAT | os.O_EXCL | os.O_RDWR | os.O_CLOEXEC


def run_small_word_count(
    request: Request, inputs: InputList, output: OutputDirectory, start: float
) -> Summary | None:
    """Count the words of small inputs in this process, and publish the output.

    Returns None, with nothing changed, if the job needs the general path with the scheduler.
    """
    if not _has_usual_flags(request):
        return None
    job = create_job(WordCount, request.app, request.options)
    if not all(_is_plain_file(entry) for entry in inputs):
        return None
    check_outside_output(inputs, output.path)
    cut = Splits(inputs, NATIVE_SPLIT_BYTES, 1, lambda entry, step: even_ends(entry.size, step))
    memory = default_memory(1)
    rule, fold_case = job.settings["words"], job.settings["fold_case"] == "yes"
    paths = [os.path.join(output.parts_path, f"part-{n}") for n in range(request.reducers)]
    try:
        table = WordTable(request.reducers, memory, rule=rule, fold_case=fold_case)
        if not probed(_count, "scan")(table, inputs):
            return None
        parts = probed(_write_parts, "reduce")(table, paths, memory)
        os.close(os.open(output.journal_path, _NEW_FILE, 0o600))
    except OSError, MemoryError, JobFailed, DamagedBlock:
        _remove(paths)
        return None
    size = inputs.bytes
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
    attempts = dict.fromkeys(ATTEMPT_OUTCOMES, 0) | {"committed": len(cut) + len(parts)}
    notes = {"native": True, "kernel": job.native, "runs": min(len(cut), 1), "splits": len(cut)}
    empty = sum(not entry.size for entry in inputs)
    # The same figures as from `document_counts`, which takes too long to import.
    files = {"read": len(inputs) - empty, "stripped": 0, "skipped": 0, "empty": empty}
    documents = {
        kind: dict.fromkeys(files, 0) | {"skipped": n} for kind, n in inputs.skipped.items()
    }
    notes |= {"memory_bytes": memory, "documents": documents | {"text": files}}
    return Summary(
        seconds=monotonic() - start, bytes=size, words=words, distinct=keys, workers=1,
        attempts=attempts, rss_max_bytes=own_peak_memory(), output=output.path, skipped=0,
        samples=(), deaths=0, notes=notes,
    )  # fmt: skip


def _has_usual_flags(request: Request) -> bool:
    # A terminal shows progress only after 0.2 s, a log at once.
    logs_progress = request.progress and not (sys.stderr and sys.stderr.isatty())
    rest = (request.encoding, request.output_format, request.compress, request.isa)
    unset = (request.job, request.scratch, request.memory, request.monitor)
    usual = not any(rest) and all(value is None for value in unset)
    usual = usual and all(name in ("fold_case", "words") for name, _ in request.options)
    usual = usual and dict(request.options).get("words") not in BOUNDARY_RULES
    return usual and not (logs_progress or request.spark_settings or request.has_memory_inputs)


def _is_plain_file(entry: InputFile) -> bool:
    """Return whether a file needs no decoding."""
    if not is_local(entry.path):
        return False
    with open(entry.path, "rb", buffering=0) as file:
        head = file.read(_INSPECTED_BYTES)
        tail = head[-HEAD_BYTES:]
        if entry.size > len(head):
            tail = os.pread(file.fileno(), HEAD_BYTES, entry.size - HEAD_BYTES)
    return is_plain_file(entry.path, head) and b"\0" not in tail and b"\x1b$" not in head


def _count(table: WordTable, inputs: InputList) -> bool:
    """Count the words of the files in the table. Return False if they do not fit into it, or if a
    file has malformed text."""
    for entry in inputs:
        if table.count(entry.path, 0, entry.size) < entry.size or table.malformed:
            return False
        check_unchanged(entry.path, entry.identity)
    return True


def _write_parts(table: WordTable, paths: list[str], memory: int) -> list[Part]:
    """Sort the table into a temporary run file, and write each partition of that as text to its
    path in `paths`."""
    run_path = os.path.join(os.path.dirname(paths[0]), "run")
    parts = []
    with OpenFile(os.open(run_path, _NEW_FILE, 0o600)) as run:
        os.unlink(run_path)
        section = table.write_section(run.fileno(), 0, _JOB, 0, 0)
        for number, (path, (offset, length, _)) in enumerate(zip(paths, section, strict=True)):
            segments = [(run.fileno(), offset, length)] if length else []
            with OpenFile(os.open(path, _NEW_FILE, 0o666)) as out:
                keys, total, size, digest = merge_to_text(
                    segments, out.fileno(), job=_JOB, partition=number, memory=memory
                )
            parts.append(Part(number, path, size, digest, keys, total))
    return parts


def _remove(paths: list[str]) -> None:
    for path in paths:
        unlink_if_exists(path)
