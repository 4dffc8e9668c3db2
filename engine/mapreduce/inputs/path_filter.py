"""`PathFilter`: applies `--include` and `--exclude` to the paths of files and of archive members.

A pattern is matched against the last components of a path, and an archive counts as a folder. The
folders above an INPUT never match. `--exclude` wins over `--include`, and covers everything below a
folder that it matches.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from fnmatch import translate
from functools import lru_cache

from engine.errors import UsageError
from engine.mapreduce.inputs.file_types import TAR_SUFFIXES, without_compression
from engine.mapreduce.inputs.input_files import STDIN, Selection, is_url
from engine.mapreduce.outputs.output_committer import STEPS
from engine.record import Record

ALTERNATIVES_MAX = 1000
"""Maximum number of patterns into which one pattern with braces, such as `*.{txt,md}`, may
expand."""
_CACHED_FOLDERS, _CACHED_PATH_MAX = 256, 4096
_has_wildcard = re.compile(r"[*?[]").search


class _Pattern(Record):
    """One compiled pattern of `--include` or `--exclude`, after its braces were expanded."""

    excludes: bool
    parts: tuple[Callable[[str], object] | None, ...]
    """One matching function for each component of the pattern. None stands for `**`, which matches
    any number of folders."""
    is_anchored: bool
    names_files: bool
    names_folders: bool
    """True if the pattern is clearly meant for folders or archives, like `docs/` or `docs`. It is
    False for `*.txt` and `a*`."""


class Folder(Record):
    """The state of the `--include` and `--exclude` matching at one folder. Matching continues from
    here for the names inside the folder."""

    partial: frozenset[tuple[int, int]]
    """The patterns that have matched partly so far, each as (index of the pattern, number of its
    components that match the end of the folder's path)."""
    is_inside: bool = False
    """True if the folder is one of the job's INPUTs, or lies below one."""
    is_included: bool = False
    is_excluded: bool = False


class PathFilter:
    """Matches absolute paths and URLs against `--include` and `--exclude`. A path may continue
    inside an archive, as in `/a.zip/b.txt`.

    The constructor raises UsageError for an invalid pattern.
    """

    def __init__(self, selection: Selection) -> None:
        given = ((False, selection.include), (True, selection.exclude))
        self._patterns = [
            _compile(one, excludes)
            for excludes, texts in given
            for text in texts
            for one in _alternatives(text)
        ]
        self._roots = frozenset(selection.roots)
        self._anchored = frozenset((number, 0) for number in range(len(self._patterns)))
        self._free = frozenset(at for at in self._anchored if not self._patterns[at[0]].is_anchored)
        self._top = Folder(self._anchored, is_included=not selection.include)
        self._folders: dict[str, Folder] = {}

    def admits(self, path: str) -> bool:
        """Return whether a file must be opened: either the patterns select it, or it is named like
        an archive that is not excluded, and so may have selected members."""
        return not self.folder(path).is_excluded if is_archive_name(path) else self.selects(path)

    def selects(self, *paths: str) -> bool:
        """Return whether `--include` and `--exclude` select a file. It may have several `paths`,
        such as before and after decompression. One of them must then be included, and none
        excluded.

        A file that a step of a pipeline has written is always selected.
        """
        found = [self._match(path) for path in paths]
        is_selected = any(one[0] for one in found) and not any(one[1] for one in found)
        return is_selected or self._is_of_step(paths[0])

    def excludes(self, path: str) -> bool:
        """Return whether `--exclude` matches a file, or a folder above it."""
        return self._match(path)[1]

    def _match(self, path: str) -> tuple[bool, bool]:
        """Return whether a file is included, and whether it is excluded."""
        above, _, name = path.rpartition("/")
        folder = self.folder(above)
        found = self._advance(folder, name)[1]
        if (plain := without_compression(name)) != name:
            found += self._advance(folder, plain)[1]
        is_included, is_excluded = folder.is_included, folder.is_excluded
        for pattern in found:
            if pattern.names_files and pattern.excludes:
                is_excluded = True
            elif pattern.names_files:
                is_included = True
        return is_included, is_excluded

    def _is_of_step(self, path: str) -> bool:
        """Return whether a file was written by a step of a pipeline. Such a file is read whatever
        `--include` and `--exclude` say."""
        return f"/{STEPS}/" in path

    def folder(self, path: str) -> Folder:
        """Return how `--include` and `--exclude` apply to a folder or archive: whether it is
        included or excluded, and which patterns have partly matched its path."""
        if found := self._folders.get(path):
            return found
        above, _, name = path.rpartition("/")
        if found := self._folders.get(above):
            found = self._enter(found, name, path)
        else:
            found, end = self._top, -1
            for name in path.split("/"):
                end += 1 + len(name)
                found = self._enter(found, name, "" if found.is_inside else path[:end])
        if len(self._folders) == _CACHED_FOLDERS:
            self._folders.clear()
        if len(path) < _CACHED_PATH_MAX:
            self._folders[path] = found
        return found

    def _enter(self, above: Folder, name: str, path: str) -> Folder:
        """Return how `--include` and `--exclude` apply to the folder `name`, given how they apply
        to its parent (`above`). The folder's full `path` is used to recognize the job's input
        arguments, and the folders of a pipeline's steps."""
        partial, found = self._advance(above, name)
        is_named = not above.is_inside and path in self._roots
        may_match = above.is_inside or is_named
        found = [one for one in found if may_match and (one.names_folders or one.excludes)]
        is_root = is_named or (not above.is_inside and f"{path}/" in self._roots)
        if not above.is_inside and not is_root:  # or `a/**` would match all below a distant `a`
            partial = frozenset(filter(self._may_begin_above, partial))
        return Folder(
            partial | self._anchored if is_root or not name else partial,
            above.is_inside or is_root,
            above.is_included or any(not one.excludes for one in found),
            (above.is_excluded or any(one.excludes for one in found))
            and not self._is_of_step(f"{path}/"),
        )

    def _may_begin_above(self, match: tuple[int, int]) -> bool:
        pattern = self._patterns[match[0]]
        return pattern.is_anchored or pattern.parts[match[1]] is not None

    def _advance(
        self, above: Folder, name: str
    ) -> tuple[frozenset[tuple[int, int]], list[_Pattern]]:
        """Match the next component of a path. Return the patterns that are now partly matched, and
        those that are completely matched."""
        partial, found = set(), []
        for number, at in above.partial | self._free:
            pattern = self._patterns[number]
            while (test := pattern.parts[at]) is None:
                partial.add((number, at))
                at += 1
            if not test(name):
                continue
            if at + 1 == len(pattern.parts):
                found.append(pattern)
            else:
                partial.add((number, at + 1))
        return frozenset(partial), found


def is_archive_name(path: str) -> bool:
    """Return whether a path ends like `a.zip`, `a.tgz` or `a.tar.xz`."""
    path = path.lower()
    return path.endswith((".zip", *TAR_SUFFIXES)) or without_compression(path).endswith(".tar")


@lru_cache(1)
def path_filter(selection: Selection) -> PathFilter:
    """Return the `PathFilter` for a selection. It is cached, so that all inputs of a job share
    one."""
    return PathFilter(selection)


def _alternatives(text: str) -> list[str]:
    """Expand the braces in a pattern: return `*.txt` and `*.md` for `*.{txt,md}`."""
    found, rest = [], [text]
    while rest:
        if braces := re.search(r"\{([^{}]*,[^{}]*)\}", one := rest.pop()):
            rest += [
                one[: braces.start()] + word + one[braces.end() :] for word in braces[1].split(",")
            ]
        else:
            found.append(one)
        if len(found) > ALTERNATIVES_MAX:
            raise UsageError(f"{text} stands for over {ALTERNATIVES_MAX} patterns; use * instead.")
    return found


def _compile(text: str, excludes: bool) -> _Pattern:
    names = [name for name in text.split("/") if name not in ("", ".")]
    if not names or ".." in names:
        flag = "--exclude" if excludes else "--include"
        raise UsageError(f"{flag} {text!r} matches no name; give one such as '*.txt' or 'docs/'.")
    last, is_folder = names[-1], text.endswith("/")
    is_packed = without_compression(last) != last if excludes else is_archive_name(last)
    if last == "**":
        names.append("*")
    parts = [
        None if name == "**" else re.compile(rf"{re.escape(name)}\Z|{translate(name)}").match
        for name in names
    ]
    names_folders = is_folder or is_packed or not _has_wildcard(last)
    return _Pattern(excludes, tuple(parts), text.startswith("/"), not is_folder, names_folders)


def roots_of(names: Iterable[str]) -> Iterator[str]:
    """Yield the absolute path of each of a job's input arguments, or for a glob pattern the folder
    before its first wildcard.

    A final slash on a path means that `--include` and `--exclude` must not be matched against that
    folder's own name. It is added for a pattern, `.` and `..`.
    """
    for name in names:
        if is_url(name):
            from engine.mapreduce.inputs.remote.url_names import path_of_url

            path = path_of_url(name).rstrip("/")
        else:
            path = STDIN if name == "-" else os.path.abspath(name)
        if _has_wildcard(name) and _has_wildcard(path) and not os.path.lexists(path):
            while _has_wildcard(path) and not os.path.lexists(path):
                path = path.rpartition("/")[0]
            yield f"{path}/"
        else:
            yield f"{path}/" if os.path.basename(name.rstrip("/")) in (".", "..") else path
