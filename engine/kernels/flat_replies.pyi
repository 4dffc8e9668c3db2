"""Encoding of long arrays in replies to Redis clients (`ext/store/flat_replies.pyx`)."""

from collections.abc import Iterable

def encode_items(items: Iterable[object], resp3: bool) -> bytes | None:
    """Return the encodings of the items, one after the other, as `engine.redis.replies` has them.
    Returns None unless all are bytes, floats, or tuples of those. MemoryError."""
