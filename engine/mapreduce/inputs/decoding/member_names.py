"""`MemberNames`: decides which members of an archive a job reads, counts those that it skips, and
detects names that occur twice."""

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
from engine.mapreduce.inputs.file_types import PAGE_FOLDERS, pages_of
from engine.mapreduce.inputs.folder_rules import check_member, unfinished_spark_output
from engine.mapreduce.inputs.folder_signs import SIGNS, FolderSigns
from engine.mapreduce.inputs.input_files import (
    DUPLICATE_MARKS,
    HIDDEN_FILES,
    JOB_OUTPUTS,
    SYSTEM_FILES,
    TEMPORARY,
    is_marker,
    is_partition,
)
from engine.mapreduce.outputs.output_committer import MANIFEST, OUTPUT_PREFIX

if TYPE_CHECKING:
    from engine.mapreduce.inputs.path_filter import PathFilter

FILE, HARD_LINK, SYMBOLIC_LINK, OTHER = "file", "hard link", "symbolic link", "other"
"""The kinds of entries in an archive. `OTHER` covers folders and devices."""
Entry = tuple[str, str, str]
"""An entry of an archive: its kind (such as `FILE`), its name, and its target if it is a link."""
DUPLICATES_MAX = 200_000
"""Limit of the names like `98-0.txt` or `a.txt.gz` that are remembered for one archive, to find
texts that it has twice. All of Project Gutenberg has fewer."""

_unusual_name = re.compile(rf"/(?:[/._~]|(?<=[~$]/)|metadata/|(?i:{'|'.join(SYSTEM_FILES)})/)")
"""Quick test for member names that need a closer look: a component of the path is empty, may be
hidden, or may be the metadata folder of a table such as Iceberg."""


def normal_name(name: str) -> str:
    """Return a member's path without empty and "." components, such as `a/b` for `./a//b`."""
    text = f"/{name}/"
    if "//" not in text and "/./" not in text:
        return name
    return "/".join([part for part in name.split("/") if part not in ("", ".")])


