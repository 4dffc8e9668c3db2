"""Pages of Parquet: what the kernel accepts has the values that plain Python reads."""

from contextlib import suppress
from io import BytesIO
from itertools import count, islice, pairwise

from engine.kernels import parquet_pages

KERNELS = ("parquet_pages",)
ROUNDS = 3000
TOKENS = (b"\x01\0\0\0a", b"\x0f\0\0\0", b"\x03", b"\x10", b"\x20", b"\xff\xff\xff\xff", b"\x1c")
DICTIONARY = b"".join(number.to_bytes(16, "little") for number in range(300))


def seeds():
    """The first bytes are the number of values, and the width of a number."""
    yield b"\x02\x09" + bytes(range(120, 140))
    yield b"\x02\x04\x01\0\0\0a\x02\0\0\0bc"
    yield b"\x0b\x00\x03\x06\x05\x03\x88\xc6\xfa"
    yield b"\x01\x01\x15\x04\x1c\x11\x18\x01x\0\0"


def decoded(rows, decode, *arguments):
    out = bytearray(16 * rows)
    with suppress(ValueError):
        decode(*arguments, out)
        return out
    return None


def numbers(data, width, order):
    pieces = (data[at : at + width] for at in range(0, len(data), width))
    return [int.from_bytes(piece, order, signed=True) for piece in pieces]


def indexes(file):
    bits = file.read(1)[0]
    while True:
        header = 0
        for shift in count(0, 7):
            header |= ((byte := file.read(1)[0]) & 127) << shift
            if byte < 128:
                break
        size, is_packed = divmod(header, 2)
        value = int.from_bytes(file.read(size * bits if is_packed else -(-bits // 8)), "little")
        for n in range(8 * size if is_packed else size):
            yield (value >> n * bits) % (1 << bits) if is_packed else value


def check(data):
    if len(data) < 2:
        return
    rows, width, page = data[0], data[1], data[2:]
    for order in ("big", "little"):
        if out := decoded(rows, parquet_pages.decode_numbers, page, width, order == "big"):
            assert numbers(out, 16, "little") == numbers(page, width, order)[:rows]
    if out := decoded(rows, parquet_pages.decode_indexes, page, DICTIONARY):
        assert numbers(out, 16, "little") == list(islice(indexes(BytesIO(page)), rows))
    if out := decoded(rows, parquet_pages.decode_texts, page):
        parquet_pages.join_texts(out, offsets := memoryview(bytearray(4 * rows + 4)).cast("I"))
        file = BytesIO(page)
        for start, end in pairwise(offsets):
            assert out[start:end] == file.read(int.from_bytes(file.read(4), "little"))
    with suppress(ValueError):
        parquet_pages.PageReader(memoryview(page)).fields()
