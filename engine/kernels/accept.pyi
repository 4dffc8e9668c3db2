"""Connection limit for listening ZeroMQ sockets, which keeps file descriptors free
(`ext/io/accept.pyx`).

libzmq accepts every connection, in a thread of its own, and aborts the process when there is no
file descriptor for one. So its calls of accept4 are redirected to a function that compares the new
descriptor with the limit of the process (RLIMIT_NOFILE) each time, and refuses connections that
would leave too few. This needs Linux on a 64-bit processor; elsewhere there is no limit.
"""

def install() -> bool:
    """Replace accept4 for libzmq, once per process. Returns False where this is not possible."""

class ConnectionLimit:
    """Limit for the connections that libzmq accepts at one listening socket.

    The limit of the process divided by `reserve_divisor`, but no more than `reserve_max`, is the
    number of descriptors that stay free. A refused connection receives `reject_message`, up to 128
    bytes, and is closed.
    """

    def __init__(
        self, socket: int, *, reserve_divisor: int, reserve_max: int, reject_message: bytes
    ) -> None: ...
    @property
    def refused(self) -> int:
        """Number of refused connections."""

    def close(self) -> None:
        """Remove the limit. Call this before closing the socket, whose number may be reused."""
