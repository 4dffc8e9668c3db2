"""Measures a replica's use of disk space, file descriptors and connections, for its status.

The measurements take a few system calls, and work even if the process has no free descriptor.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Mapping

from engine.runtime.environment import ClientListener
from engine.storage.filesystem import LocalDirectory
from engine.wire.listening_socket import client_descriptor_limit

DISK_MARGIN_SHARE, DISK_MARGIN_MAX = 10, 1 << 30
"""Disk space that should stay free in addition to the room for a snapshot: a tenth of the disk, but
at most 1 GiB."""


class DiskUse:
    """Measures the size of the files in a folder, and the free space on their disk."""

    def __init__(self, directory: LocalDirectory) -> None:
        self._directory, self._used_bytes = directory, 0

    def used_bytes(self) -> int:
        """Return the total size of the files. If the process has run out of file descriptors,
        return the last known size."""
        try:
            self._used_bytes = self._directory.used_bytes()
        except OSError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE):
                raise
        return self._used_bytes

    def figures(self, next_snapshot_bytes: int) -> dict[str, int]:
        """Return the status values for the disk: its free space, and how much should be free for
        the next snapshot and a margin. Return {} if the file system reports no size."""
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
    """Return the status values for file descriptors: how many are open, and the count at which new
    clients are refused. `usage` is the result of `own_usage`. Return {} if either is unknown."""
    limit = client_descriptor_limit()
    if "process_open_fds" not in usage or limit is None:
        return {}
    return {"descriptors_used": usage["process_open_fds"], "descriptors_limit": limit}


def connection_figures(listeners: Iterable[ClientListener]) -> dict[str, int]:
    """Return the number of connections and the connection limit of the listener that is closest to
    its limit. Return {} if no listener has a limit."""
    uses = [use for listener in listeners if (use := listener.connection_use)]
    if not uses:
        return {}
    used, limit = max(uses, key=lambda use: use[0] / use[1])
    return {"connections_used": used, "connections_limit": limit}
