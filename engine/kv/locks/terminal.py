"""The controlling terminal and its foreground process group."""

from __future__ import annotations

import os
import signal
import stat

from engine.storage.files import OpenFile


class Terminal(OpenFile):
    """The terminal of this process's session, if there is one."""

    def __init__(self) -> None:
        try:
            super().__init__(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC))
        except OSError:
            super().__init__(-1)

    @property
    def foreground(self) -> int:
        """The process group that reads from the terminal and gets Ctrl-C; 0 without a terminal."""
        try:
            return os.tcgetpgrp(self._fd)
        except OSError:
            return 0

    def give(self, group: int) -> bool:
        """Put a process group into the foreground, even from the background."""
        # Otherwise the system would stop a background process for trying.
        mask_before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        try:
            os.tcsetpgrp(self._fd, group)
        except OSError:  # the terminal was closed, or the group has ended
            return False
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask_before)
        return True


def is_piped(fd: int) -> bool:
    """Return whether a descriptor leads to another process, such as a pager."""
    try:
        mode = os.fstat(fd).st_mode
    except OSError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)
