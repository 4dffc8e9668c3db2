"""Earlier releases, built from the history of the repository with only what the store needs."""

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
RELEASES = {"0.1": "e89d710", "0.2": "bbe4c5b", "0.3": "7ed29e8f", "0.4": "7e1d25fd"}
"""Only the soak builds 0.1. `tests/test_kv_stored_formats.py` opens its data without a build."""
SETUP = Path(__file__).with_name("build_kernels.py")


def commit_of(version: str) -> str:
    """Return the commit of a release. If it is missing, the test is skipped, or fails in CI."""
    commit = RELEASES[version]
    if run(["git", "cat-file", "-e", commit], cwd=ROOT).code:
        (pytest.fail if IN_CI else pytest.skip)(f"the history lacks {commit}: use a full clone")
    return commit


def built_release(version: str) -> Path:
    """Return the source tree of a release with its kernels, which is built at first use."""
    commit = RELEASES[version]
    recipe = commit, SETUP.read_text(), metadata.version("cython"), sys.version
    digest = hashlib.sha256(repr(recipe).encode()).hexdigest()[:16]
    folder = CACHE / "releases" / f"{version}-{digest}"
    folder.parent.mkdir(parents=True, exist_ok=True)
    with open(folder.parent / f"{version}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "built").exists():
            _build(commit_of(version), folder)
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
