"""Groups of real replicas that are paused, cut off and killed, one fault at a time.

Each test injects one fault under load and ends with the same checks: all members agree, and every
acknowledged command is there once at its index. Random faults are in `test_raft_nemesis.py`, disks
in `test_raft_disks.py`, and membership changes in `test_raft_members.py`.
"""

from __future__ import annotations

import threading
import time
from pathlib import Path

import pytest
from parallel_cases import parallel_case, running_cases
from raft_group import Load, RaftGroup
from raft_partitions import (
    LABS_TIMING,
    admin_addresses,
    caught_up,
    cut_incoming,
    cut_outgoing,
    isolate,
    partition,
    term,
    under_load,
)
from support import engine, eventually, scaled_timeout
from unplanned_elections import require_same_leader

from engine.errors import ConnectionFailed, EngineError
from engine.raft.config import LAB_TIMEOUTS
from engine.replica.client import CommandClient

__all__ = ["running_cases"]
pytestmark = pytest.mark.processes

# --- paused members ------------------------------------------------------------------------------


@parallel_case
def test_stopped_leader(folder: Path) -> None:
    """Another member leads; the old leader steps down when it resumes, without a disturbance.

    A read from it never returns fewer commands than were acknowledged before.
    """
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        for cut in (False, True):
            stop_leader(group, load, cut)
            load.await_more(30)


def stop_leader(group: RaftGroup, load: Load, cut: bool) -> None:
    """Pause the leader; with `cut` it cannot learn what happened meanwhile when it resumes."""
    old = group.await_leader()
    with CommandClient([group.client_address(old)], timeout=scaled_timeout(3)) as looker:
        assert looker.count_commands().commands > 0
        if cut:
            isolate(group, old)
        group.cluster.pause(old)
        new = group.await_leader([name for name in group.names if name != old])
        load.await_more(30)
        before = max(load.acknowledged.values())
        counts: list[int] = []
        asking = threading.Thread(target=lambda: counts.append(count_commands(looker)))
        asking.start()
        eventually(lambda: looker._runner._is_running or counts, description="the question")
        now = max(status.term for status in group.statuses([new]).values())
        group.cluster.resume(old)
        asking.join()
        assert counts[0] >= before or counts[0] == 0, "a stale answer"
        group.proxy.heal()
        status = eventually(
            lambda: await_applied(group, old, now), description="the old one to follow"
        )
    require_same_leader(status == now)
    require_same_leader(group.await_leader() == new)


def count_commands(group: CommandClient) -> int:
    """Return the number of commands; 0 if there is no response."""
    try:
        return group.count_commands().commands
    except ConnectionFailed:
        return 0


def await_applied(group: RaftGroup, name: str, least: int) -> int:
    """Return the term in which a member follows a leader, if it is at least `least`."""
    status = group.status(name)
    good = status is not None and status.role == "follower" and status.term >= least
    return status.term if status is not None and good else 0


@parallel_case
def test_stopped_follower(folder: Path) -> None:
    """The group continues, and the follower catches up."""
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        leader, before = group.await_leader(), term(group)
        sleeper = next(name for name in group.names if name != leader)
        with group.cluster.paused(sleeper):
            load.await_more(200)
        eventually(lambda: caught_up(group, sleeper, leader), description="it to catch up")
        require_same_leader((group.await_leader(), term(group)) == (leader, before))


# --- partitions ----------------------------------------------------------------------------------


@parallel_case
def test_leader_with_cut_outgoing_links(folder: Path) -> None:
    """The others elect a new leader; the old one receives its messages and follows."""
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        old = group.await_leader()
        cut_outgoing(group, old)
        others = [name for name in group.names if name != old]
        new = group.await_leader(others)
        eventually(
            lambda: await_applied(group, old, term(group)), description="the old one to follow"
        )
        load.await_more(50)
        require_same_leader(group.await_leader() == new)
        group.proxy.heal()
        load.await_more(20)


@parallel_case
def test_leader_with_cut_incoming_links(folder: Path) -> None:
    """The leader's heartbeats prevent an election, so it must notice the missing replies and step
    down."""
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        old = group.await_leader()
        cut_incoming(group, old)
        others = [name for name in group.names if name != old]
        group.await_leader(others)
        assert group.admin_client(old).status().role != "leader"
        load.await_more(50)
        group.proxy.heal()
        load.await_more(20)


def one_way_follower(folder: Path, how: str) -> None:
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        leader, before = group.await_leader(), term(group)
        name = next(name for name in group.names if name != leader)
        (cut_outgoing if how == "mute" else cut_incoming)(group, name)
        # Several election timeouts.
        until = time.monotonic() + 3 * LAB_TIMEOUTS.election_max / 1e9
        while time.monotonic() < until:
            load.await_more(20)
        require_same_leader(group.await_leader() == leader)
        require_same_leader(
            term(group) == before, "a follower that is half cut off has raised the term"
        )
        group.proxy.heal()
        eventually(lambda: caught_up(group, name, leader), description="it to catch up")
        load.await_more(20)
        require_same_leader(term(group) == before)


@parallel_case
def test_follower_with_cut_outgoing_links(folder: Path) -> None:
    one_way_follower(folder, "mute")


@parallel_case
def test_follower_with_cut_incoming_links(folder: Path) -> None:
    """The follower requests votes, and members that receive the leader's heartbeats do not grant
    them."""
    one_way_follower(folder, "deaf")


