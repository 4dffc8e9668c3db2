"""Redis connections: turns plain commands into store requests, and responses into replies
(`ext/store/resp.pyx`).

Plain commands are GET, EXISTS, STRLEN, SET, SETNX, DEL, UNLINK and APPEND with one key and without
options. They are copied from a connection's input buffer directly into a frame of requests, and the
responses directly into output buffers, without creating Python objects. All other commands are
returned to Python as lists of arguments.

The commands of a connection take effect in order. All its pending requests are in one frame, and a
frame has only reads or only writes, which the store executes in the order of the frame.
"""

from collections.abc import Callable
from typing import Any

class ProtocolError(Exception):
    """A client sent data that is not RESP. The rest of its input cannot be parsed."""

class RespStream:
    """The input and output buffers of one Redis client's connection. `owner` is any object by which
    results identify this connection to the caller."""

    owner: Any
    pending_count: int
    """Number of this connection's simple commands, such as GET, that were passed to the store
    without going through Python, and are not answered yet."""
    resp3: bool
    no_fast_path: bool
    """If set, every command of this connection is returned to Python, even a simple GET or SET."""
    closed: bool
    """Set when the connection is closed. Replies to it are then dropped."""

    def __init__(self, owner: object, bulk_max: int) -> None:
        """Create empty buffers. `bulk_max` is the maximum size of one argument of a command, in
        bytes."""

    @property
    def unread(self) -> int:
        """Bytes received but not parsed yet."""

    @property
    def unsent(self) -> int:
        """Bytes of replies that were not sent yet."""

    @property
    def memory_bytes(self) -> int:
        """Memory used by the buffers."""

    def restrict(self, unauthenticated: bool, read_only: bool) -> None:
        """Set what this connection may do. Commands that it may not run are returned to Python,
        instead of being passed directly to the store.

        If it is `read_only`, that applies to commands that write. If it is `unauthenticated`, it
        applies to all commands, and a command may have at most 10 arguments of 16 KiB each.
        """

    def feed(self, data: bytes) -> None:
        """Append received bytes to the input."""

    def next_command(self, requests: RequestBuffer) -> list[bytes] | bytes | None:
        """Parse the input. Move simple commands, such as GET and SET, directly into `requests`, and
        return the next command that Python must handle.

        That command is returned only once all earlier ones are answered. It is a list of arguments,
        or the raw line for an inline command. Returns None while more input or a response is
        needed. Raises ProtocolError for invalid input, again only once all earlier commands are
        answered.
        """

    def reply(self, data: bytes) -> None:
        """Append an encoded reply to the output."""

    def output(self, size_max: int) -> bytes:
        """Return up to `size_max` bytes of the replies that are waiting to be sent. They stay in
        the buffer until `discard_output` is called."""

    def discard_output(self, size: int) -> None:
        """Remove the first `size` bytes from the output buffer, after they have been sent."""

class CommandBatch:
    """Requests from Redis connections that are sent to the store together, in one frame."""

    mode: int
    """Whether the batch has writes or reads: `engine.kv.messages.WRITE` or `READ`."""
    number: int

    def __len__(self) -> int: ...
    def frame(self) -> bytes:
        """Return the batch as an encoded frame of requests; see `engine.kv.commands`. Every call
        returns the same bytes, so a retry is recognized as a duplicate."""

    def on_response(
        self, frame: bytes
    ) -> tuple[list[Any], list[tuple[Any, bytes]], list[tuple[Any, CommandBatch]]]:
        """Process the store's response to this batch, and append the replies to the output of their
        connections.

        Returns three lists:

        * the owners of the connections that have no pending commands left;
        * (owner, response) for each request that was added with `RequestBuffer.submit`;
        * (owner, new batch) for each connection whose responses were truncated. The caller must
          send these batches.

        Raises ValueError for a malformed response.
        """

    def fail(self, reply: bytes) -> tuple[list[Any], list[tuple[Any, None]], list[Any]]:
        """Give up on this batch, and send `reply` to all connections that have commands in it. The
        result has the same form as that of `on_response`, with None in place of each response."""

class RequestBuffer:
    """Collects the requests of all Redis connections into frames for the store.

    Each pending write has a session of its own, whose ID and sequence number are in the frame. So a
    write is executed only once, even if its frame is sent again to any server.

    The IDs of new sessions begin with `session_created_at`, a replicated time in nanoseconds. A
    session that was not used for `session_idle_max` seconds is replaced by a new one; the caller
    keeps the clock `now` up to date.
    """

    session_idle_max: float
    now: float
    session_created_at: int

    def __init__(
        self,
        encode_error: Callable[[bytes], bytes],
        random_bytes: Callable[[int], bytes],
        requests_max: int,
        bytes_max: int,
        session_idle_max: float,
    ) -> None:
        """Create an empty buffer. `encode_error` converts an error response of the store into a
        Redis reply.

        A frame has up to `requests_max` requests and about `bytes_max` bytes, or a single longer
        request.
        """

    def pending(self, mode: int) -> int:
        """Return the number of buffered requests with this mode (read or write) that `take` has not
        returned yet."""

    def take(self, mode: int) -> list[CommandBatch]:
        """Remove and return the buffered batches with this mode (read or write), for sending. Some
        of them may be empty."""

    def submit(self, mode: int, owner: object, commands: list[bytes]) -> None:
        """Add requests that Python has encoded, each as msgpack `[op, argument, …]`. They are kept
        together, in order, in one frame.

        `owner` is returned with each of their responses. Raises ValueError if they are too many for
        one frame.
        """

def response_number(frame: bytes) -> int | None:
    """Return the number of the request frame that this frame answers, or None if malformed."""
