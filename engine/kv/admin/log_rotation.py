"""Size limit of the log files of a supervisor and its replicas."""

from __future__ import annotations

import os
from contextlib import suppress

from engine.permissions import open_private

LOG_BYTES_MAX = 4 << 20
SUPERVISOR_LOG = "up.log"


def rotate_if_large(path: str) -> bool:
    """If a log file has reached `LOG_BYTES_MAX`, move its content to `PATH.1`, replacing that file.
    Return whether it was rotated.

    The file is copied and truncated, since running processes keep appending to it. Lines that the
    disk has no space for are lost.
    """
    try:
        if os.stat(path).st_size < LOG_BYTES_MAX:
            return False
        with open(path, "r+b", buffering=0) as log:
            with suppress(OSError), open(f"{path}.1", "wb", opener=open_private) as older:
                while lines := log.read(1 << 20):
                    older.write(lines)
            log.truncate(0)
    except OSError:  # it is missing, or not writable
        return False
    return True
