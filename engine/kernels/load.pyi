"""Inner loops of the load generator (`ext/store/load.pyx`): clients and their latencies, requests
and responses. Only `Selector` and the streams do I/O, and nothing reads a clock. Times are
nanoseconds."""

from collections.abc import Callable, Sequence
from socket import socket
from typing import Any

class Clients:
    """Clients, numbered from 0, each of which has at most one request outstanding.

    A key is `prefix` and its number in 12 digits. Keys are equally likely, or follow `cumulative`,
    an `array("d")` of cumulative weights; with `in_order` each key is used once. A share `reads` of
    the operations are reads. The others are writes, with `read_first` after a read of their key.
    """

    active: int
    """Number of operations that have started and not finished."""
    started: int
    finished: int
    unsent: int
    """Number of planned operations that `stop` has given up."""
    lateness: int
    """Sum of the times for which an operation was due while a client was idle."""
    timeline: list[tuple[int, int]]
    """Number of finished operations and their longest latency, for each `slot` since `begin`."""

    def __init__(
        self,
        count: int,
        prefix: bytes,
        keys: int,
        *,
        reads: float = 0,
        read_first: bool = False,
        cumulative: Sequence[float] | None = None,
        in_order: bool = False,
        seed: int = 0,
    ) -> None: ...
    def schedule(self, begin: int, end: int, rate: float, slot: int) -> None:
        """Plan operations from `begin` to before `end`: `rate` a second at equal intervals, or with
        a rate of 0 whenever a client is idle. A latency counts from the planned start."""

    def next_start(self, now: int) -> int | None:
        """Return the start of the next operation; None if there is none, or no idle client."""

    def due(self, now: int) -> list[int]:
        """Start the operations that are due, and return the clients with a request to send."""

    def request(self, client: int) -> tuple[int, bytes]:
        """Return the mode (`WRITE` or `READ`) and the key of a client's request."""

    def finish(self, done: list[int], now: int) -> None:
        """Record that the requests of these clients were answered."""

    def stop(self, now: int) -> None:
        """Start no more operations. Those that are overdue count with the time they have waited."""

    def histograms(self) -> tuple[dict[int, int], dict[int, int], dict[int, int]]:
        """Return the numbers of reads and of writes by their latency, and of planned operations by
        their part of `lateness`. Times are rounded up by less than 1 %, but the longest is exact.
        A read-modify-write is one write."""

class StoreFrames:
    """Request frames of the store. Client n uses connection n modulo `connections`, and a frame has
    requests of one connection and route. `shards` is 0 unless the store is sharded. A write takes
    a [session, sequence] from the `idle_sessions` of its shard, or calls `new_session(shard)`."""

    routes: list[Sequence[Any] | None]
    """Connections to the leader for each route, which is 2 * shard + mode; None if unknown."""

    def __init__(
        self,
        value: bytes,
        connections: int,
        shards: int,
        idle_sessions: list[list[list[Any]]],
        new_session: Callable[[int], bytes],
    ) -> None: ...
    def pack(
        self, clients: Clients, due: list[int], now: int
    ) -> tuple[list[tuple[Any, int, list[bytes]]], list[tuple[int, int]]]:
        """Return (connection, mode, frames) for each message, and (client, route) for each
        request whose route is unknown."""

    def accept(self, frames: list[bytes], done: list[int]) -> bool:
        """Append the clients of answer frames to `done`. Returns False if a frame is malformed,
        unknown or has an answer other than OK; its requests stay in flight."""

    def is_overdue(self, now: int, timeout: int) -> bool:
        """Return whether a frame has been in flight for longer than `timeout`."""

    def take_unanswered(self) -> list[tuple[int, int, list[Any] | None]]:
        """Forget the requests in flight, and return client, route and, for a write, [session,
        sequence] of each."""

def split_messages(
    frames: list[bytes], on_other: Callable[[bool, bytes], None], data: bytes | bytearray
) -> int:
    """Parse the complete messages of a ZMTP stream, and return their size. The frames of a
    `ClientResponse` are appended to `frames`; for anything else `on_other` gets whether it is a
    command, and its body."""

class RedisCommands:
    """GET and SET commands of Redis; client n uses connection n modulo `connections`. A write is
    done when `after_write`, an encoded command, is answered too."""

    refusal: bytes | None
    """First reply that was an error or nil, without its line end."""

    def __init__(self, value: bytes, connections: int, after_write: bytes = b"") -> None: ...
    def pack(self, clients: Clients, due: list[int]) -> list[tuple[int, bytes]]:
        """Return the bytes to send by connection."""

    def accept(self, connection: int, done: list[int], data: bytes | bytearray) -> int:
        """Parse the complete replies, append their clients to `done`, and return their size. Raises
        ValueError if they are malformed or more than the commands."""

class Selector:
    """Streams and other descriptors to wait for."""

    def add(self, descriptor: int, handler: Callable[[], None]) -> None: ...
    def remove(self, descriptor: int) -> None: ...
    def wait(self, timeout: int) -> None:
        """Wait until something is ready or a signal arrives; then serve the streams, and call the
        handlers of readable descriptors. They must not use the selector."""

class Stream:
    """A connected socket that never blocks. `write` and `Selector.wait` raise OSError when it
    breaks. With TLS, `tls_waits` are the exceptions of a call that would have blocked."""

    parse: Callable[[bytes | bytearray], int]
    """Handles the complete messages in the input, and returns their size."""

    def __init__(
        self,
        socket: socket,
        selector: Selector,
        parse: Callable[[bytes | bytearray], int],
        tls_waits: tuple[type[OSError], ...] = (),
    ) -> None: ...
    def write(self, data: bytes) -> None: ...
    def close(self) -> None: ...

class ReplicaStream(Stream):
    """Stream of ZMTP to the client endpoint of a replica."""

    def open(self, header: bytes) -> None:
        """End the handshake; `header` is the envelope of a request before its length."""

    def send(self, mode: int, frames: list[bytes]) -> None:
        """Send frames in one message, or keep them until `open`."""
