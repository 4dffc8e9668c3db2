"""Fast path for frames that contain only puts in existing sessions, the records that writes
replace, and removal of old events and sessions (`ext/store/kv_put.pyx`)."""

from collections import deque
from collections.abc import Callable
from typing import TypeAlias

from engine.kernels.key_table import OrderedHashTable

_Bytes: TypeAlias = bytes

class ReplacedRecords:
    """Records that writes have overwritten or deleted, each as (revision of that write, key,
    record), in the order of the revisions."""

    compacted: int
    """Revision up to which records are missing."""
    @property
    def bytes(self) -> int:
        """Return the size of the keys and records."""
    def __len__(self) -> int: ...
    def add(self, revision: int, key: _Bytes, record: _Bytes) -> None:
        """Append a record, whose revision is not before that of the last one."""
    def compact(self, revision: int) -> None:
        """Drop all records up to a revision."""
    def trim(self, count_max: int, bytes_max: int) -> None:
        """Drop the oldest revisions until the rest is within both limits."""
    def after(self, revision: int) -> list[tuple[int, _Bytes, _Bytes]]:
        """Return the records that were replaced after a revision."""
    def first_after(self, revision: int, key: _Bytes) -> tuple[int, _Bytes, _Bytes] | None:
        """Return the first of those that has this key."""

def execute_puts(
    frames: list[bytes],
    first: int,
    responses: list[bytes],
    table: OrderedHashTable,
    session_rows: dict[bytes, bytes],
    events: list[tuple[int, int, bytes, bytes]],
    on_change: Callable[[bytes, bytes | None], None] | None,
    limits: tuple[int, ...],
    revision: int,
    time: int,
    horizon: int,
    bytes_left: int,
    replaced: ReplacedRecords,
    state: object = None,
) -> tuple[int, int, int, int]:
    """Execute write frames from index `first` on, up to one that contains anything but puts.

    `limits` begins with the maximum sizes of a key, a value and a frame. The table may grow by
    `bytes_left` bytes. `on_change`, if given, is called before each change with the key and its old
    record. The responses are appended to `responses`. The old record of each key that is
    overwritten is added to `replaced`. Puts with a ttl, and puts that replace a key with a lease,
    need the `StoreState` of a format level from 5 on as `state`.

    Returns (index of the first frame that was not executed, new revision, growth of the event
    history in bytes, growth of the session rows in bytes).
    """

def discard_events(
    events: list[tuple[int, int, bytes, bytes]],
    first: int,
    end: int,
    filler: tuple[int, int, bytes, bytes],
) -> int:
    """Replace the events [first, end) with `filler`. Returns the size of their keys and records.

    IndexError.
    """

def remove_expired_rows(
    order: deque[bytes], rows: dict[bytes, bytes], horizon: int, count: int
) -> int:
    """Examine the first `count` sessions of `order`: remove those that were last used before
    `horizon`, and move the others to its end. Returns the size of what was removed."""
