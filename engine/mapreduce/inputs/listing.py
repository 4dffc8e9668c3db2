"""Finds the files of a job's INPUTs and records their identity, without opening them.

A file is identified by (size, modification time, inode). Workers compare these when they read it,
so a file that changes during a job fails the job instead of giving a wrong result.
"""

from __future__ import annotations

import os
from stat import S_IFREG, S_IROTH, S_ISDIR, S_ISREG

from engine.errors import EngineError, NotFoundError, UsageError
from engine.mapreduce.inputs.input_files import (
    DUPLICATE_MARKS,
    FOLDER_MARKS,
    HEAD_BYTES,
    HIDDEN_FILES,
    JOB_OUTPUTS,
    PART_MARKS,
    STDIN,
    SUCCESS,
    TEMPORARY,
    InputFile,
    Selection,
    has_wildcard,
    is_local,
    is_marker,
    is_partition,
    is_url,
    order_outputs,
    selection_of,
    split_hidden,
    stream_input,
    without_file_scheme,
)
from engine.mapreduce.inputs.input_list import InputList
from engine.mapreduce.outputs.output_committer import (
    JOB,
    MANIFEST,
    OUTPUT_PREFIX,
    STEPS,
    read_manifest,
)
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
"""A file that the listing has found: (path, status, output folder). The last is the file's folder
if the file is an output of another job, and otherwise ""."""
_ALL = Selection()


def selection_for(request: Request) -> Selection:
    """Return the `--include` and `--exclude` settings of a request as a `Selection`, completed with
    the absolute paths of its INPUTs."""
    selection: Selection = request.selection or selection_of(request.options)
    if not selection.has_patterns or selection.roots:
        return selection
    from engine.mapreduce.inputs.path_filter import roots_of

    return selection._replace(roots=tuple(roots_of(map(without_file_scheme, request.inputs))))


