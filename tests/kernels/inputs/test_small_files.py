"""A small file is read whole, and only if it is unchanged."""

import os

import pytest

from engine.kernels.small_files import read_unchanged, status_of
from engine.mapreduce.inputs.input_files import file_identity


@pytest.mark.parametrize("data", [b"", b"a\0b", bytes(range(256)) * 2000], ids=len)
def test_content_is_returned(tmp_path, data):
    path = tmp_path / "café"
    path.write_bytes(data)
    assert read_unchanged(str(path), *file_identity(str(path))) == data


@pytest.mark.parametrize("part", range(3))
@pytest.mark.parametrize("difference", [-1, 1])
def test_file_with_another_identity_gives_none(tmp_path, part, difference):
    (tmp_path / "a").write_bytes(b"text")
    identity = list(file_identity(str(tmp_path / "a")))
    identity[part] += difference
    assert read_unchanged(str(tmp_path / "a"), *identity) is None


def test_what_cannot_be_read_gives_none(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    for name in ("missing", "pipe", "."):
        assert read_unchanged(str(tmp_path / name), 1, 1, 1) is None


@pytest.mark.parametrize("mtime_ns", [-1_500_000_001, 1_700_000_000_123_456_789, 10**19])
def test_status_equals_that_of_os(tmp_path, mtime_ns):
    (tmp_path / "café").write_bytes(b"text")
    os.utime(tmp_path / "café", ns=(0, mtime_ns))
    os.symlink("café", tmp_path / "link")
    for path in (str(tmp_path / name) for name in ("café", "link", ".")):
        found = os.stat(path)
        assert status_of(path) == (found.st_mode, found.st_dev, file_identity(path))
    assert status_of(f"{tmp_path}/missing") is status_of(f"{tmp_path}/café\0") is None
