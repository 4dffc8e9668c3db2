"""A revision of the user's git repository in a folder of its own, with the data that it needs."""

from __future__ import annotations

import glob
import os
import re
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from engine.bench.conflicts import WarmUp, is_within
from engine.bench.footprint import Footprint
from engine.bench.git_export import GIT_VARIABLES, add_repository, export, git, listed
from engine.errors import NotFoundError, UsageError
from engine.mapreduce.units import first_names
from engine.testing.crash.tracer import require_tracing
from engine.testing.crash.tree import Undecided

SOURCE_SUFFIX = re.compile(
    r"\.(awk|(ba|z)?sh|c|cc|class|cpp|cs|dll|exs?|go|hs|jar|java|jl|jq|[cm]?js|kt|lua|php|p[lm]"
    r"|py[cz]?|r|rb|rs|scala|sed|sql|swift|tcl|tsx?|wasm|zig)",
    re.IGNORECASE,
)
LEVELS_ABOVE = 2
"""Number of folders above the working tree to whose entries the revision gets links."""
COPIED_BYTES_MAX = 1 << 20
"""A larger file that the command sees, but does not open, is linked instead of copied."""
HARMLESS_CACHES = frozenset((".pytest_cache", "node-compile-cache"))
"""Folders that hold no results of a program."""
ELF = b"\x7fELF"


def is_program(path: Path) -> bool:
    """Return whether a file has code, as opposed to data."""
    if not path.is_file():
        return False
    return bool(SOURCE_SUFFIX.fullmatch(path.suffix)) or _start_of(path).startswith((b"#!", ELF))


def is_compiled(path: Path) -> bool:
    return path.is_file() and _start_of(path) == ELF


def _start_of(path: Path) -> bytes:
    with suppress(OSError), path.open("rb") as file:
        return file.read(len(ELF))
    return b""


def untraceable(name: str, reason: str) -> UsageError:
    return UsageError(
        f"It cannot be checked that each side runs its own files ({reason}): check out {name} in "
        "another folder, and compare a command or job of each folder."
    )


