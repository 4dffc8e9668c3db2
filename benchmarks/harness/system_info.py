"""Description of the measured system (machine, commit, versions of the compared tools), and the
environment in which benchmarks run commands."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from engine.bench.machine import describe_machine
from engine.kernels.words import isa_levels

ROOT = Path(__file__).resolve().parents[2]
INHERITED_VARIABLES = ("HOME", "LOGNAME", "USER", "TMPDIR", "JAVA_HOME", "SHELL")
LIBRARIES = ("duckdb", "polars", "dask", "pyspark", "mrjob", "ray", "wikiextractor")
OURS = ("engine", "pyzmq", "msgpack", "psutil", "cython")
PROGRAMS = {
    "cc": ["cc", "--version"],
    "rustc": ["rustc", "--version"],
    "go": ["go", "version"],
    "sort": ["sort", "--version"],
    "java": ["java", "-version"],
}


def environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the environment of a fresh login shell: no PYTHON* variables, no pyenv shims, one
    locale."""
    folders = os.environ.get("PATH", os.defpath).split(os.pathsep)
    path = os.pathsep.join(folder for folder in folders if "shims" not in folder)
    kept = {name: os.environ[name] for name in INHERITED_VARIABLES if name in os.environ}
    return {**kept, "PATH": path, "LANG": "C.UTF-8", **(extra or {})}


def describe(
    work: Path, peers_python: str = sys.executable, path: str | None = None
) -> dict[str, Any]:
    """Return hardware, software and commit as plain JSON values.

    `path` is the PATH on which programs are found, by default that of this process.
    """
    return describe_machine(work) | {
        "load": list(os.getloadavg()),
        "huge_pages": first_line(Path("/sys/kernel/mm/transparent_hugepage/enabled")),
        "isa": list(isa_levels()),
        "commit": commit(),
        "versions": versions(peers_python, path),
    }


def first_line(path: Path) -> str:
    try:
        return path.read_text().splitlines()[0]
    except OSError:
        return ""


def commit() -> str:
    """Return the commit of the working tree, with "+" if there are changes; "" outside a clone."""
    if not shutil.which("git"):
        return ""
    head = output(["git", "-C", str(ROOT), "rev-parse", "--short=12", "HEAD"])
    changed = output(["git", "-C", str(ROOT), "status", "--porcelain"])
    return head + ("+" if head and changed else "")


def versions(peers_python: str, path: str | None) -> dict[str, str]:
    """Return the versions of all programs and libraries that are installed."""
    found = library_versions(sys.executable, OURS) | library_versions(peers_python, LIBRARIES)
    for name, command in PROGRAMS.items():
        if program := shutil.which(command[0], path=path):
            found[name] = output([program, *command[1:]]).splitlines()[0].strip()
    return found


def library_versions(python: str, names: tuple[str, ...]) -> dict[str, str]:
    program = (
        "import importlib.metadata as m, json, sys\n"
        "print(json.dumps({d.metadata['Name'].lower(): d.version for d in m.distributions()}))"
    )
    installed = json.loads(output([python, "-c", program]) or "{}")
    return {name: installed[name] for name in names if name in installed}


def output(command: list[str]) -> str:
    """Run a command and return its stdout and stderr together, or "" if it fails."""
    both = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    done = subprocess.run(command, env=environment(), text=True, check=False, **both)
    return done.stdout.strip() if done.returncode == 0 else ""
