"""The sort kernel against `sorted`: any bytes, any splits, any memory; damage and other errors."""

import os
import random
from bisect import bisect_right
from contextlib import closing
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support import ci_or_full

from engine.kernels import shuffle
from engine.kernels.checksum import crc32c
from engine.kernels.count_merge import DamagedBlock
from engine.kernels.record_sort import LineTooLong, RecordTable, merge_to_output
from engine.mapreduce import progress

JOB = 7
SMALL = 64 << 10


def temporary(folder, data=b""):
    file = open(folder / "file", "w+b", buffering=0)
    os.unlink(file.name)
    file.write(data)
    return file


def write_sections(source, run, *, size=0, memory=SMALL, cuts=(), ranges=(), page=None):
    """Sort a file in splits. Returns the segments of each partition."""
    table, partitions = RecordTable(memory, size, page), len(ranges) + 1
    found = [[] for _ in range(partitions)]

    def spill():
        end = os.fstat(run.fileno()).st_size
        section = table.write_section(
            run.fileno(), end, ranges, partitions=partitions, job=JOB, task=0, attempt=1
        )
        for segments, (offset, length, _) in zip(found, section, strict=True):
            segments.append((run.fileno(), offset, length))

    for position, end in pairwise([0, *sorted(cuts), os.fstat(source.fileno()).st_size]):
        while (position := table.read(source.fileno(), position, end)) < end:
            spill()
    spill()
    return found


def merge(folder, segments, partition=0, lines=True, **more):
    with temporary(folder) as out:
        totals = merge_to_output(
            segments, out.fileno(), lines=lines, job=JOB, partition=partition, memory=0, **more
        )
        out.seek(0)
        return out.read(), totals


def check_sort(folder, data, *, size=0, ranges=(), **options):
    if size:
        records = [data[at : at + size] for at in range(0, len(data), size)]
    else:
        records = data.removesuffix(b"\n").split(b"\n") if data else []
    expected = [[] for _ in range(len(ranges) + 1)]
    for record in sorted(records):
        expected[bisect_right(ranges, record)].append(record)
    with temporary(folder, data) as source, temporary(folder) as run:
        found = write_sections(source, run, size=size, ranges=ranges, **options)
        for partition, wanted in enumerate(expected):
            output, totals = merge(folder, found[partition], partition, not size, writeback=True)
            same = output == b"".join(record + b"\n" * (not size) for record in wanted)
            assert same, f"partition {partition} differs"
            assert totals == (len(set(wanted)), len(wanted), len(output), crc32c(output))
    return len(found[0])


PIECES = [b"\n", b"\0", b"a", b"\xff", b"\r\n", b"\xef\xbb\xbf", b"abcdefg", b"\0" * 7]
texts = st.lists(st.sampled_from(PIECES), max_size=60).map(b"".join)


@settings(max_examples=ci_or_full(150, 3000))
@given(texts, st.lists(st.integers(0, 999), max_size=4), st.lists(texts, max_size=3))
def test_lines_do_not_depend_on_splits_and_ranges(tmp_path_factory, data, cuts, ranges):
    cuts = [cut % (len(data) + 1) for cut in cuts]
    ranges = sorted(key.partition(b"\n")[0] for key in [*ranges, data])
    check_sort(tmp_path_factory.getbasetemp(), data, cuts=cuts, ranges=ranges)


SHAPES = {
    "random": lambda rng: rng.randbytes(rng.randrange(40)).replace(b"\n", b""),
    "equal": lambda rng: b"the same line, again and again",
    "empty": lambda rng: b"",
    "zeros": lambda rng: b"\0" * rng.randrange(30),
    "two letters": lambda rng: bytes(rng.choices(b"\0\xff", k=rng.randrange(20))),
    "common prefix": lambda rng: b"x" * 300 + b"%d" % rng.randrange(3000),
    "prefixes of each other": lambda rng: b"y" * rng.randrange(600) + rng.choice([b"", b"a", b"z"]),
    "addresses": lambda rng: (
        b"https://example.org/%d/page/%x" % (rng.randrange(5), rng.getrandbits(12))
    ),
}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("memory", [SMALL, 8 << 20])
def test_many_lines(tmp_path, shape, memory):
    rng = random.Random(shape)
    lines = [SHAPES[shape](rng) for _ in range(10_000)]
    data = b"\n".join(lines) + b"\n"
    cuts = [rng.randrange(len(data)) for _ in range(5)]
    ranges = sorted(rng.sample(lines, 3))
    sections = check_sort(tmp_path, data, memory=memory, cuts=cuts, ranges=ranges)
    assert (sections > 1) == (memory == SMALL)


