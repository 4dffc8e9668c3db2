"""Shuffle of Python pairs: tables, sections and merges, compared with dicts and a slow reader."""

from __future__ import annotations

import gc
import operator
import os
import struct
import tempfile
import tracemalloc
from collections.abc import Iterator, Sequence
from decimal import Decimal
from functools import cache, partial
from itertools import islice
from typing import Any, NamedTuple

import msgpack  # type: ignore[import-untyped]
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support import needs_linux
from words_reference import reference_partition

from engine.kernels.checksum import crc32c
from engine.kernels.shuffle import (
    DamagedBlock,
    GroupReader,
    GroupTable,
    KeyTypeError,
    LargeGroup,
    ValueTypeError,
    decode_key,
    encode_key,
    merge_to_section,
)
from engine.mapreduce import progress

DOSE = 50 if os.environ.get("ENGINE_DOSE") == "full" else 1
JOB = 0x1122334455667788
MEMORY = 1 << 20
BLOCK_BYTES = 65536
Segment = tuple[int, int, int]
reader_of = partial(GroupReader, job=JOB, partition=0, memory=0, codec="text")

integers = st.integers(-(2**63), 2**63 - 1)
texts = st.text(st.characters(codec="utf-8"), max_size=12)
items = st.none() | texts | st.binary(max_size=6) | integers
tuples = st.recursive(
    st.lists(items, max_size=3).map(tuple),
    lambda inner: st.lists(items | inner, max_size=3).map(tuple),
    max_leaves=8,
)
KEYS = {"text": texts, "bytes": st.binary(max_size=12), "integer": integers, "tuple": tuples}
simple = st.none() | st.booleans() | integers | st.floats(allow_nan=False) | texts
values = st.recursive(
    simple | st.binary(max_size=40),
    lambda inner: (
        st.lists(inner, max_size=4).map(tuple) | st.dictionaries(texts, inner, max_size=3)
    ),
    max_leaves=6,
)


@pytest.fixture
def fd() -> Iterator[int]:
    with tempfile.TemporaryFile() as file:
        yield file.fileno()


def read(segments: list[Segment], partition: int = 0, codec: str = "text") -> list[tuple[Any, Any]]:
    reader = GroupReader(segments, job=JOB, partition=partition, memory=MEMORY, codec=codec)
    return [(key, list(group)) for key, group in reader]


def write(
    fd: int, pairs: list[tuple[Any, Any]], codec: str = "text", partitions: int = 1, offset: int = 0
) -> list[tuple[int, int, int]]:
    table = GroupTable(partitions, MEMORY, codec)
    for key, value in pairs:
        table.add(key, value)
    return table.write_section(fd, offset, JOB, 1, 2)


# --- keys ----------------------------------------------------------------------------------------


def rank(key: Any) -> Any:
    """Return the sort key of a tuple: None < bytes < str < tuple < int, then by value."""
    if isinstance(key, tuple):
        return (3, tuple(rank(item) for item in key))
    for number, kind in ((1, bytes), (2, str), (4, int)):
        if isinstance(key, kind):
            return (number, key)
    return (0,)


@pytest.mark.parametrize("codec", KEYS)
@settings(max_examples=60 * DOSE)
@given(st.data())
def test_encoded_keys_come_back_and_sort_as_keys_do(codec: str, data: st.DataObject) -> None:
    key, other = data.draw(KEYS[codec]), data.draw(KEYS[codec])
    encoded, other_encoded = encode_key(codec, key), encode_key(codec, other)
    assert decode_key(codec, encoded) == key
    assert (encoded < other_encoded) == (rank(key) < rank(other))
    assert (encoded == other_encoded) == (key == other)


def test_tuple_keys_follow_the_documented_layout() -> None:
    key = (None, b"a\0", "é", (None, 1), -1, 0, 256)
    expected = (
        b"\0" b"\1a\0\xff\0" b"\2\xc3\xa9\0" b"\5" b"\0\xff" b"\x15\1" b"\0"
        b"\x13\xfe" b"\x14" b"\x16\1\0"
    )  # fmt: skip
    assert encode_key("tuple", key) == expected


