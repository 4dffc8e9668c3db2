"""Earlier releases, built from the history of the repository with only what the store needs."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from importlib import metadata
from pathlib import Path

import pytest
from support import CACHE, IN_CI, run

ROOT = Path(__file__).parents[2]
RELEASES = {"0.1": "e89d710", "0.2": "bbe4c5b", "0.3": "7ed29e8f", "0.4": "7e1d25fd"}
UNUSED_KERNELS = """corpus count_merge counts fields frequencies groups histories history_parser
html_tags linear linearizability lines load ngrams parquet_pages record_sort row_groups shuffle
small_files tar_headers text_generator tokens words"""
"""Kernels of jobs, benchmarks and the checker, which are half of a release's build."""
COMPILER_FLAGS = "-O0 -Wno-misleading-indentation"


def commit_of(version: str) -> str:
    """Return the commit of a release. If it is missing, the test is skipped, or fails in CI."""
    commit = RELEASES[version]
    if run(["git", "cat-file", "-e", commit], cwd=ROOT).code:
        (pytest.fail if IN_CI else pytest.skip)(f"the history lacks {commit}: use a full clone")
    return commit


def built_release(version: str) -> Path:
    """Return the source tree of a release with its kernels, which is built at first use."""
    commit = RELEASES[version]
    recipe = commit, UNUSED_KERNELS.split(), COMPILER_FLAGS, metadata.version("cython"), sys.version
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
    for source in list((folder / "ext").rglob("*.pyx")):
        if source.stem in UNUSED_KERNELS.split():
            source.unlink()
    if (typed_modules := folder / "ext/typed/modules.txt").exists():
        typed_modules.write_text("")  # they run interpreted
    if "ENGINE_CFLAGS" not in (setup := folder / "setup.py").read_text():  # as in 0.1
        setup.write_text(setup.read_text().replace('"-O3"', f"*{COMPILER_FLAGS.split()}"))
    command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
    built = run(
        command, timeout=None, cwd=folder, env=os.environ | {"ENGINE_CFLAGS": COMPILER_FLAGS}
    )
    assert built.code == 0, built.err
    shutil.rmtree(folder / "build")
    (folder / "built").touch()
