"""A `Source` gives its bytes in order, however they are read and looked at."""

from random import Random

import pytest

from engine.mapreduce.inputs.decoding import source
from engine.mapreduce.inputs.decoding.source import Source


@pytest.mark.parametrize("seed", range(20))
def test_reads_and_looks_ahead_agree_with_slices(seed, monkeypatch):
    monkeypatch.setattr(source, "PIECE_BYTES", 7)
    monkeypatch.setattr(source, "_EXCESS_MAX", 20)
    rng, at = Random(seed), 0
    data = rng.randbytes(3000)
    stream = Source(data[:5], (data[start : start + 11] for start in range(5, len(data), 11)))
    while at < 2500:
        size = rng.choice([1, 10, 30, 400])
        seen = stream.fill(size)
        assert seen == data[at : at + max(size, len(seen))]
        assert not at or len(seen) <= size + 20, "an earlier look ahead is copied again"
        size = rng.randint(1, 40)
        assert stream.read(size) == data[at : at + size]
        at += size
    assert b"".join(stream) == data[at:]


def test_bytes_before_an_error_can_be_read_and_the_error_stays():
    def pieces():
        yield b"abc"
        raise ValueError("damaged")

    stream = Source(b"", pieces())
    for expected in (b"ab", b"c"):
        with pytest.raises(ValueError, match="damaged"):
            stream.fill(4)
        assert stream.read(len(expected)) == expected