@pytest.mark.parametrize(
    ("codec", "key", "words"),
    [
        ("text", 5, ["5", "int", 'keys = "text"', 'declare keys = "integer"']),
        ("text", b"a", ["bytes", 'declare keys = "bytes"']),
        ("text", None, ["None", "yield str keys"]),
        ("text", "a\ud800", ["surrogate", "replace"]),
        ("bytes", "a", ["str", 'declare keys = "text"']),
        ("bytes", bytearray(b"a"), ["bytearray"]),
        ("integer", True, ["True", "bool"]),
        ("integer", 2**63, ["64 bits"]),
        ("tuple", "a", ["str", "yield tuple keys"]),
        ("tuple", (1, 1j), ["1j", "complex"]),
        ("any", {"a": 1}, ["dict", "dataclasses"]),
        ("any", Decimal("NaN"), ["finite"]),
        ("any", Decimal("1e999999999"), ["1000 digits"]),
    ],
)
def test_key_of_wrong_type_raises_a_clear_error(codec: str, key: Any, words: list[str]) -> None:
    table = GroupTable(1, MEMORY, codec)
    for attempt in (lambda: encode_key(codec, key), lambda: table.add(key, 1)):
        with pytest.raises(KeyTypeError) as caught:
            attempt()
        assert "\n" not in str(caught.value)
        assert all(word in str(caught.value) for word in words), caught.value
    assert (table.keys, table.pairs) == (0, 0)


def test_an_unknown_codec_is_refused() -> None:
    with pytest.raises(ValueError, match="one of text, bytes, integer, tuple"):
        GroupTable(1, MEMORY, "float")


def test_damaged_tuple_keys_do_not_crash() -> None:
    encoded = encode_key("tuple", ("ab", (None, 7), b"\0"))
    for size in range(len(encoded)):
        try:
            short = decode_key("tuple", encoded[:size])
        except ValueError:
            continue
        assert encode_key("tuple", short) == encoded[:size]  # truncated between two items


# --- sections and merges -------------------------------------------------------------------------


@pytest.mark.parametrize("codec", KEYS)
@settings(max_examples=16 * DOSE)
@given(st.data())
def test_merged_groups_are_those_of_a_dict(codec: str, data: st.DataObject) -> None:
    few = data.draw(st.lists(KEYS[codec], min_size=1, max_size=6))
    spills = data.draw(
        st.lists(st.lists(st.tuples(st.sampled_from(few), values), max_size=15), max_size=5)
    )
    partitions = data.draw(st.integers(1, 4))
    groups: dict[bytes, list[Any]] = {}
    sections, offset = [], 3
    with tempfile.TemporaryFile() as file:
        for pairs in spills:
            for key, value in pairs:
                groups.setdefault(encode_key(codec, key), []).append(value)
            section = write(file.fileno(), pairs, codec, partitions, offset)
            sections.append(section)
            offset = section[-1][0] + section[-1][1]
        for partition in range(partitions):
            segments = [(file.fileno(), *section[partition][:2]) for section in sections]
            cut = data.draw(st.integers(0, len(segments)))
            start, size, records = merge_to_section(
                segments[:cut], file.fileno(), offset, job=JOB, task=1, attempt=2,
                partition=partition, memory=MEMORY,
            )  # fmt: skip
            assert records == sum(section[partition][2] for section in sections[:cut])
            expected = [
                (decode_key(codec, key), group)
                for key, group in sorted(groups.items())
                if reference_partition(key, partitions) == partition
            ]
            assert read(segments, partition, codec) == expected
            assert (
                read([(file.fileno(), start, size), *segments[cut:]], partition, codec) == expected
            )


def test_the_order_of_segments_is_the_order_of_values(fd: int) -> None:
    first = write(fd, [("k", 1), ("k", 2)])[0]
    second = write(fd, [("k", 3)], offset=first[1])[0]
    segments = [(fd, *first[:2]), (fd, *second[:2])]
    assert read(segments) == [("k", [1, 2, 3])]
    assert read(segments[::-1]) == [("k", [3, 1, 2])]


