"""Background thread: job order, errors of single jobs, and errors that end the process."""

from __future__ import annotations

import errno
import os
import threading
from contextlib import closing

import pytest
from support import eventually

from engine.errors import DamagedData
from engine.runtime.background_thread import BackgroundThread
from engine.sansio import Job, JobFinished


def collect_results(worker: BackgroundThread, count: int) -> list[JobFinished]:
    """Collect results until there are `count`."""
    found: list[JobFinished] = []

    def enough() -> bool:
        found.extend(worker.results())
        return len(found) >= count

    eventually(enough, description=f"{count} results")
    return found


def test_jobs_are_done_one_after_another_in_order() -> None:
    threads: set[str] = set()

    def work(what: int) -> int:
        threads.add(threading.current_thread().name)
        return what * 2

    with closing(BackgroundThread(work)) as worker:
        for number in range(50):
            worker.submit(Job(-number, number))
        assert collect_results(worker, 50) == [
            JobFinished(-number, number * 2) for number in range(50)
        ]
    assert threads == {"worker"}


def test_thread_starts_with_first_job() -> None:
    before = threading.active_count()
    with closing(BackgroundThread(str)) as worker:
        assert threading.active_count() == before
        assert worker.results() == []


def test_descriptor_is_readable_when_results_exist() -> None:
    with closing(BackgroundThread(str)) as worker:
        (fd,) = worker.pollables()
        os.set_blocking(fd, False)
        with pytest.raises(BlockingIOError):
            os.read(fd, 1)
        worker.submit(Job(1, 7))
        assert collect_results(worker, 1) == [JobFinished(1, "7")]

        def silent() -> bool:
            """Return whether the descriptor is quiet after results were taken; one wake-up may
            still arrive."""
            assert worker.results() == []
            try:
                os.read(fd, 1)
            except BlockingIOError:
                return True
            return False

        assert eventually(silent)


@pytest.mark.parametrize(
    "error",
    [DamagedData("f", 3, "it is cut"), OSError(errno.ENOSPC, "full"), OSError(errno.EDQUOT, "")],
    ids=repr,
)
def test_damaged_data_and_full_disk_fail_only_that_job(error: Exception) -> None:
    def work(what: bool) -> str:
        if what:
            raise error
        return "done"

    with closing(BackgroundThread(work)) as worker:
        worker.submit(Job(1, True))
        worker.submit(Job(2, False))
        assert collect_results(worker, 2) == [
            JobFinished(1, error=str(error)),
            JobFinished(2, "done"),
        ]


@pytest.mark.parametrize(
    "error", [OSError(errno.EIO, "I/O error"), AssertionError("a bug")], ids=repr
)
def test_unexpected_error_is_raised_every_time(error: Exception) -> None:
    done: list[int] = []

    def work(what: int) -> None:
        done.append(what)
        raise error

    with closing(BackgroundThread(work)) as worker:
        worker.submit(Job(1, 1))
        worker.submit(Job(2, 2))
        with pytest.raises(type(error)) as caught:
            collect_results(worker, 1)
        assert caught.value is error
        with pytest.raises(type(error)):  # on every call
            worker.results()
    assert done == [1]


def test_close_waits_for_running_job_and_drops_others() -> None:
    begun, go_on = threading.Event(), threading.Event()
    done: list[int] = []

    def work(what: int) -> None:
        begun.set()
        go_on.wait()
        done.append(what)

    worker = BackgroundThread(work)
    for number in range(3):
        worker.submit(Job(number, number))
    begun.wait()
    closing = threading.Thread(target=worker.close)
    closing.start()
    eventually(lambda: worker._jobs.qsize() == 1, description="the rest to be given up")
    go_on.set()
    closing.join()
    assert done == [0]
    worker.close()  # a second call does nothing
