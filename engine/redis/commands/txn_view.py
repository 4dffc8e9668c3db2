"""Keys as one transaction sees them: the values read from the store, and its own pending writes."""

from __future__ import annotations

from collections.abc import Mapping

from engine.record import Record

KEEP_TTL, NO_EXPIRY = -1, 0
"""Special values for a time to live: keep the current one; no expiry."""
TTL_MAX = 10 * 365 * 86_400_000
"""Maximum time to live of a lease in milliseconds; longer ones are cut to it."""


class ReadValue(Record):
    """A key as it was read.

    `mod_revision` is the revision of its last change, 0 if the key does not exist. `remaining` is
    the time to live in milliseconds, None if there is no lease or if it was not requested.
    """

    value: bytes | None = None
    mod_revision: int = 0
    lease: int = 0
    remaining: int | None = None


ABSENT = ReadValue()


class PendingWrite(Record):
    """New value and time to live of a key; the value None deletes it."""

    value: bytes | None
    ttl: int


class TxnView:
    """View of a transaction: `write_set` on top of `read_values`. `now` is the Unix time in
    milliseconds."""

    def __init__(self, read_values: Mapping[bytes, ReadValue], now: int) -> None:
        self.read_values, self.now = read_values, now
        self.write_set: dict[bytes, PendingWrite] = {}
        self.read_set: set[bytes] = set()
        """Keys whose stored value has influenced the result."""

    def value(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        write = self.write_set.get(key)
        if write is not None:
            return write.value
        self.read_set.add(key)
        return self.read_values[key].value

    def ttl(self, key: bytes) -> int | None:
        """Return the time to live of an existing key in milliseconds, or None if it does not
        expire."""
        write = self.write_set.get(key)
        if write is not None and write.ttl != KEEP_TTL:
            return write.ttl or None
        self.read_set.add(key)
        return self.read_values[key].remaining

    def put(self, key: bytes, value: bytes, ttl: int = KEEP_TTL) -> None:
        """Set a key. A negative `ttl` other than KEEP_TTL has passed, which deletes the key."""
        if ttl < KEEP_TTL:
            self.delete(key)
            return
        if ttl == KEEP_TTL:
            write = self.write_set.get(key)
            if write is not None:
                ttl = write.ttl if write.value is not None else NO_EXPIRY
        self.write_set[key] = PendingWrite(value, min(ttl, TTL_MAX))

    def delete(self, key: bytes) -> bool:
        """Delete a key and return whether it existed."""
        existed = self.value(key) is not None
        if existed:
            self.write_set[key] = PendingWrite(None, NO_EXPIRY)
        return existed
