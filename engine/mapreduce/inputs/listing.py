"""Finds the files of a job's INPUTs and records their identity, without opening them.

A file is identified by (size, modification time, inode). Workers compare these when they read it,
so a file that changes during a job fails the job instead of giving a wrong result.
"""

from __future__ import annotations

import os
from stat import S_IFREG, S_IROTH, S_ISDIR, S_ISREG

from engine.errors import EngineError, NotFoundError, UsageError
from engine.mapreduce.inputs.input_files import (
    COMPRESSED_SUFFIXES,
    EDITION_MARKS,
    FOLDER_MARKS,
    HEAD_BYTES,
    PART_MARKS,
    STDIN,
    InputFile,
    Selection,
    is_hidden_match,
    is_local,
    is_url,
    order_outputs,
    selection_of,
    stream_input,
    visible_names,
    warn_of_outputs,
)
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.outputs.output_committer import MANIFEST, OUTPUT_PREFIX, STEPS, read_manifest
from engine.mapreduce.outputs.output_formats import SPREADSHEET
from engine.mapreduce.store_url import is_store_url, parse_store_url
from engine.static_typing import TYPE_CHECKING, Any, Callable, Iterable, Iterator
from engine.terminal import quote, quote_path

if TYPE_CHECKING:
    from engine.mapreduce.inputs.folder_rules import FolderRules
    from engine.mapreduce.inputs.path_filter import PathFilter
    from engine.mapreduce.inputs.remote.remote_listing import RemoteFinder
    from engine.mapreduce.request import Request

_TYPE_AND_ACCESS, _PUBLIC_FILE = 0o170000 | S_IROTH, S_IFREG | S_IROTH
_MANY_FILES = 200
"""In a directory with more files than this, a compiled kernel calls `stat` instead of Python. For
fewer files, loading the kernel would take longer than it saves."""
_Status = tuple[int, int, tuple[int, int, int]]
"""What the listing keeps of a `stat` result: (mode, device, (size, mtime in ns, inode))."""
_Found = tuple[str, _Status, str]
"""A file that the listing has found: (path, status, output folder). The last is the subdirectory
that holds the file if that is another job's output, and otherwise ""."""
_ALL = Selection()


def selection_for(request: Request) -> Selection:
    """Return the `--include` and `--exclude` settings of a request as a `Selection`, completed with
    the absolute paths of its INPUTs."""
    selection: Selection = request.selection or selection_of(request.options)
    if not selection.has_patterns or selection.roots:
        return selection
    from engine.mapreduce.inputs.path_filter import roots_of

    return selection._replace(roots=tuple(roots_of(map(_path_of_file_url, request.inputs))))


def find_inputs(
    names: Iterable[str], selection: Selection = _ALL, *, may_be_empty: bool = False
) -> InputList:
    """Return all files of a job's INPUTs. The INPUTs keep their order, and the files of a directory
    or pattern are sorted by path.

    In directories, hidden files are left out (`is_hidden`), and so is the manifest of another job's
    output. A file that can be reached in several ways, as through links, is listed once. Neither
    standard input nor the data at a URL is read.

    An error names the file or folder that cannot be used. It is also an error if `selection` leaves
    no file, unless `may_be_empty` is set.
    """
    inputs = InputList()
    inputs.extend(_Finder(inputs, selection).find(names, may_be_empty=may_be_empty))
    return inputs


def find_small_inputs(
    names: Iterable[str], bytes_max: int, files_max: int, selection: Selection = _ALL
) -> InputList | None:
    """Return all files of a job's INPUTs, as `find_inputs` does, if they are few and small. Stops
    and returns None as soon as they reach `bytes_max` or `files_max`."""
    inputs = InputList()
    for entry in _Finder(inputs, selection).find(names):
        inputs.extend([entry])
        if inputs.bytes >= bytes_max or len(inputs) >= files_max:
            return None
    return inputs


