"""Faults of sharded stores: moves, empty and swapped folders, and a lost controller.

`Nemesis` injects a fault by calling the method of the same name, and heals it afterwards. Each
fault begins when every group serves exactly its own shards.

The faults also check availability. During a cancelled move, or while one group is missing, the
intact group must serve. While folders are swapped, the first group must serve, unless the target is
`all`. While the controller is lost, every shard must be served.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random

from engine.errors import RefusedError
from engine.shards.deployments.deployment import CONTROLLER
from engine.testing.chaos.sharded_store import FIRST, OTHER, SHARDS, ShardedStore, opposite
from engine.waiting import pause

MOVE_SECONDS = 0.2
"""Time within which most of the moves that were ordered together end on an idle machine."""
GROUPS = {"first": FIRST, "other": OTHER}
"""Number of the replica group that each fault target, "first" or "other", names."""


class ShardFaults:
    """Injects one fault into a sharded store; raises EngineError if the store misbehaves.

    `select_targets` returns members of the first group, and `check_shards` returns once these
    shards have served a write and a read. `notes` gets details for the log.
    """

    def __init__(
        self,
        store: ShardedStore,
        rng: Random,
        notes: list[str],
        select_targets: Callable[[str], list[str]],
        check_shards: Callable[[Iterable[int]], None],
    ) -> None:
        self.store, self.rng, self.notes = store, rng, notes
        self.select_targets, self.check_shards = select_targets, check_shards

    def _start_moves(self) -> None:
        for _ in range(SHARDS):
            self.store.move_shard(self.rng)

    def _wait_briefly(self) -> None:
        pause(self.rng.uniform(0, MOVE_SECONDS))

    def move(self, target: str) -> Callable[[], None]:
        """Start several shard moves, and return a function that starts one more.

        With the target `leader`, also kill or pause the leader of one of the two groups during the
        moves.
        """
        store = self.store
        self._start_moves()
        if target == "leader":
            self._wait_briefly()
            (leader,) = self.select_targets("leader")
            group, name = self.rng.choice(
                ((store.first, leader), (store.other, store.other.names[0]))
            )
            if self.rng.random() < 0.5:
                group.kill(name)
            else:
                group.cluster.pause(name)
            self.notes.append(f"{name} failed")
        return lambda: store.move_shard(self.rng)

    def cancelled_move(self, target: str) -> None:
        """Move a shard to a group that is down, and call the move off."""
        store, holder = self.store, opposite(GROUPS[target])
        store.rebalance()
        held = store.shards_of(holder)
        store.stop(GROUPS[target])
        shard = self.rng.choice(held)
        store.move(shard)
        self.check_shards(held)
        store.call_off(shard)
        self.check_shards(held)

    def missing_group(self, target: str) -> None:
        """Restart a group with empty folders, set it up as a group of the store again, and order
        one shard moved to it and one away from it. The other group must keep serving."""
        store, missing = self.store, GROUPS[target]
        store.rebalance()
        lost, intact = store.shards_of(missing), store.shards_of(opposite(missing))
        store.stop(missing)
        store.start_empty(missing)
        self.check_shards(intact)  # meanwhile clients meet an empty store that is not sharded
        if self.rng.random() < 0.5:
            try:
                store.prepare_group(missing, holds_all=True)
            except RefusedError:
                self.notes.append("it was refused as the holder of all shards")
        store.set_up()
        self.check_shards(intact)
        for shards in (intact, lost):
            store.move(self.rng.choice(shards))
        self.check_shards(intact)

    def swapped_groups(self, target: str) -> None:
        """Move a shard between the two groups, and then restart one replica of each group with the
        other one's folder.

        The shard's old owner has not learnt yet that the move is complete. When it asks the other
        group, the swap makes its question reach a replica of its own group. It must not take that
        replica's answer as permission to serve the shard again. With the target `all`, the other
        replicas of the first group stay down.
        """
        store, source = self.store, OTHER if target == "all" else FIRST
        store.rebalance()
        store.cut(source, opposite(source))
        store.move(self.rng.choice(store.shards_of(source)))
        store.await_serving(opposite(source))
        self.check_shards(range(SHARDS))
        names = self.select_targets(target)
        # Without a leader, the misplaced replica knows of the move only from its snapshot.
        store.first.take_snapshot(names[0], self.notes)
        store.first.kill(*names)
        store.stop(OTHER)
        store.start_swapped(names[0])
        store.first.proxy.heal()
        self.notes.append(f"{names[0]} has the folder of the other group")
        if target != "all":
            self.check_shards(store.shards_of(FIRST))

    def lost_controller(self, target: str) -> None:
        """Kill the shard controller for good, and check that all shards are still served.

        With the target `move`, this happens during shard moves, which one group may not have learnt
        of. With `empty`, a new, empty controller is then set up at the old address.
        """
        store = self.store
        if target == "move":
            if lagging := self.rng.choice((0, FIRST, OTHER)):
                store.cut(lagging, CONTROLLER)
                self.notes.append(f"group {lagging} lags behind")
            self._start_moves()
            self._wait_briefly()
        store.lose_controller()
        if target == "empty":
            store.start_empty(CONTROLLER)
            store.set_up()
            self._start_moves()
        self.check_shards(range(SHARDS))
