"""Dashboard of a sharded store in a real browser, while a shard moves to a stopped group."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from harness import programs
from shards.memory_groups import keys_of
from shards.running_hosts import free_host, sharded_hosts
from shards.running_store import connect_controller, sharded_store
from store_checks import statuses_of
from support import WATCHDOG, eventually
from web.browser.chrome import Tab, browser
from web.browser.layout import check_latency_charts, check_layout

from engine.kv.client.store import Store
from engine.shards.deployments.local_store import group_folder

pytestmark = pytest.mark.processes

SHARDS = 8
MAP = """
Object.fromEntries([...document.querySelectorAll("#group-rows tr")].map(row =>
  [row.querySelector("b").innerText, [...row.querySelectorAll("li")].map(item =>
    item.innerText.replaceAll("\\u00a0", " ").trim())]))
"""
"""Script that returns the texts of the shards in the row of each group."""


class Stage:
    """Sharded store, and a browser tab that shows its dashboard."""

    def __init__(self, folder: str, tab: Tab) -> None:
        self.folder, self.tab = folder, tab

    def map(self) -> dict[str, list[str]]:
        found: dict[str, list[str]] = self.tab.run(MAP)
        return found

    def wait_for(self, text: str) -> None:
        """Wait until the sentences at the top contain this text."""
        eventually(lambda: text in self.tab.text("#sentences"), description=text)


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = tmp_path_factory.mktemp("p")
    flags = ("--groups", "2", "--replicas", "1", "--shards", str(SHARDS))
    with browser(folder / "browser") as chrome, sharded_store(folder / "store", *flags) as store:
        with Store(store, timeout=WATCHDOG) as client:
            for shard in range(SHARDS):
                client.put(*keys_of(shard, SHARDS, 1), b"v" * (1000 * shard + 1050))
        with programs(folder) as start:
            page = start("kv", "dashboard", "--cluster", store, "--json")
            tab = chrome.tab()
            tab.size(1280, 900)
            tab.open(page.announcement()["address"])
            yield Stage(store, tab)


def test_shard_map(stage: Stage) -> None:
    """Each shard is in the row of the group that serves it, with its size."""
    stage.wait_for("2 groups serve all 8 shards.")
    with connect_controller(stage.folder) as controller:
        owners = controller.query().owners
    expected = {
        str(group): [
            f"{shard} {shard + 1}.1 kB" for shard, owner in enumerate(owners) if owner == group
        ]
        for group in (1, 2)
    }
    eventually(lambda: stage.map() == expected, description=f"{expected}, not {stage.map()}")
    facts = stage.tab.text("#facts")
    assert "Groups\n2" in facts
    assert "Shards\n8\nMoving\n0\nKeys\n8" in facts
    names = stage.tab.run("[...document.querySelectorAll('#rows th b')].map(one => one.innerText)")
    assert names == ["group 1, replica 1", "group 2, replica 1", "controller, replica 1"]


def test_latency_charts(stage: Stage) -> None:
    check_latency_charts(stage.tab, stage.folder)


def test_move_is_shown_live(stage: Stage) -> None:
    """The next owner is stopped, so the move lasts until it continues."""
    with connect_controller(stage.folder) as controller:
        shard = controller.query().owners.index(1)
    (receiver,) = statuses_of(group_folder(stage.folder, 2)).values()
    os.kill(receiver.pid, signal.SIGSTOP)
    try:
        with connect_controller(stage.folder) as controller:
            controller.move(shard, 2)
        moving = f"{shard} to group 2, 0 % of "
        eventually(
            lambda: any(text.startswith(moving) for text in stage.map()["1"]),
            description=f"{moving!r} in {stage.map()}",
        )
        stage.wait_for("1 shard is moving.")
        stage.wait_for("Group 2: ")
    finally:
        os.kill(receiver.pid, signal.SIGCONT)
    eventually(
        lambda: any(text.startswith(f"{shard} ") for text in stage.map()["2"]),
        description="the shard in its new group",
    )
    stage.wait_for("2 groups serve all 8 shards.")
    eventually(lambda: stage.tab.run("document.body.className") == "good")


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
@pytest.mark.parametrize("width", [320, 700, 1280])
def test_page_fits_and_has_enough_contrast(stage: Stage, width: int, dark: bool) -> None:
    stage.tab.size(width, 900, dark=dark)
    try:
        eventually(lambda: stage.tab.run("document.querySelector('#chart text') !== null"))
        check_layout(stage.tab, width, dark=dark)
    finally:
        stage.tab.size(1280, 900)


def test_shard_map_is_accessible(stage: Stage) -> None:
    tree: list[tuple[str, Any]] = stage.tab.tree()
    assert ("table", "Shards") in tree
    assert [name for role, name in tree if role == "columnheader"][:4] == [
        "Group", "Keys", "Size", "Shards",
    ]  # fmt: skip
    assert [role for role, _ in tree].count("listitem") == SHARDS
    assert stage.tab.errors == []


def test_page_of_a_cluster_file_follows_the_file(stage: Stage, tmp_path: Path) -> None:
    with sharded_hosts(tmp_path, 2, "--replicas", "1") as hosts, programs(tmp_path) as start:
        page = start("kv", "dashboard", "--cluster", hosts.folder, "--json")
        local = stage.tab.run("location.href")
        try:
            stage.tab.open(page.announcement()["address"])
            stage.wait_for("2 groups serve all 4 shards.")
            assert [len(shards) for shards in stage.map().values()] == [2, 2]
            assert "controller, replica 3" in stage.tab.text("#rows")
            hosts.json("shards", "join", "--hosts", free_host())
            eventually(lambda: "not a member" in stage.tab.text("#group-rows"))
            hosts.stop(2)
            stage.wait_for("2 of 4 shards are not served.")
            stage.wait_for("Group 2: ")
            assert stage.tab.errors == []
        finally:
            stage.tab.open(local)
