"""Check that no change of the working tree escapes the comparison with a revision, through a stale
build or through something that both sides share."""

from __future__ import annotations

import filecmp
import json
import os
import re
import tomllib
from collections.abc import Iterable, Set
from contextlib import suppress
from pathlib import Path

from engine.bench.conflicts import is_within
from engine.bench.footprint import Footprint
from engine.bench.revision import Revision, is_compiled, is_program
from engine.errors import UsageError

BUILT_SUFFIX = re.compile(r"\.(c|cc|cpp|cs|go|h|hpp|hs|java|kt|pxd|pyx|rs|scala|swift|zig)")
SHELL_SUFFIXES = frozenset(("", ".bash", ".sh", ".zsh"))
SYSTEM_FOLDERS = ("/bin", "/lib", "/sbin", "/usr/bin", "/usr/lib", "/usr/libexec", "/usr/sbin")
DEPENDENCY_FILES = {
    r"/(site|dist)-packages/": r"[^/]*(requirements|constraints).*\.txt|environment\.ya?ml"
    r"|(Pipfile|pdm|poetry|uv)\.lock|(pylock.*|pyproject)\.toml",
    r"/node_modules/": r"package(-lock)?\.json|pnpm-lock\.yaml|yarn\.lock",
}
"""Patterns for the folders of installed libraries, and for the files that choose their versions."""
ADVICE = (
    "make the command use the code in its current folder, as with PYTHONPATH=src or a relative "
    "path, and build or install it there with --build"
)


def check_changes(revision: Revision, old: Footprint, new: Footprint) -> None:
    """Raise UsageError if the runs of the revision (`old`) and of the working tree (`new`) may
    miss the effect of a changed file."""
    changed = [path for path in sorted(revision.committed) if differs(revision, path)]
    code = [one for one in changed if BUILT_SUFFIX.fullmatch(one.suffix) or revision.is_code(one)]
    undeclared = [path for path in changed if not revision.is_data(revision.tree / path)]
    own = [path for path in own_files(revision, old) if is_program(revision.folder / path)]
    has_product = not revision.borrowed.union(revision.committed).issuperset(own)
    unread = sorted({*code}.intersection(undeclared).difference(own, revision.in_tree(new.used)))
    sources = [path for path in unread if BUILT_SUFFIX.fullmatch(path.suffix)]
    is_equal = not uses_a_change(revision, old, new)
    if has_product and not is_equal:  # the sources count as read
        unread = sorted({*unread}.difference(sources))
    _check_shared(revision, old.servers & new.servers, unread, is_equal=is_equal)
    if not has_product:
        suffixes = {path.suffix for path in own}
        others = [path for path in code if path.suffix not in suffixes]
        if others and suffixes <= SHELL_SUFFIXES and (tool := _installed_tool(revision, old, new)):
            raise UsageError(
                f"Both sides run the same {tool}, and neither runs the changed {others[0]}: "
                f"{ADVICE}; or name that program with --data if it is not from this repository."
            )
        if sources:
            raise UsageError(
                f"Neither side runs anything that it has built from the changed {sources[0]}: "
                f"{ADVICE}; or name it with --data if the command does not need it."
            )
    _check_dependencies(revision, old, undeclared)
    _check_freshness(revision, new, undeclared)


def uses_a_change(revision: Revision, old: Footprint, new: Footprint) -> bool:
    """Return whether either side has read a file of its folder that differs on the other side."""
    read = {*own_files(revision, old), *revision.in_tree(new.inputs)}
    return any(differs(revision, path) for path in read)


def own_files(revision: Revision, old: Footprint) -> list[Path]:
    """Return the files that the revision has read in its folder, relative to it."""
    folder = str(revision.folder)
    read = (path for path in old.inputs if is_within(path, folder))
    paths = (Path(path).relative_to(folder) for path in read if os.path.isfile(path))
    return [path for path in paths if path.parts[0] != ".git"]


