"""Fast path for frames that contain only plain get requests (`ext/store/kv_get.pyx`)."""

from engine.kernels.key_table import OrderedHashTable

def execute_gets(
    frame: bytes, table: OrderedHashTable, revision: int, bytes_max: int, rows_max: int
) -> bytes | None:
    """Return the response frame for a frame of gets.

    The response has at most `bytes_max` bytes of keys and records and `rows_max` rows; the first
    row always fits. Returns None if the frame contains anything else, or is not in the shortest
    msgpack form.
    """