def test_common_prefixes_of_every_length(tmp_path):
    rng = random.Random(1)
    lines = [
        b"%03d" % length + b"x" * length + bytes(rng.choices(b"abc", k=4))
        for length in range(300)
        for _ in range(30)
    ]
    check_sort(tmp_path, b"\n".join(lines), memory=8 << 20)


@pytest.mark.parametrize("size", [1, 7, 8, 100, 70_000])
def test_records_of_a_fixed_size(tmp_path, size):
    rng = random.Random(size)
    data = rng.randbytes(size * max(300_000 // (size + 16), 9))
    assert check_sort(tmp_path, data, size=size, cuts=[3 * size], ranges=[b"\x40", b"\xc0\n"]) > 1


def test_lines_longer_than_the_table_and_the_splits(tmp_path):
    lines = [b"b" * 300_000, b"c", b"b" * 300_000 + b"a", b"a" * 65_536, b"", b"b" * 300_000]
    check_sort(tmp_path, b"\n".join(lines), cuts=range(1, 900_000, 50_000))


def test_output_larger_than_one_step_of_writeback(tmp_path):
    check_sort(tmp_path, (b"a" * 999 + b"\n" + b"b" * 499 + b"\n") * 6000, memory=16 << 20)


def test_sections_are_groups_with_the_number_of_copies(tmp_path):
    with temporary(tmp_path, b"b\n" * 300 + b"a\nc\nc") as source, temporary(tmp_path) as run:
        (segments,) = write_sections(source, run)
        reader = shuffle.GroupReader(segments, codec="bytes", job=JOB, partition=0, memory=1 << 20)
        with closing(reader):
            groups = [(key, list(values)) for key, values in reader]
    assert groups == [(b"a", [1]), (b"b", [300]), (b"c", [2])]


def test_progress_page_changes(tmp_path):
    page = memoryview(bytearray(8 * progress.PAGE_WORDS)).cast("Q")
    with temporary(tmp_path, b"line\n" * 500_000) as source, temporary(tmp_path) as run:
        (segments,) = write_sections(source, run, memory=16 << 20, page=page)
        before = page[progress.UPDATES]
        merge(tmp_path, segments, page=page)
    assert 0 < before < page[progress.UPDATES]
    assert 2_000_000 < page[progress.OFFSET] <= 2_500_000


def test_every_damaged_byte_is_detected(tmp_path):
    with temporary(tmp_path, b"b\na\n") as source, temporary(tmp_path) as run:
        ((segment,),) = write_sections(source, run)
        for at, byte in enumerate(os.pread(run.fileno(), 1000, 0)):
            os.pwrite(run.fileno(), bytes([byte ^ 1]), at)
            with pytest.raises(DamagedBlock) as damage:
                merge(tmp_path, [(run.fileno(), 0, 0), segment])
            assert (damage.value.segment, damage.value.offset) == (1, 0)
            os.pwrite(run.fileno(), bytes([byte]), at)
        assert merge(tmp_path, [segment])[0] == b"a\nb\n"


def test_line_over_the_limit_is_refused(tmp_path):
    with temporary(tmp_path, b"short\n") as source:
        source.truncate(6 + (64 << 20) + 1)
        table = RecordTable(SMALL)
        position = table.read(source.fileno(), 0, 7)
        table.clear()
        with pytest.raises(LineTooLong) as error:
            table.read(source.fileno(), position, 7)
    assert error.value.offset == 6


@pytest.mark.parametrize(("size", "start", "end"), [(0, 0, 9), (0, 4, 9), (0, 8, 9), (4, 0, 5)])
def test_file_that_ends_too_soon(tmp_path, size, start, end):
    with temporary(tmp_path, b"ab\ncd") as source, pytest.raises(EOFError):
        RecordTable(SMALL, size).read(source.fileno(), start, end)


def test_errors_of_files_and_arguments(tmp_path):
    table = RecordTable(SMALL)
    arguments = {"partitions": 3, "job": JOB, "task": 0, "attempt": 1}
    with pytest.raises(OSError, match="Bad file"):
        table.read(-1, 0, 1)
    with temporary(tmp_path, b"a\n") as source:
        table.read(source.fileno(), 0, 2)
    for ranges in ([b"b", b"a"], [b"a", b"b", b"c"]):
        with pytest.raises(ValueError, match="ranges"):
            table.write_section(-1, 0, ranges, **arguments)
    assert table.records == 1
    with pytest.raises(OSError, match="Bad file"):
        table.write_section(-1, 0, [], **arguments)
    assert table.records == 0
