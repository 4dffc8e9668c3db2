"""Restart of a group whose members all have new addresses."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from harness import Program, programs
from support import engine, eventually, scaled_timeout
from test_raft_cli import ThreeMembers

pytestmark = pytest.mark.processes


def test_members_with_new_addresses_find_each_other(tmp_path: Path) -> None:
    """The logs contain the old addresses; `--via` maps them until the configuration is updated."""
    new = tmp_path / "new"
    new.mkdir(mode=0o700)
    with programs(tmp_path) as start:
        three = ThreeMembers(tmp_path, start)
        end(list(three.servers.values()))
        addresses = {path: f"ipc://{new}/{path[-1]}" for path in three.paths}
        initial = ",".join(
            f"{three.members[path]}={address}" for path, address in addresses.items()
        )
        via = [f"--via=ipc://{path}/peers={address}" for path, address in addresses.items()]

        def start_moved(*more: str) -> list[Program]:
            return [
                start(
                    "raft", "serve", "--dir", path, "--listen", address, "--initial", initial, *more
                )
                for path, address in addresses.items()
            ]

        unreachable = start_moved()
        for server in unreachable:
            eventually(lambda server=server: "serves at" in server.stderr(), description="a member")
        end(unreachable)
        connected = start_moved(*via)
        options = ("--cluster", three.cluster, "--timeout", str(scaled_timeout(30)))
        assert engine("raft", "submit", "second", *options) == (0, "2\n", "")
        adds = [f"--add={three.members[path]}={address}" for path, address in addresses.items()]
        assert engine("raft", "members", *adds, *options).code == 0
        assert engine("raft", "submit", "third", *options) == (0, "3\n", "")
        end(connected)
        start_moved()
        assert engine("raft", "submit", "fourth", *options) == (0, "4\n", "")


def end(servers: list[Program]) -> None:
    for server in servers:
        server.process.send_signal(signal.SIGTERM)
    for server in servers:
        assert server.wait(20) == 0, server.stderr()