@parallel_case
def test_partial_partition(folder: Path) -> None:
    """A and C cannot reach each other, B reaches both, and C leads: it continues, and terms stay.

    Cloudflare's etcd was without a leader for six hours because of such a partition.
    """
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group:
        leader, before = group.await_leader(), term(group)
        group.await_agreement()
        far, near = (name for name in group.names if name != leader)
        group.proxy.cut(far, leader)
        group.proxy.cut(leader, far)
        # Without writes its log is as long as any other, and only B refuses its vote.
        reads = group.proxy.total(far, near).requests
        eventually(
            lambda: group.proxy.total(far, near).requests >= reads + 20, description="impatience"
        )
        require_same_leader((group.await_leader([leader, near]), term(group)) == (leader, before))
        with under_load(group) as load:
            until = time.monotonic() + 2 * LAB_TIMEOUTS.election_max / 1e9
            while time.monotonic() < until:
                load.await_more(20)
            require_same_leader(term(group) == before, "terms grow")
            group.proxy.heal()
            load.await_more(20)


@parallel_case
def test_isolated_member_returns(folder: Path) -> None:
    """The member's election timer expired often, but the term is the same when it returns
    (pre-vote)."""
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        leader, before = group.await_leader(), term(group)
        name = next(name for name in group.names if name != leader)
        isolate(group, name)
        eventually(
            lambda: group.admin_client(name).status().role == "candidate", description="impatience"
        )
        load.await_more(100)
        group.proxy.heal()
        eventually(lambda: caught_up(group, name, leader), description="it to catch up")
        require_same_leader((group.await_leader(), term(group)) == (leader, before))


@parallel_case
def test_isolated_leader_serves_no_reads(folder: Path) -> None:
    """The old leader must not return stale data while there are two leaders for a moment."""
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group, 1) as load:
        for round_ in range(4):
            old = group.await_leader()
            others = [name for name in group.names if name != old]
            with group.reads(load, names=[old], pause=0) as reader:
                seen = reader.responses
                eventually(
                    lambda reader=reader, seen=seen: reader.responses > seen, description="a read"
                )
                isolate(group, old)
                group.await_leader(others)
                with CommandClient(
                    [group.client_address(name) for name in others], timeout=None
                ) as client:
                    for number in range(10):
                        command = b"load other %d %d" % (round_, number)
                        load.acknowledged[command] = client.submit(command)
                eventually(lambda old=old: await_applied(group, old, 0) or not leads(group, old))
            group.proxy.heal()
            load.await_more(10)


def leads(group: RaftGroup, name: str) -> bool:
    status = group.status(name)
    return status is not None and status.role == "leader"


@parallel_case
def test_minority_serves_no_requests(folder: Path) -> None:
    """A leader in a minority partition acknowledges no write and answers no read."""
    with RaftGroup(folder, 5, flags=LABS_TIMING) as group, under_load(group) as load:
        old = group.await_leader()
        friend = next(name for name in group.names if name != old)
        partition(group, [old, friend])
        with CommandClient(
            [group.client_address(old), group.client_address(friend)], timeout=2.0
        ) as inside:
            with pytest.raises(EngineError):
                inside.submit(b"inside")
            load.unknown.add(b"inside")
            with pytest.raises(ConnectionFailed):
                inside.count_commands()
        load.await_more(50)
        group.proxy.heal()
        load.await_more(20)


# --- kills ---------------------------------------------------------------------------------------


@parallel_case
def test_death_while_recovering(folder: Path) -> None:
    """A member dies repeatedly while it opens its log, at different failpoints and with a power
    loss.

    Then it opens the log, and no entry is lost.
    """
    points = [
        "after opening create", "during opening write", "after opening write",
        "before opening sync",
        "after opening sync", "before opening rename", "after opening rename",
        "before folder sync", "after folder sync", "after opening rename", "before opening remove",
    ]  # fmt: skip
    with RaftGroup(folder, 3, seed=5, power=True, points=True) as group, under_load(group) as load:
        victim = group.await_leader()
        status = group.admin_client(victim).status()
        group.kill(victim, power=True)
        deaths = 0
        for point in points:
            control = group.controls[victim]
            control.arm([point])
            try:
                group.start(victim)
            except ConnectionFailed:
                assert control.fired() == (point, "")
                deaths += 1
            group.kill(victim, power=deaths % 3 != 0)
        group.controls[victim].arm()
        assert deaths >= len(points) - 1
        group.start(victim)
        after = group.admin_client(victim).status()
        assert after.term >= status.term
        assert after.last >= status.durable
        load.await_more(20)


@parallel_case
def test_whole_group_dies(folder: Path) -> None:
    """Members lose power together under load, three times."""
    with RaftGroup(folder, 3, seed=6, power=True) as group, under_load(group) as load:
        for _ in range(3):
            load.await_more(50)
            group.kill(*group.names, power=True)
            for name in group.names:
                group.start(name)
        load.await_more(50)


@parallel_case
def test_rolling_restart(folder: Path) -> None:
    """Each member is shut down cleanly and restarted, the leader last."""
    with RaftGroup(folder, 3) as group, under_load(group) as load:
        leader = group.await_leader()
        for name in sorted(group.names, key=lambda name: name == leader):
            group.close_admin_connections(name)
            process = group.cluster.node(name).process
            process.terminate()
            assert process.wait(scaled_timeout(20)) == 0
            group.start(name)
            load.await_more(30)


@parallel_case
def test_leadership_is_handed_over(folder: Path) -> None:
    """The command line chooses the new leader while commands continue."""
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        for _ in range(3):
            leader = group.await_leader()
            name = next(name for name in group.names if name != leader)
            assert engine(
                "raft", "lead", str(group.ids[name]), "--cluster", admin_addresses(group)
            ) == (
                0,
                "",
                "",
            )
            eventually(
                lambda name=name: group.await_leader() == name, description=f"{name} to lead"
            )
            load.await_more(20)
        assert len(load.unknown) <= 3 * 2, "each client may be left in the dark once a time"
