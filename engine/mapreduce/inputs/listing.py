"""Finds the files of a job's INPUTs and records their identity, without opening them.

A file is identified by (size, modification time, inode). Workers compare these when they read it,
so a file that changes during a job fails the job instead of giving a wrong result.
"""

from __future__ import annotations

import os
from stat import S_IFREG, S_IROTH, S_ISDIR, S_ISREG

from engine.errors import NotFoundError, UsageError
from engine.mapreduce.inputs.input_files import (
    COMPRESSED_SUFFIXES,
    FOLDER_MARKS,
    STDIN,
    InputFile,
    is_hidden,
    is_hidden_match,
    is_local,
    is_url,
    order_outputs,
    stream_input,
    visible_names,
    warn_of_outputs,
)
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.outputs.output_committer import MANIFEST, OUTPUT_PREFIX, STEPS, read_manifest
from engine.mapreduce.outputs.output_formats import SPREADSHEET
from engine.mapreduce.store_url import is_store_url, parse_store_url
from engine.static_typing import TYPE_CHECKING, Any, Callable, Iterable, Iterator

if TYPE_CHECKING:
    from engine.mapreduce.inputs.folder_rules import FolderRules
    from engine.mapreduce.inputs.remote.remote_listing import RemoteFinder

_TYPE_AND_ACCESS, _PUBLIC_FILE = 0o170000 | S_IROTH, S_IFREG | S_IROTH
_MANY_FILES = 200
"""A directory with more files is examined by a kernel, which takes time to load."""
_Status = tuple[int, int, tuple[int, int, int]]
"""(mode, device, identity)"""
_Found = tuple[str, _Status, str]
"""(path, status, the subdirectory that has the file as the output of a job or "")"""


def find_inputs(names: Iterable[str]) -> InputList:
    """Return all files of the inputs: in the given order, directories and patterns sorted by path.

    In directories, hidden files are left out (`is_hidden`), and so is the manifest of another job's
    output. A file that can be reached in several ways (links, nested directories) is read once.
    Errors name the file, or the folder that `folder_rules` refuses. Neither standard input nor the
    data at a URL is read.
    """
    inputs = InputList()
    inputs.extend(_Finder(inputs).find(names))
    return inputs


def find_small_inputs(names: Iterable[str], bytes_max: int, files_max: int) -> InputList | None:
    """Return what `find_inputs` returns, or None as soon as that reaches a limit."""
    inputs = InputList()
    for entry in _Finder(inputs).find(names):
        inputs.extend([entry])
        if inputs.bytes >= bytes_max or len(inputs) >= files_max:
            return None
    return inputs


