"""`FolderSigns`: recognizes special folders in a flat list of paths, as archives and object stores
have them."""

from __future__ import annotations

from collections import defaultdict
from fnmatch import fnmatchcase

from engine.mapreduce.inputs.input_files import MAILDIR_FOLDERS, SUCCESS, TEMPORARY, is_hidden
from engine.mapreduce.inputs.maildir import FOLDER_MARKER, MESSAGE_FOLDERS, proves_maildir
from engine.mapreduce.outputs.output_committer import MANIFESTS, OUTPUT_PREFIX

SIGNS = (
    *(f"/{name}/" for name in (*MAILDIR_FOLDERS, TEMPORARY, SUCCESS, *MANIFESTS)),
    f"/{OUTPUT_PREFIX}",
)
"""`FolderSigns.add` ignores a path unless it contains one of these strings, when it is put between
slashes."""
_PATH_MAX = 4096


class FolderSigns:
    """The Maildirs and the outputs of jobs that some relative paths show. The path of a folder ends
    with a slash, except for the root, which is ""."""

    def __init__(self) -> None:
        self.maildirs: set[str] = set()
        self._with_mail: set[str] = set()
        """The Maildirs, and the folders above them."""
        self._names: defaultdict[str, set[str]] = defaultdict(set)
        """The telling names in each folder that has any."""

    def add(self, path: str) -> None:
        """Take note of a file or folder."""
        if len(path) > _PATH_MAX:
            return
        if (at := f"/{path}/".find(f"/{TEMPORARY}/")) >= 0:
            self._names[path[:at]].add(TEMPORARY)
        above, _, name = path.rpartition("/")
        if name in (SUCCESS, *MANIFESTS) or name.startswith(OUTPUT_PREFIX):
            sign = OUTPUT_PREFIX if name.startswith(OUTPUT_PREFIX) else name
            self._names[path.removesuffix(name)].add(sign)
        elif (box := above.rpartition("/")[2]) in MAILDIR_FOLDERS:
            names = self._names[folder := above.removesuffix(box)]
            names.add(box)
            if folder not in self.maildirs and (
                names.issuperset(MAILDIR_FOLDERS) or proves_maildir(box, name)
            ):
                self.maildirs.add(folder)
                self._with_mail.update(folder[: n + 1] for n, c in enumerate(folder) if c == "/")

    def outputs(self) -> set[str]:
        """Return the folders below the root that are finished outputs of engine."""
        return {
            folder
            for folder, names in self._names.items()
            if folder and OUTPUT_PREFIX in names and not names.isdisjoint(MANIFESTS)
        }

    def unfinished(self) -> list[str]:
        """Return the folders that a job of Spark or Hadoop has not finished writing."""
        found = self._names.items()
        return sorted(one for one, names in found if TEMPORARY in names and SUCCESS not in names)

    def hidden_part(self, path: str, pattern: str = "") -> str:
        """Return a path up to its first component that is skipped, or "" if none is. That is a
        hidden name which the glob `pattern` does not ask for, or what a Maildir has besides
        mail."""
        asked = pattern.split("/") if pattern else ()
        end = 0
        for name in path.split("/"):
            start, end = end, end + len(name) + 1
            is_skipped = is_hidden(name) and name != ".."
            if self.maildirs and start < _PATH_MAX and path[:start] in self.maildirs:
                kept = self.maildirs if is_skipped else self._with_mail
                is_skipped = name not in MESSAGE_FOLDERS and f"{path[: end - 1]}/" not in kept
            if is_skipped and not any(_asks_for(part, name) for part in asked):
                return path[: end - 1]
        return ""

    def is_mail_marker(self, path: str) -> bool:
        """Return whether a path is the empty file that marks a folder of a Maildir."""
        return path.endswith(FOLDER_MARKER) and path.removesuffix(FOLDER_MARKER) in self.maildirs


def _asks_for(part: str, name: str) -> bool:
    return part == name or (is_hidden(part) and fnmatchcase(name, part))
