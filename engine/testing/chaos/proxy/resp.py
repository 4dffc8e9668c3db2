"""Splits one direction of a Redis connection into commands or replies (RESP 2 and 3).

A line that is not RESP is passed on as a message of its own, so that the receiver can reject it.
"""

from __future__ import annotations

import re

from engine.testing.chaos.proxy.zmtp import Item, Message

_SIZED = re.compile(rb"([$=!*~>%])(\d{1,9})\r\n")
_STRINGS = b"$=!"


class RespSplitter:
    """Splits the bytes of a Redis connection into whole messages, with the interface of
    `zmtp.Splitter`."""

    malformed = ""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._at, self._missing = 0, 1
        """Offset of the next value, and the number of values that the message still lacks."""

    @property
    def amid_message(self) -> bool:
        return bool(self._buffer)

    def feed(self, data: bytes | bytearray | memoryview) -> list[Item]:
        """Return the messages that these bytes complete."""
        buffer, items = self._buffer, list[Item]()
        buffer += data
        while end := buffer.find(b"\n", self._at) + 1:
            if head := _SIZED.match(buffer, self._at):
                if head[1] not in _STRINGS:
                    self._missing += int(head[2]) * (2 if head[1] == b"%" else 1)
                elif (end := end + int(head[2]) + 2) > len(buffer):
                    break
            self._at, self._missing = end, self._missing - 1
            if not self._missing:
                items.append(Message(bytes(buffer[:end]), 0))
                del buffer[:end]
                self._at, self._missing = 0, 1
        return items


def leading_words(raw: bytes) -> list[bytes]:
    """Return the bulk strings at the start of a RESP array, or the words of an inline command."""
    if not (head := _SIZED.match(raw)):
        return raw.split()
    words, at = [], head.end()
    while (head := _SIZED.match(raw, at)) and head[1] == b"$":
        at = head.end() + int(head[2]) + 2
        words.append(raw[head.end() : at - 2])
    return words
