"""Groups of real replicas that are paused, cut off and killed, one fault at a time.

Each test injects one fault under load and ends with the same checks: all members agree, and every
acknowledged command is there once at its index. Random faults are in `test_nemesis.py`, disks in
`test_disks.py`, and membership changes in `test_members.py`. That a cut-off member does not depose
the leader is a matter of time, and so of `tests/raft/scenarios`.
"""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
from fixed_leader import FIXED_TIMING
from parallel_cases import parallel_case, running_cases
from raft_group import RETRY_SECONDS, Load, RaftGroup
from raft_partitions import (
    LABS_TIMING,
    admin_command,
    await_catch_up,
    cut_incoming,
    cut_outgoing,
    isolate,
    partition,
    term,
    under_load,
)
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed, EngineError
from engine.replica.client import CommandClient

__all__ = ["running_cases"]
pytestmark = pytest.mark.processes

# --- paused members ------------------------------------------------------------------------------


@parallel_case
def test_stopped_leader(folder: Path) -> None:
    """Another member leads; the old leader steps down when it resumes, without a disturbance.

    A read from it never returns fewer commands than were acknowledged before.
    """
    with RaftGroup(folder, 3, flags=FIXED_TIMING) as group, under_load(group) as load:
        for cut in (False, True):
            stop_leader(group, load, cut)
            load.await_more(30)


def stop_leader(group: RaftGroup, load: Load, cut: bool) -> None:
    """Pause the leader; with `cut` it cannot learn what happened meanwhile when it resumes."""
    old = group.fix_leader()
    with CommandClient([group.client_address(old)], timeout=RETRY_SECONDS) as looker:
        eventually(lambda: count_commands(looker), "a read")
        if cut:
            isolate(group, old)
        group.cluster.pause(old)
        new = group.fix_leader(group.others(old))
        load.await_more(30)
        before = max(load.acknowledged.copy().values())
        counts: list[int] = []
        asking = threading.Thread(target=lambda: counts.append(count_commands(looker)))
        asking.start()
        eventually(lambda: looker._runner._is_running or counts, "the question")
        now = group.await_status(new).term
        group.cluster.resume(old)
        asking.join()
        assert counts[0] >= before or counts[0] == 0, "a stale answer"
    group.proxy.heal()
    assert (group.fix_leader(), term(group)) == (new, now)


def count_commands(group: CommandClient) -> int:
    """Return the number of commands; 0 if there is no response."""
    try:
        return group.count_commands().commands
    except ConnectionFailed:
        return 0


@parallel_case
def test_stopped_follower(folder: Path) -> None:
    """The group continues, and the follower catches up."""
    with RaftGroup(folder, 3, flags=FIXED_TIMING) as group, under_load(group) as load:
        leader, before = group.fix_leader(), term(group)
        sleeper = group.others(leader)[0]
        with group.cluster.paused(sleeper):
            load.await_more(200)
        await_catch_up(group, sleeper, load)
        assert (group.fix_leader(), term(group)) == (leader, before)


# --- partitions ----------------------------------------------------------------------------------


@parallel_case
def test_leader_with_cut_outgoing_links(folder: Path) -> None:
    """The others elect a new leader; the old one receives its messages and follows."""
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        old = group.await_leader()
        cut_outgoing(group, old)
        others = {group.ids[name] for name in group.others(old)}
        eventually(lambda: group.await_status(old).leader in others, "the old one to follow")
        load.await_more(50)
        group.proxy.heal()
        load.await_more(20)


@parallel_case
def test_leader_with_cut_incoming_links(folder: Path) -> None:
    """The leader's heartbeats prevent an election, so it must notice the missing replies and step
    down."""
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        old = group.await_leader()
        cut_incoming(group, old)
        group.await_leader(group.others(old))
        eventually(lambda: group.await_status(old).role != "leader", "the old one to step down")
        load.await_more(50)
        group.proxy.heal()
        load.await_more(20)


@parallel_case
def test_follower_with_cut_links(folder: Path) -> None:
    """The group continues while a follower is cut off in one direction, in both, or only from the
    leader, and the follower catches up.

    Cloudflare's etcd was without a leader for six hours because of such a partial partition.
    """

    def cut_from_leader(group: RaftGroup, name: str) -> None:
        group.proxy.cut(name, leader)
        group.proxy.cut(leader, name)

    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        for cut in (cut_outgoing, cut_incoming, isolate, cut_from_leader):
            leader = group.await_leader()
            name = group.others(leader)[0]
            cut(group, name)
            if cut in (cut_incoming, isolate):
                eventually(lambda n=name: group.await_status(n).role == "candidate", "a campaign")
            load.await_more(50)
            group.proxy.heal()
            await_catch_up(group, name, load)


@parallel_case
def test_isolated_leader_serves_no_reads(folder: Path) -> None:
    """The old leader returns no stale data while it believes that it still leads."""
    with RaftGroup(folder, 3, flags=FIXED_TIMING) as group, under_load(group, 1) as load:
        old = group.fix_leader()
        with CommandClient([group.client_address(old)], timeout=RETRY_SECONDS) as looker:
            eventually(lambda: count_commands(looker), "a read")
            isolate(group, old)
            new = group.fix_leader(group.others(old))
            with CommandClient([group.client_address(new)], timeout=WATCHDOG) as client:
                load.acknowledged[b"load other"] = client.submit(b"load other")
            assert count_commands(looker) == 0, "a stale answer"
        assert group.await_status(old).role == "leader"
        group.proxy.heal()
        load.await_more(10)


@parallel_case
def test_minority_serves_no_requests(folder: Path) -> None:
    """A leader in a minority partition acknowledges no write and answers no read."""
    with RaftGroup(folder, 5, flags=LABS_TIMING) as group, under_load(group) as load:
        old = group.await_leader()
        friend = group.others(old)[0]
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
        status = group.await_status(victim)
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
        after = group.await_status(victim)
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
            assert process.wait(WATCHDOG) == 0
            group.start(name)
            load.await_more(30)


@parallel_case
def test_leadership_is_handed_over(folder: Path) -> None:
    """The command line chooses the new leader while commands continue."""
    with (
        RaftGroup(folder, 3, flags=FIXED_TIMING) as group,
        under_load(group, timeout=WATCHDOG) as load,
    ):
        for _ in range(3):
            name, before = group.others(group.fix_leader())[0], len(load.unknown)
            assert admin_command(group, "member", "lead", str(group.ids[name])) == (0, "", "")
            eventually(lambda name=name: group.await_leader() == name, f"{name} to lead")
            load.await_more(20)
            assert len(load.unknown) <= before + 2, "each client may lose one outcome"
