"""Harness of the `diskv` lab's tests: groups of `engine disk serve`, whose replicas lose their
disks.

A replica loses its disk when it is killed and an empty folder replaces its own. The shard
controller consists of such replicas too. All logs and sockets are outside of the folders, so every
file in them counts as disk use.
"""

from __future__ import annotations

import shutil
import string
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from labs.kv.kv_process_lab import KvGroup
from labs.shards.shard_process_lab import ProcessShardLab
from labs.shards.shardkv_clients import check_value
from labs.shards.shardkv_lab import CONTROLLER

from engine.labs.disk_replica import admin_endpoint, peers_endpoint
from engine.raft.membership import VOTER
from engine.replica.client_messages import Status
from engine.storage.member_dir import read_member_id

PROGRAM = str(Path(__file__).with_name("diskv_server.py"))
SHARDS = 10


class DiskGroup(KvGroup):
    """Replicas of `engine disk serve`, whose folders do not exist before the first start."""

    def __init__(self, group: KvGroup, places: Mapping[str, Sequence[str]]) -> None:
        """Take over the folder and the proxy of a `KvGroup` that has started no process. `places`
        are the flags of each replica that differ from those of others."""
        vars(self).update(vars(group))
        self._places = places
        for name in self.names:
            shutil.rmtree(self.data_dir(name))

    def client_address(self, name: str) -> str:
        return self.cluster.address(name)

    def peers_address(self, name: str) -> str:
        """Return the address of a replica for others."""
        return peers_endpoint(self.client_address(name))

    def admin_address(self, name: str) -> str:
        return admin_endpoint(self.client_address(name))

    def start(self, name: str, **options: Any) -> None:
        """Start a replica, with `--restart` unless this is its first start."""
        self.close_admin_connections(name)
        via: list[str] = []
        for other in self.names:
            if other != name:
                address = self.peers_address(other)
                via += ["--via", f"{address}={self.proxy.link(name, other, address)}"]
        self.cluster.start(
            name,
            *("disk", "serve", "--dir", str(self.data_dir(name)), *self._places[name]),
            *(["--restart"] if self.cluster.was_started(name) else []),
            *self.flags,
            *via,
            reachable=[name],  # `via` has the addresses of the others
            program=self.program,
            **options,
        )


