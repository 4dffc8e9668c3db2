"""Messages between two processes over a pair of pipes (`ext/io/message_pipe.pyx`)."""

from typing import final

@final
class MessagePipe:
    """One side's ends of both pipes, which the caller closes.

    A side whose descriptors block uses `wait`. For `receive`, the one for writing must not block.
    Both raise ConnectionResetError once the other side has closed its end, and all methods OSError.
    """

    def __init__(self, reading: int, writing: int) -> None: ...
    def send(self, message: bytes) -> None:
        """Send a message; `receive` sends what does not fit into a non-blocking pipe."""

    def receive(self, patience_ms: int) -> bytes | None:
        """Return the next message, or None if no byte has moved for this long, and after about
        2 MiB of a long one. Once a byte has moved, it waits at least a millisecond for the next."""

    def is_ready(self) -> bool:
        """Return whether `receive` would make progress at once."""

    def wait(self) -> bytes:
        """Return the next message, however long that takes."""
