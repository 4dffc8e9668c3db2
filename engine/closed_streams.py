"""Substitutes for standard streams that were closed when the program started, as by `2>&-`.

Python sets such a stream to None, so `print(file=sys.stderr)` writes to stdout. Its descriptor
number is also free. The next file that is opened would get that number, and would then receive
everything that is written to the stream.
"""

from __future__ import annotations

import errno
import os
import sys


def replace_closed_streams() -> None:
    """Open a placeholder for each of the descriptors 0, 1 and 2 that is closed. Child processes
    inherit the placeholders.

    Output to them is discarded. `sys.stdin` stays None, and reading descriptor 0 fails.
    """
    for number in (0, 1, 2):
        try:
            os.fstat(number)
        except OSError:  # it is the lowest free number, so the new descriptor gets it
            os.set_inheritable(_null_output() if number else _unreadable_input(), True)
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(_null_output(), "w", errors="replace", closefd=False))


def is_stdin_closed() -> bool:
    """Return whether stdin cannot be read: it is closed, or open for writing as by `nohup`."""
    try:
        os.read(sys.stdin.fileno(), 0)
    except OSError as error:
        return error.errno == errno.EBADF
    except AttributeError, ValueError:  # None, closed by the program, or an object of its own
        return sys.stdin is None or getattr(sys.stdin, "closed", False)
    return False


def _null_output() -> int:
    return os.open(os.devnull, os.O_WRONLY)


def _unreadable_input() -> int:
    """Return a descriptor to replace a closed stdin: an unconnected socket, on which every read
    fails.

    /dev/null would not do, because opening it again as /dev/stdin would give an empty input instead
    of an error.
    """
    import socket

    return socket.socket(socket.AF_UNIX).detach()
