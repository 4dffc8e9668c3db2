"""Fast path for the store's reads: answers batches of requests (*frames*) that contain only plain
gets (`ext/store/kv_get.pyx`)."""

from collections.abc import Callable

from engine.kernels.key_table import OrderedHashTable

def execute_gets(
    frame: bytes,
    table: OrderedHashTable,
    revision: int,
    bytes_max: int,
    rows_max: int,
    is_expired: Callable[[int], bool] | None = None,
) -> bytes | None:
    """Answer a frame of client requests that are all plain gets, and return the response frame.

    Returns None, so that Python must answer, if the frame contains anything else or is not in the
    shortest msgpack form. The response has at most `rows_max` rows, and `bytes_max` bytes of keys
    and records, except that the first row is always included. A key counts as missing if
    `is_expired` returns True for its lease. That function must not change the table.
    """

def read_shards[Link](
    requests: list[tuple[Link, bytes]],
    table_of: Callable[[int], tuple[OrderedHashTable, int] | None],
    read: Callable[[bytes], bytes],
    total_max: int,
    bytes_max: int,
    rows_max: int,
) -> list[bytes]:
    """Answer the read requests of a sharded store. Each item of `requests` is (client's connection,
    encoded batch of requests). The result has one response for each item, in order. It ends early
    once the responses have `total_max` bytes, which the last one may exceed.

    `table_of(shard)` returns a shard's table and revision, which are then reused for that shard, or
    None if it has no table. Batches of plain gets are answered from that table, as by
    `execute_gets`. `read(batch)` answers all other batches, and all those for a shard without a
    table.
    """
