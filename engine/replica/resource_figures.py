"""Figures of the status about the disk, the file descriptors and the connections of a replica.

They take a few system calls, and need no free descriptor.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Mapping

from engine.runtime.environment import ClientListener
from engine.storage.filesystem import LocalDirectory
from engine.wire.listening_socket import client_descriptor_limit

DISK_MARGIN_SHARE, DISK_MARGIN_MAX = 10, 1 << 30
"""Besides room for a snapshot, a tenth of a disk should be free, but of a large one only 1 GiB."""


class DiskUse:
    """Space that the files of a folder take, and that is left on their disk."""

    def __init__(self, directory: LocalDirectory) -> None:
        self._directory, self._used_bytes = directory, 0

    def used_bytes(self) -> int:
        """Return the size of the files; the last known one if no descriptor is left."""
        try:
            self._used_bytes = self._directory.used_bytes()
        except OSError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE):
                raise
        return self._used_bytes

    def figures(self, next_snapshot_bytes: int) -> dict[str, int]:
        """Return the free space, and how much should be free; nothing for a disk without a size."""
        stats = os.statvfs(self._directory.path)
        if not stats.f_blocks:
            return {}
        margin = min(stats.f_blocks * stats.f_frsize // DISK_MARGIN_SHARE, DISK_MARGIN_MAX)
        return {
            "disk_free_bytes": stats.f_bavail * stats.f_frsize,
            "disk_needed_bytes": next_snapshot_bytes + margin,
            "next_snapshot_bytes": next_snapshot_bytes,
        }


def descriptor_figures(usage: Mapping[str, int]) -> dict[str, int]:
    """Return the open descriptors according to `own_usage`, and the number from which clients are
    refused."""
    limit = client_descriptor_limit()
    if "process_open_fds" not in usage or limit is None:
        return {}
    return {"descriptors_used": usage["process_open_fds"], "descriptors_limit": limit}


def connection_figures(listeners: Iterable[ClientListener]) -> dict[str, int]:
    """Return the connections of the fullest listener among those with a limit of their own."""
    uses = [use for listener in listeners if (use := listener.connection_use)]
    if not uses:
        return {}
    used, limit = max(uses, key=lambda use: use[0] / use[1])
    return {"connections_used": used, "connections_limit": limit}
