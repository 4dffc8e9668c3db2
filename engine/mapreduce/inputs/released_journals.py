"""Resumes jobs from the journals of releases 0.1 (e89d710) and 0.2 (bbe4c5b), which list the byte
range of every split.

Release 0.1 read all inputs as they were, but 0.2 read some through decoded copies. A job that has
read such a copy starts over, since its byte ranges are useless without the copy. A job of 0.2 with
Parquet inputs starts over too: its saved results may have wrong dates, and other types for maps and
structs than today's. Any other job keeps its finished work.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable

from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import InputFile, file_identity, is_url
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.listing import is_excluded
from engine.mapreduce.inputs.remote.url_names import decode_path
from engine.mapreduce.messages import JobPlanned, Split


def is_from_e89d710(planned: JobPlanned) -> bool:
    """Return whether release 0.1 has started the job."""
    return "encoding" not in dict(planned.extra)


def add_hidden_files(inputs: InputList, planned: JobPlanned, arguments: Iterable[str]) -> None:
    """Add to `inputs` the hidden files that a job of release 0.1 has read from the folders in
    `arguments`. `find_inputs` leaves such files out, but the resumed job needs the same inputs."""
    found = {entry.path for entry in inputs}
    for path in dict.fromkeys(path for path, *_ in planned.splits):
        if path not in found and is_excluded(path, arguments) and os.path.exists(path):
            inputs.extend([InputFile(path, file_identity(path))])


def has_same_inputs(planned: JobPlanned, inputs: InputList, documents: DocumentReader) -> bool:
    """Return whether an old journal lists the same files as `inputs`, unchanged. Files that are
    empty, or may be empty once decoded, can be missing from the journal."""
    before = {(decode_path(path), identity) for path, _, _, identity in planned.splits}
    added = [entry for entry in inputs if entry[:2] not in before]
    may_be_empty = all(not entry.size or not _plain_format(entry, documents) for entry in added)
    return may_be_empty and len(inputs) - len(added) == len(before)


def ranges_of(
    planned: JobPlanned, inputs: InputList, documents: DocumentReader, name_of: Callable[[str], str]
) -> tuple[Split, ...] | None:
    """Return the byte ranges of the map tasks that a journal of release 0.1 or 0.2 lists, so that
    the job can be resumed with the same tasks. Returns None if they cannot be reused, and the job
    must start over."""
    formats = (_plain_format(entry, documents) for entry in inputs)
    if not is_from_e89d710(planned) and any(name in ("", "parquet") for name in formats):
        return None
    sources = {entry.path: entry.source for entry in inputs}
    if any(split[0] not in sources for split in planned.splits):
        return None  # 0.2 left the escapes in the name of a URL
    return tuple(Split(*split, sources[split[0]], name_of(split[0])) for split in planned.splits)


def _plain_format(entry: InputFile, documents: DocumentReader) -> str:
    if is_url(entry.source):
        return ""
    with open(entry.source or entry.path, "rb") as file:
        return documents.plain_format(entry, file)
