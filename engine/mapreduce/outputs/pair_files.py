"""Files of pairs: the output of a job as Python objects, for its next step or for a program.

Format: one line per pair, so that the file can be split like a text. A line is the msgpack of
`[key, value]` (`engine.kernels.shuffle_values.pack_exactly`), in which the byte C1 is replaced by
C1 01, and then the newline by C1 02.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kernels.shuffle_values import exact_packer, from_extension
from engine.mapreduce.job import Pair

PAIR_START = b"\x92"
"""First byte of a line: msgpack's array of two."""


def pair_encoder() -> Callable[[Any, Any], bytes]:
    """Return a function that returns the line of a pair, without its line end."""
    pack = exact_packer().pack

    def encode_pair(key: Any, value: Any) -> bytes:
        data: bytes = pack([key, value])
        return data.replace(b"\xc1", b"\xc1\x01").replace(b"\n", b"\xc1\x02")

    return encode_pair


def decode_pairs(lines: bytes) -> list[Pair]:
    """Return the pairs of whole lines. Raises ValueError if they are not lines of pairs."""
    data = lines.replace(b"\n", b"").replace(b"\xc1\x02", b"\n").replace(b"\xc1\x01", b"\xc1")
    unpacker = msgpack.Unpacker(
        ext_hook=from_extension, strict_map_key=False, max_buffer_size=len(data) + 1
    )
    unpacker.feed(data)
    pairs = [(key, value) for key, value in unpacker]
    if len(pairs) != lines.count(b"\n"):
        raise ValueError("a line is not one pair")
    return pairs
