"""Fast paths for the store's writes (`ext/store/kv_put.pyx`).

`execute_puts` applies frames that contain only puts in existing sessions. `ReplacedRecords` keeps
the old records that writes have replaced. The other functions remove old events and expired
sessions.
"""

from collections import deque
from collections.abc import Callable

from engine.kernels.key_table import OrderedHashTable

type _Bytes = bytes

class ReplacedRecords:
    """The old records of keys that were overwritten or deleted, for reads of earlier revisions.
    Each item is (revision of the write, key, old record), in the order of the revisions."""

    compacted: int
    """The latest revision whose replaced records were dropped. Only records that were replaced
    after it are still available."""
    @property
    def bytes(self) -> int:
        """Return the size of the keys and records."""
    def __len__(self) -> int: ...
    def add(self, revision: int, key: _Bytes, record: _Bytes) -> None:
        """Append the old record of a key that was replaced at `revision`. Revisions must not
        decrease from one call to the next."""
    def compact(self, revision: int) -> None:
        """Drop the old records that were replaced at `revision` or earlier."""
    def trim(self, count_max: int, bytes_max: int) -> None:
        """Drop the records of the oldest revisions until at most `count_max` records with
        `bytes_max` bytes remain."""
    def after(self, revision: int) -> list[tuple[int, _Bytes, _Bytes]]:
        """Return (revision, key, old record) for each record that was replaced later than
        `revision`."""
    def first_after(self, revision: int, key: _Bytes) -> tuple[int, _Bytes, _Bytes] | None:
        """Return the first item for `key` whose revision is after `revision`, or None."""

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
    """Execute the puts in `frames`, which are batches of client requests, from index `first` on.
    Stop before the first frame that Python must execute instead, such as one with:

    * a request other than a put, or one that exceeds `limits`, which begins with the maximum sizes
      of a key, a value and a frame;
    * a retried request, or one whose client session is not in `session_rows`, or was last used
      before the time `horizon`;
    * puts that may take the growth of the table in this call beyond `bytes_left` bytes;
    * a put with a TTL, or one that replaces a key with a lease, unless `state` is given. `state`
      must be a `StoreState` at format level 5 or higher.

    `on_change`, if given, is called before each change with the key and its old record. The
    responses are appended to `responses`, and the old record of each overwritten key is added to
    `replaced`.

    Returns (index of the first frame that was not executed, new revision, growth of `events` in
    bytes, growth of `session_rows` in bytes).
    """

def discard_events(
    events: list[tuple[int, int, bytes, bytes]],
    first: int,
    end: int,
    filler: tuple[int, int, bytes, bytes],
) -> int:
    """Free the events with the indexes [first, end) by overwriting them with `filler`. Return the
    total size of their keys and records. Raises IndexError."""

def remove_expired_rows(
    order: deque[bytes], rows: dict[bytes, bytes], horizon: int, count: int
) -> int:
    """Remove expired client sessions from `rows`, and return the number of bytes removed.

    Only the first `count` sessions in the queue `order` are examined. Those last used before the
    time `horizon` are removed, and the others move to the end of the queue.
    """
