"""Temporary files without a name, for passing data to a child process."""

from __future__ import annotations

import os
from typing import IO


def unnamed_file(label: str) -> IO[bytes]:
    """Return an empty file, in memory if the system and this build of Python have such files;
    `label` shows in /proc. Raises OSError."""
    if hasattr(os, "memfd_create"):
        try:
            return open(os.memfd_create(label), "w+b")
        except OSError:
            pass  # the kernel or a sandbox refuses the call
    import tempfile

    return tempfile.TemporaryFile()
