"""Reference implementation for the word kernel, a parser of run files, and difficult texts.

The reference decodes with Python's strict decoder and then goes through the characters one by one.
A byte that begins no valid character becomes a separator of its own.
"""

from __future__ import annotations

import codecs
import functools
import random
import struct
from collections import Counter
from collections.abc import Iterator
from itertools import accumulate
from pathlib import Path

from hypothesis import strategies as st

from engine.kernels import words as kernel
from engine.kernels.checksum import crc32c
from engine.mapreduce.apps import unicode_letters

JOB, TASK, ATTEMPT = 0x1234_5678_9ABC_DEF0, 7, 9

# --- reference implementation ---------------------------------------------------------------------


def expand_ranges(ranges: str) -> frozenset[str]:
    """Return the characters of a regular expression's character class without escapes."""
    characters, at = set(), 0
    while at < len(ranges):
        last = at + 2 if ranges[at + 1 : at + 2] == "-" else at
        characters.update(map(chr, range(ord(ranges[at]), ord(ranges[last]) + 1)))
        at = last + 1
    return frozenset(characters)


@functools.cache
def letter_set() -> frozenset[str]:
    return expand_ranges(unicode_letters.letters())


@functools.cache
def mark_set() -> frozenset[str]:
    return expand_ranges(unicode_letters.marks())


@functools.cache
def fold_table() -> dict[int, int]:
    return unicode_letters.folds()


def decode(text: bytes) -> tuple[str, list[int]]:
    """Return the characters of `text` and the offset of each. An invalid byte becomes a lone
    surrogate."""
    characters = text.decode("utf-8", "surrogateescape")
    sizes = (len(character.encode("utf-8", "surrogateescape")) for character in characters)
    return characters, [0, *accumulate(sizes)][:-1]


def word_spans(characters: str, rule: str) -> Iterator[tuple[int, int]]:
    """Yield the start and end of each word."""
    begin = end = -1
    letters = letter_set()
    for at, character in enumerate([*characters, " "]):
        if character in letters:
            begin, end = begin if begin >= 0 else at, at + 1
        elif rule == "marks" and character in mark_set():
            end = at + 1
        elif rule == "marks" and character in "\u200c\u200d":
            pass  # part of the word if a letter or a mark follows
        else:
            if begin >= 0:
                yield begin, end
            begin = -1


@functools.lru_cache(maxsize=8)
def words_by_offset(text: bytes, fold: bool, rule: str) -> list[tuple[int, bytes]]:
    """Return (offset, word) of every word."""
    characters, begins = decode(text)
    found = []
    for begin, end in word_spans(characters, rule):
        word = characters[begin:end]
        if fold:
            word = word.translate(fold_table())
        found.append((begins[begin], word.encode()))
    return found


def reference_counts(
    text: bytes, start: int = 0, end: int | None = None, fold: bool = False, rule: str = "marks"
) -> Counter[bytes]:
    end = len(text) if end is None else end
    return Counter(word for at, word in words_by_offset(text, fold, rule) if start <= at < end)


@functools.lru_cache(maxsize=4)
def malformed_bytes(text: bytes) -> tuple[int, ...]:
    """Return the offset of each byte that Python's decoder reports."""
    found: list[int] = []

    def note(error: UnicodeError) -> tuple[str, int]:
        assert isinstance(error, UnicodeDecodeError)
        found.extend(range(error.start, error.end))
        return "", error.end

    codecs.register_error("note", note)
    text.decode("utf-8", "note")
    return tuple(found)


@functools.cache
def crc_table() -> tuple[int, ...]:
    def entry(crc: int) -> int:
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
        return crc

    return tuple(entry(byte) for byte in range(256))


def reference_crc32c(data: bytes) -> int:
    """Compute the CRC32C bit by bit; use the kernel, which has its own test, for long data."""
    if len(data) > 4096:
        return crc32c(data)
    crc, table = 0xFFFFFFFF, crc_table()
    for byte in data:
        crc = crc >> 8 ^ table[(crc ^ byte) & 255]
    return crc ^ 0xFFFFFFFF


def reference_partition(key: bytes, partitions: int) -> int:
    value = 2166136261
    for byte in key:
        value = (value ^ byte) * 16777619 % (1 << 32)
    return (value & 0x7FFFFFFF) % partitions