class _Finder:
    """Yields the files of INPUTs, and adds their roots and warnings to the list that gets them."""

    def __init__(self, inputs: InputList) -> None:
        self._inputs = inputs
        self._inodes: dict[int, int] = {}
        """The files so far: a bit for each inode, in sets of 64 neighbors."""
        self._sources: dict[str, str] = {}
        """Paths of the inputs that are not local, by their whole URLs."""
        self._urls: dict[str, int] = {}
        self._folder_rules: FolderRules | None = None
        self._remote: RemoteFinder | None = None

    def find(self, names: Iterable[str]) -> Iterator[InputFile]:
        for name in map(_path_of_file_url, names):
            is_file = name != "-" and not is_url(name)
            yield from self._find_local(name) if is_file else self._find_other(name)
        if not self._inodes and not self._sources:
            raise UsageError("No inputs: name at least one file or directory.")

    def _find_other(self, name: str) -> Iterator[InputFile]:
        """Yield the inputs of `-` or a URL."""
        from engine.mapreduce.inputs.remote.url_names import canonical_url, query_digest

        if name == "-":
            entries = [stream_input(STDIN)]
        elif is_store_url(name):
            entries = [stream_input(str(parse_store_url(name)), name)]
        else:
            from engine.mapreduce.inputs.remote.remote_listing import RemoteFinder

            if self._remote is None:
                self._remote = RemoteFinder(
                    self._inputs.warn, self._warn_of_spreadsheet, self._inputs.unfinished.append
                )
            entries = self._remote.find(name)
            self._warn_of_copies("", sorted(entry.path for entry in entries))
        for entry in entries:
            key = entry.path if name == "-" or is_store_url(name) else canonical_url(entry.source)
            if key not in self._sources:
                count = self._urls[entry.path] = self._urls.get(entry.path, 0) + 1
                if count > 1:  # URLs that differ only in their queries
                    entry = entry._replace(path=f"{entry.path}#{count}")
                self._sources[key] = entry.path
                if digest := query_digest(entry.source):
                    self._inputs.queries[entry.path] = digest
                yield entry
            elif name in ("-", entry.source):
                raise _given_twice(entry.path, self._sources[key])

    def _find_local(self, name: str) -> Iterator[InputFile]:
        """Yield the inputs of a path or pattern."""
        is_pattern = any(mark in name for mark in "*?[") and not os.path.lexists(name)
        files = self._match(name) if is_pattern else self._list(name, is_named=True)
        unfinished = len(self._inputs.unfinished)
        absolute, inodes = os.path.abspath(name), self._inodes
        outputs: dict[str, None] = {}
        for path, (mode, device, identity), output in files:
            outputs[output] = None
            if mode & _TYPE_AND_ACCESS != _PUBLIC_FILE:
                _check_readable(path, mode)
            inode = identity[2]
            key, bit = device << 64 | inode >> 6, 1 << (inode & 63)
            if not (known := inodes.get(key, 0)) & bit:
                inodes[key] = known | bit
                yield tuple.__new__(InputFile, (path, identity, "", False))  # twice as fast
            elif path == absolute:
                same = (one.path for one in self._inputs if one.identity[2] == inode)
                raise _given_twice(path, next(same))
        if not outputs and self._inputs.unfinished[unfinished:]:
            from engine.mapreduce.inputs.folder_rules import describe_unfinished

            raise NotFoundError(describe_unfinished(self._inputs.unfinished[-1]))
        if not outputs:
            what = "no file matches this pattern" if is_pattern else "no files in it to read"
            raise NotFoundError(f"{name}: {what}.")
        warn_of_outputs(outputs, self._inputs.warn)

    def _list(self, name: str, *, is_named: bool = False) -> Iterable[_Found]:
        """Return a file, or the files below a directory."""
        path = os.path.abspath(name)
        self._inputs.roots.append((path, name))
        status = _stat(path)
        if S_ISDIR(status[0]):
            return self._walk(path, status, set(), "")
        if rules := self._rules_for(os.path.basename(path)):
            rules.check_file(path, is_named=is_named)
        return [(path, status, "")]

    def _rules_for(self, names: str) -> FolderRules | None:
        """Return the rules for folders, if they may apply to one of the joined names."""
        if not any(mark in names for mark in FOLDER_MARKS):
            return None
        if self._folder_rules is None:
            from engine.mapreduce.inputs.folder_rules import FolderRules

            self._folder_rules = FolderRules(_names_in, self._inputs.warn)
        return self._folder_rules

    def _match(self, pattern: str) -> Iterator[_Found]:
        outputs: dict[str, str] = {}
        for match in _match_pattern(pattern):
            for path, _, output in self._list(match):
                outputs.setdefault(path, output)
        paths = sorted(outputs)
        self._warn_of_copies("", paths)
        manifests = _read_manifests(paths)
        for path, manifest in manifests.items():
            self._warn_of_spreadsheet(os.path.dirname(path), manifest)
        for path in order_outputs(paths, manifests):
            yield path, _stat(path), outputs[path]

    def _walk(
        self, folder: str, status: _Status, above: set[tuple[int, int]], output: str
    ) -> Iterator[_Found]:
        """Yield the files below a directory. Follows links to directories, except to parents."""
        here, prefix = (status[1], status[2][2]), os.path.join(folder, "")
        if here in above:
            return
        try:
            found = os.listdir(folder)
        except OSError as error:
            raise NotFoundError(f"{folder}: cannot be listed ({error.strerror}).") from error
        rules = self._rules_for("/".join(found))
        names = sorted(rules.check_folder(folder, found) if rules else visible_names(found))
        if not names and (".job" in found or STEPS in found):
            self._inputs.unfinished.append(folder)
        self._warn_of_copies(prefix, names)
        may_be_output = MANIFEST in names or f"/{OUTPUT_PREFIX}" in "/".join(["", *names])
        if may_be_output and (manifest := read_manifest(folder)) is not None:
            is_marked = MANIFEST in names or "manifest" in manifest
            output = output or (folder if above and is_marked else "")
            self._warn_of_spreadsheet(folder, manifest)
            names = order_outputs(names, {MANIFEST: manifest})
        folders = []
        status_of: Callable[[str], _Status | None] = _stat
        if len(names) > _MANY_FILES:
            from engine.kernels.small_files import status_of
        for name in names:
            path = prefix + name
            if S_ISDIR((status := status_of(path) or _stat(path))[0]):
                folders.append(path)
            else:
                yield path, status, output
        for path in folders:
            yield from self._walk(path, _stat(path), above | {here}, output)

    def _warn_of_spreadsheet(self, folder: str, manifest: dict[str, Any]) -> None:
        if manifest.get("output", {}).get("name") == SPREADSHEET:
            self._inputs.warn(
                f'{folder} was written with --spreadsheet, so text such as 007 was read as ="007"; '
                "write it with --format csv for another job."
            )

    def _warn_of_copies(self, prefix: str, names: list[str]) -> None:
        """Warn of compressed files that may be copies of others among the sorted names."""
        text = "/".join(names).lower()
        for name in names if any(suffix in text for suffix in COMPRESSED_SUFFIXES) else ():
            if name.lower().endswith(COMPRESSED_SUFFIXES):
                plain = name.rpartition(".")[0]
                if _has(names, plain) and not os.path.isdir(prefix + plain):
                    self._inputs.warn(
                        f"{prefix}{name} may be a compressed copy of {os.path.basename(plain)}, "
                        "and both were read; if one is enough, remove the other."
                    )


