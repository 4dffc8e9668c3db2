"""Progress pages: shared between processes, and freed with their last user."""

from __future__ import annotations

import errno
import os
import sys
from pathlib import Path

import pytest

from engine.mapreduce import progress
from engine.runtime.workers.progress_pages import PAGE_BYTES, WORDS, ProgressPages


def test_page_size_matches_progress_fields() -> None:
    assert WORDS == progress.PAGE_WORDS


def test_written_words_are_read_by_other_mapping(tmp_path: Path) -> None:
    path = str(tmp_path / "pages")
    mine = ProgressPages.create(path, 5)
    theirs = ProgressPages.attach(path)
    assert theirs.slots == 5
    assert os.stat(path).st_mode & 0o777 == 0o600
    for slot in range(5):
        view = theirs.slot(slot)
        for word in range(WORDS):
            view[word] = 2**64 - 1 - slot * WORDS - word
    for slot in range(5):
        assert mine.read(slot) == tuple(2**64 - 1 - slot * WORDS - w for w in range(WORDS))
    for wrong in (-1, 5):
        with pytest.raises(AssertionError):
            mine.slot(wrong)


def test_page_file_space_is_allocated(tmp_path: Path) -> None:
    """On a full disk, a process that writes to a hole in the file would get SIGBUS."""
    path = tmp_path / "pages"
    ProgressPages.create(str(path), 1024)
    assert path.stat().st_blocks * 512 >= 1024 * PAGE_BYTES


@pytest.mark.skipif(sys.platform == "darwin", reason="there it is written instead")
def test_full_disk_is_reported_on_create(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(fd: int, start: int, size: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "posix_fallocate", full)
    path = tmp_path / "pages"
    with pytest.raises(OSError, match="No space left") as caught:
        ProgressPages.create(str(path), 5)
    assert caught.value.filename == str(path)
    assert not path.exists()


def test_written_words_are_visible_to_other_process(tmp_path: Path) -> None:
    path = str(tmp_path / "pages")
    pages = ProgressPages.create(path, 2)
    pid = os.fork()
    if pid == 0:
        ProgressPages.attach(path).slot(1)[3] = 77
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0
    assert pages.read(1)[3] == 77
    assert pages.read(0) == (0,) * WORDS


def test_view_outlives_closed_pages_without_descriptor(tmp_path: Path) -> None:
    before = len(os.listdir("/dev/fd"))
    views = []
    for number in range(20):
        pages = ProgressPages.create(str(tmp_path / "pages"), 1)
        views.append(pages.slot(0))
        pages.close()
        views[-1][0] = number
    assert [view[0] for view in views] == list(range(20)), "a new file is not the old one's memory"
    assert len(os.listdir("/dev/fd")) <= before + 20
    views.clear()
    assert len(os.listdir("/dev/fd")) == before


def test_attach_to_missing_file_raises(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        ProgressPages.attach(str(tmp_path / "none"))