class _Finder:
    """Finds the files of a job's INPUTs. It yields the files, and records warnings and other
    details in the `InputList` to which the caller adds them."""

    def __init__(self, inputs: InputList, selection: Selection) -> None:
        self._inputs, self._selection = inputs, selection
        self._paths: PathFilter | None = None
        if selection.has_patterns:
            from engine.mapreduce.inputs.path_filter import path_filter

            self._paths = path_filter(selection)
        self._left_out = 0
        """Number of the files and folders that `--include` or `--exclude` has left out, or that
        were skipped as unreadable."""
        self._skipped: set[str] = set()
        self._editions: dict[str, list[str]] = {}
        self._inodes: dict[int, int] = {}
        """Bit set of the inodes that were already listed, so that no file is read twice. Each value
        has the bits of 64 consecutive inodes of one device."""
        self._sources: dict[str, str] = {}
        """For each input found so far that is not a local file, its path as messages show it, by
        its full URL. This detects an input that is given twice."""
        self._urls: dict[str, int] = {}
        self._folder_rules: FolderRules | None = None
        self._remote: RemoteFinder | None = None

    def find(self, names: Iterable[str], *, may_be_empty: bool = False) -> Iterator[InputFile]:
        for name in map(_path_of_file_url, names):
            is_file = name != "-" and not is_url(name)
            yield from self._find_local(name) if is_file else self._find_other(name)
        self._find_editions("", sorted(filter(is_local, self._inputs.named)))
        if self._editions:
            from engine.mapreduce.inputs.editions import describe_editions

            self._inputs.warn(f"{describe_editions(self._editions)}.")
        if self._inodes or self._sources or may_be_empty:
            return
        if self._inputs.notes:
            from engine.mapreduce.inputs.document_counts import skip_warnings

            raise NotFoundError(f"No input is left: {skip_warnings(self._inputs.notes)[0]}")
        if self._paths and (self._left_out or self._remote):
            raise NotFoundError(self._selection.describe_empty())
        raise UsageError("No inputs: name at least one file or directory.")

    def _find_other(self, name: str) -> Iterator[InputFile]:
        """Yield the input files for an INPUT that is not local: `-` for standard input, a store or
        a URL."""
        from engine.mapreduce.inputs.remote.url_names import canonical_url, query_digest

        if name == "-":
            entries = [stream_input(STDIN)]
        elif is_store_url(name):
            entries = [stream_input(str(parse_store_url(name)), name)]
        else:
            from engine.mapreduce.inputs.remote.remote_listing import RemoteFinder

            if self._remote is None:
                warn, unfinished = self._inputs.warn, self._inputs.unfinished.append
                self._remote = RemoteFinder(
                    warn, self._warn_of_spreadsheet, unfinished, self._paths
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
                if name in ("-", entry.source):
                    self._inputs.named.append(entry.path)
                yield entry
            elif name in ("-", entry.source):
                raise _given_twice(entry.path, self._sources[key])

    def _find_local(self, name: str) -> Iterator[InputFile]:
        """Yield the input files for an INPUT that is a local path or glob pattern. Raises
        NotFoundError if it has no files."""
        is_pattern = any(mark in name for mark in "*?[") and not os.path.lexists(name)
        unfinished, left_out = len(self._inputs.unfinished), self._left_out
        files = self._match(name) if is_pattern else self._list(name, is_named=True)
        absolute, inodes = os.path.abspath(name), self._inodes
        outputs: dict[str, None] = {}
        for path, (mode, device, identity), output in files:
            outputs[output] = None
            if mode & _TYPE_AND_ACCESS != _PUBLIC_FILE and not self._is_readable(path, mode):
                continue
            inode = identity[2]
            key, bit = device << 64 | inode >> 6, 1 << (inode & 63)
            if not (known := inodes.get(key, 0)) & bit:
                inodes[key] = known | bit
                yield tuple.__new__(InputFile, (path, identity, "", False))  # twice as fast
            elif path == absolute:
                same = (one.path for one in self._inputs if one.identity[2] == inode)
                raise _given_twice(path, next(same))
        is_empty = not outputs and self._left_out == left_out
        if is_empty and self._inputs.unfinished[unfinished:]:
            from engine.mapreduce.inputs.folder_rules import describe_unfinished

            raise NotFoundError(describe_unfinished(self._inputs.unfinished[-1]))
        if is_empty:
            _check_outside_archives(name)
            what = "no file matches this pattern" if is_pattern else "no files in it to read"
            raise NotFoundError(f"{name}: {what}.")
        warn_of_outputs(outputs, self._inputs.warn)

    def _list(self, name: str, *, is_named: bool = False) -> Iterable[_Found]:
        """Return the file `name` itself, or all files below it if it is a directory. `is_named` is
        True if the user has given this name, and not a pattern that matches it."""
        path = os.path.abspath(name)
        self._inputs.roots.append((path, name))
        # The name of a part ends with a number, or like "ab"; this test is quicker than `_choose`.
        needs_choice = self._paths or path[-1].isdigit() or "a" in path[-4:]
        if needs_choice and not is_named and not self._choose("", [path]):
            return []
        try:
            if not (status := _stat(path) if is_named else self._stat(path)):
                return []
        except NotFoundError:
            _check_outside_archives(name)
            raise
        if S_ISDIR(status[0]):
            return self._walk(path, status, set(), "")
        if needs_choice and is_named and not self._choose("", [path], is_named=True):
            return []
        if rules := self._rules_for(os.path.basename(path)):
            rules.check_file(path, is_named=is_named)
        if is_named:
            self._inputs.named.append(path)
        return [(path, status, "")]

    def _choose(self, prefix: str, names: list[str], *, is_named: bool = False) -> list[str]:
        """Return those `names` in the directory `prefix` that are folders, or files which
        `--include` and `--exclude` select.

        A part of a split archive, such as `a.zip.002`, raises UnreadableFile, or is left out if the
        job has `--skip-unreadable`.
        """
        chosen = names
        if paths := self._paths:
            chosen = [name for name in names if _is_chosen(paths, prefix + name, is_named)]
        text = "/".join(chosen).lower()
        if any(mark in text for mark in PART_MARKS):
            chosen = [name for name in chosen if not self._is_part(prefix + name)]
        self._left_out += len(names) - len(chosen)
        return chosen

    def _is_part(self, path: str) -> bool:
        from engine.mapreduce.inputs.file_types import UnreadableFile
        from engine.mapreduce.inputs.split_archives import check_part, has_name_of_part

        try:
            if has_name_of_part(path) and (head := _head(path)):
                check_part(path, head)
        except UnreadableFile as error:
            self._skip(path, error, error.reason)
            return True
        return False

    def _skip(self, path: str, error: EngineError, reason: str) -> None:
        """Handle a file or folder that cannot be read: record it as skipped if the job has
        `--skip-unreadable`, and otherwise raise `error`."""
        if not self._selection.skips_unreadable:
            raise error
        from engine.mapreduce.inputs.document_counts import unreadable_notes

        self._left_out += 1
        if path not in self._skipped:
            self._skipped.add(path)
            self._inputs.notes += unreadable_notes(path, reason)

    def _stat(self, path: str) -> _Status | None:
        try:
            return _stat(path)
        except NotFoundError as error:
            advice = f"{str(error).removesuffix('.')}; correct that, or add --skip-unreadable."
            reason = "a broken link" if os.path.islink(path) else "no access"
            self._skip(path, NotFoundError(advice), reason)
            return None

    def _is_readable(self, path: str, mode: int) -> bool:
        if not S_ISREG(mode):
            text = (
                f"{path}: not a regular file, so it cannot be read again after a crash; "
                "write its data to a file first, or pipe it to the INPUT -."
            )
            self._skip(path, UsageError(text), "not a regular file")
        elif not os.access(path, os.R_OK):
            text = f"{path}: cannot be read (Permission denied)."
            self._skip(path, NotFoundError(text), "no access")
        return path not in self._skipped

    def _rules_for(self, names: str) -> FolderRules | None:
        """Return the `FolderRules` with which to check a folder for Delta, Iceberg and Hudi tables
        and for outputs of unfinished jobs. `names` are the names to check, joined by "/". Returns
        None if none of them suggests such a table or output, so that no check is needed."""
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
        """Yield the files below a directory. Symbolic links to directories are followed, unless
        they lead back to a directory that encloses them."""
        here, prefix = (status[1], status[2][2]), os.path.join(folder, "")
        if here in above:
            return
        if self._paths and self._paths.folder(prefix[:-1]).is_excluded:
            self._left_out += 1
            return
        try:
            found = os.listdir(folder)
        except OSError as error:
            text = f"{folder}: cannot be listed ({error.strerror})."
            self._skip(folder, NotFoundError(text), "a folder without access")
            return
        rules = self._rules_for("/".join(found))
        names = sorted(rules.check_folder(folder, found) if rules else visible_names(found))
        if not names and (".job" in found or STEPS in found):
            self._inputs.unfinished.append(folder)
        names = self._choose(prefix, names)
        self._warn_of_copies(prefix, names)
        may_be_output = MANIFEST in names or f"/{OUTPUT_PREFIX}" in "/".join(["", *names])
        if may_be_output and (manifest := read_manifest(folder)) is not None:
            is_marked = MANIFEST in names or "manifest" in manifest
            output = output or (folder if above and is_marked else "")
            self._warn_of_spreadsheet(folder, manifest)
            names = order_outputs(names, {MANIFEST: manifest})
        folders = []
        status_of: Callable[[str], _Status | None] = self._stat
        if len(names) > _MANY_FILES:
            from engine.kernels.small_files import status_of
        for name in names:
            path = prefix + name
            if not (known := status_of(path) or self._stat(path)):
                continue
            if S_ISDIR(known[0]):
                folders.append(path)
            else:
                yield path, known, output
        for path in folders:
            yield from self._walk(path, _stat(path), above | {here}, output)

    def _warn_of_spreadsheet(self, folder: str, manifest: dict[str, Any]) -> None:
        if manifest.get("output", {}).get("name") == SPREADSHEET:
            self._inputs.warn(
                f'{folder} was written with --spreadsheet, so text such as 007 was read as ="007"; '
                "write it with --format csv for another job."
            )

    def _find_editions(self, prefix: str, names: list[str]) -> None:
        text = "/".join(names)
        if any(mark in text for mark in EDITION_MARKS):
            from engine.mapreduce.inputs.editions import find_editions

            books = find_editions(names, lambda name: _has(names, name))
            self._editions |= {prefix + path: others for path, others in books.items()}

    def _warn_of_copies(self, prefix: str, names: list[str]) -> None:
        """Warn if the directory `prefix` seems to have the same text twice: as several editions of
        a book, or as a file and its compressed copy, such as `a.txt` and `a.txt.gz`. `names` must
        be sorted."""
        self._find_editions(prefix, names)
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


def _head(path: str) -> bytes:
    """Return the first bytes of a regular file, or b"" if it is not readable. That problem is
    reported later, when the file is listed."""
    if os.path.isfile(path) and os.access(path, os.R_OK):
        with open(path, "rb") as file:
            return file.read(HEAD_BYTES)
    return b""


def _is_chosen(paths: PathFilter, path: str, is_named: bool) -> bool:
    """Return whether `--include` and `--exclude` select a path, or whether it is a folder or
    archive in which they may select files.

    An archive is normally recognized by its name. If the user has named the file directly
    (`is_named`), its first bytes are checked too.
    """
    if paths.admits(path):
        return True
    if not is_named:
        return os.path.isdir(path)
    from engine.mapreduce.inputs.file_types import is_packed

    return not paths.excludes(path) and is_packed(path, _head(path))


def _check_outside_archives(name: str) -> None:
    """Raise UsageError with advice if a path or pattern continues inside an archive, as
    `books.zip/a.txt` does."""
    from glob import iglob

    from engine.mapreduce.inputs.path_filter import is_archive_name

    parts = name.split("/")
    for end in range(1, len(parts)):
        archive, members = "/".join(parts[:end]), "/".join(parts[end:])
        if members and is_archive_name(archive):
            found = [archive] if os.path.lexists(archive) else list(iglob(archive, recursive=True))
            if found and not any(map(os.path.isdir, found)):
                raise UsageError(
                    f"{name}: a path ends at an archive; to choose among its members, "
                    f"give {quote_path(archive)} --include{'=' if members[0] == '-' else ' '}"
                    f"{quote(members)}."
                )


def _given_twice(path: str, first: str) -> UsageError:
    also = f" (also as {first})" if first != path else ""
    return UsageError(f"{path} is given twice{also}; name it once.")


def _path_of_file_url(name: str) -> str:
    if not name.startswith("file://"):
        return name
    from urllib.parse import unquote

    return unquote(name.removeprefix("file://").removeprefix("localhost"))


def _match_pattern(pattern: str) -> list[str]:
    """Return the sorted paths that match a glob pattern. Leading components that are existing
    folders are taken literally, even if their names have brackets or other wildcards."""
    import glob

    root, rest = "", pattern
    while os.sep in rest and os.path.isdir(folder := root + rest[: rest.index(os.sep) + 1]):
        root, rest = folder, pattern.removeprefix(folder)
    matches = glob.glob(rest, root_dir=root or None, recursive=True)
    return sorted(root + match for match in matches if not is_hidden_match(match, rest))


def _read_manifests(paths: list[str]) -> dict[str, dict[str, Any]]:
    """Read the manifest of each folder in which one of `paths` is named like a job's output file.
    Return the manifests by their own paths."""
    marks = (f"{os.sep}mr-out-", f"{os.sep}{MANIFEST}")
    folders = {os.path.dirname(path) for path in paths if marks[0] in path or marks[1] in path}
    found = {os.path.join(folder, MANIFEST): read_manifest(folder) for folder in folders}
    return {path: manifest for path, manifest in found.items() if manifest is not None}


def check_outside_output(inputs: InputList, out: str, url: str = "") -> None:
    """Raise UsageError if an input lies inside the output directory `out`. The job's own work files
    there, such as those of earlier steps, are allowed.

    This also adds a warning for each input folder that is the unfinished output of another job.
    `url` is this job's remote output folder, if workers write there directly.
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