def differs(revision: Revision, path: Path) -> bool:
    old, new = revision.folder / path, revision.tree / path
    if old.is_file() and new.is_file():
        return not filecmp.cmp(old, new)
    return old.is_file() != new.is_file()


def _check_shared(
    revision: Revision, servers: Set[str], unread: list[Path], *, is_equal: bool
) -> None:
    """Raise UsageError if the sides share a server or data that may come from changed code that is
    `unread`. If they have read equal files (`is_equal`), new data may be the change itself."""
    if servers and unread:
        raise UsageError(
            f"Both sides use the same server, at {min(servers)}: if it runs the changed "
            f"{unread[0]}, let the command start it, else name that or its folder with --data."
        )
    scripts = set(filter(revision.is_code, revision.borrowed))
    for path in sorted(revision.borrowed - scripts):
        if revision.is_data(revision.tree / path):
            continue
        if is_equal and path in revision.tracked and not scripts:
            raise UsageError(
                f"Both sides run the same files, since {revision.name} has no {path} and got a "
                "copy: compare a command with it and one without, or name it with --data."
            )
        if unread:
            raise UsageError(
                f"Both sides read the working tree's {path}: if the changed {unread[0]} has a part "
                "in making it, make it with --build, else name it with --data."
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


def _check_dependencies(revision: Revision, old: Footprint, changed: Iterable[Path]) -> None:
    """Raise UsageError if the revision asks for other libraries, but has installed none."""
    for path in changed:
        for folder, names in DEPENDENCY_FILES.items():
            if not re.fullmatch(f"(.*/)?({names})", str(path)):
                continue
            used = [one for one in old.used if re.search(folder, one) and is_program(Path(one))]
            is_shared = used and not any(is_within(one, str(revision.folder)) for one in used)
            sides = revision.folder / path, revision.tree / path
            if is_shared and _dependencies(sides[0]) != _dependencies(sides[1]):
                raise UsageError(
                    f"{path} has changed, but both sides use the same libraries: install them in "
                    "each side's folder with --build, or name that file with --data to compare "
                    "only your own code."
                )


def _dependencies(file: Path) -> object:
    """Return the part of a file that chooses libraries, or None if the file is missing."""
    with suppress(FileNotFoundError):
        content = file.read_bytes()
        parse = {"pyproject.toml": tomllib.loads, "package.json": json.loads}.get(file.name)
        with suppress(ValueError):
            if parse is not None:
                return _dependency_tables(parse(content.decode()))
        return content
    return None


def _dependency_tables(table: object) -> dict[str, object]:
    items = table.items() if isinstance(table, dict) else ()
    found = {k: v if "dependenc" in k.lower() else _dependency_tables(v) for k, v in items}
    return {key: value for key, value in found.items() if value}


def _check_freshness(revision: Revision, new: Footprint, changed: Iterable[Path]) -> None:
    """Raise UsageError if the working tree's build has kept a product that is older than a changed
    file, as make does after a change of its flags or of a header that it does not know."""
    read, times = set(revision.in_tree(new.inputs)), {}
    for path in read - revision.committed - revision.borrowed:
        file, twin = revision.tree / path, revision.folder / path
        is_built = file.is_file() and twin.is_file() and twin.stat().st_mtime >= revision.created_at
        if (is_built or is_compiled(file)) and not revision.libraries_of(path):
            times[path] = file.stat().st_mtime
    if not times or max(times.values()) >= revision.created_at:
        return
    newest = max(times, key=times.__getitem__)
    for path in changed:
        file = revision.tree / path
        is_script = path in read and is_program(file) and not BUILT_SUFFIX.fullmatch(path.suffix)
        if is_script or path.suffix in (".md", ".rst") or not file.is_file():
            continue
        if file.stat().st_mtime > times[newest]:
            raise UsageError(
                f"The working tree's {newest} is older than the change of {path}: give a --build "
                "that rebuilds it, such as 'make -B'."
            )
