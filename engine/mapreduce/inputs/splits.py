"""Inputs and splits: finds the input files, records their identity, and cuts them into splits.

A split is a byte range of a file, or of the file's decoded copy
(`engine.mapreduce.inputs.decoding`). A native job counts the words that begin in it, and a job of
lines gets the lines that begin in it, so the result does not depend on the boundaries. A file is
identified by (size, modification time, inode). Workers compare these when they read a split, so a
file that changes during a job fails the job instead of giving a wrong result. Splits of CSV,
Parquet and records of a fixed size begin with a record.
"""

from __future__ import annotations

import os
import stat
from codecs import utf_8_decode
from itertools import pairwise

from engine.errors import JobFailed, NotFoundError, UsageError
from engine.mapreduce.inputs.input_files import (
    HEAD_BYTES,
    STDIN,
    Identity,
    is_hidden,
    is_hidden_match,
    is_local,
    is_url,
    order_outputs,
    stream_input,
)
from engine.mapreduce.inputs.input_files import InputFile as InputFile
from engine.mapreduce.inputs.record_types import COMPRESSED_SUFFIXES, record_type
from engine.mapreduce.job import Job
from engine.mapreduce.outputs.output_committer import MANIFEST, STEPS, read_manifest
from engine.mapreduce.store_url import is_store_url, parse_store_url
from engine.static_typing import Any, Container, Iterable, Iterator, Mapping, Sequence

SMALL_INPUT_BYTES = 16 << 20
"""A kernel reads less than this sooner than workers start."""
NATIVE_SPLIT_BYTES = 8 << 20
"""The kernel reads 8 MB in about 8 ms: long compared with a message, short compared with a job."""
SPLITS_PER_WORKER = 4
"""Minimum number of splits per worker for small inputs, so that workers finish together."""
SPLIT_BYTES_MIN = 64 << 10
SPLITS_MAX = 1 << 20
"""Limit of the journal and of attempt numbers; with 8 MB each it is 8 TB."""

_MAGIC = (b"PK", b"BZh", b"%PDF", b"{\\rtf", b"7z", b"Rar!", b"LZIP", b"PAR1", b"Obj", b"SQLite")
"""First bytes of the known formats that could also be text."""

Split = tuple[str, int, int, Identity]
Copies = Mapping[str, tuple[str, int]]
"""(path, size) of the decoded copies, by the input's path."""


def file_identity(path: str) -> Identity:
    """Return the current (size, mtime in ns, inode) of a file."""
    status = os.stat(path)
    return status.st_size, status.st_mtime_ns, status.st_ino


def check_unchanged(path: str, identity: Identity) -> None:
    """Raise `JobFailed` if the file has changed since the job began."""
    if not is_local(path):
        return  # tasks read the job's own copy
    try:
        now = file_identity(path)
    except OSError as error:
        raise JobFailed(f"{path}: cannot be read any more ({error.strerror}).") from error
    if now != identity:
        raise JobFailed(
            f"{path}: changed while the job ran (size {identity[0]} -> {now[0]}, "
            "or its time or inode); run the job again on files that do not change."
        )


# --- finding inputs ------------------------------------------------------------------------------


def find_inputs(inputs: Iterable[str]) -> list[InputFile]:
    """Return all files of the inputs: in the given order, directories and patterns sorted by path.

    In directories, hidden files are left out (`is_hidden`), and so is the manifest of another job's
    output. A file that can be reached in several ways (links, nested directories) is read once.
    Errors name the file. Neither standard input nor the data at a URL is read.
    """
    found: dict[object, InputFile] = {}
    paths: dict[str, int] = {}
    for name in inputs:
        name = _path_of_file_url(name)
        is_file = name != "-" and not is_url(name)
        for key, entry in _find_local(name) if is_file else _find_other(name):
            if key not in found:
                paths[entry.path] = paths.get(entry.path, 0) + 1
                if paths[entry.path] > 1:  # URLs that differ only in their queries
                    numbered = f"{entry.path}#{paths[entry.path]}"
                    entry = entry._replace(path=numbered, given_path=numbered)
                found[key] = entry
            elif entry.path == os.path.abspath(name) or name in ("-", entry.source):
                first = found[key].path
                also = f" (also as {first})" if first != entry.path else ""
                raise UsageError(f"{entry.path} is given twice{also}; name it once.")
    if not found:
        raise UsageError("No inputs: name at least one file or directory.")
    return list(found.values())


def _path_of_file_url(name: str) -> str:
    if not name.startswith("file://"):
        return name
    from urllib.parse import unquote

    return unquote(name.removeprefix("file://").removeprefix("localhost"))


def _find_other(name: str) -> list[tuple[object, InputFile]]:
    """Return the inputs of `-` or a URL, each with a key that is equal for the same data."""
    if name == "-":
        return [(STDIN, stream_input(STDIN))]
    if is_store_url(name):
        path = str(parse_store_url(name))
        return [(path, stream_input(path, name))]
    from engine.mapreduce.inputs.remote_files import find_remote

    return [(entry.source, entry) for entry in find_remote(name)]


