"""Encoding of long arrays, compared with that of their single items."""

import math
import random
import struct

import pytest

from engine.kernels.flat_replies import encode_items
from engine.redis.replies import encode_reply

SCORES = [0.0, -0.0, 1.0, -1.0, 0.1, 1e16, 1e17 - 16, 1e17, 5e-324, math.inf, -math.inf]


@pytest.mark.parametrize("resp3", [False, True])
def test_items_are_encoded_as_single_ones(resp3):
    rng = random.Random(1)
    scores = [
        *SCORES,
        *[one for one in struct.unpack("999d", rng.randbytes(8 * 999)) if not math.isnan(one)],
    ]
    strings = [rng.randbytes(size) for size in (0, 1, 9, 10, 100_000)]
    for items in [], scores, strings, [(), *zip(strings, scores, strict=False)]:
        assert encode_items(items, resp3) == b"".join([encode_reply(one, resp3) for one in items])


@pytest.mark.parametrize("item", [1, None, "text", [b""], ((b"",),), (None,), bytearray(1)])
def test_other_items_are_left_to_the_caller(item):
    assert encode_items([b"first", item], False) is None
