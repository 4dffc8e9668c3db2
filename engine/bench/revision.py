"""A revision of the user's git repository, in a folder of its own. The repository is only read."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from engine.bench.conflicts import is_within
from engine.bench.footprint import Footprint
from engine.errors import NotFoundError, UsageError
from engine.testing.crash.tracer import require_tracing
from engine.testing.crash.tree import Undecided

GIT_VARIABLES = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR")
"""Variables by which git, when it runs a hook, points to the user's repository."""
GIT_SETTINGS = (
    "core.sparseCheckout=false",
    "core.splitIndex=false",
    "core.fsmonitor=false",
    "core.hooksPath=/dev/null",
    "submodule.recurse=false",
)
SOURCE_SUFFIX = re.compile(
    r"\.(awk|(ba|z)?sh|c|cc|class|cpp|cs|dll|exs?|go|hs|jar|java|jl|jq|[cm]?js|kt|lua|php|p[lm]"
    r"|py[cz]?|r|rb|rs|scala|sed|sql|swift|tcl|tsx?|wasm|zig)",
    re.IGNORECASE,
)
ELF = b"\x7fELF"
SUBMODULE_MODE = "160000"


def is_program(path: Path) -> bool:
    """Return whether a file has code, as opposed to data."""
    if not path.is_file():
        return False
    return bool(SOURCE_SUFFIX.fullmatch(path.suffix)) or _start_of(path).startswith((b"#!", ELF))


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
    current folder. Raises EngineError if there is no such commit."""

    def __init__(self, name: str, work: Path) -> None:
        try:
            require_tracing()
        except Undecided as error:
            raise untraceable(name, str(error)) from None
        self.name, self.created_at = name, work.stat().st_ctime
        self.tree = Path(_git(Path.cwd(), "rev-parse", "--show-toplevel").rstrip("\n")).resolve()
        try:
            wanted = "--verify", "--end-of-options", f"{name}^{{commit}}"
            self.commit = _git(self.tree, "rev-parse", *wanted).strip()
        except UsageError:
            raise NotFoundError(
                f"--against {name}: {self.tree} has no such revision; fetch it first, and name a "
                "branch of a remote as in origin/main."
            ) from None
        self.title = f"{name} at {self.commit[:8]}"
        self.folder = work.resolve() / "revision" / self.tree.name
        self.cwd = self.folder / Path.cwd().relative_to(self.tree)
        self.committed = _export(self.tree, self.commit, self.folder)
        """The paths of the commit's files, relative to `folder`."""
        self.cwd.mkdir(parents=True, exist_ok=True)
        self.is_built = False
        self.borrowed: set[Path] = set()
        """The files that `supply` has copied, relative to `folder`."""
        _add_repository(self.tree, self.commit, self.folder)

    def environment(self) -> dict[str, str]:
        """Return the environment for the programs of both sides. Python caches the byte code of
        both, outside their folders."""
        left_out = (*GIT_VARIABLES, "PYTHONDONTWRITEBYTECODE")
        kept = {name: value for name, value in os.environ.items() if name not in left_out}
        return kept | {"PYTHONPYCACHEPREFIX": str(self.folder.parents[1] / "bytecode")}

    def in_tree(self, paths: Iterable[str]) -> list[Path]:
        """Return those of `paths` that are in the working tree, relative to it."""
        left_out = str(self.folder.parents[1]), str(self.tree / ".git")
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

    def supply(self, footprint: Footprint, words: Collection[str]) -> None:
        """Give the revision what it lacks of the files that the working tree's run has used.

        Data that git does not track is copied, and so is a new script or input that one of the
        command's `words` names. What a word names by an absolute path stays where it is. Raises
        UsageError for a build product, unless both sides were built.
        """
        tracked = set(map(Path, _listed(self.tree, "--cached", "--recurse-submodules")))
        unignored = tracked | set(map(Path, _listed(self.tree, "--others", "--exclude-standard")))
        named = {os.path.abspath(word) for word in words if not os.path.isabs(word)}
        shared = [os.path.realpath(word) for word in words if os.path.isabs(word)]
        shared = [path for path in shared if not is_within(str(self.tree), path)]
        self._add_links(named)
        for path in self.in_tree(footprint.used):
            source, target = self.tree / path, self.folder / path
            if os.path.lexists(target) or is_within(str(source), *shared):
                continue
            if libraries := self.libraries_of(path):
                if libraries.name == "node_modules":
                    self._link(libraries)
            elif str(source) in footprint.changed:
                if source.parent.is_dir():
                    target.parent.mkdir(parents=True, exist_ok=True)
                if str(source) in named and source.is_file() and not is_program(source):
                    self._copy(path)
            elif not is_program(source):
                if source.is_file() and (str(source) in named or path not in tracked):
                    self._copy(path)
            elif path in unignored and not _start_of(source).startswith(ELF):
                if str(source) in named:
                    self._copy(path)
            elif not self.is_built and path not in tracked:
                raise UsageError(
                    f"The working tree runs {path}, which git does not track: give the command "
                    "that makes it with --build, so that each side gets its own."
                )

    def _add_links(self, named: Collection[str]) -> None:
        """Link to what a relative path of the command may reach: an untracked link, a virtual
        environment, or a folder beside the working tree."""
        for name in _listed(self.tree, "--others", "--directory"):
            if (self.tree / name).is_symlink() and not is_program(self.tree / name):
                self._link(Path(name))
        for path in self.in_tree(named):
            if libraries := self.libraries_of(path):
                self._link(libraries)
        for beside in map(Path, filter(os.path.exists, named)):
            if self.tree.parent in beside.parents:
                self._link(Path("..", beside.relative_to(self.tree.parent).parts[0]))

    def _copy(self, path: Path) -> None:
        (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(self.tree / path, self.folder / path)
        self.borrowed.add(path)

    def _link(self, path: Path) -> None:
        if not os.path.lexists(link := self.folder / path):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(self.tree / path)


def _git(folder: Path, *arguments: str, text: str = "", **variables: str) -> str:
    environment = {name: value for name, value in os.environ.items() if name not in GIT_VARIABLES}
    try:
        done = subprocess.run(
            ["git", *(word for one in GIT_SETTINGS for word in ("-c", one)), *arguments],
            cwd=folder,
            env=environment | variables,
            input=os.fsencode(text),
            capture_output=True,
            check=False,
        )
    except FileNotFoundError:
        raise UsageError("--against needs git for a revision: install it.") from None
    if done.returncode:
        reason = os.fsdecode(done.stderr).strip().partition("\n")[0].removeprefix("fatal: ")
        raise UsageError(
            f"--against needs a git repository with the revision; in {folder}, git says: {reason}."
        )
    return os.fsdecode(done.stdout)


def _listed(tree: Path, *flags: str) -> list[str]:
    return _git(tree, "ls-files", "-z", *flags).split("\0")[:-1]


def _export(tree: Path, commit: str, folder: Path) -> set[Path]:
    """Write the files of a commit into `folder`, with those of the submodules that `tree` has
    checked out, and return their relative paths."""
    folder.mkdir(parents=True, exist_ok=True)
    index = folder / ".git-index"
    _git(
        tree,
        f"--work-tree={folder}",
        "read-tree",
        "--reset",
        "-u",
        commit,
        GIT_INDEX_FILE=str(index),
    )
    index.unlink()
    paths = set()
    for entry in _git(tree, "ls-tree", "-rz", "--full-tree", commit).split("\0")[:-1]:
        details, _, name = entry.partition("\t")
        mode, _, target = details.split()
        if mode != SUBMODULE_MODE:
            paths.add(Path(name))
        elif (tree / name / ".git").exists():
            paths |= {name / path for path in _export(tree / name, target, folder / name)}
    return paths


def _add_repository(tree: Path, commit: str, folder: Path) -> None:
    """Make `folder` a repository that borrows the objects and tags of `tree`, for builds that ask
    git for their version."""
    hashing = _git(tree, "rev-parse", "--show-object-format").strip()
    _git(folder, "init", "--quiet", "--template=", f"--object-format={hashing}")
    common = tree / _git(tree, "rev-parse", "--git-common-dir").rstrip("\n")
    (folder / ".git/objects/info/alternates").write_bytes(bytes(common / "objects") + b"\n")
    if (common / "shallow").exists():
        shutil.copy(common / "shallow", folder / ".git")
    tags = _git(tree, "for-each-ref", "--format=create %(refname) %(objectname)", "refs/tags")
    _git(folder, "update-ref", "--no-deref", "--stdin", text=f"{tags}update HEAD {commit}\n")
    _git(folder, "read-tree", commit)
