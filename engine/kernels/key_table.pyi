"""The store's in-memory table of keys: a hash table that also keeps its keys in order
(`ext/store/key_table.pyx`).

Each key maps to a *record*, a byte string with its value and metadata. An entry takes the bytes of
its key and record, plus about 32. Each operation takes at most about a millisecond however many
keys there are, except for those that return many keys. Results do not depend on the random secret
of the hash function.
"""

from collections.abc import Iterable, Iterator
from typing import final

def siphash(secret: bytes, key: bytes) -> int:
    """Return the SipHash-1-3 of a key. `secret` must have 16 bytes, or ValueError is raised. Tables
    draw their secret at random."""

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
        """Return a copy of the record of a key. Raises KeyError if the key does not exist."""

    def get(self, key: bytes) -> bytes | None:
        """Return a copy of a record, or None if the key does not exist."""

    def read_prefix(self, key: bytes, size: int) -> bytes | None:
        """Return up to `size` bytes of a record, or None if the key does not exist."""

    def record_size(self, key: bytes) -> int:
        """Return the size of a record, or -1 if the key does not exist."""

    def __setitem__(self, key: bytes, record: bytes) -> None:
        """Write a record. After a MemoryError or OverflowError the table is unchanged."""

    def __delitem__(self, key: bytes) -> None:
        """Remove a key. Raises KeyError if it does not exist."""

    def extend(self, keys: Iterable[bytes], records: Iterable[bytes]) -> None:
        """Write many records. This is fast if the keys are sorted, and greater than all existing
        ones.

        Raises ValueError, TypeError, MemoryError or OverflowError. The records before the one that
        failed are kept.
        """

    def load_packed(self, packed: bytes, offset: int, flag_at: int) -> list[bytes]:
        """Bulk-load keys and records from the msgpack `[[key, …], [record, …]]` that starts at
        `offset` of `packed`.

        Returns the keys whose record has the highest bit set in its byte number `flag_at`. A
        negative `flag_at` turns that off.

        Raises ValueError, and changes nothing, if the data is malformed or a record is too short to
        have that byte. Raises MemoryError.
        """

    def split(self, count: int) -> list[OrderedHashTable]:
        """Distribute the keys and records over `count` new tables, one for each shard (see
        `engine.kv.sharding`), and return them. Raises MemoryError."""

    def bisect(self, key: bytes) -> int:
        """Return the position of `key` in key order, that is, the number of keys that are less than
        it.

        This takes some microseconds for each million smaller keys. Methods that start at a key,
        such as `keys_from`, avoid that cost.
        """

    def count(self, start: bytes, end: bytes) -> int:
        """Return the number of keys that are at least `start` and less than `end`."""

    def key_before(self, key: bytes) -> bytes | None:
        """Return the greatest key that is less than this one, or None if there is none."""

    def keys_from(self, start: bytes, skipped: int, keys_max: int) -> list[bytes]:
        """Return up to `keys_max` keys in order, beginning at the first key that is at least
        `start`, after skipping `skipped` keys."""

    def column(
        self, start: bytes, skipped: int, count: int, offset: int, length: int, bytes_max: int
    ) -> tuple[list[bytes], int]:
        """Return a slice of each key that `keys_from(start, skipped, count)` would return, and the
        total size of the slices.

        The slice is `key[offset : offset + length]`. If `offset` is negative, it is the first
        `length` bytes of the key's record instead. The list ends before the slice that takes the
        total above `bytes_max`. The returned total includes that slice, and so shows that the list
        is incomplete.
        """

    def find(self, start: bytes, skipped: int, count: int, record: bytes) -> list[int]:
        """Return the positions of the keys whose record equals `record`, counted from `start`. Only
        the keys that `keys_from(start, skipped, count)` would return are searched."""

    def greatest_number(self, start: bytes, count: int) -> int:
        """Read the first 8 bytes of the records of `count` keys, from the key `start` on, as
        little-endian numbers, and return the greatest. Shorter records are ignored, and the result
        is 0 if none is left."""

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
        """Encode the next batch of keys for a snapshot, with the records that they had at
        `revision`.

        The keys are scanned from `start` on, until `keys_max` keys or `bytes_max` bytes are
        reached. Two arguments supply the old records of keys that have changed since `revision`:

        * `preserved` is checked first. Each of its records ends with one extra byte, which is
          dropped. An empty record leaves the key out of the snapshot.
        * `overwritten` is checked for any other key whose current record is newer than `revision`.
          None leaves the key out of the snapshot.

        The old records that were used are removed from these two tables.

        Returns (`head` followed by the msgpack of `[[key, …], [record, …]]`, number of these keys,
        last key examined), or None if there is no key from `start` on. Raises MemoryError.
        """
