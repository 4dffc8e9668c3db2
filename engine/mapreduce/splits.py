"""Inputs and splits: finds the input files, records their identity, and cuts them into splits.

A split is a byte range of a file, or of the file's decoded copy (`engine.mapreduce.decoding`). A
native job counts the words that begin in it, and a job of lines gets the lines that begin in it, so
the result does not depend on the boundaries. A file is identified by (size, modification time,
inode). Workers compare these when they read a split, so a file that changes during a job fails the
job instead of giving a wrong result.
"""

from __future__ import annotations

import os
import stat
from codecs import utf_8_decode
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping

from engine.errors import JobFailed, NotFoundError, UsageError
from engine.mapreduce.job import Job
from engine.mapreduce.output_committer import MANIFEST, read_manifest
from engine.record import Record

NATIVE_SPLIT_BYTES = 8 << 20
"""The kernel reads 8 MB in about 8 ms: long compared with a message, short compared with a job."""
SPLITS_PER_WORKER = 4
"""Minimum number of splits per worker for small inputs, so that workers finish together."""
SPLIT_BYTES_MIN = 64 << 10
SPLITS_MAX = 1 << 20
"""Limit of the journal and of attempt numbers; with 8 MB each it is 8 TB."""

HEAD_BYTES = 4096
"""Number of bytes that are read to detect a format."""
_MAGIC = (b"PK", b"BZh", b"%PDF", b"{\\rtf", b"7z", b"Rar!", b"LZIP", b"PAR1", b"Obj", b"SQLite")
"""First bytes of the known formats that could also be text."""

_COMPRESSED = (".gz", ".bz2", ".xz", ".lzma", ".zst", ".zip")
_SYSTEM_FILES = ("desktop.ini", "thumbs.db")
"""Files that Windows adds to directories, in lower case."""

Identity = tuple[int, int, int]
Split = tuple[str, int, int, Identity]
Copies = Mapping[str, tuple[str, int]]
"""(path, size) of the decoded copies, by the input's path."""


class InputFile(Record):
    """An input file and its identity."""

    path: str
    identity: Identity
    given_path: str = ""
    """Path as the user has given it: the INPUT, followed by the relative path of the file."""
    warning: str = ""
    """Warning that a file in a directory may be unintended, or ""."""

    @property
    def size(self) -> int:
        """Return the size in bytes."""
        return self.identity[0]


def file_identity(path: str) -> Identity:
    """Return the current (size, mtime in ns, inode) of a file."""
    status = os.stat(path)
    return status.st_size, status.st_mtime_ns, status.st_ino


def check_unchanged(path: str, identity: Identity) -> None:
    """Raise `JobFailed` if the file has changed since the job began."""
    try:
        now = file_identity(path)
    except OSError as error:
        raise JobFailed(f"{path}: cannot be read any more ({error.strerror}).") from error
    if now != identity:
        raise JobFailed(
            f"{path}: changed while the job ran (size {identity[0]} -> {now[0]}, "
            "or its time or inode); run the job again on files that do not change."
        )


def find_inputs(inputs: Iterable[str]) -> list[InputFile]:
    """Return all files of the inputs: files in the given order, directories sorted by path.

    In directories, hidden files are left out (`is_hidden`), and so is the manifest of another job's
    output. A file that can be reached in several ways (links, nested directories) is read once.
    Errors name the file.
    """
    found: list[InputFile] = []
    seen: dict[tuple[int, int], str] = {}
    for name in inputs:
        absolute = os.path.abspath(name)
        files = dict(_walk(absolute, set())) if os.path.isdir(absolute) else {absolute: ""}
        if not files:
            raise NotFoundError(f"{name}: no files in it to read.")
        only_outputs = all(files.values())
        for path, output in files.items():
            device, entry = _stat_input(path)
            first = seen.setdefault((device, entry.identity[2]), path)
            if first is path:
                given = name.rstrip(os.sep) + path.removeprefix(absolute)
                warning = _input_warning(path, "" if only_outputs else output, files)
                found.append(entry._replace(given_path=given, warning=warning))
            elif path == absolute:
                also = f" (also as {first})" if first != path else ""
                raise UsageError(f"{path} is given twice{also}; name it once.")
    if not found:
        raise UsageError("No inputs: name at least one file or directory.")
    return found


def _input_warning(path: str, output: str, files: Container[str]) -> str:
    """Return a warning if a file may be unintended: another job's output, or a copy of another
    file.

    `output` is the directory of that output, or ""; `files` are those of the same INPUT.
    """
    if output:
        return (
            f"{output} is the output of another job, and was read like the other files of its "
            "INPUT; if that is unintended, name the others without it."
        )
    plain, extension = os.path.splitext(path)
    if extension.lower() in _COMPRESSED and plain in files:
        return (
            f"{path} may be a compressed copy of {os.path.basename(plain)}, and both were read; "
            "if one is enough, remove the other."
        )
    return ""


def is_hidden(name: str) -> bool:
    """Return whether a file or directory is left out of a directory that is an input.

    These are names that begin with "." or "_", as for Hadoop and Spark, backup copies of editors
    ("notes.txt~"), lock files of Office ("~$notes.docx") and the files that Windows adds.
    """
    return name.startswith((".", "_", "~$")) or name.endswith("~") or name.lower() in _SYSTEM_FILES