def test_many_segments_of_the_same_keys(fd: int) -> None:
    segments, offset = [], 0
    for number in range(37):
        pairs = [(f"key{key}", number) for key in range(number % 5, 40, 3)]
        section = write(fd, pairs, offset=offset)
        segments.append((fd, *section[0][:2]))
        offset += section[0][1]
    for key, group in read(segments):
        assert group == [n for n in range(37) if int(key[3:]) in range(n % 5, 40, 3)]


class Block(NamedTuple):
    """A block, parsed by the documented format."""

    partition: int
    size: int
    records: list[tuple[bytes, list[Any]]]


HEADER = struct.Struct("<IHHQIIIIIIII")


def slow_blocks(data: bytes) -> Iterator[Block]:
    """Read blocks of kind 2 by the format in `engine.storage.sorted_runs`."""
    at = 0
    while at < len(data):
        header = HEADER.unpack_from(data, at)
        magic, version, kind, job, task, attempt, partition, records, keys, size, crc, zero = header
        assert (magic, version, kind, job) == (0x4C424E45, 1, 2, JOB)
        assert (task, attempt, zero) == (1, 2, 0)
        payload = data[at + 48 : at + 48 + size]
        assert crc32c(HEADER.pack(*header[:-2], 0, 0) + payload) == crc
        sizes = struct.unpack_from(f"<{2 * records}I", payload)
        key_at, value_at = 8 * records, 8 * records + keys
        pairs = []
        for key_size, value_size in zip(sizes[:records], sizes[records:], strict=True):
            key = payload[key_at : key_at + key_size]
            pairs.append((key, msgpack.unpackb(payload[value_at : value_at + value_size])))
            key_at, value_at = key_at + key_size, value_at + value_size
        assert value_at == size
        yield Block(partition, size, pairs)
        at += 48 + size


def test_blocks_follow_the_grammar(fd: int) -> None:
    pairs: list[tuple[str, Any]] = [(f"k{n % 3000}", "v" * (n % 70)) for n in range(20_000)]
    pairs += [("many", n) for n in range(50_000)] + [("huge", "x" * 200_000), ("huge", "y")]
    section = write(fd, pairs, partitions=3)
    data = os.pread(fd, 1 << 30, 0)
    blocks = list(slow_blocks(data))
    order = [(block.partition, key) for block in blocks for key, _ in block.records]
    assert order == sorted(order)
    assert all(reference_partition(key, 3) == partition for partition, key in order)
    assert [len(b.records) for b in blocks if b.size > BLOCK_BYTES] == [1]
    assert len(blocks) < 1.1 * len(data) / BLOCK_BYTES + 6  # nearly all blocks are nearly full
    for partition, (_, _, records) in enumerate(section):
        assert records == sum(len(b.records) for b in blocks if b.partition == partition)
    expected: dict[bytes, list[Any]] = {}
    found: dict[bytes, list[Any]] = {}
    for key, value in pairs:
        expected.setdefault(key.encode(), []).append(value)
    for block in blocks:
        for name, group in block.records:
            found.setdefault(name, []).extend(group)
    assert found == expected


def test_a_long_key_is_not_repeated_with_every_value(fd: int) -> None:
    key = "k" * 300_000
    many = [f"{number:0100}" for number in range(1600)]
    ((_, size, records),) = write(fd, [(key, value) for value in many])
    assert records == 3  # each has 64 KiB of values
    assert size < 3 * len(key) + 200_000
    assert read([(fd, 0, size)]) == [(key, many)]


def test_every_flipped_bit_is_detected(fd: int) -> None:
    ((_, size, _),) = write(fd, [(f"key{n % 7}", n) for n in range(40)])
    good = (fd, 0, size)
    clean = os.pread(fd, size, 0)
    for position in range(size):
        damaged = bytearray(clean)
        damaged[position] ^= 1 << position % 8
        os.pwrite(fd, damaged, size)
        with pytest.raises(DamagedBlock) as caught:
            read([good, (fd, size, size)])
        assert (caught.value.segment, caught.value.offset) == (1, size)
    os.pwrite(fd, clean, size)  # without a flipped bit there is no error
    assert len(read([good, (fd, size, size)])) == 7


