"""Fast path for frames that contain only plain get requests (`ext/store/kv_get.pyx`)."""

from collections.abc import Callable
from typing import TypeVar

from engine.kernels.key_table import OrderedHashTable

Link = TypeVar("Link")

def execute_gets(
    frame: bytes,
    table: OrderedHashTable,
    revision: int,
    bytes_max: int,
    rows_max: int,
    is_expired: Callable[[int], bool] | None = None,
) -> bytes | None:
    """Return the response frame for a frame of gets.

    The response has at most `bytes_max` bytes of keys and records and `rows_max` rows; the first
    row always fits. Returns None if the frame contains anything else, or is not in the shortest
    msgpack form. A key is missing if `is_expired` returns True for its lease; that function must
    not change the table.
    """

def read_shards(
    requests: list[tuple[Link, bytes]],
    table_of: Callable[[int], tuple[OrderedHashTable, int] | None],
    read: Callable[[bytes], bytes],
    total_max: int,
    bytes_max: int,
    rows_max: int,
) -> list[bytes]:
    """Return the responses to the frames of (link, frame) pairs, until they have `total_max` bytes;
    the last one may exceed that.

    `table_of` returns the table and the revision of a shard, once for all of its frames. They are
    answered as by `execute_gets`. `read` answers all others, and those of a shard without a table.
    """