def is_excluded(path: str, inputs: Iterable[str]) -> bool:
    """Return whether `find_inputs` leaves out this file of a directory because of its name."""
    for name in inputs:
        folder = os.path.join(os.path.abspath(name), "")
        if path.startswith(folder):
            names = path.removeprefix(folder).split(os.sep)
            return names[-1] == MANIFEST or any(map(is_hidden, names))
    return False


def _walk(folder: str, above: set[tuple[int, int]], output: str = "") -> Iterator[tuple[str, str]]:
    """Yield the files below a directory, each with the subdirectory that has it as the output of a
    job, or "".

    Follows links to directories, except to parents.
    """
    status = os.stat(folder)
    here = (status.st_dev, status.st_ino)
    if here in above:
        return
    try:
        names = sorted(os.listdir(folder))
    except OSError as error:
        raise NotFoundError(f"{error.filename}: cannot be listed ({error.strerror}).") from error
    if MANIFEST in names and read_manifest(folder) is not None:
        names.remove(MANIFEST)
        output = output or (folder if above else "")
    folders = []
    for name in names:
        path = os.path.join(folder, name)
        if is_hidden(name):
            continue
        if os.path.isdir(path):
            folders.append(path)
        else:
            yield path, output
    for path in folders:
        yield from _walk(path, above | {here}, output)


def distinct_names(inputs: list[InputFile]) -> dict[str, str]:
    """Return, by path, the names of those inputs that have the same base name as another one.

    The names are the paths as given, which `grep -r` prints too.
    """
    count = Counter(os.path.basename(entry.path) for entry in inputs)
    return {e.path: e.given_path for e in inputs if count[os.path.basename(e.path)] > 1}


def _stat_input(path: str) -> tuple[int, InputFile]:
    try:
        status = os.stat(path)
        readable = os.access(path, os.R_OK)
    except OSError as error:
        if os.path.basename(path) == "-":
            raise UsageError(
                "Standard input (-) cannot be an INPUT, since it cannot be read again after a "
                "crash; write it to a file first."
            ) from error
        raise NotFoundError(f"{path}: cannot be read ({error.strerror}).") from error
    if not stat.S_ISREG(status.st_mode):
        raise UsageError(
            f"{path}: not a regular file, so it cannot be read again after a crash; "
            "write its data to a file first."
        )
    if not readable:
        raise NotFoundError(f"{path}: cannot be read (Permission denied).")
    return status.st_dev, InputFile(path, (status.st_size, status.st_mtime_ns, status.st_ino))


def needs_line_ends(job: Job) -> bool:
    """Return whether the records of a job are lines of text, and not words or whole files."""
    return job.records == "lines" and job.native != "words"


def looks_plain(entry: InputFile, *, lines: bool) -> bool:
    """Return whether a file begins as UTF-8 text that needs no decoded copy, and ends without NUL.

    False only means that `engine.mapreduce.decoding` must examine the file. That module is not
    imported otherwise, since its import takes longer than a small job. `lines`: the job needs
    newlines.
    """
    with open(entry.path, "rb", buffering=0) as file:
        head = file.read(HEAD_BYTES)
        if entry.size > len(head) > 0:
            file.seek(-min(HEAD_BYTES, entry.size - len(head)), os.SEEK_END)
            if b"\0" in file.read(HEAD_BYTES):
                return False
    if b"\0" in head or head.startswith(_MAGIC) or (lines and b"\n" not in head):
        return not head
    try:
        utf_8_decode(head, "strict", False)  # the last character may be incomplete
    except UnicodeDecodeError:
        return False
    return True


def text_sizes(inputs: Iterable[InputFile], copies: Copies) -> dict[str, int]:
    """Return the size of each input, or of its decoded copy, by the input's path."""
    return {entry.path: copies.get(entry.path, ("", entry.size))[1] for entry in inputs}


def make_splits(
    inputs: list[InputFile], job: Job, workers: int, copies: Copies | None = None
) -> tuple[Split, ...]:
    """Return the splits of a job, in the order of its inputs. Empty files have none.

    Inputs with a decoded copy are cut according to the size of the copy.
    """
    sizes = text_sizes(inputs, copies or {})
    if job.records == "files":
        return tuple((i.path, 0, sizes[i.path], i.identity) for i in inputs)
    total = sum(sizes.values())
    wanted = NATIVE_SPLIT_BYTES if job.native else job.split_bytes
    share = -(-total // (SPLITS_PER_WORKER * max(workers, 1)))
    step = int(max(SPLIT_BYTES_MIN, min(wanted, share)))
    if job.records == "fixed":
        _check_whole_records(sizes, job.record_bytes)
        step = max(step - step % job.record_bytes, job.record_bytes)
    cut = tuple(
        (i.path, start, min(start + step, sizes[i.path]), i.identity)
        for i in inputs
        for start in range(0, sizes[i.path], step)
    )
    if len(cut) > SPLITS_MAX:
        raise UsageError(f"{len(cut)} splits are more than {SPLITS_MAX}: run it in several jobs.")
    return cut


def _check_whole_records(sizes: Mapping[str, int], record_bytes: int) -> None:
    for path, size in sizes.items():
        if size % record_bytes:
            raise UsageError(
                f"{path} has {size} bytes, which is not a multiple of the {record_bytes} bytes of "
                "a record; check the record size, and that the file is complete and not compressed."
            )
