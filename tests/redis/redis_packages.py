"""Released packages that use Redis, for the programs in tests/redis/programs.

They are installed at first use into `support.CACHE`, in the versions that are pinned there, and
stay until these change. The project's own environment is neither used nor changed.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from raw_redis_client import require_program
from support import CACHE, run

PROGRAMS = Path(__file__).parent / "programs"
INSTALLED = CACHE / "redis_programs"


def interpreter(suffix: str) -> tuple[list[str], dict[str, str]]:
    """Return the command and the environment that run a `.py` or `.js` file with the packages."""
    if suffix == ".py":
        pip = [sys.executable, "-m", "pip", "install", "--no-deps", "--target", "packages"]
        name = sys.implementation.cache_tag + sys.abiflags
        folder = _install(name, ["requirements.txt"], [*pip, "--requirement", "requirements.txt"])
        return [sys.executable, "-S"], {**os.environ, "PYTHONPATH": str(folder / "packages")}
    npm, node = require_program("npm", "npm"), require_program("node", "nodejs")
    command = [npm, "ci", "--ignore-scripts", "--no-audit", "--no-fund"]
    folder = _install("node", ["package.json", "package-lock.json"], command)
    return [node], {**os.environ, "NODE_PATH": str(folder / "node_modules")}


def _install(name: str, pins: Sequence[str], command: Sequence[str]) -> Path:
    """Return a folder in which `command` has succeeded with a copy of the files `pins`."""
    digest = hashlib.sha256(b"".join([(PROGRAMS / pin).read_bytes() for pin in pins]))
    folder = INSTALLED / name
    marker = folder / f"installed-{digest.hexdigest()}"
    INSTALLED.mkdir(parents=True, exist_ok=True)
    with open(INSTALLED / f"{name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # tests run in several processes
        if not marker.exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            for pin in pins:
                shutil.copy(PROGRAMS / pin, folder)
            installed = run(command, cwd=folder)
            assert installed.code == 0, installed.err
            marker.touch()
    return folder