def test_damage_is_detected_before_values_are_used(fd: int) -> None:
    ((_, size, _),) = write(fd, [(f"{n:06}", "v" * 50) for n in range(5000)])
    os.pwrite(fd, b"\xff", size - 3)
    reader = reader_of([(fd, 0, size)])
    keys: list[str] = []
    with pytest.raises(DamagedBlock) as caught:
        keys.extend(key for key, _ in reader)
    assert 1000 < len(keys) < 5000
    assert caught.value.offset > 65536
    with pytest.raises(DamagedBlock):  # the error is permanent
        next(reader)


def test_foreign_blocks_and_short_files_are_refused(fd: int) -> None:
    ((_, size, _),) = write(fd, [("a", 1)])
    for job, partition, length in ((JOB + 1, 0, size), (JOB, 1, size), (JOB, 0, size - 1)):
        with pytest.raises(DamagedBlock):
            list(reader_of([(fd, 0, length)], job=job, partition=partition, memory=MEMORY))
    os.ftruncate(fd, size - 1)
    with pytest.raises(DamagedBlock, match="file ends"):
        read([(fd, 0, size)])


# --- large groups --------------------------------------------------------------------------------


@cache
def large_segment(segment: int) -> bytes:
    table = GroupTable(1, 1 << 30)
    for key, count in (("a", 2), ("b", 200_000), ("c", 2)):
        for number in range(count):
            table.add(key, (segment, number))
    with tempfile.TemporaryFile() as file:
        ((_, size, _),) = table.write_section(file.fileno(), 0, JOB, segment, 0)
        return os.pread(file.fileno(), size, 0)


def large(fd: int) -> list[Segment]:
    """Write two segments; "b" has 200 000 values in each of them, its neighbours two."""
    first, second = large_segment(0), large_segment(1)
    os.pwrite(fd, first + second, 0)
    return [(fd, 0, len(first)), (fd, len(first), len(second))]


def test_a_large_group_streams_in_little_memory(fd: int) -> None:
    segments = large(fd)
    tracemalloc.start()
    reader = reader_of(segments)
    seen = []
    for key, group in reader:
        seen.append((key, isinstance(group, list), sum(1 for _ in group)))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert seen == [("a", True, 4), ("b", False, 400_000), ("c", True, 4)]
    assert peak < 4 << 20
    expected = [(segment, number) for segment in range(2) for number in range(200_000)]
    assert dict(reader_of(segments, memory=1 << 30))["b"] == expected
    groups = reader_of(segments)
    assert [list(group) for key, group in groups if key == "b"] == [expected]


@pytest.mark.parametrize("taken", [0, 1, 5000, 250_000, 400_000])
def test_unread_rest_of_a_large_group_is_skipped(fd: int, taken: int) -> None:
    reader = reader_of(large(fd))
    next(reader)
    _, group = next(reader)
    rest = iter(group)
    for _ in range(taken):
        next(rest)
    key, values = next(reader)
    assert (key, values) == ("c", [(0, 0), (0, 1), (1, 0), (1, 1)])
    assert sum(1 for _ in rest) == 400_000 - taken
    assert next(reader, None) is None
    assert next(reader, None) is None


def large_group(segments: list[Segment]) -> tuple[GroupReader, LargeGroup]:
    """Return a reader at the first large group of the segments."""
    reader = reader_of(segments)
    return reader, next(group for _, group in reader if isinstance(group, LargeGroup))


steps = st.one_of(
    st.just(("iterate",)),
    st.tuples(st.just("read"), st.integers(0, 5), st.sampled_from([1, 700, 5000, 10**6])),
    st.just(("len",)),
    st.tuples(st.just("index"), st.integers(-9000, 9000)),
    st.tuples(st.just("slice"), st.integers(-9000, 9000), st.integers(-9000, 9000)),
    st.just(("next key",)),
)


