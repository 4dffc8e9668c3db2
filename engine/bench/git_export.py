"""Calls of git that copy a commit into a folder. They only read the user's repository."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from engine.errors import UsageError

GIT_VARIABLES = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR")
"""Variables by which git, when it runs a hook, points to the user's repository."""
GIT_SETTINGS = (
    "core.sparseCheckout=false",
    "core.splitIndex=false",
    "core.fsmonitor=false",
    "core.hooksPath=/dev/null",
    "submodule.recurse=false",
)
SUBMODULE_MODE = "160000"


def git(folder: Path, *arguments: str, text: str = "", **variables: str) -> str:
    """Run git with `text` as its input, and return its output. Raises UsageError."""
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


def listed(tree: Path, *flags: str) -> list[str]:
    return git(tree, "ls-files", "-z", *flags).split("\0")[:-1]


def export(tree: Path, commit: str, folder: Path) -> set[Path]:
    """Write the files of a commit into `folder`, with those of the submodules that `tree` has
    checked out, and return their relative paths."""
    folder.mkdir(parents=True, exist_ok=True)
    index = folder / ".git-index"
    git(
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
    for entry in git(tree, "ls-tree", "-rz", "--full-tree", commit).split("\0")[:-1]:
        details, _, name = entry.partition("\t")
        mode, _, target = details.split()
        if mode != SUBMODULE_MODE:
            paths.add(Path(name))
        elif (tree / name / ".git").exists():
            paths |= {name / path for path in export(tree / name, target, folder / name)}
    return paths


def add_repository(tree: Path, commit: str, folder: Path) -> None:
    """Make `folder` a repository that borrows the objects and tags of `tree`, for builds that ask
    git for their version."""
    hashing = git(tree, "rev-parse", "--show-object-format").strip()
    git(folder, "init", "--quiet", "--template=", f"--object-format={hashing}")
    common = tree / git(tree, "rev-parse", "--git-common-dir").rstrip("\n")
    (folder / ".git/objects/info/alternates").write_bytes(bytes(common / "objects") + b"\n")
    if (common / "shallow").exists():
        shutil.copy(common / "shallow", folder / ".git")
    tags = git(tree, "for-each-ref", "--format=create %(refname) %(objectname)", "refs/tags")
    git(folder, "update-ref", "--no-deref", "--stdin", text=f"{tags}update HEAD {commit}\n")
    git(folder, "read-tree", commit)
