"""Limits the connections of a listening ZeroMQ socket, so that the process does not run out of file
descriptors (`ext/io/accept.pyx`).

libzmq accepts every connection, in a thread of its own, and aborts the process if no file
descriptor is left for one. So this kernel redirects libzmq's calls of `accept4` to a function that
refuses a connection if too few descriptors would remain below the process's limit (RLIMIT_NOFILE).
This needs Linux on a 64-bit processor; elsewhere there is no limit.
"""

def install() -> bool:
    """Redirect libzmq's calls of `accept4` to this kernel, once per process. Returns False on
    platforms where that is not possible."""

class ConnectionLimit:
    """Limit for the connections that libzmq accepts at one listening socket.

    It keeps a reserve of file descriptors free: the process's limit of open files divided by
    `reserve_divisor`, but at most `reserve_max`. A connection that would use the reserve is sent
    `reject_message`, of up to 128 bytes, and is closed.
    """

    def __init__(
        self, socket: int, *, reserve_divisor: int, reserve_max: int, reject_message: bytes
    ) -> None: ...
    @property
    def refused(self) -> int:
        """Number of refused connections."""

    def close(self) -> None:
        """Remove the limit. Call this before closing the listening socket, since its file
        descriptor may be reused."""
