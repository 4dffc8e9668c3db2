"""Inner loops of the load generator (`ext/store/load.pyx`): it simulates clients, encodes their
requests, parses the responses and records latencies.

Only `Selector` and the streams do I/O. Nothing here reads a clock: the caller passes all times, in
nanoseconds.
"""

from collections.abc import Callable, Sequence
from socket import socket
from typing import Any

class Clients:
    """The simulated clients of a benchmark, numbered from 0. Each has at most one request
    outstanding.

    A key is `prefix` followed by a number of 12 digits. Keys are drawn uniformly, or by the
    cumulative weights in `cumulative`, an `array("d")`. With `in_order`, each key is used exactly
    once.

    `reads` is the fraction of operations that are reads, and the others are writes. With
    `read_first`, each write first reads its key.
    """

    active: int
    """Number of operations that have started and not finished."""
    started: int
    finished: int
    unsent: int
    """Number of scheduled operations that were never started, because `stop` was called first."""
    lateness: int
    """Sum of the times by which operations started later than scheduled, although a client was
    idle. This delay is the load generator's own, and not the server's."""
    timeline: list[tuple[int, int]]
    """The benchmark's progress over time: (number of finished operations, their longest latency)
    for each interval since its start. The argument `slot` of `schedule` is the length of an
    interval."""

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
        """Schedule operations for the times from `begin` to before `end`.

        They start at equal intervals, `rate` per second. With a rate of 0, one starts whenever a
        client is idle. Latencies are measured from the scheduled start. `slot` is the interval of
        `timeline`.
        """

    def next_start(self, now: int) -> int | None:
        """Return the time at which the next operation should start, or None if none is left or no
        client is idle."""

    def due(self, now: int) -> list[int]:
        """Start the operations that are due, and return the clients with a request to send."""

    def request(self, client: int) -> tuple[int, bytes]:
        """Return the mode (`WRITE` or `READ`) and the key of a client's request."""

    def finish(self, done: list[int], now: int) -> None:
        """Record that the requests of these clients were answered."""

    def stop(self, now: int) -> None:
        """Start no further operations. For each operation that was due but not started, the time
        that it has waited is recorded as its latency."""

    def histograms(self) -> tuple[dict[int, int], dict[int, int], dict[int, int]]:
        """Return three histograms, each a dict from a time to a count: the latencies of reads, the
        latencies of writes, and how late the load generator has started each scheduled operation.

        Times are rounded up by less than 1 %, but the longest is exact. A read-modify-write counts
        as one write.
        """

class StoreFrames:
    """Encodes the load generator's requests in the store's native protocol, and matches the
    responses to them.

    Client n uses connection n modulo `connections`. A frame holds requests for one connection, one
    shard and one mode (read or write). `shards` is 0 unless the store is sharded. A write takes a
    [session, sequence] from the `idle_sessions` of its shard, or else calls `new_session(shard)`.
    """

    routes: list[Sequence[Any] | None]
    """For each shard and mode (read or write), the connections to the shard's leader. They are at
    the index `2 * shard + mode`, which is called a *route*. An item is None while that leader is
    unknown."""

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
        """Encode the requests of the clients whose numbers are in `due`, and return two lists.

        The first has (connection, read or write mode, frames) for each message to send. The second
        has (client, index into `routes`) for each request that cannot be sent, because its shard's
        leader is unknown.
        """

    def accept(self, frames: list[bytes], done: list[int]) -> bool:
        """Process response frames, and append the clients that they answer to `done`.

        Returns False if a frame is malformed, matches no request, or has an answer other than OK.
        The requests of such a frame stay in flight.
        """

    def is_overdue(self, now: int, timeout: int) -> bool:
        """Return whether some request has waited for its response for longer than `timeout`."""

    def take_unanswered(self) -> list[tuple[int, int, list[Any] | None]]:
        """Stop tracking the requests that are in flight, and return each as (client, index into
        `routes`, session). `session` is [session ID, sequence number] for a write, and None for a
        read."""

def split_messages(
    frames: list[bytes], on_other: Callable[[bool, bytes], None], data: bytes | bytearray
) -> int:
    """Parse the complete messages at the start of `data`, a stream in ZeroMQ's wire protocol ZMTP.
    Return the number of bytes consumed.

    The frames of each `ClientResponse` are appended to `frames`. For any other message,
    `on_other(is_command, body)` is called.
    """

class RedisCommands:
    """Encodes the load generator's requests as Redis commands (GET and SET), and parses the
    replies.

    Client n uses connection n modulo `connections`. If `after_write` is given, that encoded command
    follows each SET, and the write is done only when both are answered.
    """

    refusal: bytes | None
    """The first reply that was an error or nil, without its line end, or None if there was none."""

    def __init__(self, value: bytes, connections: int, after_write: bytes = b"") -> None: ...
    def pack(self, clients: Clients, due: list[int]) -> list[tuple[int, bytes]]:
        """Encode the commands of the clients in `due`, and return (number of the connection, bytes
        to send) for each connection."""

    def accept(self, connection: int, done: list[int], data: bytes | bytearray) -> int:
        """Parse the complete replies in `data`, append the clients that they answer to `done`, and
        return the number of bytes consumed.

        Raises ValueError if a reply is malformed, or if there are more replies than commands.
        """

class Selector:
    """The load generator's event loop: waits for its `Stream`s and for other file descriptors."""

    def add(self, descriptor: int, handler: Callable[[], None]) -> None: ...
    def remove(self, descriptor: int) -> None: ...
    def wait(self, timeout: int) -> None:
        """Wait until a descriptor is ready, a signal arrives or `timeout` passes. Then read and
        write the ready streams, and call the handlers of the other readable descriptors.

        Handlers must not use the selector.
        """

class Stream:
    """A connected socket that never blocks. If the connection breaks, `write` or `Selector.wait`
    raises OSError.

    For a TLS socket, `tls_waits` are the exception classes that only mean that a call would have
    blocked.
    """

    parse: Callable[[bytes | bytearray], int]
    """Function that is called with the received bytes. It handles the complete messages among them,
    and returns the number of bytes that it has consumed."""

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
    """A `Stream` to a replica's endpoint for clients, which speaks ZeroMQ's wire protocol ZMTP."""

    def open(self, header: bytes) -> None:
        """Mark the connection's handshake as finished, and send the requests that `send` has held
        back until now. `header` has the bytes with which every request message begins: its
        envelope, up to the length field."""

    def send(self, mode: int, frames: list[bytes]) -> None:
        """Send request frames in one message. Before `open` is called, they are held back."""