def _has(names: list[str], name: str) -> bool:
    from bisect import bisect_left

    at = bisect_left(names, name)
    return names[at : at + 1] == [name]


def _names_in(folder: str) -> list[str]:
    try:
        return os.listdir(folder)
    except OSError:
        return []


def _stat(path: str) -> _Status:
    try:
        found = os.stat(path)
    except OSError as error:
        raise NotFoundError(f"{path}: cannot be read ({error.strerror}).") from error
    return found.st_mode, found.st_dev, (found.st_size, found.st_mtime_ns, found.st_ino)


def _check_readable(path: str, mode: int) -> None:
    if not S_ISREG(mode):
        raise UsageError(
            f"{path}: not a regular file, so it cannot be read again after a crash; "
            "write its data to a file first, or pipe it to the INPUT -."
        )
    if not os.access(path, os.R_OK):
        raise NotFoundError(f"{path}: cannot be read (Permission denied).")


def _given_twice(path: str, first: str) -> UsageError:
    also = f" (also as {first})" if first != path else ""
    return UsageError(f"{path} is given twice{also}; name it once.")


def _path_of_file_url(name: str) -> str:
    if not name.startswith("file://"):
        return name
    from urllib.parse import unquote

    return unquote(name.removeprefix("file://").removeprefix("localhost"))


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


def is_excluded(path: str, inputs: Iterable[str]) -> bool:
    """Return whether `find_inputs` leaves out this file of a directory because of its name."""
    for name in inputs:
        folder = os.path.join(os.path.abspath(name), "")
        if path.startswith(folder):
            names = path.removeprefix(folder).split(os.sep)
            return names[-1] == MANIFEST or any(map(is_hidden, names))
    return False


def check_outside_output(inputs: InputList, out: str, url: str = "") -> None:
    """Raise UsageError if an input lies in the output directory, except in the job's own files.

    Adds a warning for each unfinished output among the inputs that is not this job's, which
    is `url` if executors write there.
    """
    inodes = set()
    for folder, folders, names in os.walk(out):
        if folder == out:
            folders[:] = set(folders) - {STEPS, ".job"}
        inodes |= {os.lstat(os.path.join(folder, name)).st_ino for name in names}
    inside = os.path.realpath(out) + os.sep
    for folder in inputs.unfinished:
        is_own = is_url(url) and f"{url}/".startswith(f"{folder}/")
        if not is_own and not inside.startswith(os.path.realpath(folder) + os.sep):
            inputs.warn(f"{folder} was left out: it is the output of a job that has not finished.")
    for path, identity, _, _ in inputs if inodes else ():
        if identity[2] in inodes and is_local(path) and os.path.realpath(path).startswith(inside):
            raise inside_output(path, out)


def inside_output(path: str, out: str) -> UsageError:
    """Return the error for an input that lies in the output folder."""
    return UsageError(
        f"{path} is inside --out {out}: the job would read its own output; "
        "name an --out outside the inputs."
    )