@settings(max_examples=24 * DOSE)
@given(
    st.lists(st.integers(0, 3000), min_size=1, max_size=4),
    st.sampled_from([0, 60, 70_000]),
    st.lists(steps, max_size=12),
)
def test_large_group_behaves_like_a_list(
    counts: list[int], size: int, actions: list[tuple[Any, ...]]
) -> None:
    """Values can be read in any order: iterations do not disturb each other or the merge."""
    counts[0] += 4000  # three blocks
    expected = []
    with tempfile.TemporaryFile() as file:
        segments, offset = [], 0
        for segment, count in enumerate(counts):
            group = [f"{segment} {number:040}" for number in range(count)]
            if size:  # a value whose record is long, or longer than a block
                group.append("x" * size)
            expected += group
            pairs = [("a", ""), ("c", ""), *(("b", value) for value in group)]
            ((start, length, _),) = write(file.fileno(), pairs, offset=offset)
            segments.append((file.fileno(), start, length))
            offset += length
        reader, values = large_group(segments)
        passes = [(iter(values), iter(expected))]
        for name, *operands in actions:
            if name == "iterate":
                passes.append((iter(values), iter(expected)))
            elif name == "read":
                found, others = passes[operands[0] % len(passes)]
                assert list(islice(found, operands[1])) == list(islice(others, operands[1]))
            elif name == "len":
                assert len(values) == len(expected)
            elif name == "index" and -len(expected) <= operands[0] < len(expected):
                assert values[operands[0]] == expected[operands[0]]
            elif name == "index":
                with pytest.raises(IndexError):
                    values[operands[0]]
            elif name == "slice":
                assert values[slice(*operands)] == expected[slice(*operands)]
            else:
                next(reader, None)
        for found, others in passes:
            assert list(found) == list(others)
        assert values == expected


def test_large_group_works_with_list_functions(fd: int) -> None:
    expected = [(segment, number) for segment in range(2) for number in range(20_000)]
    _, group = large_group([(fd, *write(fd, [("b", value) for value in expected])[0][:2])])
    assert bool(group)
    assert isinstance(group, Sequence)
    assert (1, 7) in group
    assert (2, 0) not in group
    assert group != expected[:-1]
    assert sorted(group, reverse=True) == expected[::-1] == list(reversed(group)) == group[::-1]
    assert group.count((1, 7)) == 1
    assert group.index((1, 7)) == 20_007
    assert repr(group) == f"{group}" == repr(expected)
    assert type(group.copy()) is list
    with pytest.raises(ValueError, match="not in"):
        group.index((1, 7), 20_008)


@pytest.mark.parametrize(
    ("change", "advice"),
    [
        (lambda group: group.append(1), "list(values)"),
        (lambda group: group.sort(), "sorted(values)"),
        (lambda group: operator.add(group, [1]), "list(values)"),
        (lambda group: operator.add([1], group), "list(values)"),
        (lambda group: group * 2, "list(values)"),
        (lambda group: operator.setitem(group, 0, 1), "list(values)"),
        (lambda group: operator.delitem(group, 0), "list(values)"),
    ],
)
def test_changing_a_large_group_names_the_alternative(fd: int, change: Any, advice: str) -> None:
    _, group = large_group(large(fd))
    with pytest.raises((AttributeError, TypeError)) as caught:
        change(group)
    assert str(caught.value).endswith(f"use {advice}")


