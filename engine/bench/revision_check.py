"""Check that a revision and the working tree have each run their own code, on equal terms."""

from __future__ import annotations

import filecmp
import os
from collections.abc import Iterable
from pathlib import Path

from engine.bench.conflicts import is_within
from engine.bench.footprint import Footprint
from engine.bench.machine import filesystem
from engine.bench.revision import Revision, is_program, untraceable
from engine.errors import UsageError

LIBRARY_FOLDERS = ("/site-packages/", "/dist-packages/")
ADVICE = (
    "make the command use the code in its current folder, as with PYTHONPATH=src or a relative "
    "path, and build or install it there with --build"
)


def check_sides(revision: Revision, old: Footprint, new: Footprint) -> None:
    """Raise UsageError unless the runs of the revision (`old`) and of the working tree (`new`) have
    each used their own code."""
    if gap := old.gap or new.gap:
        raise untraceable(revision.name, gap)
    if shared := _shared_program(revision, old, new):
        raise UsageError(f"Both sides run the same file, {shared}: {ADVICE}.")
    own = [path for path in _own_files(revision, old) if path not in revision.borrowed]
    if not any(_differs(revision, path) or is_program(revision.folder / path) for path in own):
        raise UsageError(
            f"Both sides run the same files, since none of the code is from {revision.name}: "
            f"{ADVICE}."
        )
    kinds = filesystem(revision.tree), filesystem(revision.folder)
    if kinds[0] != kinds[1] and (written := revision.in_tree(new.changed)):
        raise UsageError(
            f"The working tree writes {written[0]} to {kinds[0]}, and {revision.name} to "
            f"{kinds[1]}: write into {{dir}}, or name a folder on {kinds[0]} with --scratch."
        )


def uses_a_change(revision: Revision, old: Footprint, new: Footprint) -> bool:
    """Return whether either side has read a file of its folder that differs on the other side."""
    read = {*_own_files(revision, old), *revision.in_tree(new.used - new.changed)}
    return any(_differs(revision, path) for path in read)


def _own_files(revision: Revision, old: Footprint) -> list[Path]:
    folder = str(revision.folder)
    read = (path for path in old.used - old.changed if is_within(path, folder))
    paths = (Path(path).relative_to(folder) for path in read if os.path.isfile(path))
    return [path for path in paths if path.parts[0] != ".git"]


def _differs(revision: Revision, path: Path) -> bool:
    old, new = revision.folder / path, revision.tree / path
    return (
        not filecmp.cmp(old, new)
        if old.is_file() and new.is_file()
        else old.is_file() != new.is_file()
    )


def _shared_program(revision: Revision, old: Footprint, new: Footprint) -> str:
    """Return a file with the project's code that the revision has run from outside its folder: from
    the working tree, from an installed copy, or from where the builds have put it."""
    for path in revision.in_tree(old.used):
        if is_program(revision.tree / path) and not revision.libraries_of(path):
            return str(revision.tree / path)
    modules = _importable(revision.committed)
    for name in sorted(old.used & new.used - old.changed - new.changed):
        if is_within(name, str(revision.folder.parents[1])) or not os.path.isfile(name):
            continue
        if any(name.rpartition(folder)[2] in modules for folder in LIBRARY_FOLDERS):
            return name
        stats = os.stat(name)
        if stats.st_size and stats.st_ctime >= revision.created_at and is_program(Path(name)):
            return name
    return ""


def _importable(files: Iterable[Path]) -> set[str]:
    """Return the paths that the Python files among `files` have once they are installed: relative
    to the folder above their outermost package."""
    sources = [path for path in files if path.suffix == ".py"]
    packages = {path.parent for path in sources if path.name == "__init__.py"}
    found = set()
    for path in sources:
        outermost = next((one for one in path.parents[::-1] if one in packages), path)
        found.add(str(path.relative_to(outermost.parent)))
    return found