def payload_of(records) -> bytes:
    """Encode pairs of a key and a count as the payload of a block."""

    def encode(value: int) -> bytes:
        return bytes([value & 127 | 128]) + encode(value >> 7) if value > 127 else bytes([value])

    return b"".join(encode(len(key)) + key + encode(count) for key, count in records)


def uvarint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        byte = data[at]
        at += 1
        value |= (byte & 127) << shift
        shift += 7
        if byte < 128:
            return value, at


def block_records(payload: bytes) -> Iterator[tuple[bytes, int]]:
    at = 0
    while at < len(payload):
        length, at = uvarint(payload, at)
        key = payload[at : at + length]
        assert len(key) == length
        count, at = uvarint(payload, at + length)
        yield key, count


HEADER = struct.Struct("<IHHQIIIIIIII")


def read_segment(data: bytes, partition: int) -> list[tuple[bytes, int]]:
    """Return the records of a segment, and check all rules of `engine/storage/sorted_runs.py`."""
    records: list[tuple[bytes, int]] = []
    while data:
        header = HEADER.unpack_from(data)
        magic, version, kind, job, task, attempt, part, count, keys, length, crc, zero = header
        assert (magic, version, kind) == (0x4C424E45, 1, 1)
        assert (job, task, attempt, part) == (JOB, TASK, ATTEMPT, partition)
        assert (keys, zero) == (0, 0)
        payload = data[HEADER.size : HEADER.size + length]
        bare = HEADER.pack(*header[:10], 0, 0)
        assert crc == crc32c(bare + payload)
        block = list(block_records(payload))
        assert len(block) == count > 0
        assert HEADER.size + length <= 65536 or count == 1
        records += block
        data = data[HEADER.size + length :]
    keys_only = [key for key, _ in records]
    assert keys_only == sorted(set(keys_only))
    return records


def written_words(
    table: kernel.WordTable, partitions: int, path: Path, offset: int = 0
) -> Counter[bytes]:
    """Write a section into `path` and read it back."""
    counts: Counter[bytes] = Counter()
    keys = table.keys
    path.unlink(missing_ok=True)  # file systems flush a file that is truncated and written again
    with open(path, "wb") as file:
        index = table.write_section(file.fileno(), offset, JOB, TASK, ATTEMPT)
    data = path.read_bytes()
    position = offset
    for partition, (begin, length, records) in enumerate(index):
        assert begin == position
        segment = read_segment(data[begin : begin + length], partition)
        assert len(segment) == records
        assert all(kernel.partition(key, partitions) == partition for key, _ in segment)
        counts.update(dict(segment))
        position += length
    assert position == len(data) or (not keys and not data)
    assert len(index) == partitions
    assert (table.keys, table.words) == (0, 0)
    assert len(counts) == keys
    return counts


# --- texts ---------------------------------------------------------------------------------------

SPECIMENS = [
    b"", b"a", b"A", b"z", b"Z", b"the", b"The", b"eighthbb", b"ninebytes", b"sixteenletterabc",
    b"seventeenletterab", b"twentyfourlettersabcdefg", b"q" * 63, b"q" * 64, b"w" * 65, b"e" * 200,
    b" ", b"\n", b"'", b"-", b"@", b"[", b"`", b"{", b"0", b"_", b"\0", b"\x7f",
    "é".encode(), "ß".encode(), "ẞ".encode(), "\u212a".encode(), "ſ".encode(), "Ⱥ".encode(),
    "İ".encode(), "ǅ".encode(), "Ж".encode(), "слово".encode(), "СЛОВО".encode(),
    "ѣ".encode(), "҂".encode(), "Ωμέγα".encode(), "×".encode(), "÷".encode(),
    "語".encode(), "中文字".encode(), "。".encode(), "、".encode(), "한국어".encode(),
    "Ꭰ".encode(), "𐐀".encode(), "𐐨".encode(), "𠮷".encode(), "🙂".encode(), "ªº".encode(),
    "Ⅷ".encode(), "\u0300".encode(), "\uffff".encode(), "\U0010ffff".encode(),
    "nai\u0308ve".encode(), "हिन्दी".encode(), "❤\ufe0f".encode(), "\u200c".encode(),
    "\u200d".encode(), "क्\u200dष".encode(), "می\u200cخواهم".encode(), "\u0345".encode(),
    "\u0488".encode(), "\U00011001".encode(), "\U000e0100".encode(), "👩\u200d🚀".encode(),
    "\u0301\u200d".encode() * 9, "\u200d".encode() * 30, "\u0301".encode() * 40,
    b"\x80", b"\xbf", b"\xc0\x80", b"\xc1\x81", b"\xc1\xbf", b"\xc3", b"\xd0", b"\xd0\xd0\x96",
    b"\xe0\x80\x80", b"\xe0\x9f\xbf", b"\xe0\xa4", b"\xe4\xb8", b"\xe4", b"\xe4\xb8\xe4\xb8\xad",
    b"\xed\xa0\x80", b"\xed\xbf\xbf", b"\xf0\x80\x80\x80", b"\xf0\x81\x81\x81", b"\xf0\x90\x90",
    b"\xf0\xa0", b"\xf0", b"\xf4\x90\x80\x80", b"\xf5\x80\x80\x80", b"\xf8\x88\x80\x80\x80",
    b"\xf8\x90\x90\x80", b"\xfc", b"\xfe", b"\xff", b"\xf0\xa0\xae\xb7\xb7", b"\xd0\x96\x96",
]  # fmt: skip

