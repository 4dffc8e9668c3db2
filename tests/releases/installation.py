"""Installation in which one release replaces another while its processes run."""

from __future__ import annotations

import os
from pathlib import Path

from releases.builds import PREVIOUS, ROOT, built_release
from support import CommandResult, engine

CURRENT = "current"
WITH_LOWER_LEVEL = """
import engine
from engine.kv import format_level

engine.__version__, format_level.CURRENT_LEVEL = "0.4.0", 4
"""
WITHOUT_LEVELS = """
import engine
from engine.kv.server.level_negotiation import LevelNegotiation
from engine.replica.address_publisher import AddressPublisher

engine.__version__ = "0.1.0"
LevelNegotiation.on_message = LevelNegotiation.step = AddressPublisher.on_message = lambda *_: []
"""
UNSUPPORTED = {"lower level": WITH_LOWER_LEVEL, "no levels": WITHOUT_LEVELS}
"""Changes that make the previous release answer like the ones before it, by the name under which
the result can be installed."""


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
            (packages / "sitecustomize.py").write_text(UNSUPPORTED.get(version, ""))
        return packages
