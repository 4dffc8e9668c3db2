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
from engine.bench.revision import Revision, is_compiled, is_program, untraceable
from engine.errors import UsageError

LIBRARY_FOLDERS = ("/site-packages/", "/dist-packages/")
COMPILED_SUFFIXES = (".c", ".cc", ".cpp", ".go", ".h", ".hpp", ".pxd", ".pyx", ".rs", ".zig")
BUILT_SUFFIXES = (*COMPILED_SUFFIXES, ".cs", ".hs", ".java", ".kt", ".scala", ".swift")
SHELL_SUFFIXES = frozenset(("", ".bash", ".sh", ".zsh"))
SYSTEM_FOLDERS = ("/bin", "/lib", "/sbin", "/usr/bin", "/usr/lib", "/usr/libexec", "/usr/sbin")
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
    _check_changed_code(revision, old, new)
    _check_freshness(revision, new)
    kinds = filesystem(revision.tree), filesystem(revision.folder)
    if kinds[0] != kinds[1] and (written := revision.in_tree(new.changed)):
        raise UsageError(
            f"The working tree writes {written[0]} to {kinds[0]}, and {revision.name} to "
            f"{kinds[1]}: write into {{dir}}, or name a folder on {kinds[0]} with --scratch."
        )


def check_repeats(revision: Revision, written: Set[str], warm_up: WarmUp) -> None:
    """Raise UsageError if a run uses one of the files that the runs before it have `written`."""
    reused = written & (warm_up.run.read | warm_up.run.seen) - warm_up.preparation.changed
    for file in map(Path, sorted(reused)):
        if not revision.is_data(file):
            shown = file.relative_to(revision.folder) if revision.folder in file.parents else file
            raise UsageError(
                f"A run uses {shown} from the run before, and so may skip work: delete it before "
                "each run, as with --prepare, or name it or its folder with --data if it may stay."
            )


def _check_changed_code(revision: Revision, old: Footprint, new: Footprint) -> None:
    """Raise UsageError if changed code that neither side runs may be part of something that they
    share: a server, or an installed program."""
    changed = [
        path
        for path in sorted(revision.committed)
        if _differs(revision, path) and (path.suffix in BUILT_SUFFIXES or revision.is_code(path))
    ]
    unmeasured = [path for path in changed if not revision.is_data(revision.tree / path)]
    if uses_a_change(revision, old, new):
        unmeasured = []
    if unmeasured and (servers := old.servers & new.servers):
        raise UsageError(
            f"Both sides run the same files and use the same server, at {min(servers)}: if it runs "
            f"the changed {unmeasured[0]}, let the command start it, else name that with --data."
        )
    own = [path for path in _own_files(revision, old) if is_program(revision.folder / path)]
    if not revision.borrowed.union(revision.committed).issuperset(own):
        return  # each side runs what it has built
    suffixes = {path.suffix for path in own}
    others = [path for path in changed if path.suffix not in suffixes]
    if others and suffixes <= SHELL_SUFFIXES and (tool := _installed_tool(revision, old, new)):
        raise UsageError(
            f"Both sides run the same {tool}, and neither runs the changed {others[0]}: "
            f"{ADVICE}; or name that program with --data if it is not from this repository."
        )
    if sources := [path for path in unmeasured if path.suffix in BUILT_SUFFIXES]:
        raise UsageError(
            f"Both sides run the same files, and nothing that is built from the changed "
            f"{sources[0]}: {ADVICE}; or name it with --data if the command does not need it."
        )


def _installed_tool(revision: Revision, old: Footprint, new: Footprint) -> str:
    """Return a program that both sides have run and that is no part of the system, or ""."""
    for name in sorted(old.used & new.used):
        file = Path(name)
        if is_within(name, *SYSTEM_FOLDERS) or ".so" in file.suffixes or revision.is_data(file):
            continue
        if os.access(name, os.X_OK) and is_program(file):
            return name
    return ""


def _check_freshness(revision: Revision, new: Footprint) -> None:
    """Raise UsageError if the working tree's build has kept a program that is older than a changed
    source file, as a Makefile does that lacks a dependency."""
    products = [
        path
        for path in revision.in_tree(new.used - new.changed)
        if path not in revision.committed
        and is_compiled(revision.tree / path)
        and not revision.libraries_of(path)
    ]
    times = {path: (revision.tree / path).stat().st_mtime for path in products}
    if not times or max(times.values()) >= revision.created_at:
        return
    newest = max(times, key=times.__getitem__)
    for path in sorted(one for one in revision.committed if one.suffix in COMPILED_SUFFIXES):
        source = revision.tree / path
        if source.is_file() and source.stat().st_mtime > times[newest] and _differs(revision, path):
            raise UsageError(
                f"The working tree's {newest} is older than the change of {path}: give a --build "
                "that rebuilds it, such as 'make -B'."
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
        if revision.is_code(path) and not revision.libraries_of(path):
            return str(revision.tree / path)
    modules, changed_code = _importable(revision.committed), defaultdict(list)
    for path in revision.committed:
        if is_program(revision.folder / path) and _differs(revision, path):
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
