"""Copied and moved folders of a sharded store: a copy would exchange shards with the original."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from shards.running_store import connect_controller, move_shard, sharded_store, start
from store_checks import stopped_and_checked
from support import WATCHDOG, engine

from engine.kv.client.store import Store
from engine.shards.deployments.local_store import stop_stores

pytestmark = pytest.mark.processes

KEYS = (b"a", b"b", b"c", b"d")


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Path]:
    """Return the folder of a sharded store that is down."""
    folder = tmp_path / "store"
    flags = ("--groups", "2", "--replicas", "1", "--shards", "4")
    with sharded_store(folder, *flags) as path, Store(path, timeout=WATCHDOG) as client:
        for key in KEYS:
            client.put(key, key * 2)
    with stopped_and_checked(tmp_path):
        yield folder


def check_content(folder: Path) -> None:
    """Check that the store has its keys, and that its groups exchange shards."""
    with connect_controller(str(folder)) as controller:
        owner = controller.query().owners[0]
    move_shard(str(folder), 0, 3 - owner)
    with Store(str(folder), timeout=WATCHDOG) as client:
        assert {found.key: found.value for found in client.range()} == {k: k * 2 for k in KEYS}


def test_copy_is_refused(store: Path, tmp_path: Path) -> None:
    """A copy of the whole store is refused, and so is one of a single group."""
    whole, group = tmp_path / "whole", tmp_path / "group"
    shutil.copytree(store, whole)
    shutil.copytree(store / "shards" / "2", group)
    for folder, *command in (
        (whole, "shards", "up", "--detach", "--dir"),
        (whole, "kv", "up", "--detach", "--dir"),
        (whole, "kv", "get", "a", "--cluster"),
        (group, "kv", "up", "--dir"),
    ):
        ran = engine(*command, str(folder))
        assert (ran.code, ran.out) == (6, ""), ran
        assert ran.err == (
            f"engine: {folder} is a copy of a part of a sharded store, and would exchange shards "
            "with the original: copy the whole store with `engine shards backup` and `engine "
            "shards restore`.\n"
        )
    assert engine("shards", "down", "--cluster", str(whole)).code == 3, "nothing was started"


def test_moved_store_continues(store: Path, tmp_path: Path) -> None:
    """The store is moved by a new name, then to another file system, as if copied and removed."""
    for name, move in (("renamed", Path.rename), ("moved", shutil.copytree)):
        folder = tmp_path / name
        move(store, folder)
        shutil.rmtree(store, ignore_errors=True)
        start(folder)
        check_content(folder)
        stop_stores(str(folder))
        store = folder


def test_original_is_refused_while_its_copy_is_up(store: Path, tmp_path: Path) -> None:
    """A copy can be started where the original was moved and cannot be found."""
    copy, original = tmp_path / "copy", tmp_path / "original"
    shutil.copytree(store, copy)
    store.rename(original)
    start(copy)
    ran = engine("shards", "up", "--detach", "--dir", str(original))
    assert ran.code != 0
    assert "a copy of it is up: stop the copy first" in ran.err
    stop_stores(str(copy))
    start(original)
    check_content(original)
