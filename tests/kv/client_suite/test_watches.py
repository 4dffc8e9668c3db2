"""Watches of both clients."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from harness import programs
from kv.client_suite.deployments import Deployment, only
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed, UsageError
from engine.kv.client import Store
from engine.kv.client.watches import server_watches


@pytest.mark.parametrize("is_prefix", [False, True])
def test_watch_has_the_writes_after_its_creation(store: Store, tag: str, is_prefix: bool) -> None:
    store.put(tag, "before")
    watch = store.watch(tag, prefix=is_prefix)
    revision = store.put(tag, "after")
    assert next(watch)[:4] == (revision, tag.encode(), False, b"after")
    assert watch.wait(0) is None
    store.delete(tag)
    assert watch.wait(WATCHDOG).deleted


def test_closed_watch_ends(store: Store, tag: str) -> None:
    with store.watch(tag) as watch:
        store.put(tag, "unread")
    assert list(watch) == []
    with pytest.raises(ConnectionFailed, match="The watch was closed"):
        watch.wait(0)


@pytest.mark.parametrize("is_prefix", [False, True])
def test_quiet_watch_advances_with_the_store(store: Any, tag: str, is_prefix: bool) -> None:
    with store.watch(f"{tag}quiet", prefix=is_prefix) as watch:
        store.put(f"{tag}other", "")
        first = watch.after
        store.put(f"{tag}other", "")
        eventually(lambda: watch.wait(0.05) is None and watch.after != first)
        after = watch.after
    revision = store.put(f"{tag}quiet", "new")
    assert next(store.watch(f"{tag}quiet", prefix=is_prefix, after=after)).revision == revision


def test_watch_gets_its_events_beside_more_unread_ones_than_the_budget(
    store: Store, tag: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_watches, "CREDIT_BUDGET", 16)
    after = store.put(tag, "")
    unread = [store.watch(tag, after=after) for _ in range(20)]
    with store.watch(tag, after=after) as last:
        for _ in range(2):
            revision = store.put(tag, "")
            assert next(last).revision == revision
    for watch in unread:
        assert [next(watch).revision for _ in range(2)][-1] == revision


def test_watch_that_cannot_be_sent_ends_no_other(store: Store, tag: str) -> None:
    with store.watch(tag) as other:
        with pytest.raises(UsageError):
            store.watch(b"k" * (17 << 20), after=0)
        assert store.put(tag, "") == next(other).revision


def test_watch_shows_an_outage_and_waits_through_it_unless_it_has_a_timeout(
    deployment: Deployment, store: Any, tag: str
) -> None:
    patient, limited = store.watch(tag), store.watch(tag, outage_timeout=WATCHDOG)
    first = store.put(tag, "")
    assert next(patient).revision == next(limited).revision == first
    with deployment.stopped():
        hasty = store.watch(tag, after=first, outage_timeout=0.1)
        for _ in range(2):
            with pytest.raises(ConnectionFailed, match="No replica has served this watch for"):
                next(hasty)
        assert (patient.wait(0), patient.outage_seconds() >= 0.1) == (None, True)
    second = store.put(tag, "")
    assert next(patient).revision == next(limited).revision == second
    eventually(lambda: patient.outage_seconds() == 0)
    assert next(store.watch(tag, after=hasty.after)).revision == second
    with pytest.raises(UsageError, match="`outage_timeout` must be a positive"):
        store.watch(tag, outage_timeout=0)


@only("plain_folder")
def test_command_reports_an_outage_on_stderr(
    deployment: Deployment, blocking_store: Store, tag: str, tmp_path: Path
) -> None:
    with programs(tmp_path) as start:
        command = start("kv", "watch", tag, "--limit", "1", "--cluster", deployment.cluster)
        eventually(lambda: "watching" in command.stderr())
        with deployment.stopped():
            eventually(lambda: "the store is unreachable" in command.stderr())
        revision = blocking_store.put(tag, "v")
        assert (command.wait(), command.stdout()) == (0, f"{revision}\tPUT\t{tag}\tv\n")
        assert command.stderr().endswith("reachable again; the watch continues\n")