class Revision:
    """The files of the commit `name` in `folder`, beside the working tree `tree` that has the
    current folder. `inputs` are files, folders and globs with data. Raises EngineError."""

    def __init__(self, name: str, work: Path, inputs: Iterable[str]) -> None:
        try:
            require_tracing()
        except Undecided as error:
            raise untraceable(name, str(error)) from None
        self.name, self.created_at = name, work.stat().st_ctime
        self.tree = Path(git(Path.cwd(), "rev-parse", "--show-toplevel").rstrip("\n")).resolve()
        try:
            wanted = "--verify", "--end-of-options", f"{name}^{{commit}}"
            self.commit = git(self.tree, "rev-parse", *wanted).strip()
        except UsageError:
            raise NotFoundError(
                f"--against {name}: {self.tree} has no such revision; check its name with `git "
                "branch --all`, or fetch it, with more depth if the clone is shallow."
            ) from None
        self.title = f"{name} at {self.commit[:8]}"
        self.work = work.resolve()
        self.folder = Path(self.work, "revision", *self.tree.parts[1:][-1 - LEVELS_ABOVE :])
        self.cwd = self.folder / Path.cwd().relative_to(self.tree)
        self.committed = export(self.tree, self.commit, self.folder)
        """The paths of the commit's files, relative to `folder`."""
        self.cwd.mkdir(parents=True, exist_ok=True)
        self.is_built = False
        found = (path for one in inputs for path in (one, *glob.glob(one, recursive=True)))
        self._data = {Path(path).resolve() for path in found}
        self._inputs = self._data - {Path.cwd(), *Path.cwd().parents}
        self.tracked = set(map(Path, listed(self.tree, "--cached", "--recurse-submodules")))
        self.borrowed: set[Path] = set()
        """The files that `supply` has copied since the command reads them, relative to `folder`."""
        add_repository(self.tree, self.commit, self.folder)
        for real, mirror in zip(
            self.tree.parents[:LEVELS_ABOVE], self.folder.parents, strict=False
        ):
            with suppress(PermissionError):
                for name in set(os.listdir(real)) - set(os.listdir(mirror)):
                    (mirror / name).symlink_to(real / name)

    def environment(self) -> dict[str, str]:
        """Return the environment for the programs of both sides. Python caches the byte code of
        both, outside their folders."""
        left_out = (*GIT_VARIABLES, "PYTHONDONTWRITEBYTECODE")
        kept = {name: value for name, value in os.environ.items() if name not in left_out}
        return kept | {"PYTHONPYCACHEPREFIX": str(self.work / "bytecode")}

    def in_tree(self, paths: Iterable[str]) -> list[Path]:
        """Return those of `paths` that are in the working tree, relative to it."""
        left_out = str(self.work), str(self.tree / ".git")
        return [
            Path(path).relative_to(self.tree)
            for path in sorted(paths)
            if is_within(path, str(self.tree)) and not is_within(path, *left_out)
        ]

    def libraries_of(self, path: Path) -> Path | None:
        """Return the folder of installed libraries, such as a virtual environment, that contains a
        file of the working tree, or None."""
        for folder in path.parents[-2::-1]:
            marks = (self.tree / folder / name for name in ("pyvenv.cfg", "conda-meta"))
            if folder.name == "node_modules" or any(mark.exists() for mark in marks):
                return folder
        return None

    def is_code(self, path: Path) -> bool:
        """Return whether a file of the working tree is a program, and not one of the inputs."""
        file = self.tree / path
        return self._inputs.isdisjoint((file, *file.parents)) and is_program(file)

    def is_data(self, file: Path) -> bool:
        """Return whether the user has declared a file as data, or it needs no declaration."""
        if file.is_relative_to(self.folder):
            file = self.tree / file.relative_to(self.folder)
        is_declared = not self._data.isdisjoint((file, *file.parents))
        return is_declared or not HARMLESS_CACHES.isdisjoint(file.parts)

    def supply(self, warm_up: WarmUp, words: Collection[str]) -> None:
        """Give the revision what it lacks of the files that the working tree's run has used.

        Declared data is copied, and so is a new script or input that one of the command's `words`
        names. What a word names by an absolute path stays where it is. Raises UsageError for any
        other file that git does not track, since it may hold results of the working tree's code.
        """
        if (footprint := warm_up.whole).gap:
            raise untraceable(self.name, footprint.gap)
        unignored = set(map(Path, listed(self.tree, "--others", "--exclude-standard")))
        named, shared = self._named(words)
        self._add_links(named)
        unknown = []
        for path in self.in_tree(footprint.used):
            source, target = self.tree / path, self.folder / path
            names = [*map(str, (source, *source.parents))]
            if os.path.lexists(target) or not shared.isdisjoint(names) or self.libraries_of(path):
                continue
            is_named, is_changed = not named.isdisjoint(names), str(source) in footprint.changed
            if is_changed and source.parent.is_dir():
                target.parent.mkdir(parents=True, exist_ok=True)
            if source.is_dir() and is_named and not is_changed:
                target.mkdir(parents=True, exist_ok=True)
            elif not self.is_code(path):
                if not source.is_file() or str(source) not in footprint.read:
                    continue
                if is_named or (self.is_data(source) and path not in self.tracked):
                    (self._copy if str(source) in footprint.written else self._borrow)(path)
                elif path not in self.tracked and not self._is_made_here(source, warm_up):
                    unknown.append(str(path))
            elif (path in self.tracked or path in unignored) and not is_compiled(source):
                if str(source) in named and not is_changed:
                    self._borrow(path)
            elif not (self.is_built or is_changed or path in self.tracked):
                raise UsageError(
                    f"The working tree runs {path}, which git does not track: give the command "
                    "that makes it with --build, or name it with --data if it is no program."
                )
        if unknown:
            raise UsageError(
                f"The working tree reads {first_names(unknown)}, which git does not track: name "
                "inputs or their folder with --data, and delete caches of results."
            )
        seen = self.in_tree(footprint.seen)
        self._add_unread(path for path in seen if self.is_data(self.tree / path))

    def _named(self, words: Iterable[str]) -> tuple[set[str], set[str]]:
        """Return what the words name by relative paths, without the folders that contain code, and
        what they name by absolute paths."""
        relative: set[str] = set()
        absolute: set[str] = set()
        for word in (word for word in words if word.strip("*/")):  # a `*` may be one of SQL
            paths = word, *glob.glob(word, recursive=True)
            if os.path.isabs(word):
                absolute.update(map(os.path.realpath, paths))
            else:
                relative.update(map(os.path.abspath, paths))
        sources = (path for path in self.tracked if SOURCE_SUFFIX.fullmatch(path.suffix))
        above = {*map(str, (self.tree, *self.tree.parents))}
        with_code = {str(self.tree / one) for one in {f for path in sources for f in path.parents}}
        return relative - with_code - above, absolute - above

    def _is_made_here(self, file: Path, warm_up: WarmUp) -> bool:
        """Return whether the build or the preparation has made a file."""
        return file.stat().st_ctime > self.created_at and (
            str(file) in warm_up.preparation.written or str(file) not in warm_up.run.changed
        )

    def add_seen(self, footprint: Footprint) -> bool:
        """Add the untracked data that the working tree's run has only checked for or listed, and
        return whether there was any."""
        paths = self.in_tree(footprint.seen)
        for folder in self.in_tree(footprint.used):
            with suppress(OSError):  # most are no folders
                paths += [folder / name for name in os.listdir(self.tree / folder)]
        return self._add_unread(set(paths).difference(self.in_tree(footprint.changed)))

    def _add_unread(self, paths: Iterable[Path]) -> bool:
        has_added = False
        for path in set(paths) - self.tracked:
            source = self.tree / path
            if os.path.lexists(self.folder / path) or self.libraries_of(path):
                continue
            if os.access(source, os.R_OK) and source.is_file() and not self.is_code(path):
                add = self._link if source.stat().st_size > COPIED_BYTES_MAX else self._copy
                add(path)
                has_added = True
        return has_added

    def _add_links(self, named: Collection[str]) -> None:
        """Link to what a relative path of the command may reach: untracked links and libraries."""
        for path in map(Path, listed(self.tree, "--others", "--directory")):
            if path.name == "node_modules":
                if not (self.folder / path).exists():
                    self._link_packages(path)
            elif (self.tree / path).is_symlink() and not is_program(self.tree / path):
                self._link(path)
        for path in self.in_tree(named):
            if libraries := self.libraries_of(path):
                self._link(libraries)

    def _link_packages(self, folder: Path) -> None:
        """Link to each package of npm. Those of a workspace are relative links, which are copied so
        that they lead to the revision's own code."""
        (self.folder / folder).mkdir(parents=True)
        for path in (folder / name for name in os.listdir(self.tree / folder)):
            if (self.tree / path).is_symlink():
                (self.folder / path).symlink_to((self.tree / path).readlink())
            elif path.name.startswith("@") or path.name == ".bin":
                self._link_packages(path)
            else:
                self._link(path)

    def _borrow(self, path: Path) -> None:
        self._copy(path)
        self.borrowed.add(path)

    def _copy(self, path: Path) -> None:
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(self.tree / path, self.folder / path)

    def _link(self, path: Path) -> None:
        if not os.path.lexists(link := self.folder / path):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(self.tree / path)
