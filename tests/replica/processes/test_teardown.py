"""The fixtures of process tests report a crash or a lost write, even if the test fails too."""

from __future__ import annotations

import os
import signal
import traceback
from contextlib import contextmanager

import pytest
from forking import shared_keeper
from parallel_cases import parallel_case, running_cases
from raft_group import RaftGroup
from raft_partitions import SNAPSHOTS, isolate, under_load
from support import eventually

from engine.errors import EngineError
from engine.storage.member_dir import create_member_dir
from engine.testing import TemporaryStore
from engine.testing.chaos.process_cluster import Cluster

__all__ = ["running_cases"]
pytestmark = pytest.mark.processes

CRASH = f"exited by itself, code -{signal.SIGSEGV:d}"


def crash(node):
    os.kill(node.process.pid, signal.SIGSEGV)
    eventually(lambda: not node.running, "the crash")


@contextmanager
def reports(*texts):
    """Expect a failure that has all these texts in its chain of exceptions."""
    with pytest.raises((AssertionError, EngineError)) as caught:
        yield
    errors = [caught.value]
    while errors[-1].__context__ is not None:
        errors.append(errors[-1].__context__)
    report = "".join(line for one in errors for line in traceback.format_exception_only(one))
    assert all(text in report for text in texts), report


def end_after_a_crash(folder, error):
    create_member_dir(str(folder / "m"))
    with Cluster(folder, keeper=shared_keeper(), proxied=False) as cluster:
        crash(cluster.start("m", "raft", "serve", f"--dir={folder}/m", "--segment-bytes=4096"))
        raise error


@pytest.mark.parametrize(
    "error",
    [ValueError(), pytest.fail.Exception(), pytest.skip.Exception(), SystemExit(0)],
    ids=lambda error: type(error).__name__,
)
def test_crash_is_raised_in_place_of_an_error_that_may_be_handled(error, tmp_path):
    with pytest.raises(BaseException, match=CRASH) as caught:
        end_after_a_crash(tmp_path, error)
    assert (caught.type, caught.value.__context__) == (EngineError, error)


@pytest.mark.parametrize("error", [KeyboardInterrupt(), SystemExit(3)], ids=repr)
def test_crash_is_noted_on_an_error_that_ends_the_program(error, tmp_path):
    with pytest.raises(type(error)):
        end_after_a_crash(tmp_path, error)
    assert CRASH in error.__notes__[0]


def test_temporary_store_reports_a_crash_after_an_error():
    with reports(CRASH, "planted"), TemporaryStore(1, proxy=False) as store:
        crash(store.groups[1].cluster.node("1"))
        raise ValueError("planted")


@parallel_case
def test_crashed_leader_fails_a_test_that_passes(folder):
    with reports(CRASH), RaftGroup(folder, 3) as group, under_load(group) as load:
        crash(group.cluster.node(group.await_leader()))
        load.await_more(1)


@parallel_case
def test_lost_write_fails_a_test_that_passes(folder):
    with reports("b'planted'", "is lost"), RaftGroup(folder, 1) as group, under_load(group) as load:
        load.acknowledged[b"planted"] = 1


def break_everything(folder, **options):
    """Leave no member that could answer, and fail."""
    flags = SNAPSHOTS if options else ()
    with (
        reports(CRASH, "b'planted'", "is lost", "the test's own failure"),
        RaftGroup(folder, 3, flags=flags) as group,
        under_load(group, **options) as load,
    ):
        load.acknowledged[b"planted"] = 1
        leader = group.await_leader()
        paused, cut = group.others(leader)
        crash(group.cluster.node(leader))
        group.cluster.pause(paused)
        isolate(group, cut)
        pytest.fail("the test's own failure")


@parallel_case
def test_crash_and_lost_write_are_reported_with_another_failure(folder):
    break_everything(folder)


@parallel_case
def test_crash_and_lost_write_are_reported_with_snapshots(folder):
    break_everything(folder, observed=True)


@parallel_case
def test_different_digests_are_reported_with_another_failure(folder):
    def status(name):
        return template._replace(digest=group.names.index(name))

    with reports("digests differ", "planted"), RaftGroup(folder, 2) as group:
        template, group.status = group.await_status("n0"), status
        raise ValueError("planted")
