"""Check that a revision and the working tree have each run their own code, on equal terms."""

from __future__ import annotations

import filecmp
import os
from collections import defaultdict
from collections.abc import Iterable, Set
from pathlib import Path

from engine.bench.conflicts import WarmUp, is_within
from engine.bench.footprint import Footprint
from engine.bench.machine import filesystem
from engine.bench.revision import Revision, is_program, untraceable
from engine.bench.revision_changes import ADVICE, check_changes, differs, own_files
from engine.errors import UsageError
from engine.mapreduce.units import first_names

LIBRARY_FOLDERS = ("/site-packages/", "/dist-packages/")


def check_sides(revision: Revision, old: Footprint, new: Footprint) -> None:
    """Raise UsageError unless the runs of the revision (`old`) and of the working tree (`new`) have
    each used their own code."""
    if gap := old.gap or new.gap:
        raise untraceable(revision.name, gap)
    if shared := _shared_program(revision, old, new):
        raise UsageError(f"Both sides run the same file, {shared}: {ADVICE}.")
    own = [path for path in own_files(revision, old) if path not in revision.borrowed]
    if not any(differs(revision, path) or is_program(revision.folder / path) for path in own):
        if scripts := sorted(filter(revision.is_code, revision.borrowed)):
            raise UsageError(
                f"Both sides run the same files, since {revision.name} has no {scripts[0]} and "
                "none of its own code ran: call the code through a script that finds it on both "
                "sides, or choose another revision."
            )
        raise UsageError(
            f"Both sides run the same files, since none of the code is from {revision.name}: "
            f"{ADVICE}."
        )
    check_changes(revision, old, new)
    kinds = filesystem(revision.tree), filesystem(revision.folder)
    if kinds[0] != kinds[1] and (written := revision.in_tree(new.changed)):
        raise UsageError(
            f"The working tree writes {written[0]} to {kinds[0]}, and {revision.name} to "
            f"{kinds[1]}: write into {{dir}}, or name a folder on {kinds[0]} with --scratch."
        )


def check_repeats(revision: Revision, written: Set[str], warm_up: WarmUp) -> None:
    """Raise UsageError if a run uses one of the files that the runs before it have `written`."""
    reused = written & (warm_up.run.read | warm_up.run.seen) - warm_up.preparation.changed
    names = [name for name in sorted(reused) if not revision.is_data(Path(name))]
    if shown := [name.removeprefix(f"{revision.folder}/") for name in names]:
        raise UsageError(
            f"A run uses {first_names(shown)} from the run before, and so may skip work: delete "
            "what holds results, as with --prepare, and name the rest or a folder above it with "
            "--data."
        )


def _shared_program(revision: Revision, old: Footprint, new: Footprint) -> str:
    """Return a file with the project's code that the revision has run from outside its folder: from
    the working tree, from an installed copy, or from where the builds have put it."""
    for path in revision.in_tree(old.used):
        if revision.is_code(path) and not revision.libraries_of(path):
            return str(revision.tree / path)
    modules, changed_code = _importable(revision.committed), defaultdict(list)
    for path in revision.committed:
        if is_program(revision.folder / path) and differs(revision, path):
            for file in (revision.folder / path, revision.tree / path):
                if file.is_file() and (size := file.stat().st_size):
                    changed_code[size].append(file)
    for name in sorted(old.used & new.used - old.changed - new.changed):
        if is_within(name, str(revision.work)) or not os.path.isfile(name):
            continue
        if any(name.rpartition(folder)[2] in modules for folder in LIBRARY_FOLDERS):
            return name
        stats = os.stat(name)
        is_new = stats.st_size and stats.st_ctime >= revision.created_at
        if is_new and (os.access(name, os.X_OK) or is_program(Path(name))):
            return name
        copied = changed_code[stats.st_size] if not revision.in_tree([name]) else ()
        if any(filecmp.cmp(name, file, shallow=False) for file in copied):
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
