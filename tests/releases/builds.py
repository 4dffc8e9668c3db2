"""The previous release, built from the history of the repository with only what the store needs."""

from __future__ import annotations

import fcntl
import hashlib
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
from support import CACHE, IN_CI, run

ROOT = Path(__file__).parents[2]
PREVIOUS, PREVIOUS_COMMIT = "0.5", "38229807"
SETUP = Path(__file__).with_name("build_kernels.py")


def previous_commit() -> str:
    """Return the commit of the release. If it is missing, the test is skipped, or fails in CI."""
    if run(["git", "cat-file", "-e", PREVIOUS_COMMIT], cwd=ROOT).code:
        fail = pytest.fail if IN_CI else pytest.skip
        fail(f"the history lacks {PREVIOUS_COMMIT}: use a full clone")
    return PREVIOUS_COMMIT


def previous_text(path: str) -> str:
    """Return the text of a file of the release."""
    command = ["git", "show", f"{previous_commit()}:{path}"]
    return subprocess.check_output(command, cwd=ROOT, encoding="utf-8")


def built_release() -> Path:
    """Return the source tree of the release with its kernels, which is built at first use."""
    recipe = PREVIOUS_COMMIT, SETUP.read_text(), metadata.version("cython"), sys.version
    digest = hashlib.sha256(repr(recipe).encode()).hexdigest()[:16]
    folder = CACHE / "releases" / f"{PREVIOUS}-{digest}"
    folder.parent.mkdir(parents=True, exist_ok=True)
    with open(folder.parent / f"{PREVIOUS}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "built").exists():
            _build(previous_commit(), folder)
    return folder


def _build(commit: str, folder: Path) -> None:
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=folder, check=True)
    (folder / "pyproject.toml").unlink()  # its list of packages would override that of `SETUP`
    command = [sys.executable, "-P", str(SETUP), "--quiet", "build_ext", "--inplace"]
    built = run(command, timeout=None, cwd=folder)
    assert built.code == 0, built.err
    shutil.rmtree(folder / "build")
    (folder / "built").touch()
