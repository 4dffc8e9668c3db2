"""The splits of a file together have all its lines, once and in order, wherever it is cut."""

from __future__ import annotations

import itertools
import tempfile

import pytest
from hypothesis import given
from hypothesis import strategies as st
from mapreduce.input_jobs import entry_of, offset_of, range_blocks, records_in

from engine.errors import JobFailed
from engine.mapreduce import Job
from engine.mapreduce.inputs import blocks
from engine.mapreduce.inputs.blocks import Reading
from engine.mapreduce.inputs.documents import DocumentReader
from engine.mapreduce.inputs.input_files import Selection
from engine.mapreduce.inputs.task_input import read_whole


class Files(Job):
    records = "files"


MARK = b"\xef\xbb\xbf"


def read_records(job: Job, path: str, start: int, end: int) -> list:
    return records_in(job, range_blocks(job, path, start, end))


def record_offset(job: Job, path: str, start: int, end: int, index: int) -> int:
    (block,) = range_blocks(job, path, start, end)
    return offset_of(job, block, index)


def oracle(data: bytes) -> list[str]:
    text = data.decode("utf-8", "replace").replace("\r\n", "\n")
    text = "\n".join(line.lstrip("\ufeff") for line in text.split("\n"))
    lines = text.split("\n")
    return lines[:-1] if lines[-1] == "" else lines


pieces = st.sampled_from(
    [b"\n", b"\r\n", b"a", b"word ", "é".encode(), "語".encode(), b"\xff", b"\r", MARK]
)


@given(st.lists(pieces, max_size=40).map(b"".join), st.lists(st.integers(0, 200), max_size=6))
def test_lines_do_not_depend_on_split_boundaries(data, cuts):
    with tempfile.NamedTemporaryFile() as file:
        file.write(data)
        file.flush()
        bounds = sorted({0, len(data), *(cut for cut in cuts if cut < len(data))})
        found = []
        for start, end in itertools.pairwise(bounds):
            part = read_records(Job(), file.name, start, end)
            for index in range(len(part)):
                offset = record_offset(Job(), file.name, start, end, index)
                assert not data.startswith(MARK, offset)
                line = data[offset:].split(b"\n")[0].decode("utf-8", "replace")
                assert part[index] in (line, line.removesuffix("\r"))
                while data[:offset].endswith(MARK):
                    offset -= len(MARK)
                assert offset == 0 or data[offset - 1 : offset] == b"\n"
                assert start <= offset < end
            found += part
        assert found == oracle(data)
        if b"\n" in data:
            size = min(cuts, default=0) + 1
            reader = DocumentReader(Reading("lines", selection=Selection(replaces_invalid=True)))
            streamed = read_whole(reader, entry_of(file.name), "", size)
            assert records_in(Job(), streamed) == found


def test_long_lines_cross_pieces_and_splits(tmp_path):
    path = tmp_path / "a"
    long = "x" * (3 * 65536 + 17)
    path.write_text(f"{long}\nshort\n{long}")
    size = path.stat().st_size
    assert read_records(Job(), str(path), 0, 10) == [long]
    assert read_records(Job(), str(path), 10, 20) == []
    assert read_records(Job(), str(path), 10, size) == ["short", long]


def test_whole_files_are_one_record(tmp_path):
    path = tmp_path / "a"
    path.write_bytes(b"one\r\ntwo\xff")
    assert read_records(Files(), str(path), 0, 9) == ["one\r\ntwo\ufffd"]


def test_offsets_count_byte_order_mark_and_carriage_returns(tmp_path):
    path = tmp_path / "a"
    path.write_bytes(MARK + b"one\r\ntwo\r\nthree")
    assert read_records(Job(), str(path), 0, 18) == ["one", "two", "three"]
    offsets = [record_offset(Job(), str(path), 0, 18, index) for index in range(3)]
    assert offsets == [3, 8, 13]
    assert read_records(Files(), str(path), 0, 18) == ["one\r\ntwo\r\nthree"]
    assert record_offset(Files(), str(path), 0, 18, 0) == 3


def test_too_long_line_raises_job_failed(tmp_path, monkeypatch):
    monkeypatch.setattr(blocks, "RECORD_BYTES_MAX", 1 << 20)
    path = tmp_path / "blob"
    path.write_bytes(b"x" * (3 << 20))
    with pytest.raises(JobFailed, match=r"blob.*longer than"):
        read_records(Job(), str(path), 0, 4096)
