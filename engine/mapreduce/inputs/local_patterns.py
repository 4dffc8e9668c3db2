"""Expands a glob pattern on this computer.

`glob` would pass over hidden names and folders without access silently, follow cycles of links, and
exhaust the stack in a deep folder.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from errno import ENAMETOOLONG
from fnmatch import filter as filter_names
from stat import S_ISDIR

from engine.errors import UsageError
from engine.mapreduce.inputs.input_files import has_wildcard, is_hidden

_Step = tuple[str, int, tuple[tuple[int, int] | None, ...]]
"""A path that matches the first components of a pattern, the number of these components, and the
(device, inode) of the folders above it that `**` has matched."""


def match_pattern(
    pattern: str,
    list_folder: Callable[[str], tuple[list[str], list[str]]],
    on_hidden: Callable[[str], None],
) -> tuple[str, list[str]]:
    """Return the folder before the first wildcard of a pattern, and the sorted paths that match it.

    `list_folder` returns the visible and the hidden names in a folder. `on_hidden` is called with
    each hidden path that would match. Leading components that are existing folders are taken
    literally, even if their names have brackets or other wildcards.
    """
    root, rest = "", pattern
    while os.sep in rest and os.path.isdir(folder := root + rest[: rest.index(os.sep) + 1]):
        root, rest = folder, pattern.removeprefix(folder)
    parts = rest.split(os.sep)
    while parts[-1] == "**" or parts[-2:] == ["**", "*"]:  # a matching folder is read as a whole
        parts[-1 if parts[-1] == "**" else -2 :] = ["*"]
    matches: set[str] = set()
    pending: list[_Step] = [(root, 0, ())]
    while pending:
        prefix, at, above = pending.pop()
        part, is_last = parts[at], at + 1 == len(parts)
        if part == "**":
            if (here := _folder_identity(prefix or ".")) in above:
                continue
            pending.append((prefix, at + 1, ()))
            above, at = (*above, here), at - 1  # its subfolders match `**` again
        if has_wildcard(part):
            names, hidden = list_folder(prefix or ".")
            if part not in ("*", "**"):
                names, hidden = filter_names(names, part), filter_names(hidden, part)
            if is_hidden(part):
                names, hidden = names + hidden, []
        else:
            names, hidden = [part] if os.path.lexists(prefix + part) else [], []
        for name in hidden:
            if is_last or os.path.isdir(prefix + name):
                on_hidden(prefix + name)
        if is_last:
            matches.update(prefix + name for name in names)
        else:
            folders = filter(_folder_identity, (prefix + name for name in names))
            pending += [(os.path.join(path, ""), at + 1, above) for path in folders]
    return root, sorted(matches)


def _folder_identity(path: str) -> tuple[int, int] | None:
    """Return the (device, inode) of a folder, or None for any other path."""
    try:
        status = os.stat(path)
    except OSError as error:
        if error.errno == ENAMETOOLONG:
            raise UsageError(f"{path}: the path is too long; move or exclude it.") from error
        return None
    return (status.st_dev, status.st_ino) if S_ISDIR(status.st_mode) else None
