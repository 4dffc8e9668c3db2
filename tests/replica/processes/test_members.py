"""Membership changes of a group of real replicas under load, by the command line."""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest
from parallel_cases import parallel_case, running_cases
from raft_group import RaftGroup
from raft_partitions import (
    LABS_TIMING,
    SNAPSHOTS,
    change_members,
    member_roles,
    term,
    under_load,
    under_observed_load,
)
from support import eventually
from unplanned_elections import require_same_leader

from engine.errors import ConnectionFailed
from engine.raft.config import LAB_TIMEOUTS
from engine.storage.member_dir import create_member_dir

__all__ = ["running_cases"]
pytestmark = pytest.mark.processes


def add(group: RaftGroup, name: str, *more: str) -> None:
    """Add a voter, and wait until it votes."""
    address = f"{group.ids[name]}={group.cluster.address(name)}"
    change_members(group, "members", "--add", address, *more)
    eventually(
        lambda: member_roles(group).get(group.ids[name]) == "voter", description=f"{name} to vote"
    )


@parallel_case
def test_fresh_member(folder: Path) -> None:
    """The new member gets a snapshot and becomes a voter: with it the group survives one more
    death."""
    with (
        RaftGroup(folder, 3, spares=1, flags=(*LABS_TIMING, *SNAPSHOTS)) as group,
        under_observed_load(group) as load,
    ):
        load.await_more(100)
        group.start("n3")
        add(group, "n3")
        status = group.admin_client("n3").status()
        assert status.snapshot > 0
        assert status.base > 0, "it has the log from the beginning, and no snapshot"
        group.kill("n0", "n1")
        group.start("n1")
        group.await_leader(["n1", "n2", "n3"])
        load.await_more(50)
        group.start("n0")


@parallel_case
def test_removed_follower(folder: Path) -> None:
    """The others continue, and the removed process does not disturb them."""
    with RaftGroup(folder, 4, flags=LABS_TIMING) as group:
        leader = group.await_leader()
        name = next(name for name in group.names if name != leader)
        rest = [other for other in group.names if other != name]
        with group.load(2, pause=0.002) as load:
            load.await_more(20)
            change_members(group, "members", "--remove", str(group.ids[name]))
            eventually(
                lambda: group.ids[name] not in member_roles(group), description="it to be gone"
            )
            before = term(group)
            until = time.monotonic() + 3 * LAB_TIMEOUTS.election_max / 1e9
            while time.monotonic() < until:
                load.await_more(20)
            require_same_leader(group.await_leader(rest) == leader)
            require_same_leader(max(s.term for s in group.statuses(rest).values()) == before)
            group.kill(name)
            load.stop()
            group.check(load, rest)


@parallel_case
def test_removed_leader(folder: Path) -> None:
    """The leader leads until the change is committed; then another member leads at once."""
    with RaftGroup(folder, 4, flags=LABS_TIMING) as group, group.load(2, pause=0.002) as load:
        load.await_more(20)
        leader = group.await_leader()
        rest = [other for other in group.names if other != leader]
        change_members(group, "members", "--remove", str(group.ids[leader]))
        new = group.await_leader(rest)
        assert new != leader
        eventually(
            lambda: group.ids[leader] not in member_roles(group), description="it to be gone"
        )
        load.await_more(50)
        group.kill(leader)
        load.await_more(50)
        load.stop()
        group.check(load, rest)


@parallel_case
def test_replaced_member(folder: Path) -> None:
    """A data directory was lost, and the replacement has a new ID.

    It must not vote before it is added: with its vote the group would have a leader.
    """
    with (
        RaftGroup(folder, 3, flags=(*LABS_TIMING, *SNAPSHOTS)) as group,
        under_observed_load(group, 2) as load,
    ):
        load.await_more(50)
        old = group.ids["n2"]
        group.kill("n2")
        shutil.rmtree(group.data_dir("n2"))
        group.ids["n2"] = create_member_dir(str(group.data_dir("n2")))
        assert group.ids["n2"] != old
        group.founders = ["n0", "n1"]  # it knows no members, and waits until it is added
        group.start("n2")
        group.kill("n0")
        eventually(
            lambda: group.admin_client("n1").status().role != "leader", description="no leader"
        )
        votes = group.proxy.total("n1", "n2").requests
        eventually(
            lambda: group.proxy.total("n1", "n2").requests > votes + 20, description="asking"
        )
        assert all(s.role != "leader" for s in group.statuses(["n1", "n2"]).values())
        status = group.admin_client("n2").status()
        assert (status.term, status.last) == (0, 0)
        group.founders = ["n0", "n1", "n2"]
        group.start("n0")
        group.await_leader()
        add(group, "n2", "--remove", str(old))
        eventually(
            lambda: set(member_roles(group)) == set(group.ids.values()), description="the new three"
        )
        group.kill("n0")
        group.await_leader(["n1", "n2"])
        load.await_more(50)
        group.start("n0")


@parallel_case
def test_wiped_founder_is_refused(folder: Path) -> None:
    """The founder restarts with its original command, but has a new ID."""
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        victim = next(name for name in group.names if name != group.await_leader())
        old = group.ids[victim]
        group.kill(victim)
        shutil.rmtree(group.data_dir(victim))
        number = create_member_dir(str(group.data_dir(victim)))
        with pytest.raises(
            ConnectionFailed, match=f"member {number}, which is not a founding member"
        ):
            group.start(victim)
        load.await_more(20)
        change_members(group, "members", "--remove", str(old))
        group.founders = [name for name in group.names if name != victim]
        group.ids[victim] = number
        group.start(victim)
        add(group, victim)
        load.await_more(20)


@parallel_case
def test_group_of_one_grows(folder: Path) -> None:
    """The group grows to three and five members under load, and shrinks to one."""
    with (
        RaftGroup(folder, 1, spares=4, flags=(*LABS_TIMING, *SNAPSHOTS)) as group,
        group.observe() as observer,
        group.load(2, pause=0.002) as load,
    ):
        load.await_more(20)
        for name in group.names[1:]:
            group.start(name)
            add(group, name)
            load.await_more(20)
        group.kill("n3", "n4")
        load.await_more(50)
        removed = [str(group.ids[name]) for name in group.names[1:]]
        removals = [word for number in removed for word in ("--remove", number)]
        leader = group.await_leader()
        change_members(group, "members", *removals)
        eventually(lambda: len(member_roles(group)) == 1, description="one to be left")
        load.await_more(20)
        assert leader
        load.stop()
        group.kill("n1", "n2")
        group.check_observed(load, observer, ["n0"])