def test_one_pass_reads_the_files_once(fd: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The files are missing while the group is read, so all records must come from the merge's own
    windows."""
    segments = [(fd, *write(fd, [("k", n) for n in range(30_000)])[0][:2])]
    _, group = large_group(segments)  # the segment fits into the window
    os.ftruncate(fd, 0)
    assert list(islice(group, 30_001)) == list(range(30_000))
    with pytest.raises(DamagedBlock, match="file ends"):
        list(group)


def test_damage_found_while_a_group_is_read_again_ends_the_reader(fd: int) -> None:
    segments = large(fd)
    reader, group = large_group(segments)
    assert sum(1 for _ in group) == 400_000
    _, start, size = segments[1]
    os.pwrite(fd, b"\xff", start + size // 2)
    with pytest.raises(DamagedBlock) as caught:
        len(group[:])
    assert caught.value.segment == 1
    assert start < caught.value.offset < start + size // 2
    for again in (reader.check, lambda: next(reader), lambda: list(group)):
        with pytest.raises(DamagedBlock):
            again()


def test_a_closed_reader_refuses_large_groups(fd: int) -> None:
    reader, group = large_group(large(fd))
    reader.close()
    with pytest.raises(RuntimeError, match=r"keep list\(values\)"):
        list(group)
    assert next(reader, None) is None


# --- tables --------------------------------------------------------------------------------------


def numbers(document: str, record: str) -> Iterator[tuple[str, int]]:
    for word in record.split():
        yield word, int(word)


@settings(max_examples=16 * DOSE)
@given(
    st.lists(st.lists(st.integers(0, 9), max_size=8), max_size=30),
    st.integers(0, 3000),
    st.booleans(),
)
def test_feed_stops_when_full_and_resumes(
    numbers_of: list[list[int]], memory: int, whole: bool
) -> None:
    records = [" ".join(map(str, line)) for line in numbers_of]
    table = GroupTable(1, memory)
    expected: dict[str, list[int]] = {}
    for line in numbers_of:
        for number in line:
            expected.setdefault(str(number), []).append(number)
    with tempfile.TemporaryFile() as file:
        segments, done, offset = [], 0, 0
        while done < len(records):
            done = table.feed(numbers, "doc", records, done, atomic=whole)
            assert done == len(records) or table.full
            if table.full:
                ((start, size, _),) = table.write_section(file.fileno(), offset, JOB, 0, 0)
                segments.append((file.fileno(), start, size))
                offset += size
                assert (table.keys, table.pairs, table.memory) == (0, 0, 0)
        ((start, size, _),) = table.write_section(file.fileno(), offset, JOB, 0, 0)
        assert dict(read([*segments, (file.fileno(), start, size)])) == expected


def test_feed_resumes_inside_a_record_larger_than_the_table(fd: int) -> None:
    calls = []

    def flood(document: str, record: str) -> Iterator[tuple[str, int]]:
        calls.append(record)
        for number in range(10_000):
            yield f"{record}{number}", number

    table = GroupTable(1, 100_000)
    records = ["a", "b"]
    done = sections = keys = 0
    while done < 2:
        done = table.feed(flood, "doc", records, done)
        assert table.memory < 110_000
        keys += table.keys
        sections += 1
        table.write_section(fd, 0, JOB, 0, 0)
    assert (calls, keys) == (["a", "b"], 20_000)
    assert sections > 20
    table.feed(flood, "doc", records, 0)
    with pytest.raises(RuntimeError, match="record 0 is half done"):
        table.feed(flood, "doc", ["c"], 0)


@pytest.mark.parametrize("bad", ["raise", "key", "value", "pair"])
def test_failing_record_adds_nothing_when_atomic(bad: str) -> None:
    def some(document: str, record: int) -> Iterator[Any]:
        yield "a", record
        if record == 3:
            if bad == "raise":
                raise ZeroDivisionError
            yield {"key": (7, 1), "value": ("b", 1j), "pair": "xy"}[bad]
        yield "new", record

    for whole, pairs in ((True, 6), (False, 7)):
        table = GroupTable(1, MEMORY)
        page = memoryview(bytearray(128)).cast("Q")
        with pytest.raises((ZeroDivisionError, TypeError)):
            table.feed(some, "doc", list(range(10)), 0, page, atomic=whole)
        assert page[4] - 1 == 3  # the current record
        assert page[0] == 4
        assert page[8] > 0
        assert table.pairs == pairs
        assert table.feed(some, "doc", list(range(10)), 4, page, atomic=whole) == 10
        assert (page[4], page[7]) == (0, 2)


@pytest.mark.parametrize("value", [{1j}, object(), [1, (2, {3j})], "a\ud800", ("\ud800",), 1j])
def test_a_value_that_cannot_be_stored_names_its_key_and_type(value: Any) -> None:
    table = GroupTable(1, MEMORY)
    with pytest.raises(ValueTypeError) as caught:
        table.add("thekey", value)
    assert "'thekey'" in str(caught.value)
    assert type(value).__name__ in str(caught.value)
    assert "\n" not in str(caught.value)
    table.add("thekey", (1, {"a": 2}))  # and the table can be used again
    assert (table.keys, table.pairs) == (1, 1)


def test_values_are_copied_when_yielded(fd: int) -> None:
    growing: list[int] = []

    def reuse(document: str, record: int) -> Iterator[tuple[str, list[int]]]:
        growing.append(record)
        yield "k", growing

    table = GroupTable(1, MEMORY)
    table.feed(reuse, "doc", [1, 2, 3])
    ((_, size, _),) = table.write_section(fd, 0, JOB, 0, 0)
    assert read([(fd, 0, size)]) == [("k", [(1,), (1, 2), (1, 2, 3)])]


@pytest.mark.parametrize("result", [None, 5, ("a", 1), ["ab"], [("a", 1, 2)]])
def test_map_result_without_pairs_explains_the_fix(result: Any) -> None:
    table = GroupTable(1, MEMORY)
    with pytest.raises(TypeError, match="yield key, value"):
        table.feed(lambda document, record: result, "doc", ["x"])
    assert table.failed_line == 0


def test_wrong_pair_names_the_yielding_line() -> None:
    def second(document: str, record: str) -> Iterator[Any]:
        yield "a", 1
        yield 5, 1

    table = GroupTable(1, MEMORY)
    for whole in (False, True):
        with pytest.raises(KeyTypeError):
            table.feed(second, "doc", ["x"], atomic=whole)
        assert table.failed_line == second.__code__.co_firstlineno + 2


def word_pairs(document: str, record: int) -> Iterator[tuple[str, Any]]:
    yield f"word{record % 5000}", document
    yield f"wörd{record % 700}", "v" * (record % 50)
    yield str(record), record


def nested_pairs(document: str, record: int) -> Iterator[tuple[str, Any]]:
    yield f"k{record % 100}", (document, record)


def ones(document: str, record: int) -> Iterator[tuple[str, Any]]:
    yield "k", "same"
    yield str(record % 10), 1


@pytest.mark.parametrize("pairs", [word_pairs, nested_pairs, ones])
def test_memory_estimate_is_accurate(pairs: Any) -> None:
    records = list(range(12_000))
    tracemalloc.start()
    before = tracemalloc.get_traced_memory()[0]
    table = GroupTable(1, 1 << 40)
    table.feed(pairs, "a document", records)
    held = tracemalloc.get_traced_memory()[0] - before
    assert 0.8 * held < table.memory < 2 * held
    table.combine(lambda key, group: ((key, value) for value in group))
    combined = tracemalloc.get_traced_memory()[0] - before
    tracemalloc.stop()
    assert 0.7 * combined < table.memory < 2 * combined


def test_combine_replaces_the_values_of_each_key(fd: int) -> None:
    table = GroupTable(1, MEMORY)
    for number in range(1000):
        table.add(f"k{number % 3}", number)
        table.add("pair", (number % 2, b"x"))
        table.add("gone", number)
    table.add("one", 7)
    before = table.memory

    def combine(key: str, group: list[Any]) -> Iterator[tuple[str, Any]]:
        if key == "pair":
            yield from ((key, value) for value in sorted(set(group)))
        elif key != "gone":
            yield key, sum(group)

    table.combine(combine)
    assert (table.keys, table.pairs) == (5, 6)
    assert table.memory < before / 5
    ((_, size, _),) = table.write_section(fd, 0, JOB, 0, 0)
    assert dict(read([(fd, 0, size)])) == {
        **{f"k{n}": [sum(range(n, 1000, 3))] for n in range(3)},
        "pair": [(0, b"x"), (1, b"x")],
        "one": [7],
    }


def test_combine_cannot_change_the_key() -> None:
    table = GroupTable(1, MEMORY, "integer")
    for _ in range(2):
        table.add(1, "a")
    with pytest.raises(ValueError, match="another key, 2"):
        table.combine(lambda key, group: [(2, "a")])
    assert table.failed_key == (1,)
    assert table.pairs >= 0
    table.combine(lambda key, group: [(key, "".join(group))])
    assert table.pairs == 1


def test_custom_partition_is_called_and_checked(fd: int) -> None:
    table = GroupTable(4, MEMORY)
    for key in ("a", "b", "cc"):
        table.add(key, 1)
    answers: list[Any] = [4, -1, "x", None]
    while answers:
        with pytest.raises(ValueError, match="from 0 to 3"):
            table.write_section(fd, 0, JOB, 0, 0, lambda key, partitions: answers.pop())
    section = table.write_section(fd, 0, JOB, 0, 0, lambda key, partitions: len(key) + 1)
    assert [records for _, _, records in section] == [0, 0, 2, 1]
    assert read([(fd, *section[3][:2])], 3) == [("cc", [1])]


@needs_linux
def test_no_space_keeps_the_table(fd: int) -> None:
    table = GroupTable(1, MEMORY)
    table.add("a", 1)
    with open("/dev/full", "wb") as full, pytest.raises(OSError, match="No space"):
        table.write_section(full.fileno(), 0, JOB, 0, 0)
    assert table.keys == 1
    ((_, size, _),) = table.write_section(fd, 0, JOB, 0, 0)
    assert read([(fd, 0, size)]) == [("a", [1])]


@pytest.mark.parametrize(
    ("codec", "key", "shown"),
    [
        ("text", "naïve", "'naïve'"),
        ("text", "x" * 39 + "ïy", repr("x" * 39) + "…"),
        ("bytes", b"\0\1", repr(b"\0\1")),
        ("integer", -5, "-5"),
        ("tuple", ("a", 7, None), "('a', 7, None)"),
        ("tuple", ("a", "b" * 50), "('a',)…"),
    ],
)
def test_progress_page_shows_the_current_key(fd: int, codec: str, key: Any, shown: str) -> None:
    ((_, size, _),) = write(fd, [(key, 1)], codec)
    page = memoryview(bytearray(128)).cast("Q")
    assert progress.key_text(page) == ""
    reader = reader_of([(fd, 0, size)], codec=codec, page=page)
    assert next(reader) == (key, [1])
    assert progress.key_text(page) == shown
    assert page[progress.RECORD] == 1
    assert page[progress.RECORD_STARTED_AT] > 0


def test_merge_updates_the_progress_page(fd: int) -> None:
    ((_, size, _),) = write(fd, [(str(n), n) for n in range(20_000)])
    page = memoryview(bytearray(128)).cast("Q")
    merge_to_section(
        [(fd, 0, size)], fd, size, job=JOB, task=0, attempt=0, partition=0, memory=0, page=page
    )
    assert page[0] > 2
    assert 0 < page[5] <= size


def test_reader_leaves_no_reference_cycles(fd: int) -> None:
    gc.collect()
    gc.disable()
    try:
        for _, group in reader_of(large(fd)):
            next(iter(group))
        table = GroupTable(1, 50)
        table.feed(numbers, "doc", ["1 2 3 4 5 6 7 8 9"])
        del table, group
        assert gc.collect() == 0
    finally:
        gc.enable()


def test_reserved_memory_lowers_the_limit_by_at_most_half() -> None:
    table = GroupTable(1, MEMORY)
    table.add("key", "x" * (MEMORY * 3 // 4))
    for reserved, limit in ((0, MEMORY), (MEMORY // 4, MEMORY * 3 // 4), (MEMORY, MEMORY // 2)):
        table.reserve(reserved)
        assert (table.limit, table.full) == (limit, reserved > 0)
