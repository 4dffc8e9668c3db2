"""Members that move to other addresses, as processes. Each test continues with the same group."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from harness import Program, programs
from store_checks import check_digests
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed
from engine.replica.client import AdminClient, CommandClient
from engine.replica.client_messages import Status
from engine.storage.member_dir import create_member_dir

pytestmark = pytest.mark.processes

NAMES = "abc"


class MovingGroup:
    """Three members of `engine raft serve`; `places` are the names of their sockets for peers."""

    def __init__(self, folder: Path, start: Any) -> None:
        self.folder, self.start_program = folder, start
        self.ids = {name: create_member_dir(str(folder / name)) for name in NAMES}
        self.places = {name: f"{name}0" for name in NAMES}
        self.servers: dict[str, Program] = {}
        self.commands = 0
        self.start(NAMES, self.initial())
        self.check()

    def address(self, place: str) -> str:
        return f"ipc://{self.folder}/{place}"

    def initial(self) -> str:
        members = [f"{self.ids[name]}={self.address(self.places[name])}" for name in NAMES]
        return "--initial=" + ",".join(members)

    def serve(self, name: str, place: str, *flags: str) -> Program:
        words = ("--dir", str(self.folder / name), "--listen", self.address(place), *flags)
        server: Program = self.start_program("raft", "serve", *words)
        return server

    def start(self, names: str, *flags: str) -> None:
        for name in names:
            self.servers[name] = self.serve(name, self.places[name], *flags)

    def stop(self, names: str) -> None:
        for name in names:
            self.servers[name].process.send_signal(signal.SIGTERM)
        for name in names:
            assert self.servers[name].wait() == 0, self.servers[name].stderr()

    def status(self, name: str) -> Status | None:
        try:
            with AdminClient(self.address(f"{name}/admin"), timeout=1) as client:
                return client.status()
        except ConnectionFailed:
            return None

    def check(self, recorded: dict[str, str] | None = None) -> None:
        """Wait until all members have all commands, one more included, and these addresses."""
        clients = [self.address(f"{name}/clients") for name in NAMES]
        places = recorded or self.places
        addresses = {self.ids[name]: self.address(places[name]) for name in NAMES}

        def all_agree() -> bool:
            return all(
                status is not None
                and status.leader
                and status.commands == self.commands
                and {seat.id: seat.address for seat in status.seats} == addresses
                for status in map(self.status, NAMES)
            )

        eventually(all_agree, description=f"the addresses {addresses}")
        with CommandClient(clients, timeout=WATCHDOG) as client:
            self.commands += 1
            assert client.submit(b"command") == self.commands
        eventually(all_agree, description="the command on all members")
        check_digests(filter(None, map(self.status, NAMES)))


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MovingGroup]:
    folder = tmp_path_factory.mktemp("m")
    folder.chmod(0o700)
    with programs(folder) as start:
        yield MovingGroup(folder, start)


def test_all_members_move_and_two_swap_their_addresses(group: MovingGroup) -> None:
    group.stop(NAMES)
    group.places = {"a": group.places["b"], "b": group.places["a"], "c": "c1"}
    group.start(NAMES, group.initial())
    group.check()
    assert any("addresses recorded" in server.stderr() for server in group.servers.values())


def test_one_member_moves_with_outdated_initial_and_its_copy_is_refused(group: MovingGroup) -> None:
    outdated = group.initial()
    group.stop("c")
    shutil.copytree(group.folder / "c", group.folder / "copy")
    old_place, group.places["c"] = group.places["c"], "c2"
    group.start("c", outdated)
    group.check()
    copy = group.serve("copy", old_place, outdated)
    assert copy.wait() == 6
    assert f"already running at {group.address('c2')}" in copy.stderr()
    group.check()


def test_via_reaches_moved_members_without_changing_the_log(group: MovingGroup) -> None:
    group.stop(NAMES)
    recorded, group.places = group.places, {name: f"{name}3" for name in NAMES}
    ways = [(group.address(recorded[name]), group.address(group.places[name])) for name in NAMES]
    group.start(NAMES, group.initial(), *[f"--via={old}={new}" for old, new in ways])
    group.check(recorded)
