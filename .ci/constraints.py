"""Write constraints.txt: the exact versions of all that the tests, linters and builds install.

Run with the Python of a virtual environment that has the versions to keep.
"""

from __future__ import annotations

import re
import sys
import tomllib
from collections.abc import Iterator
from importlib.metadata import PackageNotFoundError, requires, version
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[1]
FILE = ROOT / "constraints.txt"
HEADER = "# Exact versions of the tools, written by .ci/constraints.py. CONTRIBUTING.md says how.\n"
EXTRAS = ("test", "test-extras", "lint", "build", "wheel", "docs")


def direct_requirements() -> list[Requirement]:
    """Return what pyproject.toml requires for tests, linters and builds, and pip."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    extras = project["project"]["optional-dependencies"]
    lines = ["pip", *project["build-system"]["requires"], *project["project"]["dependencies"]]
    return [Requirement(line) for line in lines + [one for name in EXTRAS for one in extras[name]]]


def all_requirements() -> Iterator[Requirement]:
    """Yield the direct requirements and theirs in turn."""
    seen = set()
    waiting = [(one, "") for one in direct_requirements()]
    while waiting:
        requirement, extra = waiting.pop()
        if requirement.marker and not requirement.marker.evaluate({"extra": extra}):
            continue
        yield requirement
        for wanted in ("", *requirement.extras):
            key = (canonicalize_name(requirement.name), wanted)
            if key not in seen:
                seen.add(key)
                waiting += [(Requirement(one), wanted) for one in _requires(requirement.name)]


def _requires(package: str) -> list[str]:
    try:
        return requires(package) or []
    except PackageNotFoundError:
        return []  # of an extra that is not installed here


def read_versions(text: str) -> dict[str, str]:
    """Return the version of each package by its normalized name."""
    return dict(re.findall(r"^([a-z0-9-]+)==(\S+)$", text, re.MULTILINE))


def main() -> None:
    """Write the file; exit with a sentence if a version is unknown."""
    versions = read_versions(FILE.read_text()) if FILE.exists() else {}
    wanted = set()
    for requirement in all_requirements():
        name = canonicalize_name(requirement.name)
        try:
            versions[name] = version(name)
        except PackageNotFoundError:
            if name not in versions:
                sys.exit(f"{name} is not installed here: add a line {name}==VERSION to {FILE}.")
        wanted.add(name)
    lines = [f"{name}=={versions[name]}\n" for name in sorted(wanted)]
    FILE.write_text(HEADER + "".join(lines))


if __name__ == "__main__":
    main()
