"""Messages between two processes over a pair of pipes (`ext/io/message_pipe.pyx`)."""

from typing import final

@final
class MessagePipe:
    """One process's end of a two-way channel for messages, made of two pipes. The caller owns and
    closes both descriptors.

    With blocking descriptors, read with `wait`. To use `receive`, the descriptor `writing` must be
    non-blocking. Both methods raise ConnectionResetError once the other process has closed its end,
    and any method may raise OSError.
    """

    def __init__(self, reading: int, writing: int) -> None: ...
    def send(self, message: bytes) -> None:
        """Send a message. If a non-blocking pipe is full, the rest is buffered, and later calls of
        `receive` send it."""

    def receive(self, patience_ms: int) -> bytes | None:
        """Return the next message, or None if it is not complete yet. Meanwhile, buffered output is
        sent.

        None is returned if no byte was read or written for `patience_ms`, and also after about 2
        MiB of a long message have been transferred in this call. Once some bytes have been
        transferred, the call waits at least one millisecond for more.
        """

    def is_ready(self) -> bool:
        """Return whether `receive` could return a message, or read or write some bytes, without
        waiting."""

    def wait(self) -> bytes:
        """Return the next message, however long that takes."""
