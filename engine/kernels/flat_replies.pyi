"""Encoding of long arrays in replies to Redis clients (`ext/store/flat_replies.pyx`)."""

from collections.abc import Iterable

def encode_items(items: Iterable[object], resp3: bool) -> bytes | None:
    """Encode the items of a Redis array reply one after another, with the same bytes as
    `engine.redis.replies` produces.

    Returns None unless every item is bytes, a float, or a tuple of those. Raises MemoryError.
    """
