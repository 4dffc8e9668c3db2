"""Replicas with full, slow, failing or damaged disks, and what they report.

Disk faults are injected from outside of the process (`engine.testing.chaos.power_loss`); files are
damaged while their replica is stopped.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from fixed_leader import FIXED_TIMING
from parallel_cases import parallel_case, running_cases
from raft_group import RETRY_SECONDS, RaftGroup
from raft_partitions import LABS_TIMING, SNAPSHOTS, await_catch_up, isolate, under_load
from support import WATCHDOG, eventually

from engine.errors import ConnectionFailed, NoSpaceError, OutcomeUnknown
from engine.kv.client.store import Store
from engine.replica.client import CommandClient
from engine.testing.chaos.full_disks import are_logs_tied, read_unless_tied

__all__ = ["running_cases"]
pytestmark = pytest.mark.processes


# --- full disks ----------------------------------------------------------------------------------


@parallel_case
def test_full_disk_of_the_leader(folder: Path) -> None:
    """The leader transfers leadership and follows without space; later it catches up, and may lead
    again."""
    with (
        RaftGroup(folder, 3, seed=1, flags=(*FIXED_TIMING, *SNAPSHOTS), power=True) as group,
        under_load(group, size=300, observed=True) as load,
    ):
        old = group.fix_leader()
        group.powers[old].fail_writes()
        others = group.others(old)
        group.await_leader(others)
        load.await_more(100)
        status = group.await_status(old)
        assert status.full
        assert group.powers[old].injected.failed_writes > 0
        before = status.pid
        group.powers[old].heal()
        eventually(lambda: not group.await_status(old).full, "space to be noticed")
        load.await_more(20)
        assert group.await_status(old).pid == before, "it was started again"
        assert group.cluster.node(old).stderr_text().count("Traceback") == 0


@parallel_case
def test_full_disks_of_all(folder: Path) -> None:
    """First a majority is full, then the leader too.

    No write is acknowledged, reads are answered, and everything resumes by itself. The leader is
    fixed: a new one could not commit the entry that it needs before it reads.
    """
    with (
        RaftGroup(folder, 3, seed=2, flags=(*FIXED_TIMING, *SNAPSHOTS), power=True) as group,
        under_load(group, size=300, observed=True) as load,
    ):
        leader = group.fix_leader()
        others = group.others(leader)
        for name in others:
            group.powers[name].fail_writes()
        eventually(lambda: all(group.await_status(name).full for name in others), "full disks")
        before = max(load.acknowledged.copy().values())
        everywhere = [group.client_address(name) for name in group.names]
        with CommandClient(everywhere, timeout=RETRY_SECONDS) as client:
            with pytest.raises((OutcomeUnknown, ConnectionFailed)):
                client.submit(b"no room")
            load.unknown.add(b"no room")
        with CommandClient(everywhere, timeout=WATCHDOG) as client:
            assert client.count_commands().commands >= before
            group.powers[leader].fail_writes()
            assert client.count_commands().commands >= before
        for power in group.powers.values():
            power.heal()
        load.await_more(50)
        eventually(lambda: not any(group.await_status(name).full for name in group.names), "space")


@parallel_case
def test_entry_that_only_the_leader_has_space_for_does_not_hold_up_refusals(folder: Path) -> None:
    with RaftGroup(folder, 3, seed=8, flags=(*FIXED_TIMING, *SNAPSHOTS), power=True) as group:
        leader = group.fix_leader()
        for name in group.others(leader):
            group.powers[name].fail_writes()
        with CommandClient([group.client_address(leader)], timeout=WATCHDOG) as client:
            with pytest.raises(OutcomeUnknown, match="it may have been done"):
                client.submit(bytes(100_000))
            with pytest.raises(NoSpaceError, match="disks of too many members are full"):
                client.submit(b"refused")
            assert client.count_commands().commands == 0
            for power in group.powers.values():
                power.heal()
            eventually(lambda: client.count_commands().commands == 1, "the first command")


@parallel_case
def test_new_leader_says_why_it_cannot_read_if_half_of_the_group_is_full(folder: Path) -> None:
    flags = *FIXED_TIMING, "--segment-bytes", "16384"
    with (
        RaftGroup(folder, 4, verb="kv", seed=9, flags=flags, power=True) as group,
        Store([*map(group.client_address, group.names)], timeout=WATCHDOG) as store,
    ):
        leader = group.fix_leader()
        successor, *full = group.others(leader)
        store.put("small", "1")
        for name in full:
            group.powers[name].fail_writes()
        with Store([group.client_address(leader)], timeout=RETRY_SECONDS) as hasty:

            def is_tied() -> bool:
                with pytest.raises((OutcomeUnknown, ConnectionFailed)):
                    hasty.put("large", bytes(500_000))
                return are_logs_tied(group.statuses().values())

            eventually(is_tied, "an entry that two followers have no space for")
        assert read_unless_tied(store, "small", group.statuses, WATCHDOG)
        group.fix_leader(wanted=successor)
        assert not read_unless_tied(store, "small", group.statuses, WATCHDOG)
        with pytest.raises(ConnectionFailed):  # the store's word alone does not excuse it
            read_unless_tied(store, "small", dict, 0)
        group.powers[full[0]].heal()
        assert store.get("large").value == bytes(500_000)
        assert not are_logs_tied(group.statuses().values())


@parallel_case
def test_watch_leaves_a_follower_with_a_full_disk(folder: Path) -> None:
    """The follower still hears the leader, but cannot store the entries with the events."""
    flags = *FIXED_TIMING, "--segment-bytes", "16384"
    with (
        RaftGroup(folder, 3, verb="kv", seed=10, flags=flags, power=True) as group,
        Store([*map(group.client_address, group.names)], timeout=WATCHDOG) as writer,
        Store([*map(group.client_address, group.names)], timeout=WATCHDOG) as reader,
    ):
        group.fix_leader()
        watch = reader.watch("key", after=0)
        writer.put("key", "before")
        assert watch.wait(WATCHDOG).value == b"before"

        def server_of_watch() -> str:
            statuses = group.statuses().items()
            return next((name for name, one in statuses if dict(one.figures)["watchers"]), "")

        full = eventually(server_of_watch, "the replica with the watch")
        group.fix_leader(wanted=group.others(full)[0])
        group.powers[full].fail_writes()
        writer.put("large", bytes(500_000))
        writer.put("key", "after")
        event = watch.wait(WATCHDOG)
        assert event is not None, "the watch stayed on the full follower"
        assert event.value == b"after"
        eventually(lambda: group.await_status(full).full, "a full disk")
        group.powers[full].heal()


@parallel_case
def test_follower_without_space_for_a_snapshot_counts_as_full(folder: Path) -> None:
    """Its log has space, but the leader no longer has the entries that it needs."""
    with (
        RaftGroup(folder, 3, seed=11, flags=(*FIXED_TIMING, *SNAPSHOTS), power=True) as group,
        CommandClient([*map(group.client_address, group.names)], timeout=WATCHDOG) as client,
    ):
        leader = group.fix_leader()
        behind, other = group.others(leader)
        isolate(group, behind)
        dropped = group.await_status(leader).last

        def is_compacted() -> bool:
            for _ in range(50):
                client.submit(b"missed")
            return group.await_status(leader).base > dropped

        eventually(is_compacted, "the leader to drop entries that the follower lacks")
        group.powers[behind].fail_writes()
        group.proxy.heal()
        eventually(lambda: group.await_status(behind).full, "a full disk")
        group.powers[other].fail_writes()

        def is_refused() -> bool:
            with pytest.raises((NoSpaceError, OutcomeUnknown)) as caught:
                client.submit(bytes(100_000))
            return caught.type is NoSpaceError

        eventually(is_refused, "a refusal for lack of space")
        group.powers[behind].heal()
        eventually(lambda: group.await_status(behind).last > dropped, "the snapshot")
        eventually(lambda: not group.await_status(behind).full, "space to be noticed")

        def is_accepted() -> bool:
            try:
                client.submit(b"stored by the follower that has caught up")
            except NoSpaceError:
                return False
            return True

        eventually(is_accepted, "the leader to learn of the space from the follower's next reply")
        group.powers[other].heal()


# --- failing and slow syncs ----------------------------------------------------------------------


@parallel_case
def test_failing_sync(folder: Path) -> None:
    """The process reports the failed sync and exits, because later syncs would not make the data
    durable.

    The group continues, and the replica gets the lost entries from the others when it restarts.
    """
    with (
        RaftGroup(folder, 3, seed=3, flags=(*LABS_TIMING, *SNAPSHOTS), power=True) as group,
        under_load(group, observed=True) as load,
    ):
        for role in ("leader", "follower"):
            leader = group.await_leader()
            name = leader
            if role == "follower":
                name = group.others(leader)[0]
            group.powers[name].fail_sync(times=1)
            node = group.cluster.node(name)
            assert node.process.wait(WATCHDOG) == 1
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

    Heartbeats do not wait for disks.
    """

    def has_heartbeats_during_a_sync() -> bool:
        status = group.await_status(follower)
        received = dict(status.counters)["peers_received"]
        first = seen.setdefault((status.durable, status.last), received)
        return status.durable < status.last and received > first + 10

    with (
        RaftGroup(folder, 3, seed=4, flags=FIXED_TIMING, power=True) as group,
        under_load(group, timeout=WATCHDOG) as load,
    ):
        follower, seen = group.others(group.fix_leader())[0], {}
        for power in group.powers.values():
            power.delay_syncs(1000)
        load.await_more(4)
        eventually(has_heartbeats_during_a_sync, "heartbeats")
        for power in group.powers.values():
            eventually(lambda power=power: power.injected.slow_syncs >= 2, "slow syncs")
            power.heal()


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
        victim, other = group.others(leader)
        await_catch_up(group, victim, load)
        group.kill(victim)
        by_index = sorted(load.acknowledged.copy(), key=load.acknowledged.get)
        flip_command(group.data_dir(victim), by_index[20:])
        group.kill(other)
        isolate(group, victim)  # otherwise the leader sends the lost entries at once
        group.start(victim)
        assert "damage=True" in group.cluster.node(victim).stderr_text()
        assert "was durable" in group.cluster.node(victim).stderr_text()
        status = group.await_status(victim)
        assert status.lost
        group.kill(leader)  # a leader could now be elected only with its vote
        group.start(other)
        group.proxy.heal()
        reads = group.proxy.total(other, victim).requests
        eventually(lambda: group.proxy.total(other, victim).requests > reads + 20, "asking")
        assert all(s.role != "leader" for s in group.statuses([other, victim]).values())
        assert group.await_status(victim).lost
        group.start(leader)
        group.await_leader()
        eventually(lambda: not group.await_status(victim).lost, "the repair")
        group.kill(leader)
        group.await_leader([other, victim])
        load.await_more(20)
        group.start(leader)


