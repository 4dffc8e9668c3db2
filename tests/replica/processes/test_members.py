"""Membership changes of a group of real replicas under load, by the command line.

Leaders are fixed, because a leader refuses a removal if the remaining voters answer late.
`test_nemesis.py` changes members with real timeouts.
"""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from fixed_leader import FIXED_TIMING
from parallel_cases import parallel_case, running_cases
from raft_group import RaftGroup
from raft_partitions import (
    SNAPSHOTS,
    change_members,
    member_roles,
    term,
    under_load,
)
from support import eventually

from engine.errors import ConnectionFailed
from engine.storage.member_dir import create_member_dir

__all__ = ["running_cases"]
pytestmark = pytest.mark.processes


def remove(group: RaftGroup, *numbers: int) -> None:
    """Remove members, and wait until they are gone."""
    change_members(group, "member", "remove", *map(str, numbers))
    eventually(lambda: (roles := member_roles(group)) and not roles.keys() & numbers, "removal")


def add(group: RaftGroup, name: str, *, replacing: int = 0) -> None:
    """Add a voter, perhaps in place of another member, and wait until it votes."""
    group.fix_leader(group.others(name))
    address = f"{group.ids[name]}={group.cluster.address(name)}"
    words = ("replace", str(replacing)) if replacing else ("add",)
    change_members(group, "member", *words, address)
    eventually(lambda: member_roles(group).get(group.ids[name]) == "voter", f"{name} to vote")


@parallel_case
def test_fresh_member(folder: Path) -> None:
    """The new member gets a snapshot and becomes a voter: with it the group survives one more
    death."""
    with (
        RaftGroup(folder, 3, spares=1, flags=(*FIXED_TIMING, *SNAPSHOTS)) as group,
        under_load(group, observed=True) as load,
    ):
        leader = group.fix_leader()
        eventually(lambda: load.await_more(20) or group.await_status(leader).base, "compaction")
        group.start("n3")
        add(group, "n3")
        status = group.await_status("n3")
        assert status.snapshot > 0
        assert status.base > 0, "it has the log from the beginning, and no snapshot"
        group.kill("n0", "n1")
        group.start("n1")
        group.await_leader(["n1", "n2", "n3"])
        load.await_more(50)
        group.start("n0")


@parallel_case
def test_removed_follower(folder: Path) -> None:
    """The others continue beside the removed process, and without it."""
    with RaftGroup(folder, 4, flags=FIXED_TIMING) as group, under_load(group) as load:
        leader, before = group.fix_leader(), term(group)
        name = group.others(leader)[0]
        remove(group, group.ids[name])
        load.await_more(50)
        group.kill(name)
        assert (group.fix_leader(), term(group)) == (leader, before)


@parallel_case
def test_removed_leader(folder: Path) -> None:
    """The leader leads until the change is committed; then another member leads."""
    with RaftGroup(folder, 4, flags=FIXED_TIMING) as group, under_load(group) as load:
        leader = group.fix_leader()
        remove(group, group.ids[leader])
        group.await_leader(group.others(leader))
        load.await_more(50)
        group.kill(leader)
        load.await_more(50)


@parallel_case
def test_replaced_member(folder: Path) -> None:
    """A data directory was lost, and the replacement has a new ID.

    It must not vote before it is added: with its vote the group would have a leader.
    """
    with (
        RaftGroup(folder, 3, flags=(*FIXED_TIMING, *SNAPSHOTS)) as group,
        under_load(group, observed=True) as load,
    ):
        load.await_more(50)
        old = group.ids["n2"]
        group.kill("n2")
        shutil.rmtree(group.data_dir("n2"))
        group.ids["n2"] = create_member_dir(str(group.data_dir("n2")))
        assert group.ids["n2"] != old
        group.founders = ["n0", "n1"]  # it knows no members, and waits until it is added
        group.start("n2")
        group.kill("n0", "n1")
        group.start("n1")
        votes = group.proxy.total("n1", "n2").requests
        eventually(lambda: group.proxy.total("n1", "n2").requests > votes + 20, "asking")
        assert all(s.role != "leader" for s in group.statuses(["n1", "n2"]).values())
        status = group.await_status("n2")
        assert (status.term, status.last) == (0, 0)
        group.founders = ["n0", "n1", "n2"]
        group.start("n0")
        group.await_leader()
        add(group, "n2", replacing=old)
        eventually(lambda: set(member_roles(group)) == set(group.ids.values()), "the new three")
        group.kill("n0")
        group.await_leader(["n1", "n2"])
        load.await_more(50)
        group.start("n0")


@parallel_case
def test_wiped_founder_is_refused(folder: Path) -> None:
    """The founder restarts with its original command, but has a new ID."""
    with RaftGroup(folder, 3, flags=FIXED_TIMING) as group, under_load(group) as load:
        victim = group.others(group.await_leader())[0]
        old = group.ids[victim]
        group.kill(victim)
        shutil.rmtree(group.data_dir(victim))
        number = create_member_dir(str(group.data_dir(victim)))
        with pytest.raises(
            ConnectionFailed, match=f"member {number}, which is not a founding member"
        ):
            group.start(victim)
        load.await_more(20)
        group.fix_leader()
        remove(group, old)
        group.founders = group.others(victim)
        group.ids[victim] = number
        group.start(victim)
        add(group, victim)
        load.await_more(20)


@parallel_case
def test_group_of_one_grows(folder: Path) -> None:
    """The group grows to three and five members under load, and shrinks to one."""
    with (
        RaftGroup(folder, 1, spares=4, flags=(*FIXED_TIMING, *SNAPSHOTS)) as group,
        under_load(group, observed=True) as load,
    ):
        load.await_more(20)
        for name in group.names[1:]:
            group.start(name)
            add(group, name)
            load.await_more(20)
        group.fix_leader()
        group.kill("n3", "n4")
        load.await_more(50)
        remove(group, *[group.ids[name] for name in group.names[1:]])
        assert len(member_roles(group)) == 1
        load.await_more(20)
        group.kill("n1", "n2")
