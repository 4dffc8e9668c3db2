"""Sharded store for tests, started and stopped as a user would."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from in_process import InProcess
from store_checks import stopped_and_checked
from support import WATCHDOG, CommandResult, engine, eventually

from engine.shards.controller import ShardController
from engine.shards.deployments.local_store import (
    controllers_folder,
    endpoints_of,
    group_folder,
)
from engine.shards.group_client import GroupClient


def start(folder: Path, *flags: str) -> None:
    """Start the sharded store in a folder, which is created if missing."""
    ran = engine("shards", "up", "--dir", str(folder), "--detach", *flags)
    assert ran.code == 0, ran.err


@contextmanager
def sharded_store(folder: Path, *flags: str) -> Iterator[str]:
    """Run the sharded store in a folder during the block."""
    with stopped_and_checked(folder) as path:
        start(folder, *flags)
        yield path


def connect_controller(folder: str) -> ShardController:
    """Return a client of a store's shard controller."""
    return ShardController(endpoints_of(controllers_folder(folder)).clients, timeout=WATCHDOG)


def move_shard(folder: str, shard: int, group: int) -> None:
    """Move a shard to a group and wait until the group serves it."""
    with connect_controller(folder) as controller:
        controller.move(shard, group)
    with GroupClient(endpoints_of(group_folder(folder, group)).clients) as client:

        def is_served() -> bool:
            answer = client.shards()
            found = () if answer is None else answer.shards
            return any(one.shard == shard and one.state == "serving" for one in found)

        eventually(is_served, description=f"group {group} to serve shard {shard}")


class Commands:
    """Runs `engine shards …` for the store in this process."""

    def __init__(self, folder: str, capsys: pytest.CaptureFixture[str]) -> None:
        self.folder, self._run = folder, InProcess(capsys, "shards")

    def run(self, verb: str, *words: object) -> CommandResult:
        return self._run(verb, *words, "--dir" if verb == "up" else "--cluster", self.folder)

    def json(self, *words: str) -> Any:
        """Run a command that succeeds, and return its JSON output."""
        ran = self.run(*words, "--json")
        assert ran.code == 0, ran.out
        return json.loads(ran.out)

    def wait_until_settled(self) -> list[dict[str, Any]]:
        """Wait until each group serves its shards, and return the rows of `status`."""

        def settled() -> list[dict[str, Any]]:
            rows = json.loads(self.run("status", "--json").out).get("shards", [])
            return rows if {row["state"] for row in rows} == {"serving"} else []

        return eventually(settled, description="shards to move")
