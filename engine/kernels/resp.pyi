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
    """Input and output buffers of one connection. `owner` identifies it in results."""

    owner: Any
    pending_count: int
    """Number of plain commands without a response."""
    resp3: bool
    no_fast_path: bool
    """If set, no command is treated as plain."""
    closed: bool
    """If set, replies are dropped."""

    def __init__(self, owner: object, bulk_max: int) -> None:
        """`bulk_max` is the maximum size of an argument in bytes."""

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
        """Restrict the connection.

        An unauthenticated client has no plain commands, and at most 10 arguments of 16 KiB. With
        `read_only`, commands that write are not plain.
        """

    def feed(self, data: bytes) -> None:
        """Append received bytes to the input."""

    def next_command(self, requests: RequestBuffer) -> list[bytes] | bytes | None:
        """Move complete plain commands to the request buffer, and return the next other command.

        That command is returned once all before it are answered: as a list of arguments, or as the
        line itself if it is not a RESP array. Returns None while more input or a response is
        needed. ProtocolError, once all earlier commands are answered.
        """

    def reply(self, data: bytes) -> None:
        """Append an encoded reply to the output."""

    def output(self, size_max: int) -> bytes:
        """Return the next bytes to send."""

    def discard_output(self, size: int) -> None:
        """Remove bytes that were sent from the output."""

class CommandBatch:
    """Requests that are sent in one frame."""

    mode: int
    """`engine.kv.messages.WRITE` or `READ`."""
    number: int

    def __len__(self) -> int: ...
    def frame(self) -> bytes:
        """Return the encoded frame, see `engine.kv.commands`. It is equal in each call, for
        retries."""

    def on_response(
        self, frame: bytes
    ) -> tuple[list[Any], list[tuple[Any, bytes]], list[tuple[Any, CommandBatch]]]:
        """Process the response frame and write the replies.

        Returns (owners of streams without pending commands, (owner, response) of each submitted
        request, (owner, batch) of each stream whose responses were truncated). Those batches must
        be sent. ValueError for a malformed response.
        """

    def fail(self, reply: bytes) -> tuple[list[Any], list[tuple[Any, None]], list[Any]]:
        """Give up on the batch. All its streams get this reply; the result is as above."""

class RequestBuffer:
    """Frames of requests that are being filled.

    Each pending write has a session of its own, whose ID and sequence number are in the frame. So a
    frame that is sent again, to any server, is executed only once (duplicate requests are
    detected). The IDs of new sessions begin with `session_created_at`, a replicated time in
    nanoseconds. A session that was not used for `session_idle_max` seconds, measured by `now`, is
    replaced.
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
        """`encode_error` converts an error response into a reply.

        A frame has up to `requests_max` requests and about `bytes_max` bytes, or one longer
        request.
        """

    def pending(self, mode: int) -> int:
        """Return the number of requests in frames that were not taken yet."""

    def take(self, mode: int) -> list[CommandBatch]:
        """Return the frames to send. Some may be empty."""

    def submit(self, mode: int, owner: object, commands: list[bytes]) -> None:
        """Add requests, packed as [op, argument, …], consecutively to one frame.

        `owner` is returned with each response. ValueError if they are too many for one frame.
        """

def response_number(frame: bytes) -> int | None:
    """Return the number of the request frame that this frame answers, or None if malformed."""
