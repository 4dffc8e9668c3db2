"""Sampler of the memory and the disk space that a job takes while it runs."""

from __future__ import annotations

import glob
import os
import time
from pathlib import Path

import psutil

SAMPLE_SECONDS = 0.02


class Footprint:
    """Peak memory and disk use of a job, in bytes. Pass `sample` as the `watch` of a `Competitor`
    to collect them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.memory = 0
        """Total RSS of all processes, with shared pages counted once for each."""
        self.coordinator = 0
        """RSS of the command's own process."""
        self.scratch = 0
        """Size of all files below `folder`, and of the deleted ones that are still open."""

    def sample(self, launcher: psutil.Process) -> None:
        time.sleep(SAMPLE_SECONDS)
        total, deleted = 0, []
        for process in launcher.children(recursive=True):
            try:
                resident = process.memory_info().rss
                if process.ppid() == launcher.pid:
                    self.coordinator = max(self.coordinator, resident)
            except psutil.Error:
                continue  # the process ended meanwhile
            total += resident
            opened = statuses(glob.glob(f"/proc/{process.pid}/fd/*"))
            deleted += [status for status in opened if status.st_nlink == 0]
        named = [
            os.path.join(top, name) for top, _, names in os.walk(self.folder) for name in names
        ]
        sizes = {(one.st_dev, one.st_ino): one.st_size for one in deleted + statuses(named)}
        self.memory = max(self.memory, total)
        self.scratch = max(self.scratch, sum(sizes.values()))


def statuses(paths: list[str]) -> list[os.stat_result]:
    """Return the status of each file that still exists."""
    found = []
    for path in paths:
        try:
            found.append(os.stat(path))
        except OSError:
            continue
    return found
