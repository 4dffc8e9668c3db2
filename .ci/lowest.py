"""Print the lowest versions that pyproject.toml allows, as requirements for pip.

Usage: lowest.py [EXTRA…]. The dependencies of engine itself are always printed.
"""

from __future__ import annotations

import sys
import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

PROJECT = Path(__file__).resolve().parents[1] / "pyproject.toml"


def lowest(line: str) -> str:
    """Return a requirement with its lower bound as the exact version; exit if it has none."""
    requirement = Requirement(line)
    bounds = [one.version for one in requirement.specifier if one.operator == ">="]
    if not bounds:
        sys.exit(f"{requirement.name} has no lower bound in {PROJECT}: add one with >=.")
    requirement.specifier = SpecifierSet(f"=={bounds[0]}")
    return str(requirement)


def main(extras: list[str]) -> None:
    project = tomllib.loads(PROJECT.read_text())["project"]
    optional = [line for name in extras for line in project["optional-dependencies"][name]]
    print(*dict.fromkeys(map(lowest, project["dependencies"] + optional)), sep="\n")


if __name__ == "__main__":
    main(sys.argv[1:])