def _find_local(name: str) -> Iterator[tuple[object, InputFile]]:
    """Yield the inputs of a path or pattern, each with its device and inode."""
    is_pattern = any(mark in name for mark in "*?[") and not os.path.lexists(name)
    matches = _match_pattern(name) if is_pattern else [name]
    given: dict[str, str] = {}
    outputs: dict[str, str] = {}
    for match in matches:
        absolute = os.path.abspath(match)
        for path, output in _walk(absolute, set()) if os.path.isdir(absolute) else [(absolute, "")]:
            given.setdefault(path, match.rstrip(os.sep) + path.removeprefix(absolute))
            outputs.setdefault(path, output)
    paths = list(given)
    if is_pattern or paths != [os.path.abspath(name)]:
        paths = order_outputs(sorted(paths) if is_pattern else paths, _read_manifests(paths))
    if not paths:
        what = "no file matches this pattern" if is_pattern else "no files in it to read"
        raise NotFoundError(f"{name}: {what}.")
    only_outputs = all(outputs.values())
    for path in paths:
        device, entry = _stat_input(path)
        warning = _input_warning(path, "" if only_outputs else outputs[path], given)
        yield (device, entry.identity[2]), entry._replace(given_path=given[path], warning=warning)


def _match_pattern(pattern: str) -> list[str]:
    """Return the paths that match. Existing folders at its beginning are not taken as patterns."""
    import glob

    root, rest = "", pattern
    while os.sep in rest and os.path.isdir(folder := root + rest[: rest.index(os.sep) + 1]):
        root, rest = folder, pattern.removeprefix(folder)
    matches = glob.glob(rest, root_dir=root or None, recursive=True)
    return sorted(root + match for match in matches if not is_hidden_match(match, rest))


def _read_manifests(paths: list[str]) -> dict[str, dict[str, Any]]:
    """Return the manifests beside those files that may belong to an output, by their paths."""
    marks = (f"{os.sep}mr-out-", f"{os.sep}{MANIFEST}")
    folders = {os.path.dirname(path) for path in paths if marks[0] in path or marks[1] in path}
    found = {os.path.join(folder, MANIFEST): read_manifest(folder) for folder in folders}
    return {path: manifest for path, manifest in found.items() if manifest is not None}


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
    if extension.lower() in COMPRESSED_SUFFIXES and plain in files:
        return (
            f"{path} may be a compressed copy of {os.path.basename(plain)}, and both were read; "
            "if one is enough, remove the other."
        )
    return ""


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


def check_outside_output(inputs: list[InputFile], out: str) -> None:
    """Raise UsageError if an input lies in the output directory, except in the job's own files."""
    inside = os.path.realpath(out) + os.sep
    own = (inside + STEPS + os.sep, inside + ".job" + os.sep)
    for entry in inputs:
        path = os.path.realpath(entry.path)
        if is_local(entry.path) and path.startswith(inside) and not path.startswith(own):
            raise UsageError(
                f"{entry.path} is inside --out {out}: the job would read its own output; "
                "name an --out outside the inputs."
            )


def distinct_names(inputs: list[InputFile]) -> dict[str, str]:
    """Return, by path, the names of those inputs that have the same base name as another one.

    The names are the paths as given, which `grep -r` prints too.
    """
    names = sorted(os.path.basename(entry.path) for entry in inputs)
    repeated = {name for name, following in pairwise(names) if name == following}
    return {e.path: e.given_path for e in inputs if os.path.basename(e.path) in repeated}


def _stat_input(path: str) -> tuple[int, InputFile]:
    try:
        status = os.stat(path)
        readable = os.access(path, os.R_OK)
    except OSError as error:
        raise NotFoundError(f"{path}: cannot be read ({error.strerror}).") from error
    if not stat.S_ISREG(status.st_mode):
        raise UsageError(
            f"{path}: not a regular file, so it cannot be read again after a crash; "
            "write its data to a file first, or pipe it to the INPUT -."
        )
    if not readable:
        raise NotFoundError(f"{path}: cannot be read (Permission denied).")
    return status.st_dev, InputFile(path, (status.st_size, status.st_mtime_ns, status.st_ino))


def looks_plain(entry: InputFile, *, lines: bool) -> bool:
    """Return whether a file begins as UTF-8 text that needs no decoded copy, and ends without NUL.

    False only means that `engine.mapreduce.inputs.decoding` must examine the file. That module is
    not imported otherwise, since its import takes longer than a small job. `lines`: the job needs
    newlines.
    """
    with open(entry.source or entry.path, "rb", buffering=0) as file:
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


# --- splits --------------------------------------------------------------------------------------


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
    cut: list[Split] = []
    for entry in inputs:
        path, size = entry.path, sizes[entry.path]
        source = copies[path][0] if copies and path in copies else path
        try:
            ends = _split_ends(job, source, size, step) if size else ()
        except (UsageError, JobFailed) as error:  # it names the copy
            raise type(error)(str(error).replace(source, path)) from error
        if len(cut) + len(ends) > SPLITS_MAX:
            raise UsageError(f"The inputs have over {SPLITS_MAX} splits: run it in several jobs.")
        cut += [(path, start, end, entry.identity) for start, end in pairwise((0, *ends))]
    return tuple(cut)


def _split_ends(job: Job, path: str, size: int, step: int) -> Sequence[int]:
    """Return the ends of the splits of one file, which are about `step` bytes apart."""
    kind = record_type(job, path)
    if kind == "csv":
        from engine.mapreduce.inputs.csv_records import cut_csv

        return cut_csv(path, size, step, job.csv_delimiter)
    if kind == "parquet":
        from engine.mapreduce.inputs.parquet_records import cut_parquet

        return cut_parquet(path, size, step, max(SPLIT_BYTES_MIN, job.split_bytes))
    if kind == "fixed":
        if size % job.record_bytes:
            raise UsageError(
                f"{path} has {size} bytes, which is not a multiple of the {job.record_bytes} bytes "
                "of a record; check that size, and that the file is complete and not compressed."
            )
        step = max(step - step % job.record_bytes, job.record_bytes)
    return [*range(step, size, step), size]