class DiskLab(ProcessShardLab):
    """A sharded store whose replicas can lose their disks, as a context manager."""

    def __init__(
        self,
        folder: Path,
        seed: int,
        groups: int = 1,
        *,
        replicas: int = 3,
        controllers: int = 3,
        flags: Sequence[str] = (),
    ) -> None:
        how: dict[str, Any] = {"replicas": replicas, "controllers": controllers}
        super().__init__(folder, seed, groups, SHARDS, program=PROGRAM, **how)
        self.group.flags = ("--timing", "labs", *flags)
        self.group: DiskGroup = DiskGroup(self.group, self._places())
        self._lost_members: set[tuple[int, int]] = set()
        """(replica, member ID) of the disks that were lost."""

    def _places(self) -> dict[str, list[str]]:
        """Return the flags for the place of each replica."""
        address, places = self.group.cluster.address, {}
        controllers = ",".join(address(self.names[at]) for at in self.members[CONTROLLER])
        for group, members in self.members.items():
            replicas = ",".join(address(self.names[at]) for at in members)
            shared = ["--group", str(group), "--controllers", controllers]
            for index, at in enumerate(members):
                flags = ["--replicas", replicas, "--index", str(index)]
                places[self.names[at]] = flags + (shared if group != CONTROLLER else [])
        return places

    def enable_sharding(self, group: int) -> bool:
        """Return whether a group has found the controller by itself."""
        found = self.shards_of(group)
        return found is not None and found.group == group

    def peers_address(self, name: str) -> str:
        return self.group.peers_address(name)

    def _start_options(self, at: int) -> dict[str, Any]:
        return {}

    # --- disks ------------------------------------------------------------------------------------

    def lose_disk(self, *servers: int) -> None:
        """Kill replicas, and replace their folders by empty ones."""
        self.kill(*servers)
        for at in servers:
            folder, lost = self.group.data_dir(self.names[at]), self._lost_folder(at)
            self._lost_members.add((at, read_member_id(str(folder))))
            shutil.rmtree(lost, ignore_errors=True)
            folder.rename(lost)
            folder.mkdir()

    def return_disk(self, *servers: int) -> None:
        """Restart replicas with the disks that they lost last."""
        self.kill(*servers)
        for at in servers:
            folder = self.group.data_dir(self.names[at])
            shutil.rmtree(folder)
            self._lost_folder(at).rename(folder)
            self._lost_members.remove((at, read_member_id(str(folder))))
        self.restart(*servers)

    def _lost_folder(self, at: int) -> Path:
        return self.group.folder / f"{self.names[at]}-lost"

    def replace_controller(self) -> None:
        """Let the leader of the shard controller lose its disk, and restart it."""
        leader = self.leader(self.members[CONTROLLER])
        self.lose_disk(leader)
        self.restart(leader)

    def wait_until_recovered(self, group: int = 1) -> None:
        """Wait until all running replicas of a group vote and have the entry that says so: until
        then the group needs its leader. One that has lost its disk must not be the member that it
        was."""
        needed = 0

        def recovered() -> bool:
            nonlocal needed
            leader, statuses = self.group_status(group)
            members = {(at, status.member) for at, status in statuses.items()}
            old = members & self._lost_members
            assert not old, f"(replica, member) {old} are back, and do not know how they voted"
            if leader is None:
                return False
            running = {member for _, member in members}
            matches = {seat.id: seat.match for seat in leader.seats if seat.role == VOTER}
            if len(leader.seats) != len(self.members[group]) or not running <= matches.keys():
                return False
            needed = needed or leader.last
            return all(matches[member] >= needed for member in running)

        self.until(recovered, "all replicas vote and have all entries")

    def group_status(self, group: int) -> tuple[Status | None, dict[int, Status]]:
        """Return the status of a group's leader, and those of all running replicas. The leader is
        None if there is none, or if a replica does not respond."""
        running = {self.names.index(name) for name in self.group.running()}
        members = [at for at in self.members[group] if at in running]
        found = self.group.statuses([self.names[at] for at in members]) if members else {}
        statuses = {at: found[self.names[at]] for at in members if self.names[at] in found}
        leaders = [status for status in statuses.values() if status.role == "leader"]
        leader = max(leaders, key=lambda status: status.term, default=None)
        return leader if len(statuses) == len(members) else None, statuses

    def role_of(self, at: int, group: int = 1) -> str:
        """Return the role of a replica according to the group's leader, "" if it is not a
        member."""
        leader, statuses = self.group_status(group)
        seats = leader.seats if leader is not None else ()
        return next((seat.role for seat in seats if seat.id == statuses[at].member), "")

    def stored_bytes(self) -> int:
        """Return the size of all files in the folders of the groups' replicas."""
        members = [at for group in self.groups for at in self.members[group]]
        folders = [self.group.data_dir(self.names[at]) for at in members]
        while True:
            paths = [path for folder in folders for path in folder.rglob("*")]
            with suppress(FileNotFoundError):  # a file was renamed or deleted: start again
                return sum(path.stat().st_size for path in paths if not path.is_dir())

    def is_small(self, limit: int) -> bool:
        """Return whether the files of the only group have at most this size, and no replica will
        take another snapshot, for which they would grow again."""
        _, statuses = self.group_status(1)
        # The empty entry of a new leader has no bytes, and is followed by a snapshot too.
        idle = all(one.log_bytes == 0 and one.snapshot == one.last for one in statuses.values())
        return idle and self.stored_bytes() <= limit


class Values:
    """Keys with the values that they must have, written and read by one client."""

    def __init__(self, lab: DiskLab) -> None:
        self.clerk, self.values = lab.clerk(), dict[str, str]()
        self._rng = lab.rng

    def put(self, key: str, size: int = 10) -> None:
        self.values[key] = self._text(size)
        self.clerk.put(key, self.values[key])

    def append(self, key: str, size: int = 10) -> None:
        text = self._text(size)
        self.values[key] = self.values.get(key, "") + text
        self.clerk.append(key, text)

    def _text(self, size: int) -> str:
        return "".join(self._rng.choices(string.ascii_letters, k=size))

    def check(self) -> None:
        for key, value in self.values.items():
            check_value(self.clerk, key, value)


def lose_each_disk(lab: DiskLab, values: Values, servers: Sequence[int]) -> None:
    """Let one replica after the other lose its disk, and wait until it has all data again."""
    for at in servers:
        values.append("k1")
        lab.lose_disk(at)
        values.append("k1")
        values.put("k2")
        values.check()
        lab.restart(at)
        values.append("k1")
        values.append("k1")
        lab.wait_until_recovered()
        values.check()
