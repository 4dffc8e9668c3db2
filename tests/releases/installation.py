"""Installation in which one release replaces another while its processes run."""

from __future__ import annotations

import os
from pathlib import Path

from releases.builds import PREVIOUS, ROOT, built_release
from support import CommandResult, engine

CURRENT = "current"


class Installation:
    """Folder for PYTHONPATH with one release at a time."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.path = folder / "installed"
        self.install(PREVIOUS)

    def install(self, version: str) -> None:
        """Replace the release at once."""
        link = self._folder / "installing"
        link.symlink_to(self._packages(version))
        link.replace(self.path)

    def run(self, version: str, *arguments: object) -> CommandResult:
        """Run a command of a release, whichever is installed."""
        return engine(*map(str, arguments), env=self.environment(version), cwd=self._folder)

    def environment(self, version: str) -> dict[str, str]:
        """Return the variables for a process of a release, whichever is installed."""
        return os.environ | {"PYTHONPATH": str(self._packages(version))}

    def _packages(self, version: str) -> Path:
        packages = self._folder / f"release-{version}"
        if not packages.exists():
            source = ROOT if version == CURRENT else built_release()
            packages.mkdir()
            (packages / "engine").symlink_to(source / "engine")
            (packages / "engine_cmd").symlink_to(source / "cmd")
        return packages