@parallel_case
def test_damaged_snapshots(folder: Path) -> None:
    """With a damaged newest snapshot, the previous one and the log suffice; otherwise the leader
    sends one."""

    def kill_with_snapshots(name: str) -> list[Path]:
        with group.cluster.paused(name):
            snapshots = sorted((group.data_dir(name) / "log").glob("snapshot-*"), reverse=True)
            whole = [path for path in snapshots if "." not in path.name]
            if len(whole) < 2:  # more if it has not deleted old ones yet
                return []
            group.kill(name)
            return whole

    with (
        RaftGroup(folder, 3, seed=6, flags=(*LABS_TIMING, *SNAPSHOTS)) as group,
        under_load(group, observed=True) as load,
    ):
        load.await_more(100)
        for damaged in (1, 2):
            victim = group.others(group.await_leader())[0]
            whole = eventually(lambda v=victim: kill_with_snapshots(v), "two snapshots")
            for path in whole[:1] if damaged == 1 else whole:
                flip(path, path.stat().st_size - 50)
            group.start(victim)
            load.await_more(50)
            eventually(lambda v=victim: not group.await_status(v).lost, "the repair")


@parallel_case
def test_damage_of_an_only_voter(folder: Path) -> None:
    """Without another copy of the lost entries, the replica refuses to continue."""
    with RaftGroup(folder, 1, seed=7) as group:
        with under_load(group, 1) as load:
            load.await_more(40)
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
        victim = group.others(group.await_leader())[0]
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
