"""Receives, sends and polls on pyzmq sockets faster than pyzmq does (`ext/io/zmq_frames.pyx`).

With pyzmq's own functions, each empty read costs an exception, and each frame two more calls. The
wheels of pyzmq have no headers, and linking the system's libzmq would load a second copy. So this
kernel looks up the functions in the libzmq that pyzmq has loaded.
"""

from collections.abc import Mapping, Sequence
from typing import Any

class FrameSocket:
    """Non-blocking access to a pyzmq socket whose messages have one frame.

    Set `routed` for a ROUTER socket, where each message is a route and a frame. The caller still
    owns the socket and closes it; after that all methods raise ValueError.
    """

    socket: Any
    idle: bool
    """True if the last poll found no message on this socket, and it has not been used since, so
    that the caller may skip a read. A message that arrives later does not clear this flag. A caller
    that skips a read must therefore clear it, or it would never read again."""
    malformed: int
    """Number of messages that were dropped because they did not have exactly one frame. The code
    that reads this counter resets it to 0."""

    def __init__(self, socket: object, *, routed: bool, identify_peers: bool = False) -> None: ...
    def receive(
        self,
        frames_max: int,
        bytes_max: int,
        known_senders: Mapping[bytes, tuple[bytes, Any]] | None = None,
    ) -> tuple[list[tuple[Any, bytes]], list[Any]]:
        """Receive up to `frames_max` frames and about `bytes_max` bytes. Return two lists: requests
        from known senders, and all other frames.

        `known_senders` maps the first 24 bytes of an envelope, everything before its length field,
        to the sender's route and link. A frame with such a prefix, that route, and a correct length
        goes into the first list as (link, body).

        The other frames are returned as (route, frame), or as the bare frame if the socket is not
        `routed`. With `identify_peers` they are (route, frame, user, descriptor). `user` is the
        user that the ZAP handler has authenticated, and `descriptor` that of the connection; both
        are bytes, and b"" if unknown. Raises OSError.
        """

    def send(self, route: bytes | None, head: bytes, body: bytes) -> int:
        """Send one frame, `head` followed by `body`. Returns 0, or the errno of a failure."""

    def send_responses(
        self,
        kind: int,
        cluster: int,
        routes: dict[Any, tuple[bytes, int]],
        responses: list[tuple[Any, bytes]],
    ) -> list[tuple[int, int]]:
        """Send responses to clients through a ROUTER socket.

        Each of the `responses` is (`Link` that identifies the client, encoded body). It is sent
        behind a header for the message type `kind`, and must not exceed the size that this header
        allows. `routes` maps each `Link` to the client's ZeroMQ routing ID and its link number.

        Returns (link number, errno) for each response that could not be sent, or (0, 0) if its
        client is not in `routes`.
        """

def next_pause(pause: int, contended: bool) -> int:
    """Return for how many nanoseconds a `Poller` suspends busy polling next, given the previous
    `pause`.

    If other processes needed the processor during the busy polling (`contended`), the pause
    doubles, up to 3.2 s. Otherwise it shrinks a little, down to 0.1 s.
    """

class Poller:
    """Poller for `FrameSocket` objects and file descriptors.

    ZeroMQ's own poller checks each socket twice before it waits. This one only checks sockets that
    were used since the last poll or whose descriptor is readable. Therefore a socket must only be
    used through its `FrameSocket`.

    Waking a sleeping process takes about as long as handling a few messages. So a poller with
    `spin_us` polls in a loop for that many microseconds before it sleeps. It does this only if the
    last wait found input within `short_wait_us`, and pauses when other processes need the
    processor.
    """

    spin_count: int
    """Number of calls of `poll` that began to wait by busy polling, and not by sleeping."""
    may_spin: bool

    def __init__(self, spin_us: int = 0, short_wait_us: int = 1000) -> None: ...
    def __len__(self) -> int: ...
    def add(self, source: FrameSocket | int) -> None: ...
    def remove(self, source: FrameSocket | int) -> None:
        """Stop polling a socket or descriptor. Raises ValueError if it was not added."""

    def descriptors(self) -> list[int]:
        """Return the file descriptors of everything that was added to the poller, in any order."""

    def poll(
        self, milliseconds: int, excluded: Sequence[FrameSocket | int] = ()
    ) -> list[FrameSocket | int]:
        """Wait until at least one of the added sockets and descriptors is readable, and return all
        readable ones.

        Returns an empty list after the timeout, or when a signal arrives. Those in `excluded`,
        which must have no duplicates, are not checked in this call. May raise OSError or
        ValueError.
        """

class HeartbeatThread:
    """Thread that sends heartbeat frames on behalf of an event loop while that loop is busy with
    one long iteration.

    The loop's thread creates this object, and calls `begin_work` and `end_work` around each
    iteration. The frames are sent every `interval` nanoseconds, provided that the loop's thread has
    used the CPU during that interval, and has not yet used `cpu_time_max` in this iteration. So
    heartbeats stop if the loop is blocked, or caught in an endless loop. The heartbeat thread never
    takes the GIL. Creating it may raise OSError.
    """

    def __init__(self, interval: int, cpu_time_max: int) -> None: ...
    def set_frame(self, socket: FrameSocket, frame: bytes) -> None:
        """Set the heartbeat frame to send on a socket, which must not be a ROUTER socket. b""
        removes the frame.

        While a socket has a frame, it must be used only through its `FrameSocket`, and must not be
        closed. Raises ValueError for an unsuitable socket.
        """

    def begin_work(self) -> None: ...
    def end_work(self) -> int:
        """Mark the end of an iteration of the event loop. Call it before a `Poller` waits. Returns
        the number of times that heartbeats were due during the iteration."""

    def close(self) -> None:
        """Remove all frames and end the thread. A second call does nothing."""
