"""Splits one direction of a ZeroMQ connection into messages (ZMTP 3.x without security).

Grammar (https://rfc.zeromq.org/spec/23)::

    stream    = greeting *command "READY" *(command | message)
    greeting  = %xFF 8OCTET %x7F  %x03 OCTET  "NULL" 16%x00  32OCTET           (64 bytes)
    message   = *(frame with MORE) frame
    frame     = flags:u8 size:u8 body  |  flags:u8 size:u64 (big-endian) body
    flags     = MORE 1, LONG 2 (the size has 8 bytes), COMMAND 4; all else 0
    command   = frame with COMMAND, whose body is length:u8 name data

The peers exchange the greeting in parts and wait for each other's, so its parts are returned as
they arrive. Messages are returned whole, with exactly the bytes that arrived.
"""

from __future__ import annotations

from engine.record import Record
from engine.wire.envelope import FRAME_MAX

MORE, LONG, COMMAND = 1, 2, 4

MESSAGE_MAX = 2 * FRAME_MAX
"""Maximum wire size of one message, which limits the buffer."""
COMMAND_MAX = 1 << 16

_GREETING: tuple[int | None, ...] = (
    0xFF,
    *(None,) * 8,
    0x7F,
    3,
    None,
    *b"NULL".ljust(20, b"\0"),
    *(None,) * 32,
)
"""The required value of each byte; None: any value."""


class Setup(Record):
    """A part of the greeting, or a command up to READY: the setup of a connection."""

    raw: bytes


class Command(Record):
    """A command after READY: PING, PONG."""

    raw: bytes
    name: bytes


class Message(Record):
    """A message with all frames as they arrived; the body of the last one starts at `begin`."""

    raw: bytes
    begin: int


Item = Setup | Command | Message


class Splitter:
    """Splits the bytes of a ZeroMQ connection into setup data, commands and messages. After invalid
    input, `malformed` describes the error and nothing more is returned."""

    def __init__(self) -> None:
        self.malformed = ""
        self._greeted = 0
        self._ready = False
        self._buffer = bytearray()
        self._at = 0
        """Offset in the buffer of the first incomplete frame."""

    @property
    def amid_message(self) -> bool:
        """Return whether a part of a message has arrived, but not all of it."""
        return self._at > 0 or (len(self._buffer) > 0 and not self._buffer[0] & COMMAND)

    def feed(self, data: bytes | bytearray | memoryview) -> list[Item]:
        """Return the items that these bytes complete."""
        items: list[Item] = []
        if self._greeted < len(_GREETING) and not self.malformed:
            data = self._greet(bytes(data), items)
        if self.malformed:
            return items
        buffer = self._buffer
        buffer += data
        start, at = 0, self._at
        while (body := self._body(start, at)) is not None:
            body_start, end = body
            flags = buffer[at]
            at = end
            item: Item | None
            if flags & COMMAND:
                item = self._command(bytes(buffer[start:end]), body_start - start)
            elif flags & MORE:
                continue
            else:
                item = Message(bytes(buffer[start:end]), body_start - start)
            if item is None:
                break
            items.append(item)
            start = end
        if start:
            del buffer[:start]
        self._at = at - start
        return items

    def _greet(self, data: bytes, items: list[Item]) -> bytes:
        """Consume the bytes of the greeting, and return the rest."""
        part = data[: len(_GREETING) - self._greeted]
        good = 0
        for byte, allowed in zip(part, _GREETING[self._greeted :], strict=False):
            if allowed is not None and byte != allowed:
                self.malformed = f"byte {self._greeted + good} of the greeting is {byte}"
                break
            good += 1
        if good:
            items.append(Setup(part[:good]))
        self._greeted += good
        return data[good:]

    def _body(self, start: int, at: int) -> tuple[int, int] | None:
        """Return (begin, end) of the body of the frame at `at`; None if it is incomplete or
        malformed.

        The message that it belongs to begins at `start`.
        """
        buffer = self._buffer
        available = len(buffer)
        if at >= available:
            return None
        flags = buffer[at]
        long = flags & LONG
        body_start = at + (9 if long else 2)
        if flags & ~(MORE | LONG | COMMAND):
            self.malformed = f"a frame with flags {flags}"
        elif flags & COMMAND and (flags & MORE or at > start):
            self.malformed = "a command within a message"
        elif not (flags & COMMAND or self._ready):
            self.malformed = "a message before READY"
        elif body_start <= available:
            size = int.from_bytes(buffer[at + 1 : body_start], "big") if long else buffer[at + 1]
            if body_start + size - start > (COMMAND_MAX if flags & COMMAND else MESSAGE_MAX):
                self.malformed = f"a frame of {size} bytes"
            elif body_start + size <= available:
                return body_start, body_start + size
        return None

    def _command(self, raw: bytes, body_start: int) -> Setup | Command | None:
        body = raw[body_start:]
        if not body or not 0 < body[0] < len(body):
            self.malformed = "a command without a name"
            return None
        if self._ready:
            return Command(raw, body[1 : 1 + body[0]])
        self._ready = body[1 : 1 + body[0]] == b"READY"
        return Setup(raw)
