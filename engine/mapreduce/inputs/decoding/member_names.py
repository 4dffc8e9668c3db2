"""`MemberNames`: decides which members of an archive a job reads, and detects names that occur
twice."""

from __future__ import annotations

import posixpath
import re
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Hashable
from functools import partial
from typing import TYPE_CHECKING

from engine.errors import UsageError
from engine.mapreduce.inputs.folder_rules import check_member
from engine.mapreduce.inputs.input_files import EDITION_MARKS, SYSTEM_FILES, is_hidden

if TYPE_CHECKING:
    from engine.mapreduce.inputs.path_filter import PathFilter

FILE, HARD_LINK, SYMBOLIC_LINK, OTHER = "file", "hard link", "symbolic link", "other"
"""The kinds of entries in an archive. `OTHER` covers folders and devices."""
Entry = tuple[str, str, str]
"""An entry of an archive: its kind (such as `FILE`), its name, and its target if it is a link."""
EDITIONS_MAX = 200_000
"""Limit of the names like `98-0.txt` that are remembered for one archive, to warn of duplicate
editions of a book. All of Project Gutenberg has fewer."""

_unusual_name = re.compile(rf"/(?:[/._~]|(?<=[~$]/)|metadata/|(?i:{'|'.join(SYSTEM_FILES)})/)")
"""Quick test for member names that need a closer look: a component of the path is empty, may be
hidden, or may be the metadata folder of a table such as Iceberg."""


def normal_name(name: str) -> str:
    """Return a member's path without empty and "." components, such as `a/b` for `./a//b`."""
    text = f"/{name}/"
    if "//" not in text and "/./" not in text:
        return name
    return "/".join([part for part in name.split("/") if part not in ("", ".")])


def visible_name(name: str, archive: str) -> str:
    """Return the normalized path of an archive's member, or "" if the member is hidden.

    Raises UsageError if the path shows that the archive holds a Delta, Iceberg or Hudi table, or an
    unfinished upload.
    """
    if not _unusual_name.search(f"/{name}/"):
        return name
    check_member(archive, name)
    return name if not _has_hidden_part(name := normal_name(name)) else ""


def _has_hidden_part(name: str) -> bool:
    return any(is_hidden(part) and part != ".." for part in name.split("/"))


class MemberNames:
    """Applies the job's patterns to the member names of one archive, and remembers the names to
    detect duplicates. It keeps only a hash of 8 bytes for each name."""

    def __init__(self, archive: str, paths: PathFilter | None) -> None:
        self.archive, self._paths = archive, paths
        self._hashes: defaultdict[int, array[int]] = defaultdict(partial(array, "q"))
        """The hashes of the names, in arrays because a set would take too much memory. The key is
        the hash's lowest byte, plus 256 for folders and devices."""
        self._editions: list[str] = []

    def wanted(self, written: str) -> str:
        """Return the normalized name of a member if the job reads it, or "" if it is hidden, or
        left out by `--include` or `--exclude`."""
        if (paths := self._paths) is None:
            return visible_name(written, self.archive)
        path = f"{self.archive}/{normal_name(written)}"
        if paths.folder(path.rpartition("/")[0]).is_excluded:
            return ""
        name = visible_name(written, self.archive)
        return name if name and paths.admits(path) else ""

    def folder_state(self, name: str) -> Hashable:
        """Return a value that stands for how `--include` and `--exclude` apply inside the archive's
        folder `name`, or None if that folder is hidden or excluded. If two folders get equal
        values, the same relative paths are selected in both."""
        if _has_hidden_part(name):
            return None
        if self._paths is None:
            return ()
        folder = self._paths.folder(f"{self.archive}/{name}")
        return None if folder.is_excluded else folder

    def may_reveal(self, kind: str, name: str, target: str) -> bool:
        """Return whether a link in the archive may make the job read a file that it would otherwise
        leave out.

        That is so if the job selects the link's `name`, but its `target` is hidden or not selected.
        It is also so for a symbolic link to a folder, if `--include` and `--exclude` apply
        differently below the two names.
        """
        name = normal_name(name)
        if kind == HARD_LINK:
            return bool(self.wanted(name)) and not self._is_wanted(normal_name(target))
        target = posixpath.normpath(posixpath.join(posixpath.dirname(name), target))
        if target.startswith("/") or target.partition("/")[0] in (".", ".."):
            return False
        if self.wanted(name) and not self._is_wanted(target):
            return True
        return self.folder_state(name) not in (None, self.folder_state(target))

    def _is_wanted(self, name: str) -> bool:
        try:
            return bool(self.wanted(name))
        except UsageError:
            return False  # only a member shows a table, and not the target of a link

    def add_entries(self, files: list[str], others: list[Entry]) -> bool:
        """Remember the names of some entries of the archive: regular `files`, and `others` such as
        links.

        Return False if one of the links may make the job read a file that is hidden or not selected
        under its own name, and otherwise True.
        """
        self.add(files)
        for kind, name, _ in others:
            self.add([name], kind)
        return not any(self.may_reveal(*entry) for entry in others if entry[0] != OTHER)

    def add(self, names: list[str], kind: str = FILE) -> None:
        """Remember the names of some entries of one kind, for `has_repeats` and `editions`."""
        text, hashes = "/".join(["", *names, ""]), self._hashes
        first = 256 if kind == OTHER else 0
        if "//" in text or "/./" in text:
            names = list(map(normal_name, names))
        for code in map(hash, names):
            hashes[first + (code & 255)].append(code)
        if any(map(text.__contains__, EDITION_MARKS)) and len(self._editions) < EDITIONS_MAX:
            short = (name for name in names if len(name) < 256)
            self._editions += [name for name in short if any(map(name.__contains__, EDITION_MARKS))]

    def has_repeats(self, beat: Callable[[], None]) -> bool:
        """Return whether the name of a file or link seems to occur twice in the archive, so that
        unpacking would overwrite one entry with another. Only hashes are compared."""
        for low, codes in self._hashes.items():
            beat()
            if low < 256:
                distinct, others = set(codes), self._hashes.get(256 + low, ())
                if len(distinct) < len(codes) or not distinct.isdisjoint(others):
                    return True
        return False

    def editions(self, beat: Callable[[], None]) -> dict[str, list[str]]:
        """Find the Project Gutenberg books that the job reads more than once from this archive, as
        `98.txt` and `98-0.txt`. Return a dict from the path of each book's preferred file to the
        names of its other files."""
        if not self._editions:
            return {}
        from engine.mapreduce.inputs.editions import find_editions

        for low, codes in self._hashes.items():
            beat()
            self._hashes[low] = array("q", sorted(codes))

        def is_read(name: str) -> bool:
            beat()
            codes = self._hashes[(code := hash(name)) & 255]
            at = bisect_left(codes, code)
            return code in codes[at : at + 1] and bool(self.wanted(name))

        return find_editions(self._editions, is_read)
