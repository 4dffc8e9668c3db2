"""The machine of a benchmark: its description, and the load of other programs."""

from __future__ import annotations

import datetime
import platform
from pathlib import Path
from typing import Any

import psutil

from engine import __version__
from engine.runtime.system import allowed_cores, cpu_model, usable_cores

IN_MEMORY = ("tmpfs", "ramfs", "devtmpfs")
"""File systems on which a sync costs nothing."""
BUSY_SECONDS = 0.3
BUSY_SHARE = 0.15
"""If other programs use at least this share of the usable cores, the benchmark warns that the
machine is busy."""


def describe_machine(folder: str | Path) -> dict[str, Any]:
    """Return a description of the hardware and software, as plain values. The file system named in
    it is that of `folder`, where the benchmark writes."""
    return {
        "when": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "cpu": cpu_model(),
        "cores": usable_cores(),
        "memory_bytes": psutil.virtual_memory().total,
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "filesystem": filesystem(folder),
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "engine": __version__,
    }


def machine_line(machine: dict[str, Any]) -> str:
    """Format the result of `describe_machine` as one line."""
    return (
        "{cpu}, {cores} cores, {memory:.0f} GB, {filesystem}; {system}; {python}; engine {engine}; "
        "{when}"
    ).format(**machine, memory=machine["memory_bytes"] / 1e9)


def filesystem(folder: str | Path) -> str:
    """Return the type of the file system that contains `folder`."""
    real = Path(folder).resolve()
    parts = [p for p in psutil.disk_partitions(all=True) if real.is_relative_to(p.mountpoint)]
    # Of several mounts at one place, the last one is visible.
    return max(parts[::-1], key=lambda part: len(part.mountpoint)).fstype if parts else "unknown"


def busy_warnings() -> list[str]:
    """Watch the cores that this process may use for a moment, and return a warning if they are
    busy. The caller's own processes must be idle meanwhile."""
    percents = psutil.cpu_percent(BUSY_SECONDS, percpu=True)
    allowed = allowed_cores()
    percents = [one for core, one in enumerate(percents) if core in allowed] or percents
    used = sum(percents) / 100
    if used < BUSY_SHARE * len(percents):
        return []
    return [
        f"The machine is busy: other programs use {used:.1f} of {len(percents)} cores, so the "
        "figures are worse and vary more; measure again when it is idle."
    ]
