"""Ordered hash table of the store's keys and records (`ext/store/key_table.pyx`).

A key takes the bytes of its name and record, and about 32 more. Each operation takes at most about
a millisecond for any number of keys, except for those that return many keys. Results do not depend
on the secret of the hash function.
"""

from collections.abc import Iterable, Iterator
from typing import final

def siphash(secret: bytes, key: bytes) -> int:
    """Return the SipHash-1-3 of a key. The secret has 16 bytes; tables draw it at random.

    ValueError.
    """

@final
class OrderedHashTable:
    """Table of keys and records, both byte strings, with access by key and in key order.

    It holds no references to Python objects, so the garbage collector does not traverse it.
    """

    total_bytes: int
    """Total size of all keys and records."""

    def __len__(self) -> int: ...
    def __contains__(self, key: bytes) -> bool: ...
    def __getitem__(self, key: bytes) -> bytes:
        """Return a copy of a record. KeyError."""

    def get(self, key: bytes) -> bytes | None:
        """Return a copy of a record, or None if the key does not exist."""

    def read_prefix(self, key: bytes, size: int) -> bytes | None:
        """Return up to `size` bytes of a record, or None if the key does not exist."""

    def record_size(self, key: bytes) -> int:
        """Return the size of a record, or -1 if the key does not exist."""

    def __setitem__(self, key: bytes, record: bytes) -> None:
        """Write a record. After a MemoryError or OverflowError the table is unchanged."""

    def __delitem__(self, key: bytes) -> None:
        """Remove a key. KeyError."""

    def extend(self, keys: Iterable[bytes], records: Iterable[bytes]) -> None:
        """Write many records. This is fast for sorted keys that follow all existing ones.

        ValueError, TypeError, MemoryError, OverflowError; records before the invalid one are kept.
        """

    def load_packed(self, packed: bytes, offset: int, flag_at: int) -> list[bytes]:
        """Write the records of a large table from the msgpack of [[key, …], [record, …]] at this
        offset. Return the keys whose record has the highest bit set in byte `flag_at`, if that is
        not negative.

        ValueError, without a change, also if a record lacks that byte; MemoryError.
        """

    def split(self, count: int) -> list[OrderedHashTable]:
        """Return the keys and records in `count` tables, by shard (`engine.kv.sharding`).

        MemoryError.
        """

    def bisect(self, key: bytes) -> int:
        """Return the number of keys that are less than this one. Positions take microseconds for
        each million keys before them, which the next methods avoid."""

    def count(self, start: bytes, end: bytes) -> int:
        """Return the number of keys from `start` to before `end`."""

    def key_before(self, key: bytes) -> bytes | None:
        """Return the greatest key that is less than this one, or None if there is none."""

    def keys_from(self, start: bytes, skipped: int, keys_max: int) -> list[bytes]:
        """Return keys from `start` on, without the first `skipped` ones."""

    def column(
        self, start: bytes, skipped: int, count: int, offset: int, length: int, bytes_max: int
    ) -> tuple[list[bytes], int]:
        """Return up to `length` bytes from `offset` on of the keys that `keys_from` returns, or for
        a negative offset from the start of their records, and the size of all these. If that is
        above `bytes_max`, the list is incomplete."""

    def find(self, start: bytes, skipped: int, count: int, record: bytes) -> list[int]:
        """Return the positions, counted from `start`, of the keys of `keys_from` that have this
        record."""

    def greatest_number(self, start: bytes, count: int) -> int:
        """Return the greatest little-endian u64 with which a record of `count` keys from `start` on
        begins, or 0."""

    def keys(self, first: int = 0, last: int = ..., reverse: bool = False) -> list[bytes]:
        """Return the keys at positions [first, last), in ascending or descending order."""

    def __iter__(self) -> Iterator[bytes]:
        """Iterate in key order over the keys that exist at the time of the call."""

    def scan(
        self, start: bytes, keys_max: int, bytes_max: int
    ) -> tuple[list[bytes], list[bytes], bool]:
        """Return keys from `start` on with their records, and whether there are more keys.

        The scan ends after `keys_max` keys, or once `bytes_max` bytes are reached.
        """

    def pack_step(
        self,
        head: bytes,
        start: bytes,
        keys_max: int,
        bytes_max: int,
        preserved: OrderedHashTable,
        overwritten: dict[bytes, bytes | None],
        revision: int,
    ) -> tuple[bytes, int, bytes] | None:
        """Scan as `scan` does, with the records of `preserved` in place of the current ones. Those
        have one more byte, or are empty for keys to leave out; the ones that were used are removed.
        Any other key whose record was modified after `revision` is likewise looked up in
        `overwritten`, where None leaves it out.

        Return `head` followed by the msgpack of [[key, …], [record, …]], the number of these keys,
        and the last key that was examined; None if there is no key from `start` on. MemoryError.
        """
