"""Saves the files outside the folder that the program moves or removes.

An importer consumes its input, and the test discards its result, so the data would be lost.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress

from engine.testing.crash.folders import is_within
from engine.testing.crash.tree import Undecided

MOVED_IN = "moved-in"


class ConsumedFiles:
    """Copies in the folder `store`: `N.FATE`, and a symbolic link `N.FATE.from` to its path."""

    def __init__(self, store: str, folder: str) -> None:
        self._store, self._folder, self._count = store, folder, 0
        self._expendable: set[str] = set()
        """Paths that the program has created, or that are saved."""

    def before(self, verb: str, paths: list[str]) -> None:
        """Save a copy of a file outside the tested folder before a system call renames or removes
        it, unless the program has created that file itself. Raises Undecided."""
        path = parent = paths[0]
        while parent not in self._expendable and parent != "/":
            parent = os.path.dirname(parent)
        is_data = os.path.isfile(path) or (verb == "rename" and os.path.isdir(path))
        if (
            verb in ("rename", "remove")
            and is_data
            and parent == "/"
            and not is_within(path, self._folder)
        ):
            self._save(path, MOVED_IN if is_within(paths[-1], self._folder) else verb)
        if not os.path.lexists(paths[-1]):
            self._expendable.add(paths[-1])

    def _save(self, path: str, fate: str) -> None:
        self._count += 1
        copy = f"{self._store}/{self._count}.{fate}"
        try:
            os.makedirs(self._store, exist_ok=True)
            if fate == "remove":
                with suppress(OSError):
                    os.link(path, copy, follow_symlinks=False)
            if os.path.isdir(path) and not os.path.islink(path):
                shutil.copytree(path, copy, symlinks=True)
            elif not os.path.lexists(copy):
                shutil.copy2(path, copy, follow_symlinks=False)
            os.symlink(path, f"{copy}.from")
        except OSError:
            raise Undecided(
                f"the program moves or removes {path}, of which no copy can be kept: test a folder "
                "that contains it"
            ) from None
        self._expendable.add(path)


def missing_files(store: str) -> dict[str, str]:
    """Return {path: saved copy} for the files to restore, with folders before their files."""
    names = os.listdir(store) if os.path.isdir(store) else []
    copies = [f"{store}/{name.removesuffix('.from')}" for name in names if name.endswith(".from")]
    missing = {}
    for path, copy in sorted((os.readlink(f"{copy}.from"), copy) for copy in copies):
        while copy.endswith(MOVED_IN) and os.path.lexists(path):  # its name is in use again
            path += ".saved"
        if not os.path.lexists(path):
            missing[path] = copy
    return missing


def put_back(store: str) -> None:
    for path, copy in missing_files(store).items():
        os.makedirs(os.path.dirname(path), exist_ok=True)
        shutil.move(copy, path)
