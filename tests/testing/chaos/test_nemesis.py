"""Faults on a fake group: no membership change without a running majority of voters."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from support import ci_or_full

from engine.testing.chaos import nemesis as module
from engine.testing.chaos import shard_faults
from engine.testing.chaos.fault_plan import Fault, fault_kinds_for, schedule
from engine.testing.chaos.nemesis import Nemesis
from engine.testing.chaos.replica_group import ReplicaGroup
from engine.testing.chaos.sharded_store import SHARDS

FAULTS = ci_or_full(2000, 30_000)
REAL = {"slow-sync", "failing-sync", "full-disk", "descriptors"}
REAL |= {"full-disk-logs", "full-disk-restart", "slow-links"}
"""Faults that need real disks and processes."""


class FakeReplicaGroup:
    """The part of `ReplicaGroup` that the nemesis uses, without processes.

    Members with damaged files do not start again.
    """

    def __init__(self, members: int, spares: int) -> None:
        self.names = [f"n{number}" for number in range(members + spares)]
        self.founders = self.names[:members]
        self.ids = dict(zip(self.names, range(1, 100), strict=False))
        self.voters, self.running_names = set(self.founders), set(self.founders)
        self.damaged: set[str] = set()
        self.lost_disks: set[str] = set()
        self.sizes: set[int] = set()
        self.refused = 0
        self.proxy, self.powers, self.factor = Mock(), {}, 1.0
        self.cluster = SimpleNamespace(
            node=lambda name: SimpleNamespace(running=name in self.running_names),
            pause=Mock(),
            resume=Mock(),
        )

    def change_voters(self, voters: set[str]) -> None:
        for group in (self.voters, voters):
            running_count = len(group & self.running_names)
            assert running_count > len(group) // 2, f"{running_count} of {len(group)} voters run"
        self.voters = voters
        self.sizes.add(len(voters))

    def running(self) -> list[str]:
        return sorted(self.running_names)

    def start(self, name: str, **_: Any) -> None:
        self.running_names.add(name)

    def start_all(self, names: list[str]) -> dict[str, str]:
        failed = {name: '{"exit_code": 6}' for name in names if name in self.damaged}
        self.running_names |= set(names) - failed.keys()
        return failed

    def kill(self, *names: str, power: bool = False) -> None:
        self.running_names -= set(names)

    def lose_disks(self, *names: str) -> None:
        self.kill(*names)
        self.lost_disks |= set(names)

    def await_disk_recovery(self) -> None:
        assert self.lost_disks <= self.running_names
        self.lost_disks.clear()

    def add(self, name: str) -> None:
        assert name not in self.voters
        self.start(name)
        self.change_voters(self.voters | {name})

    def remove(self, name: str) -> None:
        self.change_voters(self.voters - {name})
        self.kill(name)
        self.damaged.discard(name)

    def expect_removal_refused(self, name: str) -> str:
        with pytest.raises(AssertionError, match="voters run"):
            self.change_voters(self.voters - {name})
        self.refused += 1
        return "refused"

    replace: Callable[..., None] = ReplicaGroup.replace
    take_snapshot: Callable[..., None] = ReplicaGroup.take_snapshot

    def current_leader(self, among: list[str]) -> str:
        return min(self.running_names & set(among), default="")

    def statuses(self, names: list[str]) -> dict[str, Any]:
        return {name: SimpleNamespace(lost=0) for name in names}

    def data_dir(self, name: str) -> str:
        return name

    def close_admin_connections(self, *names: str) -> None:
        pass

    admin_client = Mock()


@pytest.mark.parametrize("more", [0, 1])
@pytest.mark.parametrize("members", [3, 5, 7])
def test_membership_changes_keep_a_running_majority(
    members: int, more: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def damage(name: str, _: Any) -> list[str]:
        group.damaged.add(name)
        return []

    def alive() -> None:
        assert 2 * len(group.running_names) > len(group.voters)

    monkeypatch.setattr(module, "flip_log", damage)
    monkeypatch.setattr(module, "flip_snapshots", damage)
    monkeypatch.setattr(module, "RECOVERY_KILLS", 0)
    group: Any = FakeReplicaGroup(members, more)
    nemesis = Nemesis(group, alive)
    kinds = [kind for kind in fault_kinds_for("kv") if kind not in REAL]
    for number, fault in enumerate(schedule(members, kinds, 1.0)):
        if number == FAULTS:
            break
        nemesis.inject(fault._replace(seconds=0))
        assert group.running_names == group.voters == set(nemesis.members)
        assert not group.lost_disks
    assert nemesis.injected.keys() >= set(kinds)
    assert 0 < group.refused < nemesis.injected["remove-living"] or members + more == 3
    # Without a spare, a replaced member is removed before the new one is added.
    assert min(group.sizes) == max(3, members - 1) - (not more and members == 3)
    assert max(group.sizes) == members + more


class FakeShardedStore:
    """A sharded store that counts the moves."""

    def __init__(self, first: FakeReplicaGroup) -> None:
        self.first = first
        self.other: Any = FakeReplicaGroup(1, 0)
        self.moves = 0
        self.settled = True

    def move_shard(self, _: Any) -> None:
        self.moves, self.settled = self.moves + 1, False

    stop_misplaced = Mock()

    def restart(self) -> None:
        self.other.running_names = set(self.other.names)

    def settle(self) -> None:
        self.settled = True


def test_one_of_two_leaders_fails_while_shards_move(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard_faults, "MOVE_SECONDS", 0)
    group: Any = FakeReplicaGroup(3, 1)
    store: Any = FakeShardedStore(group)

    def alive() -> None:
        assert group.running_names == set(group.founders)
        assert store.other.running_names == set(store.other.names)

    for one in (group, store.other):
        monkeypatch.setattr(one, "kill", Mock(wraps=one.kill))
    failures = {
        "killed": group.kill,
        "paused": group.cluster.pause,
        "other killed": store.other.kill,
        "other paused": store.other.cluster.pause,
    }
    nemesis = Nemesis(group, alive, sharded_store=store)

    def inject(target: str, seed: int) -> list[str]:
        """Inject a fault, and return what happened to the leaders."""
        store.moves = 0
        for action in failures.values():
            action.reset_mock()
        nemesis.inject(Fault(f"move:{target}", 0, seed))
        assert store.settled
        assert store.moves == SHARDS
        return [name for name, action in failures.items() if action.called]

    assert inject("quiet", 1) == []
    seen = [inject("leader", seed) for seed in range(100)]
    assert {len(one) for one in seen} == {1}
    assert {name for one in seen for name in one} == failures.keys()
