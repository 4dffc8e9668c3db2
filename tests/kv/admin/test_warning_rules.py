"""Rules of the warnings, for figures that real replicas do not reach in a test."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import pytest
from web.sample_statuses import status

from engine.kv.admin.status_warnings import check_replica, find_warnings
from engine.kv.quota import DISK_QUOTA_MIN
from engine.kv.server.limit_use import limit_use_figures
from engine.kv.state.state_machine import KvStateMachine
from engine.replica.resource_figures import DiskUse
from engine.sansio import SECOND
from engine.storage.filesystem import LocalDirectory

GIB = 1 << 30


def with_figures(number: int, applied: int = 50, **figures: int) -> Any:
    return status(number, applied=applied, figures=tuple(figures.items()))


def test_nothing_is_claimed_about_replicas_of_earlier_releases() -> None:
    assert check_replica(with_figures(1, leases=200_000, process_open_fds=1 << 20)) == {}
    assert check_replica(status(1, full=True)).keys() == {"disk"}


def test_replicas_share_a_warning_about_their_state_but_not_about_their_own_resources() -> None:
    def replica(number: int, used: int) -> Any:
        limits = {"leases_limit": 100, "descriptors_limit": 100}
        return with_figures(number, used, leases_used=used, descriptors_used=used, **limits)

    warnings = find_warnings({1: replica(1, 90), 2: replica(2, 91), 3: status(3)})
    assert [(one.kind, one.replicas, one.problem.details[:2]) for one in warnings] == [
        ("leases", (1, 2), "91"),
        ("descriptors", (2,), "91"),
        ("descriptors", (1,), "90"),
    ]


def test_unused_limit_of_zero_is_no_warning() -> None:
    assert find_warnings({1: with_figures(1, leases_used=0, leases_limit=0)}) == []


def test_halted_class_is_a_warning() -> None:
    (warning,) = find_warnings({1: with_figures(1, halted=1), 2: with_figures(2, halted=0)})
    assert warning.message.startswith("The class has halted on replica 1 (")


@pytest.mark.parametrize(
    ("size", "free", "snapshot", "is_warning"),
    [(1000, 20, 8, False), (1000, 8.5, 8, True), (1000, 0.9, 0, True), (2, 0.3, 0, False)],
)
def test_disk_needs_room_for_a_snapshot_and_a_bounded_margin(
    size: int, free: float, snapshot: int, is_warning: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    stats = SimpleNamespace(f_frsize=1, f_blocks=size * GIB, f_bavail=int(free * GIB))
    monkeypatch.setattr(os, "statvfs", lambda path: stats)
    figures = DiskUse(LocalDirectory("folder")).figures(snapshot * GIB)
    assert bool(find_warnings({1: with_figures(1, **figures)})) == is_warning


@pytest.mark.parametrize(
    ("quota", "by_disk", "is_warning"),
    [(DISK_QUOTA_MIN, 1, True), (DISK_QUOTA_MIN + 1, 1, False), (DISK_QUOTA_MIN, 0, False)],
)
def test_disk_that_allows_only_the_smallest_quota_is_too_small(quota, by_disk, is_warning) -> None:
    disk = {"disk_free_bytes": 9 << 20, "disk_needed_bytes": 1 << 20, "next_snapshot_bytes": 0}
    found = find_warnings({1: with_figures(1, quota_bytes=quota, quota_by_disk=by_disk, **disk)})
    assert any(one.message.startswith("The disk is too small") for one in found) == is_warning


def test_expired_sessions_that_an_idle_shard_keeps_do_not_count() -> None:
    machine = KvStateMachine(1)
    machine.limits = machine.limits._replace(sessions=1000, session_timeout=10 * SECOND)
    for number in range(1000):
        last_used = 5 * SECOND if number >= 750 else 0
        machine.sessions.record(number.to_bytes(16), 1, last_used, b"", ends=False)

    def sessions_at(seconds: int) -> int:
        handler: Any = SimpleNamespace(
            store=SimpleNamespace(time=seconds * SECOND),
            served_machines=lambda: {3: machine},
            served_shard=lambda shard: (machine, 0),
        )
        return limit_use_figures(handler)["sessions_used"]

    assert [sessions_at(seconds) for seconds in (9, 11, 16)] == [1000, pytest.approx(250, abs=5), 0]
