"""Decides which inputs of a job are read through a local copy, and has these copies made."""

from __future__ import annotations

import os
from collections.abc import Callable

from engine.mapreduce.inputs.input_files import InputFile, is_url
from engine.mapreduce.inputs.record_types import needs_line_ends, record_type
from engine.mapreduce.inputs.splits import Copies, looks_plain
from engine.mapreduce.job import Job
from engine.mapreduce.store_url import is_store_url
from engine.static_typing import TYPE_CHECKING
from engine.storage.files import remove_tree

if TYPE_CHECKING:
    from engine.mapreduce.inputs.decoding import Decoding

Copier = Callable[[list["Decoding"], str], Copies]
"""(inputs that need a decoded copy, folder of the copies) -> the copies"""

DOWNLOAD_THREADS = 8
"""Minimum number of copies that are made at the same time if some are downloads."""


def spool_streams(
    inputs: list[InputFile], job: Job, job_path: str, *, planned: bool, resume: bool
) -> list[InputFile]:
    """Return the inputs with all streams saved in the job's directory; see `spool_input`."""
    if not any(entry.is_stream for entry in inputs):
        return inputs
    from engine.mapreduce.inputs.spooling import spool_input

    folder = os.path.join(job_path, "inputs")
    return [
        spool_input(entry, job, folder, planned=planned, resume=resume)
        if entry.is_stream
        else entry
        for entry in inputs
    ]


def make_input_copies(
    inputs: list[InputFile],
    job: Job,
    encoding: str,
    scratch: str,
    copier: Copier | None,
    *,
    keep: bool,
) -> Copies:
    """Download and decode the inputs that need it; return these copies and the spooled streams.

    Unless `keep` is set, an error deletes the scratch files.
    """
    spooled = {entry.path: (entry.source, entry.size) for entry in inputs if entry.is_stream}
    inputs = [entry for entry in inputs if _may_need_copy(entry, job, encoding)]
    if not inputs:
        return spooled
    from engine.mapreduce.inputs.decoding import detect_decoding, make_copies

    wanted = [found for entry in inputs if (found := detect_decoding(entry, job, encoding))]
    if not wanted:
        return spooled
    from engine.runtime.limits import usable_cores

    folder, threads = os.path.join(scratch, "texts"), usable_cores()
    if any(is_url(one.source) for one in wanted):
        threads = max(threads, DOWNLOAD_THREADS)
    try:
        copies = copier(wanted, folder) if copier else make_copies(wanted, folder, threads)
    except BaseException:
        if not keep:
            remove_tree(scratch)
        raise
    return {**spooled, **copies}


def _may_need_copy(entry: InputFile, job: Job, encoding: str) -> bool:
    if is_store_url(entry.path):
        return False  # its file was written for this job
    if encoding or is_url(entry.source) or record_type(job, entry.path) == "csv":
        return True
    return job.records != "fixed" and not looks_plain(entry, lines=needs_line_ends(job, entry.path))
