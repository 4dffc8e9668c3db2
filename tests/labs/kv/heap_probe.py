"""Measures the live heap of a server process, as the labs' memory tests do.

Resident memory also contains freed blocks that the allocators keep, and their amount varies by
megabytes between runs. So a thread of the server reports the bytes in use on a Unix socket: those
of Python's small objects, and those of `malloc`, which serves large objects, kernels and ZeroMQ.
"""

from __future__ import annotations

import ctypes
import gc
import os
import re
import socket
import sys
import sysconfig
import tempfile
import threading

_LIBC = ctypes.CDLL(None)
SUPPORTED = hasattr(_LIBC, "mallinfo2") and not sysconfig.get_config_var("Py_GIL_DISABLED")
"""True if the heap can be measured, which needs glibc 2.33 or later and a Python with the GIL."""
_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"


class _MallocInfo(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_size_t) for name in _FIELDS.split())


def serve(path: str) -> None:
    """Start a thread that reports this process's heap to each client of a socket."""
    listener = socket.create_server(path, family=socket.AF_UNIX)
    threading.Thread(target=_report, args=(listener,), daemon=True).start()


def heap_bytes(path: str) -> int:
    """Return the bytes in use in the process that serves this socket."""
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(path)
        return int(client.recv(32, socket.MSG_WAITALL))


def _report(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as client:
            gc.collect()
            client.sendall(b"%d" % (_malloc_bytes() + _small_object_bytes()))


def _malloc_bytes() -> int:
    _LIBC.mallinfo2.restype = _MallocInfo
    info = _LIBC.mallinfo2()
    return info.uordblks + info.hblkhd


def _small_object_bytes() -> int:
    """Read the figure from Python's statistics, which it only prints to standard error."""
    with tempfile.TemporaryFile() as capture:
        stderr = os.dup(2)
        os.dup2(capture.fileno(), 2)
        try:
            sys._debugmallocstats()
        finally:
            os.dup2(stderr, 2)
            os.close(stderr)
        capture.seek(0)
        figure = re.search(rb"bytes in allocated blocks *= *([\d,]+)", capture.read())
    return int(figure[1].replace(b",", b""))