pieces = st.one_of(
    st.sampled_from(SPECIMENS),
    st.text(st.characters(codec="utf-8"), max_size=6).map(str.encode),
    st.text(st.characters(codec="utf-8", categories=["L"]), max_size=12).map(str.encode),
    st.binary(max_size=5),
    st.integers(0, 70).map(lambda size: b"x" * size),
    st.integers(0, 70).map(lambda size: b"." * size),
)
texts = st.lists(pieces, max_size=40).map(b"".join)


MARKED = [
    b"a", b"B", "é".encode(), "ж".encode(), "語".encode(), "𐐀".encode(), "न".encode(),
    "\u0301".encode(), "\u0345".encode(), "ि".encode(), "्".encode(), "\U00011001".encode(),
    "\u200c".encode(), "\u200d".encode(), "\ufe0f".encode(),
    b" ", "’".encode(), "❤".encode(), "🙂".encode(), "\u200b".encode(), "\u200e".encode(),
    b"\xcc", b"\x81", b"\xe2\x80", b"\xe0\xa4", b"\xf0\x91\x80",
]  # fmt: skip


def marked_text(rng: random.Random, size: int) -> bytes:
    """Return letters, marks and joiners in random order, with long runs and truncated
    characters."""
    text = bytearray()
    while len(text) < size:
        repeat = rng.choice([1, 1, 1, 1, 1, 1, 1, 2, 3, 30])
        text += rng.choice(MARKED[: -5 if rng.random() < 0.9 else None]) * repeat
    return bytes(text)


def script_text(rng: random.Random, scripts: int) -> bytes:
    """Return passages whose characters come from one or two windows of 128 code points."""
    known = [0x80, 0x300, 0x380, 0x400, 0x600, 0x780, 0x800, 0x900, 0xE00, 0x1E80, 0x2000, 0xD780]
    text = bytearray()
    for _ in range(scripts):
        first = rng.choice([*known, rng.randrange(0x80, 0x10000, 128)])
        codes = range(first, first + rng.choice([128, 128, 160]))
        for _ in range(rng.randrange(5, 40)):
            word = "".join(map(chr, rng.choices(codes, k=rng.randrange(1, 14))))
            text += word.encode("utf-8", "surrogatepass")
            text += rng.choice(SPECIMENS) if rng.random() < 0.05 else b" "
    return bytes(text)


NON_ASCII_CODES = [*range(0x80, 0xD800), *range(0x1F000, 0x22000)]


def random_text(rng: random.Random, size: int) -> bytes:
    """Return mixed text without hypothesis, which is too slow for larger sizes."""
    text = bytearray()
    while len(text) < size:
        kind = rng.random()
        if kind < 0.5:
            text += bytes(rng.choices(b"abcdefgXYZ", k=rng.randrange(1, 20)))
        elif kind < 0.8:
            text += rng.choice(SPECIMENS)
        elif kind < 0.9:
            text += chr(rng.choice(NON_ASCII_CODES)).encode()
        else:
            text += bytes(rng.choices(range(256), k=rng.randrange(1, 4)))
        if rng.random() < 0.7:
            text += rng.choice([b" ", b" ", b"\n", b", "])
    return bytes(text)
