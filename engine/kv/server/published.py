"""Recent Redis pub/sub messages, by the index of the log entry that published them.

Every replica keeps them for a while. After a change of leader, a gateway with subscribers can then
fetch the messages from the new leader, starting where it had stopped.
"""

from __future__ import annotations

from collections import deque

from engine.record import Record
from engine.sansio import SECOND, Nanos

RETENTION: Nanos = 30 * SECOND
BYTES_MAX = 32 << 20
MESSAGE_OVERHEAD = 150
PAGE_BYTES = 1 << 20

Messages = list[tuple[bytes, bytes]]
"""Pub/sub messages, each as (channel, text)."""


class _Published(Record):
    entry_index: int
    time: Nanos
    size: int
    messages: Messages


class PublishedMessages:
    """Buffer of recent pub/sub messages. It has those of all log entries after the index
    `complete_after`."""

    def __init__(self) -> None:
        self.complete_after = self.last_index = 0
        self.has_gap = False
        """True from the installation of a snapshot until the next entry is applied. The messages of
        the entries in the snapshot are missing."""
        self._entries: deque[_Published] = deque()
        self._size = 0

    def add(self, index: int, outbox: Messages | None, now: Nanos) -> None:
        """Move the messages that the log entry `index` has published from `outbox` into the buffer,
        and drop old ones."""
        if self.has_gap:
            self.has_gap, self.complete_after = False, index - 1
        if outbox:
            size = sum([len(channel) + len(text) + MESSAGE_OVERHEAD for channel, text in outbox])
            self._entries.append(_Published(index, now, size, outbox[:]))
            self._size, self.last_index = self._size + size, index
            outbox.clear()
        entries = self._entries
        while len(entries) > 1 and (self._size > BYTES_MAX or entries[0].time < now - RETENTION):
            oldest = entries.popleft()
            self._size -= oldest.size
            self.complete_after = max(self.complete_after, oldest.entry_index)

    def after(self, index: int) -> tuple[int, Messages]:
        """Return a page of the messages published after the log entry `index`, as (index of the
        last entry included, messages)."""
        newer = []
        for entry in reversed(self._entries):
            if entry.entry_index <= index:
                break
            newer.append(entry)
        messages: Messages = []
        size = 0
        while newer and (not messages or size + newer[-1].size <= PAGE_BYTES):
            index, _, added, more = newer.pop()
            messages += more
            size += added
        return index, messages
