"""Limits apply while an input expands, and copies of inputs leave free space on their disk."""

from __future__ import annotations

import gzip
import io
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import support
from mapreduce.input_jobs import records, request

from engine.errors import EngineError, JobFailed
from engine.mapreduce.client import Request, run
from engine.mapreduce.inputs import disk_reserve
from engine.mapreduce.inputs.decoding import unpacking
from engine.mapreduce.inputs.records import line_records
from engine.runtime import system
from engine.testing.chaos.small_disk import SmallDisk

MEGABYTE = 1 << 20


@pytest.fixture
def disk(tmp_path):
    try:
        with SmallDisk(tmp_path / "disk", 16) as made:
            yield made
    except EngineError as error:
        if support.IN_CI:
            raise
        pytest.skip(str(error))


def write_expanding(name: str, megabytes: int, head: bytes = b"") -> str:
    """Write a gzip file of one long word, whose damaged end shows if it is read that far."""
    body = gzip.compress(b"a" * MEGABYTE) * megabytes
    Path(name).write_bytes(gzip.compress(head) + body + b"damaged")
    return name


@pytest.mark.parametrize("kind", ["words", "lines", "jsonl"])
def test_long_record_is_refused_before_its_file_has_expanded(kind):
    name = write_expanding("a.gz", 100)
    job = Request("wordcount", (name,), "out", on="inline")
    with pytest.raises(JobFailed, match=r"a\.gz.*(64 MiB|67,108,864)"):
        run(job if kind == "words" else request(name, records=kind))


def test_whole_file_is_refused_before_it_fills_the_memory(monkeypatch):
    monkeypatch.setattr(line_records, "RECORD_BYTES_MAX", MEGABYTE)
    monkeypatch.setattr(system, "available_memory", lambda: 7 * MEGABYTE)
    with pytest.raises(JobFailed, match=r"a\.gz has more than 4,.* bytes, which is half of"):
        records(write_expanding("a.gz", 5), records="files")
    Path("b.gz").write_bytes(gzip.compress(b"a" * 3 * MEGABYTE))
    assert records("b.gz", records="files") == ["a" * 3 * MEGABYTE]


def test_endless_standard_input_leaves_a_reserve(disk, monkeypatch):
    free = []

    class Endless(io.RawIOBase):
        def read(self, size):
            free.append(disk.free)
            return b"y\n" * (64 << 10)

    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=Endless()))
    with pytest.raises(JobFailed, match=r"no space left for a copy of <stdin>.* reserve .* --out"):
        run(request("-")._replace(out=f"{disk.path}/out"))
    assert free[0] // 20 < min(free) < free[0] // 5
    assert os.listdir(disk.path) == ["lost+found"]


def test_copy_of_a_compressed_zip_file_leaves_a_reserve(disk, monkeypatch):
    monkeypatch.setattr(unpacking, "_SPOOL_MEMORY_BYTES", MEGABYTE)
    name = write_expanding("a.zip.gz", 100, b"PK\x03\x04")
    with pytest.raises(JobFailed, match=r"a copy of .*a\.zip\.gz.* reserve .* --scratch"):
        run(request(name)._replace(scratch=disk.path))
    assert os.listdir(disk.path) == ["lost+found"]


def test_small_input_is_saved_on_a_disk_with_less_than_the_usual_reserve(disk, monkeypatch):
    assert disk.free < disk_reserve.RESERVE_BYTES_MAX
    monkeypatch.setattr(sys, "stdin", SimpleNamespace(buffer=io.BytesIO(b"rose\n" * MEGABYTE)))
    assert run(Request("wordcount", ("-",), f"{disk.path}/out", on="inline")).words == MEGABYTE
