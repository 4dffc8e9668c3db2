"""Tests of the background fsync thread (`ext/io/fsync_thread.pyx`)."""

from __future__ import annotations

import os
import random
import select
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import WATCHDOG, ci_or_full, eventually, needs_linux

from engine.kernels.fsync_thread import FsyncThread


@pytest.fixture
def files(tmp_path: Path) -> Iterator[list[int]]:
    fds = [os.open(tmp_path / f"{n}", os.O_RDWR | os.O_CREAT) for n in range(70)]
    fds.append(os.open(tmp_path, os.O_RDONLY))
    yield fds
    for fd in fds:
        os.close(fd)


def readable(syncer: FsyncThread, seconds: float) -> bool:
    poll = select.poll()
    poll.register(syncer.pollables()[0], select.POLLIN)
    return bool(poll.poll(seconds * 1000))


def test_tickets_become_durable_in_order(files: list[int]) -> None:
    """Only submitted tickets become durable, and finally the last one."""
    syncer, rng = FsyncThread(), random.Random(1)
    assert syncer.durable() == 0
    seen = submitted = 0
    while seen < ci_or_full(3_000, 100_000):
        if submitted < seen + 50:
            submitted += rng.randint(1, 3)
            os.pwrite(files[0], b"x" * 100, 0)
            syncer.submit(submitted, tuple(files[: rng.randint(0, 3)]), rng.choice((-1, files[-1])))
        else:
            assert readable(syncer, WATCHDOG), "it is under way, and nothing comes of it"
        durable = syncer.durable()
        assert seen <= durable <= submitted
        seen = durable
    last = submitted
    eventually(lambda: syncer.durable() == last)
    assert syncer.durable() == last  # the last round may have ended during the call before
    assert not readable(syncer, 0)
    syncer.close()


def test_a_failed_sync_is_final(files: list[int]) -> None:
    """A descriptor that cannot be synced simulates a failing disk."""
    inner, outer = os.pipe()
    syncer = FsyncThread()
    syncer.submit(1, (files[0],))
    eventually(lambda: syncer.durable() == 1)
    syncer.submit(2, (files[0], outer, files[1]))
    assert readable(syncer, WATCHDOG)
    syncer.submit(3, (files[0],))
    for _ in range(2):
        with pytest.raises(OSError, match="Invalid argument"):
            syncer.durable()
    syncer.close()
    os.close(inner)
    os.close(outer)


def test_failed_directory_sync_is_reported(files: list[int]) -> None:
    syncer = FsyncThread()
    gone = os.dup(files[-1])
    os.close(gone)
    syncer.submit(1, (files[0],), gone)
    assert readable(syncer, WATCHDOG)
    with pytest.raises(OSError, match="Bad file descriptor"):
        syncer.durable()
    syncer.close()


def test_invalid_arguments_are_refused(files: list[int]) -> None:
    syncer = FsyncThread()
    syncer.submit(5, (files[0],))
    with pytest.raises(ValueError, match="not a later one"):
        syncer.submit(5, (files[0],))
    with pytest.raises(ValueError, match="no descriptor"):
        syncer.submit(6, (-1,))
    with pytest.raises(ValueError, match="too many"):
        syncer.submit(6, tuple(files))
    eventually(lambda: syncer.durable() == 5)
    syncer.submit(6, tuple(files[:60]), files[-1])
    eventually(lambda: syncer.durable() == 6)
    syncer.close()
    for call in (syncer.durable, syncer.pollables, lambda: syncer.submit(7, ())):
        with pytest.raises(ValueError, match="closed"):
            call()


@needs_linux
def test_close_finishes_what_was_submitted_and_leaks_nothing(files: list[int]) -> None:
    before = len(os.listdir("/dev/fd")), len(os.listdir("/proc/self/task"))
    for _ in range(20):
        syncer = FsyncThread()
        for ticket in range(1, 50):
            syncer.submit(ticket, (files[0],))
        syncer.close()
        syncer.close()
        FsyncThread().close()
    eventually(lambda: (len(os.listdir("/dev/fd")), len(os.listdir("/proc/self/task"))) == before)


def test_unread_notifications_do_not_block_the_thread(files: list[int]) -> None:
    """Unread notifications do not block, even more notifications than fit in a pipe."""
    syncer = FsyncThread()
    rounds = ci_or_full(2_000, 70_000)
    for ticket in range(1, rounds):
        syncer.submit(ticket, (files[0],))
    eventually(lambda: syncer.durable() == rounds - 1)
    syncer.close()
