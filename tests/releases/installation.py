"""Earlier releases, built from the history of the repository, and an installation in which one
release replaces another while its processes run."""

from __future__ import annotations

import fcntl
import hashlib
import io
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
from support import CACHE, IN_CI, CommandResult, engine, run

ROOT = Path(__file__).parents[2]
RELEASES = {"0.1": "e89d710", "0.2": "bbe4c5b"}
CURRENT = "current"
UNUSED_KERNELS = """corpus count_merge counts groups histories history_parser linear linearizability
record_sort shuffle text_generator words"""
"""Kernels of jobs and of the checker, which are half of a release's build."""
NEW_OPERATION = 30
WITH_NEW_OPERATION = f"""
from engine.kv import commands, format_level

row = commands.OPERATIONS[commands.PUT]._replace(code={NEW_OPERATION})
commands.OPERATIONS[row.code] = row._replace(level=format_level.CURRENT_LEVEL)

from engine.kv.state import writes  # it reads the table when it is imported

writes.WRITE_HANDLERS[row.code] = writes.put
writes.TXN_WRITE_HANDLERS[row.code] = writes.apply_put
"""
"""Gives the current release a put under an op code that no earlier one knows."""
WITH_QUIET_LUA_EXIT = """
import sys

if "engine.redis.lua_worker" in sys.orig_argv:
    sys.excepthook = lambda *info: issubclass(info[0], ConnectionError) or sys.__excepthook__(*info)
"""
"""A killed replica's socket can close before its Lua process gets the parent-death signal. That of
0.2 then logs a traceback, or its beginning, which `check_logs` cannot tell from that of a crash."""
SITECUSTOMIZE = {CURRENT: WITH_NEW_OPERATION, "0.2": WITH_QUIET_LUA_EXIT}


def built_release(version: str) -> Path:
    """Return the source tree of a release with its kernels, which is built at first use."""
    recipe = Path(__file__).read_bytes() + (ROOT / "constraints.txt").read_bytes()
    digest = hashlib.sha256(recipe + sys.version.encode()).hexdigest()[:16]
    folder = CACHE / "releases" / f"{version}-{digest}"
    folder.parent.mkdir(parents=True, exist_ok=True)
    with open(folder.parent / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "built").exists():
            _build(RELEASES[version], folder)
    return folder


def _build(commit: str, folder: Path) -> None:
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        (pytest.fail if IN_CI else pytest.skip)(f"the history lacks {commit}: use a full clone")
    shutil.rmtree(folder, ignore_errors=True)
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(folder, filter="data")
    setup = folder / "setup.py"
    setup.write_text(setup.read_text().replace('"-O3"', '"-O0", "-Wno-misleading-indentation"'))
    for name in UNUSED_KERNELS.split():
        (folder / "ext" / f"{name}.pyx").unlink(missing_ok=True)
    built = run([sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"], cwd=folder)
    assert built.code == 0, built.err
    (folder / "built").touch()


class Installation:
    """Folder for PYTHONPATH with one release at a time."""

    def __init__(self, folder: Path, version: str) -> None:
        self._folder = folder
        self.path = folder / "installed"
        self.install(version)

    def install(self, version: str) -> None:
        """Replace the release at once."""
        link = self._folder / "installing"
        link.symlink_to(self._packages(version))
        link.replace(self.path)

    def run(self, version: str, *arguments: object) -> CommandResult:
        """Run a command of a release, whichever is installed."""
        environment = os.environ | {"PYTHONPATH": str(self._packages(version))}
        return engine(*map(str, arguments), env=environment, cwd=self._folder)

    def _packages(self, version: str) -> Path:
        packages = self._folder / f"release-{version}"
        if not packages.exists():
            source = ROOT if version == CURRENT else built_release(version)
            packages.mkdir()
            (packages / "engine").symlink_to(source / "engine")
            (packages / "engine_cmd").symlink_to(source / "cmd")
            (packages / "sitecustomize.py").write_text(SITECUSTOMIZE.get(version, ""))
        return packages
