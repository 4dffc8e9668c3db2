"""Saves the inputs that cannot be read twice: standard input, stores, and URLs without a version.

Each is written to a file in the job's directory, and synced before the journal is created. Retried
tasks and a resumed job read that file, so all of them see the same data. A file gets
its final name only when it is complete.
"""

from __future__ import annotations

import io
import os
import select
import sys
from hashlib import blake2b
from typing import IO, Any

from engine.closed_streams import is_stdin_closed
from engine.errors import JobFailed, RefusedError, UsageError
from engine.mapreduce.inputs.disk_reserve import DiskReserve
from engine.mapreduce.inputs.input_files import STDIN, InputFile, file_identity
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.inputs.records.record_formats import format_suffix
from engine.mapreduce.inputs.remote.url_names import query_digest
from engine.mapreduce.job import Job
from engine.mapreduce.store_url import is_store_url, parse_store_url
from engine.storage.files import is_disk_full, sync_directory, sync_file

_CHUNK_BYTES = 1 << 20
_INCOMPLETE = ".part"
_EMPTY_STDIN = (
    "Standard input is empty, and no earlier start of the job has saved all of it; give the data "
    "again."
)


class _SpoolFile(io.BufferedWriter):
    """A new file for the saved copy of an input. Writing raises JobFailed before the disk is
    completely full."""

    def __init__(self, path: str, reserve: DiskReserve) -> None:
        super().__init__(io.FileIO(path, "wb"))
        self._reserve, self._size = reserve, 0

    def write(self, data: Any, /) -> int:
        self._size += (count := super().write(data))
        self._reserve.check(self._size)
        return count


def spool_streams(
    inputs: InputList, job: Job, folder: str, *, planned: bool, resume: bool
) -> InputList:
    """Save each input that cannot be read twice, such as standard input, to a file in `folder`.
    Return a new list of inputs in which these are read from their files.

    `planned` is True if the job already has a journal, so that the files must exist. `resume` is
    True if the user has asked to resume the job.
    """
    spooled = inputs.without_files()
    for entry in inputs:
        if entry.is_stream:
            path, warning = _spool(entry, job, folder, planned, resume)
            entry = entry._replace(identity=file_identity(path), source=path)
            if warning:
                spooled.warn(warning)
        spooled.extend([entry])
    return spooled


def check_saved_inputs(inputs: InputList, job: Job, folder: str, out: str) -> None:
    """Raise RefusedError if a killed job has saved an input in `folder` that is not among `inputs`.
    That copy may be the only one, and would be deleted unread."""
    saved = {name for name in os.listdir(folder) if not name.endswith(_INCOMPLETE)}
    if saved - {_file_name(entry, job) for entry in inputs if entry.is_stream}:
        raise RefusedError(
            f"{out} holds a killed job with a saved input that this command does not read; "
            "give the same command, or start over with --force."
        )


def _spool(entry: InputFile, job: Job, folder: str, planned: bool, resume: bool) -> tuple[str, str]:
    """Save one input to a file in `folder`, unless an earlier start of the job has done so. Return
    the file's path, and a warning or ""."""
    path = os.path.join(folder, _file_name(entry, job))
    warning = ""
    if os.path.exists(path):
        if resume:  # else the same command has saved it, before the job started over
            warning = (
                f"{entry.path} was not read again: the job used the data from its first start."
            )
    elif planned:
        raise RefusedError(
            f"{entry.path} was not an input of the job that was killed; "
            "give the same command, or start over with --force."
        )
    else:
        os.makedirs(folder, mode=0o700, exist_ok=True)
        try:
            with _SpoolFile(path + _INCOMPLETE, DiskReserve(folder, entry.path, "--out")) as file:
                _write_stream(entry, job, file, resume)
                file.flush()
                sync_file(file.fileno())
        except OSError as error:
            if not is_disk_full(error):
                raise
            raise JobFailed(
                f"{folder}: no space left for the data of {entry.path}; "
                "free some, or name an --out on another disk."
            ) from error
        os.rename(path + _INCOMPLETE, path)
        sync_directory(folder)
        sync_directory(os.path.dirname(folder))
    return path, warning


def _file_name(entry: InputFile, job: Job) -> str:
    """Return the name of the file in which an input is saved: a hash of its path and query, and a
    suffix from which `records = "auto"` can tell the format."""
    path = entry.path
    digest = blake2b(os.fsencode(path + query_digest(entry.source)), digest_size=16).hexdigest()
    if is_store_url(path):
        return digest + (".pairs" if job.records in ("pairs", "auto") else ".txt")
    return digest + format_suffix(path)[:20]


def _write_stream(entry: InputFile, job: Job, file: IO[bytes], resume: bool) -> None:
    """Copy the data of standard input, a store or a URL to `file`."""
    if entry.path == STDIN:
        _copy_stdin(file)
        if resume and not file.tell():
            raise UsageError(_EMPTY_STDIN)
    elif is_store_url(entry.path):
        _copy_store(entry, job, file)
    else:
        from engine.mapreduce.inputs.remote.remote_files import download

        download(entry.source, file)


def check_stdin_has_data() -> None:
    """Wait for the first byte of standard input, without consuming it. Raises UsageError if there
    is none."""
    if isinstance(stream := getattr(sys.stdin, "buffer", None), io.BufferedReader):
        if not os.get_blocking(stream.fileno()):
            select.select([stream], [], [])
        if not stream.peek(1):
            raise UsageError(_EMPTY_STDIN)


def _copy_stdin(file: IO[bytes]) -> None:
    stream = getattr(sys.stdin, "buffer", None)
    if stream is None or is_stdin_closed():
        raise UsageError("INPUT - is standard input, which this program does not have.")
    while (data := stream.read(_CHUNK_BYTES)) != b"":
        if data is None:  # another program has made the pipe non-blocking
            select.select([stream], [], [])
            continue
        file.write(data)
        if len(data) < _CHUNK_BYTES and stream.isatty():
            break  # a terminal reports its end only once


def _copy_store(entry: InputFile, job: Job, file: IO[bytes]) -> None:
    if job.records not in ("pairs", "auto", "lines") and job.native != "words":
        raise UsageError(
            f'{entry.path} cannot be read with records = "{job.records}"; '
            'the keys of a store are "pairs" or "lines".'
        )
    from engine.mapreduce.inputs.store_source import save_keys

    save_keys(parse_store_url(entry.source), file, as_pairs=job.records in ("pairs", "auto"))
