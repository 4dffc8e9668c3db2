"""Replicas with full, slow, failing or damaged disks, and what they report.

Disk faults are injected from outside of the process (`engine.testing.chaos.power_loss`); files are
damaged while their replica is stopped.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from parallel_cases import parallel_case, running_cases
from raft_group import RaftGroup
from raft_partitions import LABS_TIMING, SNAPSHOTS, isolate, term, under_load, under_observed_load
from support import eventually, scaled_timeout
from unplanned_elections import require_same_leader

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.replica.client import CommandClient

__all__ = ["running_cases"]
pytestmark = pytest.mark.processes


# --- full disks ----------------------------------------------------------------------------------


@parallel_case
def test_full_disk_of_the_leader(folder: Path) -> None:
    """The leader transfers leadership and follows without space; later it catches up, and may lead
    again."""
    with (
        RaftGroup(folder, 3, seed=1, flags=(*LABS_TIMING, *SNAPSHOTS), power=True) as group,
        under_observed_load(group, size=300) as load,
    ):
        old = group.await_leader()
        group.powers[old].fail_writes()
        others = [name for name in group.names if name != old]
        group.await_leader(others, seconds=20)
        load.await_more(100)
        status = group.admin_client(old).status()
        assert status.full
        assert group.powers[old].injected.failed_writes > 0
        before = status.pid
        group.powers[old].heal()
        eventually(
            lambda: not group.admin_client(old).status().full, description="space to be noticed"
        )
        load.await_more(20)
        assert group.admin_client(old).status().pid == before, "it was started again"
        assert group.cluster.node(old).stderr_text().count("Traceback") == 0


@parallel_case
def test_full_disks_of_all(folder: Path) -> None:
    """First a majority is full, then the leader too.

    No write is acknowledged, reads are answered, and everything resumes by itself.
    """
    with (
        RaftGroup(folder, 3, seed=2, flags=(*LABS_TIMING, *SNAPSHOTS), power=True) as group,
        under_observed_load(group, size=300) as load,
    ):
        leader = group.await_leader()
        others = [name for name in group.names if name != leader]
        for name in others:
            group.powers[name].fail_writes()
        eventually(
            lambda: all(s.full for s in group.statuses(others).values()), description="full disks"
        )
        before = max(load.acknowledged.values())
        everywhere = [group.client_address(name) for name in group.names]
        with CommandClient(everywhere, timeout=scaled_timeout(2)) as client:
            with pytest.raises((OutcomeUnknown, ConnectionFailed)):
                client.submit(b"no room")
            load.unknown.add(b"no room")
            assert client.count_commands().commands >= before
            group.powers[leader].fail_writes()
            assert client.count_commands().commands >= before
        for power in group.powers.values():
            power.heal()
        load.await_more(50, seconds=30)
        assert not any(s.full for s in group.statuses().values())


# --- failing and slow syncs ----------------------------------------------------------------------


@parallel_case
def test_failing_sync(folder: Path) -> None:
    """The process reports the failed sync and exits, because later syncs would not make the data
    durable.

    The group continues, and the replica gets the lost entries from the others when it restarts.
    """
    with (
        RaftGroup(folder, 3, seed=3, flags=(*LABS_TIMING, *SNAPSHOTS), power=True) as group,
        under_observed_load(group) as load,
    ):
        for role in ("leader", "follower"):
            leader = group.await_leader()
            name = leader
            if role == "follower":
                name = next(name for name in group.names if name != leader)
            group.powers[name].fail_sync(times=1)
            node = group.cluster.node(name)
            assert node.process.wait(scaled_timeout(20)) == 1
            node.exit_reported = True
            assert "The member has stopped" in node.stderr_text()
            assert "Input/output error" in node.stderr_text()
            assert "Traceback" not in node.stderr_text()
            load.await_more(50)
            group.powers[name].heal()
            group.kill(name, power=True)
            group.start(name)
            load.await_more(20)


@parallel_case
def test_slow_syncs(folder: Path) -> None:
    """Each sync takes a second on all members, and so do commands.

    There is no election, because heartbeats do not wait for disks.
    """
    with (
        RaftGroup(folder, 3, seed=4, flags=LABS_TIMING, power=True) as group,
        under_load(group) as load,
    ):
        leader, before = group.await_leader(), term(group)
        for power in group.powers.values():
            power.delay_syncs(1000)
        done = len(load.acknowledged)
        eventually(lambda: len(load.acknowledged) >= done + 4, description="commands to go on")
        for power in group.powers.values():
            eventually(lambda power=power: power.injected.slow_syncs >= 2, description="slow syncs")
            power.heal()
        require_same_leader((group.await_leader(), term(group)) == (leader, before))


# --- corruption ----------------------------------------------------------------------------------


def flip(path: Path, offset: int) -> None:
    """Flip one bit."""
    with open(path, "r+b") as file:
        file.seek(offset)
        was = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([was ^ 4]))


def flip_command(home: Path, commands: Sequence[bytes]) -> None:
    """Flip a bit of the first of these commands that is found in the log."""
    for command in commands:
        for path in sorted((home / "log").glob("log-*")):
            at = path.read_bytes().find(command)
            if at >= 0:
                flip(path, at + 2)
                return
    raise AssertionError("none of them is in the log")


@parallel_case
def test_flipped_bit_in_the_log(folder: Path) -> None:
    """Later records show that the entry was durable, so it is not a torn end of the log.

    The member does not vote before it has received the lost entries from the others.
    """
    with (
        RaftGroup(folder, 3, seed=5, flags=LABS_TIMING) as group,
        under_load(group, size=40) as load,
    ):
        load.await_more(100)
        leader = group.await_leader()
        victim, other = (name for name in group.names if name != leader)
        group.kill(victim)
        by_index = sorted(load.acknowledged, key=lambda command: load.acknowledged[command])
        flip_command(group.data_dir(victim), by_index[20:])
        group.kill(other)
        isolate(group, victim)  # otherwise the leader sends the lost entries at once
        group.start(victim)
        assert "damage=True" in group.cluster.node(victim).stderr_text()
        assert "was durable" in group.cluster.node(victim).stderr_text()
        status = group.admin_client(victim).status()
        assert status.lost
        group.kill(leader)  # a leader could now be elected only with its vote
        group.start(other)
        group.proxy.heal()
        reads = group.proxy.total(other, victim).requests
        eventually(
            lambda: group.proxy.total(other, victim).requests > reads + 20, description="asking"
        )
        assert all(s.role != "leader" for s in group.statuses([other, victim]).values())
        assert group.admin_client(victim).status().lost
        group.start(leader)
        group.await_leader([leader, other], seconds=20)
        eventually(lambda: not group.admin_client(victim).status().lost, description="the repair")
        group.kill(leader)
        group.await_leader([other, victim], seconds=20)
        load.await_more(20)
        group.start(leader)


@parallel_case
def test_damaged_snapshots(folder: Path) -> None:
    """With a damaged newest snapshot, the previous one and the log suffice; otherwise the leader
    sends one."""
    with (
        RaftGroup(folder, 3, seed=6, flags=(*LABS_TIMING, *SNAPSHOTS)) as group,
        under_observed_load(group) as load,
    ):
        load.await_more(100)
        for damaged in (1, 2):
            victim = next(name for name in group.names if name != group.await_leader())
            group.kill(victim)
            snapshots = sorted((group.data_dir(victim) / "log").glob("snapshot-*"), reverse=True)
            whole = [path for path in snapshots if "." not in path.name]
            assert len(whole) >= 2  # more if it was killed before it deleted old ones
            for path in whole[:1] if damaged == 1 else whole:
                flip(path, path.stat().st_size - 50)
            group.start(victim)
            load.await_more(50)
            eventually(
                lambda v=victim: not group.admin_client(v).status().lost, description="the repair"
            )


@parallel_case
def test_damage_of_an_only_voter(folder: Path) -> None:
    """Without another copy of the lost entries, the replica refuses to continue."""
    with RaftGroup(folder, 1, seed=7) as group:
        with group.load(1, pause=0.002) as load:
            load.await_more(50)
        group.kill("n0")
        by_index = sorted(load.acknowledged, key=lambda command: load.acknowledged[command])
        flip_command(group.data_dir("n0"), by_index[5:20])
        pattern = '(?s)only voter: no other member has the missing entries.*"exit_code": 6'
        with pytest.raises(ConnectionFailed, match=pattern):
            group.start("n0")


@parallel_case
def test_damaged_member_file(folder: Path) -> None:
    """The owner of the data directory is unknown, and the error says what to do."""
    with RaftGroup(folder, 3, flags=LABS_TIMING) as group, under_load(group) as load:
        victim = next(name for name in group.names if name != group.await_leader())
        group.kill(victim)
        member = group.data_dir(victim) / "member"
        was = member.read_bytes()
        member.write_bytes(was[: len(was) // 2])
        pattern = '(?s)is damaged, so the member.s ID is unknown.*"exit_code": 6'
        with pytest.raises(ConnectionFailed, match=pattern):
            group.start(victim)
        load.await_more(20)
        member.write_bytes(was)
        group.start(victim)