class MemberNames:
    """Applies the job's patterns to the member names of one archive, and remembers the names to
    detect duplicates. It keeps only a hash of 8 bytes for each name."""

    def __init__(self, archive: str, paths: PathFilter | None) -> None:
        self.archive, self._paths = archive, paths
        self._hashes: defaultdict[int, array[int]] = defaultdict(partial(array, "q"))
        """The hashes of the names, in arrays because a set would take too much memory. The key is
        the hash's lowest byte, plus 256 for folders and devices."""
        self._hidden: defaultdict[int, array[int]] = defaultdict(partial(array, "q"))
        """The hashes of the hidden files and folders that the job would otherwise read."""
        self._may_repeat: list[str] = []
        self._signs, self._has_others = FolderSigns(), False
        """`_has_others` is True if the job reads a member that is not the output of a job."""
        self._outputs: set[str] = set()
        self._page_folders: set[str] = set()
        self.saved_pages: set[str] = set()
        """The folders that a browser has saved beside a page, once `find_saved_pages` has run."""

    def wanted(self, written: str) -> str:
        """Return the normalized name of a member if the job reads it, or "" if it is hidden, a
        skipped output, or left out by `--include` or `--exclude`."""
        if (paths := self._paths) is None:
            name = self.visible(written)
        else:
            path = f"{self.archive}/{normal_name(written)}"
            if paths.folder(path.rpartition("/")[0]).is_excluded:
                return ""
            name = name if (name := self.visible(written)) and paths.admits(path) else ""
        if self._outputs and _is_of_job(name) and name[: name.rfind("/") + 1] in self._outputs:
            return ""
        return name

    def visible(self, written: str) -> str:
        """Return the normalized name of a member, or "" if it is hidden.

        Raises UsageError if the name shows that the archive holds a Delta, Iceberg or Hudi table,
        or an unfinished upload.
        """
        if not self._signs.maildirs and not _unusual_name.search(f"/{written}/"):
            return written
        check_member(self.archive, written)
        return "" if self._signs.hidden_part(name := normal_name(written)) else name

    # --- special folders ---

    def learn(self, names: list[str], kind: str = FILE) -> None:
        """Look for special folders in the names of some entries of one kind."""
        text = "/".join(["", *names, ""])
        if any(map(text.__contains__, PAGE_FOLDERS)):
            folders = (normal_name(name).rpartition("/")[0] for name in names)
            self._page_folders.update(one for one in folders if one.endswith(PAGE_FOLDERS))
        if any(map(text.__contains__, SIGNS)):
            for name in names:
                self._signs.add(normal_name(name) + ("/" if kind == OTHER else ""))
        if not self._has_others and kind == FILE:
            self._has_others = any(not _is_of_job(one) and self._is_wanted(one) for one in names)

    @property
    def has_maildir(self) -> bool:
        """Return whether the names so far show a Maildir."""
        return bool(self._signs.maildirs)

    def skip_outputs(self) -> bool:
        """Leave out the outputs of jobs if the job reads other members too, and return whether
        there are any. All names must have been passed to `learn`."""
        found = self._signs.outputs() if self._has_others else ()
        self._outputs |= {one for one in found if not is_partition(one) and self._is_entered(one)}
        return bool(self._outputs)

    def find_saved_pages(self, exists: Callable[[str], bool] | None = None) -> bool:
        """Set `saved_pages`, and return whether there are any. All names must have been passed to
        `add`, or else to `learn` if `exists` tells whether the archive has a file."""
        exists = exists or (lambda name: (code := hash(name)) in self._hashes[code & 255])
        self.saved_pages = {one for one in self._page_folders if any(map(exists, pages_of(one)))}
        return bool(self.saved_pages)

    def _is_entered(self, folder: str) -> bool:
        return not folder or self.folder_state(folder.rstrip("/")) is not None

    def skipped(self) -> dict[str, int]:
        """Return the numbers of the skipped members, by their kinds in the job's summary."""
        hidden = sum(len(set(codes)) for codes in self._hidden.values())
        counts = {HIDDEN_FILES: hidden, JOB_OUTPUTS: len(self._outputs)}
        return {kind: count for kind, count in counts.items() if count}

    def check(self, beat: Callable[[], None]) -> None:
        """Raise UsageError if the names show an unfinished output of Spark, or a text that the job
        would read twice."""
        for folder in filter(self._is_entered, self._signs.unfinished()):
            path = f"{self.archive}/{folder}"
            if not self._paths or not self._paths.folder(path + TEMPORARY).is_excluded:
                raise unfinished_spark_output(path)
        if not self._may_repeat:
            return
        from engine.mapreduce.inputs.duplicates import duplicates_error, find_duplicates

        for low, codes in self._hashes.items():
            beat()
            self._hashes[low] = array("q", sorted(codes))

        def is_read(name: str) -> bool:
            beat()
            codes = self._hashes[(code := hash(name)) & 255]
            at = bisect_left(codes, code)
            return code in codes[at : at + 1] and bool(self.wanted(name))

        if texts := find_duplicates(dict.fromkeys(self._may_repeat), is_read):
            raise duplicates_error(texts, self.archive)

    # --- links and repeated names ---

    def folder_state(self, name: str) -> Hashable:
        """Return a value that stands for how `--include` and `--exclude` apply inside the archive's
        folder `name`, or None if that folder is hidden or excluded. If two folders get equal
        values, the same relative paths are selected in both."""
        if self._signs.hidden_part(name):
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
        differently below the two names, and for a link in a partition such as `day=1`.
        """
        name = normal_name(name)
        if "=" in name and self.folder_state(name) is not None:
            return True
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
        """Remember some entries of one kind, for `has_repeats`, `check` and `skipped`."""
        self.learn(names, kind)
        text, hashes = "/".join(["", *names, ""]), self._hashes
        first = 256 if kind == OTHER else 0
        if "//" in text or "/./" in text:
            names = list(map(normal_name, names))
            text = "/".join(["", *names, ""])
        for code in map(hash, names):
            hashes[first + (code & 255)].append(code)
        if kind != FILE:
            return
        if self._signs.maildirs or _unusual_name.search(text):
            self._count_hidden(names)
        if len(self._may_repeat) < DUPLICATES_MAX and _may_repeat(text):
            self._may_repeat += [name for name in names if len(name) < 256 and _may_repeat(name)]

    def _count_hidden(self, names: list[str]) -> None:
        signs, paths = self._signs, self._paths
        for name in names:
            if not (signs.maildirs or _unusual_name.search(f"/{name}/")):
                continue
            hidden = signs.hidden_part(name)
            if not hidden or is_marker(hidden.rpartition("/")[2]) or signs.is_mail_marker(hidden):
                continue
            path = f"{self.archive}/{hidden}"
            if paths and (
                not paths.admits(path) if hidden == name else paths.folder(path).is_excluded
            ):
                continue
            codes = self._hidden[(code := hash(hidden)) & 255]
            if not codes or codes[-1] != code:
                codes.append(code)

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


def _may_repeat(text: str) -> bool:
    return any(map(text.lower().__contains__, DUPLICATE_MARKS))


def _is_of_job(name: str) -> bool:
    return name.rpartition("/")[2].startswith((OUTPUT_PREFIX, MANIFEST))
