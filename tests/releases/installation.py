"""Installation in which one release replaces another while its processes run."""

from __future__ import annotations

import os
from pathlib import Path

from releases.builds import ROOT, built_release
from support import CommandResult, engine

CURRENT = "current"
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
        return engine(*map(str, arguments), env=self.environment(version), cwd=self._folder)

    def environment(self, version: str) -> dict[str, str]:
        """Return the variables for a process of a release, whichever is installed."""
        return os.environ | {"PYTHONPATH": str(self._packages(version))}

    def _packages(self, version: str) -> Path:
        packages = self._folder / f"release-{version}"
        if not packages.exists():
            source = ROOT if version == CURRENT else built_release(version)
            packages.mkdir()
            (packages / "engine").symlink_to(source / "engine")
            (packages / "engine_cmd").symlink_to(source / "cmd")
            (packages / "sitecustomize.py").write_text(SITECUSTOMIZE.get(version, ""))
        return packages