def find_inputs(
    names: Iterable[str], selection: Selection = _ALL, *, may_be_empty: bool = False
) -> InputList:
    """Return all files of a job's INPUTs. The INPUTs keep their order, and the files of a directory
    or pattern are sorted by path.

    Directories and patterns leave out hidden files (`is_hidden`), what a Maildir has besides mail,
    and the outputs of other jobs if there are other files too. A file that can be reached in
    several ways, as through links, is listed once, or once in each partition such as `day=1`.
    Neither standard input nor the data at a URL is read.

    An error names the file or folder that cannot be used. It is also an error if `selection` leaves
    no file, unless `may_be_empty` is set.
    """
    inputs = InputList()
    inputs.extend(_Finder(inputs, selection).find(names, may_be_empty=may_be_empty))
    if inputs.skipped:
        from engine.mapreduce.inputs.document_counts import SKIPPED, count_note

        inputs.notes += [count_note(kind, SKIPPED, n) for kind, n in inputs.skipped.items()]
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
    """Finds the files of a job's INPUTs. It yields the files, and records what it skips and other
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
        self._duplicates: dict[str, list[str]] = {}
        self._in_duplicates: set[str] = set()
        """All paths in `_duplicates`. The user may name these in addition to their folder."""
        self._inodes: dict[int, int] = {}
        """Bit set of the inodes that were already listed, so that no file is read twice. Each value
        has the bits of 64 consecutive inodes of one device."""
        self._paths_of: dict[tuple[int, int, int], dict[int, str]] = {}
        """The paths of the first `_indexed` inputs by their identities and indexes. It is only
        filled once a file in a partition is found again."""
        self._indexed = 0
        self._folders: dict[int, int] = {}
        """Bit set of the folders that were listed."""
        self._hidden: dict[int, int] = {}
        """Bit set of the hidden files and folders that were passed. Another INPUT may name them."""
        self._outputs: dict[str, tuple[int, int]] = {}
        """The (device, inode) of a file of each output folder that was passed."""
        self._unfinished: list[str] = []
        """The outputs without files that were found in the current INPUT."""
        self._sources: dict[str, str] = {}
        """For each input found so far that is not a local file, its path as messages show it, by
        its full URL. This detects an input that is given twice."""
        self._urls: dict[str, int] = {}
        self._folder_rules: FolderRules | None = None
        self._remote: RemoteFinder | None = None

    def find(self, names: Iterable[str], *, may_be_empty: bool = False) -> Iterator[InputFile]:
        for name in map(without_file_scheme, names):
            is_file = name != "-" and not is_url(name)
            yield from self._find_local(name) if is_file else self._find_other(name)
        self._check_duplicates()
        self._count_skipped()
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
                self._remote = RemoteFinder(self._inputs.unfinished.append, self._skip, self._paths)
            entries = self._remote.find(name)
            self._find_duplicates("", [entry.path for entry in entries])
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
            elif name == entry.source and entry.path in self._in_duplicates:
                self._inputs.named.append(entry.path)
            elif name in ("-", entry.source):
                raise _given_twice(entry.path, self._sources[key])

    def _find_local(self, name: str) -> Iterator[InputFile]:
        """Yield the input files for an INPUT that is a local path or glob pattern. Raises
        NotFoundError if it has no files."""
        is_pattern = has_wildcard(name) and not os.path.lexists(name)
        left_out, self._unfinished = self._left_out, []
        files = self._match(name) if is_pattern else self._list(name, is_named=True)
        absolute, inodes, is_empty = os.path.abspath(name), self._inodes, True
        for path, (mode, device, identity), _ in self._without_outputs(files):
            is_empty = False
            if mode & _TYPE_AND_ACCESS != _PUBLIC_FILE and not self._is_readable(path, mode):
                continue
            if not identity[0] and self._is_empty_download(path):
                continue
            inode = identity[2]
            key, bit = device << 64 | inode >> 6, 1 << (inode & 63)
            if not (known := inodes.get(key, 0)) & bit:
                inodes[key] = known | bit
                yield tuple.__new__(InputFile, (path, identity, "", False))  # twice as fast
            elif path == absolute and self._inputs.named.count(path) > 1:
                raise _given_twice(path, path)
            elif "=" in path and self._is_in_new_partition(path, identity):
                yield InputFile(path, identity)
        if not is_empty or self._left_out != left_out:
            return
        if self._unfinished:
            from engine.mapreduce.inputs.folder_rules import describe_unfinished

            raise NotFoundError(describe_unfinished(self._unfinished[-1]))
        _check_outside_archives(name)
        what = "no file matches this pattern" if is_pattern else "no files in it to read"
        raise NotFoundError(f"{name}: {what}.")

    def _is_in_new_partition(self, path: str, identity: tuple[int, int, int]) -> bool:
        """Return whether a further path to a listed file gives other rows, because a partition
        column such as `day` has another value than in each of the file's earlier paths.

        If it only adds columns to an earlier path, such as `current/a.csv`, it replaces that.
        """
        from engine.mapreduce.inputs.partition_paths import are_other_partitions, has_more_columns

        entries = self._inputs.between(self._indexed, len(self._inputs))
        for index, entry in enumerate(entries, self._indexed):
            self._paths_of.setdefault(entry.identity, {})[index] = entry.path
        self._indexed, paths = len(self._inputs), self._paths_of.get(identity, {})
        for index, earlier in paths.items():
            if not are_other_partitions(path, earlier):
                if has_more_columns(path, earlier):
                    paths[index] = path
                    self._inputs.rename(index, path)
                return False
        return bool(paths)

    def _without_outputs(self, files: Iterable[_Found]) -> Iterator[_Found]:
        """Yield the files of one INPUT, except for the outputs of other jobs. These are yielded
        only if it has nothing else."""
        outputs, has_others = [], False
        for found in files:
            if found[2]:
                outputs.append(found)
            else:
                has_others = True
                yield found
        if has_others:
            self._outputs |= {folder: (one[1], one[2][2]) for _, one, folder in outputs}
            return
        self._inputs.unfinished += self._unfinished
        for folder in dict.fromkeys(folder for _, _, folder in outputs):
            _check_manifest(folder, read_manifest(folder))
        yield from outputs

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
            return self._walk(path, status, is_named)
        if needs_choice and is_named and not self._choose("", [path], is_named=True):
            return []
        if rules := self._rules_for(os.path.basename(path)):
            rules.check_file(path, is_named=is_named)
        if is_named:
            self._inputs.named.append(path)
            if path.endswith(".csv") and os.path.basename(path).startswith(OUTPUT_PREFIX):
                _check_manifest(folder := os.path.dirname(path), read_manifest(folder))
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

    def _is_empty_download(self, path: str) -> bool:
        """Return whether a file of 0 bytes is skipped because it should be compressed or an
        archive. Without `--skip-unreadable`, that raises UnreadableFile."""
        from engine.mapreduce.inputs.file_types import UnreadableFile, failed_download

        if failed_download(path, b""):
            text = (
                f"{path} has 0 bytes, too few for a compressed file or archive; copy it again, "
                "or leave it out with --exclude or --skip-unreadable."
            )
            self._skip(path, UnreadableFile(text), "0 bytes")
        return path in self._skipped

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
            reason = "a broken link" if os.path.islink(path) else "no access"
            what = f"{path} is {reason}" if os.path.islink(path) else str(error).removesuffix(".")
            advice = f"{what}; correct that, or add --skip-unreadable."
            self._skip(path, NotFoundError(advice), reason)
            return None

    def _is_readable(self, path: str, mode: int) -> bool:
        if not S_ISREG(mode):
            text = (
                f"{path}: not a regular file, so it cannot be read again after a crash; "
                "write its data to a file first, pipe it to the INPUT -, or add --skip-unreadable."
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

            self._folder_rules = FolderRules(_names_in)
        return self._folder_rules

    # --- folders and patterns ---

    def _match(self, pattern: str) -> Iterator[_Found]:
        from functools import lru_cache

        from engine.mapreduce.inputs.local_patterns import match_pattern

        unfinished = []

        @lru_cache(2)
        def list_folder(name: str) -> tuple[list[str], list[str]]:
            found = self._read_folder(folder := os.path.abspath(name))
            if self._is_unfinished_by_spark(folder, found):
                unfinished.append(os.path.join(folder, ""))
            return _split_names(folder, found)

        root, matches = match_pattern(pattern, list_folder, self._pass_hidden)
        paths = sorted({path for match in matches for path, _, _ in self._list(match)})
        for folder in unfinished:
            if any(path.startswith(folder) for path in paths):
                from engine.mapreduce.inputs.folder_rules import unfinished_spark_output

                raise unfinished_spark_output(folder)
        self._find_duplicates("", paths)
        manifests = _read_manifests(paths)
        named = os.path.abspath(root)
        for path in order_outputs(paths, manifests):
            folder, _, name = path.rpartition("/")
            manifest = name.startswith(OUTPUT_PREFIX) and manifests.get(f"{folder}/{MANIFEST}")
            is_output = manifest and _may_skip_output(folder, manifest, folder == named)
            yield path, _stat(path), folder if is_output else ""

    def _walk(self, top: str, status: _Status, is_named: bool) -> Iterator[_Found]:
        """Yield the files below a directory. Symbolic links to directories are followed, unless
        they lead back to a directory that encloses them."""
        pending, above = [(top, status, 0)], list[tuple[int, int]]()
        while pending:
            folder, status, depth = pending.pop()
            del above[depth:]
            if (here := (status[1], status[2][2])) in above:
                continue
            above.append(here)
            _add_inode(self._folders, *here)
            names, has_outputs = self._names_to_read(folder, is_named and not depth)
            prefix, folders = os.path.join(folder, ""), []
            status_of: Callable[[str], _Status | None] = self._stat
            if len(names) > _MANY_FILES:
                from engine.kernels.small_files import status_of
            for name in names:
                path = prefix + name
                if not (known := status_of(path) or self._stat(path)):
                    continue
                if S_ISDIR(known[0]):
                    folders.append((path, known, depth + 1))
                else:
                    is_output = has_outputs and name.startswith(OUTPUT_PREFIX)
                    yield path, known, folder if is_output else ""
            pending += reversed(folders)

    def _names_to_read(self, folder: str, is_named: bool) -> tuple[list[str], bool]:
        """Check a folder. Return the names in it that the job may read, in their order, and whether
        it is an output of another job that may be skipped."""
        found, prefix = self._read_folder(folder), os.path.join(folder, "")
        if rules := self._rules_for("/".join(found)):
            rules.check_folder(folder, found)
        if self._is_unfinished_by_spark(folder, found):
            from engine.mapreduce.inputs.folder_rules import unfinished_spark_output

            raise unfinished_spark_output(folder)
        names, hidden = _split_names(folder, found)
        for name in hidden:
            self._pass_hidden(prefix + name)
        if not names and (JOB in found or STEPS in found):
            self._unfinished.append(folder)
        names = self._choose(prefix, sorted(names))
        self._find_duplicates(prefix, names)
        may_be_output = MANIFEST in names or f"/{OUTPUT_PREFIX}" in "/".join(["", *names])
        if not may_be_output or (manifest := read_manifest(folder)) is None:
            return names, False
        names = order_outputs(names, {MANIFEST: manifest})
        return names, _may_skip_output(folder, manifest, is_named)

    def _read_folder(self, folder: str) -> list[str]:
        """Return all names in a folder, or none if it is excluded or skipped as unreadable."""
        if self._paths and self._is_excluded(folder):
            self._left_out += 1
            return []
        try:
            return os.listdir(folder)
        except OSError as error:
            text = (
                f"{folder}: cannot be listed ({error.strerror}); correct that, or leave it out "
                "with --exclude or --skip-unreadable."
            )
            self._skip(folder, NotFoundError(text), "a folder without access")
            return []

    def _is_excluded(self, folder: str) -> bool:
        return self._paths is not None and self._paths.folder(folder.rstrip("/")).is_excluded

    def _is_unfinished_by_spark(self, folder: str, names: list[str]) -> bool:
        is_open = TEMPORARY in names and SUCCESS not in names
        return is_open and not self._is_excluded(os.path.join(folder, TEMPORARY))

    # --- files that are skipped, or that repeat others ---

    def _pass_hidden(self, path: str) -> None:
        """Count a hidden file or folder as skipped, unless the user has left it out anyway."""
        if is_marker(os.path.basename(path)):
            return
        if paths := self._paths:
            path = os.path.abspath(path)
            if self._is_excluded(path) if os.path.isdir(path) else not paths.admits(path):
                return
        try:
            status = os.stat(path)
        except OSError:
            return  # a broken link, as Emacs uses for a lock, holds no text
        _add_inode(self._hidden, status.st_dev, status.st_ino)

    def _count_skipped(self) -> None:
        """Record how many hidden files and outputs were passed, and not read through another
        INPUT."""
        inodes, folders = self._inodes, self._folders
        hidden = sum(
            (bits & ~inodes.get(key, 0) & ~folders.get(key, 0)).bit_count()
            for key, bits in self._hidden.items()
        )
        outputs = sum(not _has_inode(inodes, *file) for file in self._outputs.values())
        if self._remote:
            read = self._sources.values()
            hidden += _count_unread(self._remote.hidden, read)
            outputs += _count_unread(self._remote.outputs, read)
        counts = {HIDDEN_FILES: hidden, JOB_OUTPUTS: outputs}
        self._inputs.skipped = {kind: count for kind, count in counts.items() if count}

    def _find_duplicates(self, prefix: str, names: list[str]) -> None:
        """Remember which of the `names` in the directory `prefix` seem to hold the same text."""
        text = "/".join(names).lower()
        if any(mark in text for mark in DUPLICATE_MARKS):
            from engine.mapreduce.inputs.duplicates import find_duplicates

            known = set(names)

            def is_read(name: str) -> bool:
                return name in known and not os.path.isdir(prefix + name)

            for kept, others in find_duplicates(names, is_read).items():
                self._duplicates[prefix + kept] = [prefix + name for name in others]
                self._in_duplicates.update(prefix + name for name in (kept, *others))

    def _check_duplicates(self) -> None:
        """Raise UsageError if the job would read a text twice, unless the user has named all its
        files but one."""
        named = set(self._inputs.named) if self._duplicates else set()
        if texts := {
            kept: others
            for kept, others in self._duplicates.items()
            if len({kept, *others} - named) > 1
        }:
            from engine.mapreduce.inputs.duplicates import duplicates_error

            raise duplicates_error(texts)


def _split_names(folder: str, names: list[str]) -> tuple[list[str], list[str]]:
    """Divide the names in a folder into those that a job reads and those that it skips."""
    if "cur" in names and "new" in names:
        from engine.mapreduce.inputs.maildir import is_maildir, split_maildir

        if is_maildir(folder):
            return split_maildir(folder, names)
    return split_hidden(names)


def _may_skip_output(folder: str, manifest: dict[str, Any], is_named: bool) -> bool:
    """Return whether the output of another job is skipped if its INPUT has other files too. If not,
    check that it can be read."""
    if is_named or is_partition(folder):
        _check_manifest(folder, manifest)
        return False
    return True


def _check_manifest(folder: str, manifest: dict[str, Any] | None) -> None:
    if manifest and manifest.get("output", {}).get("name") == SPREADSHEET:
        from engine.mapreduce.inputs.folder_rules import spreadsheet_output

        raise spreadsheet_output(folder)


def _add_inode(bits: dict[int, int], device: int, inode: int) -> None:
    key = device << 64 | inode >> 6
    bits[key] = bits.get(key, 0) | 1 << (inode & 63)


def _has_inode(bits: dict[int, int], device: int, inode: int) -> bool:
    return bool(bits.get(device << 64 | inode >> 6, 0) >> (inode & 63) & 1)


def _count_unread(passed: set[str], read: Iterable[str]) -> int:
    """Return how many of the `passed` URLs are neither among the files that are `read` nor their
    folders."""
    return len(passed.difference(*((url, url.rpartition("/")[0]) for url in read if passed)))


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
                if split_hidden(parts[end:])[1]:
                    raise UsageError(f"{name}: a path ends at an archive; unpack it first.")
                raise UsageError(
                    f"{name}: a path ends at an archive; to choose among its members, "
                    f"give {quote_path(archive)} --include{'=' if members[0] == '-' else ' '}"
                    f"{quote(members)}."
                )


def _given_twice(path: str, first: str) -> UsageError:
    also = f" (also as {first})" if first != path else ""
    return UsageError(f"{path} is given twice{also}; name it once.")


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

    Another job's unfinished output among the inputs raises UsageError too. `url` is this job's
    remote output folder, if workers write there directly.
    """
    inodes = set()
    for folder, folders, names in os.walk(out):
        if folder == out:
            folders[:] = set(folders) - {STEPS, JOB}
        inodes |= {os.lstat(os.path.join(folder, name)).st_ino for name in names}
    inside = os.path.realpath(out) + os.sep
    for folder in inputs.unfinished:
        is_own = is_url(url) and f"{url}/".startswith(f"{folder}/")
        if not is_own and not inside.startswith(os.path.realpath(folder) + os.sep):
            from engine.mapreduce.inputs.folder_rules import describe_unfinished

            raise UsageError(describe_unfinished(folder))
    for path, identity, _, _ in inputs if inodes else ():
        if identity[2] in inodes and is_local(path) and os.path.realpath(path).startswith(inside):
            raise inside_output(path, out)


def inside_output(path: str, out: str) -> UsageError:
    """Return the error for an input that lies in the output folder."""
    return UsageError(
        f"{path} is inside --out {out}: the job would read its own output; "
        "name an --out outside the inputs."
    )
