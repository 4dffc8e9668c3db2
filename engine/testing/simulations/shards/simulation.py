"""Simulation of a sharded store: groups that exchange shards while replicas, disks and network
fail.

Each group consists of simulated replicas with the production node, request handler and mover, and
has its own faults, those of `engine.testing.simulations.raft.simulation`. Configurations change at
random times: groups join and leave, single shards are moved, and moves are called off. In half of
the seeds the store exists before it is sharded, and clients use it meanwhile. `misplaced_parts` has
the faults of operators, and `invariants` lists the checks. Some seeds also have the Redis clients
of `engine.testing.simulations.redis`.

After the fault period the groups must settle on the last configuration, and clients and watchers
must receive everything that they wait for. Some seeds then move a shard to a group that is down.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from engine.kv.sharding import ShardConfiguration, initial_sharding, shard_of
from engine.sansio import SECOND, Nanos
from engine.shards.configurations import assign_shard, join_groups, leave_groups, return_shards
from engine.testing.simulations.kv.invariants import check_linearizability
from engine.testing.simulations.kv.simulation import FAULTS as KV_FAULTS
from engine.testing.simulations.kv.simulation import SHAPE as KV_SHAPE
from engine.testing.simulations.redis.mutants import MOVE_MUTANTS
from engine.testing.simulations.redis.workload import RedisTraffic, has_redis_traffic
from engine.testing.simulations.shards.invariants import ShardInvariantChecker
from engine.testing.simulations.shards.misplaced_parts import OperatedStore
from engine.testing.simulations.shards.mutants import MUTANTS
from engine.testing.simulations.shards.simulated_controller import (
    ControllerLog,
    SimulatedController,
)
from engine.testing.simulations.shards.simulated_group import ShardGroup
from engine.testing.simulations.shards.workload import ShardClient, ShardWatcher
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.network import pipe_faults
from engine.testing.simulator.runner import InvariantViolation, SimulationRunner
from engine.verify.history import History

LIVENESS_TIMEOUT: Nanos = 10 * SECOND
"""Time after the fault period within which everything must settle: ten elections, a few moves, and
the longest lease."""
POLL_INTERVAL: Nanos = 20 * MILLISECOND
LOSS_SHARE, LOSS = 0.5, 0.03
"""In the share `LOSS_SHARE` of the seeds with faults, the rate of message loss is raised to at
least `LOSS`."""

SHAPE: Mapping[str, Sequence[object]] = {
    **KV_SHAPE,
    "members": (1, 1, 3),
    "groups": (2, 2, 3),
    "shards": (1, 2, 3),
    "clients": (2, 3),
    "think": (10 * MILLISECOND, 30 * MILLISECOND),
    "controllers": (1, 2),
    "keys": (2, 4),
    "grown": (False, True),
    "target_down": ("", "", "call off", "move on"),
    "changes": (10, 25, 40),
    "watchers": (0, 1),
    "snapshot_every": (0, 3, 10, 40),
    "chunk_bytes": (4096,),
}
FAULTS: Mapping[str, Sequence[object]] = {
    **{name: values for name, values in KV_FAULTS.items() if name not in ("change", "wipe")},
    "kill": (0, 1, 3),
    "power": (0, 1, 3),
    "blackout": (0, 1),
    "pause": (0, 1, 2),
    "cut": (0, 2, 4),
    "transfer": (0, 2, 5),
    "change": (0, 0),
    "wipe": (0, 0),
    "controllers_down": (0, 1, 3),
}


class ShardedCluster(OperatedStore):
    """Groups, controllers and clients of one seed."""

    fault_probability = 0.2

    def __init__(self, seed: int, **options: Any) -> None:
        super().__init__(seed, SHAPE, FAULTS, {}, **options)
        plan, queue = self.plan, self.queue
        if not self.counters["no faults"] and queue.rng.random() < LOSS_SHARE:
            # Most bugs show when a response is lost and its request goes to another group.
            plan["loss"] = max(plan["loss"], LOSS)
            self.network.faults = pipe_faults(plan)
        if has_redis_traffic(seed):  # a copy never ends if one of its chunks is above this limit
            plan["uncommitted_max"] = SHAPE["uncommitted_max"][-1]
        self.faults_ended = False
        self.history = History()
        self.controller_log = log = ControllerLog(queue.rng.randbytes)
        self.invariants = ShardInvariantChecker(self, plan["shards"], log.configurations)
        self.groups = {number: ShardGroup(self, number) for number in range(1, plan["groups"] + 1)}
        self.faults_end_at = max(group.faults_end_at for group in self.groups.values())
        self._deadline = self.faults_end_at + LIVENESS_TIMEOUT
        self.controllers = [
            SimulatedController(log, leads=not n) for n in range(plan["controllers"])
        ]
        self.controller_names = [f"controller {n}" for n in range(plan["controllers"])]
        for name, controller in zip(self.controller_names, self.controllers, strict=True):
            self.start(name, "replica", controller)
        self.configurations = log.configurations
        self.clients: list[ShardClient] = []
        self.watchers: list[ShardWatcher] = []
        self.redis: RedisTraffic | None = None
        if has_redis_traffic(seed):
            self.redis = RedisTraffic(list(self.groups.values()), is_sharded=True)
        if plan["grown"]:
            self._start_clients()
            queue.schedule_within(SECOND // 4, self._create_store)
        else:
            self._create_store()
        for _ in range(plan["changes"]):
            queue.schedule_within(self.faults_end_at, self._change_configuration)
        self.schedule_faults({"controllers_down": self._stop_controllers}, self.faults_end_at)
        self.schedule_misplaced_parts()
        queue.schedule(self.faults_end_at, self._end_faults)

    # --- groups ----------------------------------------------------------------------------------

    def _create_store(self) -> None:
        """Publish the first configuration, and start converting the groups' plain stores into one
        sharded store."""
        first = {1: self.groups[1].endpoints} if self.plan["grown"] else None
        self.publish(initial_sharding(self.plan["shards"], self.controller_names, first))
        if first is None:
            self.publish(join_groups(self.newest, {1: self.groups[1].endpoints}))
        self._enable_sharding()

    def request_sharding(self, group: ShardGroup) -> bool:
        holds_all = self.plan["grown"] and group.number == 1
        return group.request_sharding(self.plan["shards"], self.controller_names, holds_all)

    def _enable_sharding(self) -> None:
        """Ask each group to convert its plain store into a group of the sharded store, and retry
        until all have. Start the clients once group 1 has."""
        are_done = [self.request_sharding(group) for group in self.groups.values()]
        if not self.clients and are_done[0]:
            self._start_clients()
        if not all(are_done):
            self.queue.schedule(POLL_INTERVAL, self._enable_sharding)

    def publish(self, configuration: ShardConfiguration) -> None:
        if self.configurations and configuration is self.newest:
            return
        self.controller_log.publish(configuration)
        self.counters["configurations"] += 1
        self.queue.log("operator", "publishes", configuration.number, configuration.owners)
        for controller in self.controllers:
            self.queue.schedule_random(10 * MILLISECOND, controller.catch_up)

    def _change_configuration(self) -> None:
        """Let groups join or leave, or move a shard."""
        if not self.configurations:
            return
        now, rng = self.newest, self.queue.rng
        absent = sorted(self.groups.keys() - now.groups.keys())
        kind = rng.choice(("join", "join", "leave", "move", "move", "swap", "call off"))
        if kind == "join" and absent:
            joining = rng.sample(absent, rng.randint(1, len(absent)))
            following = join_groups(now, {n: self.groups[n].endpoints for n in joining})
        elif kind == "leave" and now.groups:
            most = len(now.groups)
            if rng.random() < 0.8:
                most -= 1  # at least one group stays
            leaving = rng.sample(sorted(now.groups), rng.randint(0, most))
            following = leave_groups(now, leaving)
        elif kind == "call off":
            following = self._call_off()
        elif len(now.groups) > 1:
            shard = rng.randrange(len(now.owners))
            owner = now.owners[shard]
            other = rng.choice(sorted(now.groups.keys() - {owner}))
            following = assign_shard(now, shard, other)
            if kind == "swap" and other in now.owners:
                self.publish(following)
                following = assign_shard(following, now.owners.index(other), owner)
        else:
            return
        self.publish(following)

    def _call_off(self) -> ShardConfiguration:
        """Return a configuration that cancels all moves, by assigning each shard to the group that
        served it last.

        That group may have handed the shard over by now, as when an operator cancels a move too
        late.
        """
        holders = {n: one.holder for n, one in enumerate(self.invariants.shards) if one.holder}
        endpoints = {number: group.endpoints for number, group in self.groups.items()}
        return return_shards(self.newest, holders, endpoints)

    def _stop_controllers(self) -> None:
        """Pause all controllers for a while; the groups keep serving."""
        for name in self.controller_names:
            self.pause_named(name)

    # --- clients ---------------------------------------------------------------------------------

    def _start_clients(self) -> None:
        servers = list(self.groups[1].member_ids)
        self.clients = [ShardClient(self, n, servers) for n in range(self.plan["clients"])]
        self.watchers = [ShardWatcher(self, n, servers) for n in range(self.plan["watchers"])]

    # --- checks ----------------------------------------------------------------------------------

    def _end_faults(self) -> None:
        self.faults_ended = True
        self.end_faults()
        if self.configurations and not self.newest.groups:
            groups = {number: group.endpoints for number, group in self.groups.items()}
            self.publish(join_groups(self.newest, groups))

    def run(self) -> None:
        """Run until the fault period is over and everything has settled; then check what the
        clients observed."""
        self.queue.run_until(self.faults_end_at + self.plan["timing"].election_max)
        if all(group.has_quorum() for group in self.groups.values()):
            self._check_liveness()
        for client in self.clients:
            client.abandon_pending()
        for group in self.groups.values():
            for node in group.nodes():
                node.raft.check()
        check_linearizability(self.history, self.counters)
        if self.redis is not None:
            self.redis.check_history()

    def _check_liveness(self) -> None:
        """Check that after the faults all groups settle and all requests get responses (invariant
        10). Then check the final content of the store."""
        self._wait_until("all groups have settled", self._has_settled)
        self._wait_until("all requests have responses", self._all_idle)
        first = self.clients[0]
        for key in [b"key %d" % n for n in range(self.plan["keys"])]:
            first.submit(first.make_request("get", key))
            self._wait_until("the last gets have responses", self._all_idle)
            first.submit(first.make_request("put", key))
            self._wait_until("the last puts have responses", self._all_idle)
        if self.redis is not None:
            self._deadline = self.queue.now + LIVENESS_TIMEOUT
            self.redis.check_liveness(self._wait_until)
        if self.plan["target_down"]:
            self._check_move_to_stopped_group()
        self._wait_until("leases have expired", lambda: not self.invariants.leased_keys())
        self._wait_until(
            "watchers have received all events", lambda: not any(w.is_behind for w in self.watchers)
        )
        self.counters["liveness checked"] += 1

    def _check_move_to_stopped_group(self) -> None:
        """Move a shard to a group that is down. Check that a new client still reaches the shard,
        and that the move can be called off or redirected (invariant 13)."""
        self._deadline = self.queue.now + LIVENESS_TIMEOUT
        rng, key = self.queue.rng, b"key 0"
        shard = shard_of(key, self.plan["shards"])
        record = self.invariants.shards[shard]
        holder = record.group
        target, *others = rng.sample(sorted(self.groups.keys() - {holder}), len(self.groups) - 1)
        self.groups[target].set_stopped(True)
        joined = self.newest._replace(groups={n: one.endpoints for n, one in self.groups.items()})
        if rng.random() < 0.5:
            self.publish(assign_shard(joined, shard, target))
        else:
            self.publish(leave_groups(joined, self.groups.keys() - {target}))
        adopted = self.invariants.adopted
        self._wait_until(
            "the groups follow the move",
            lambda: all(adopted[group] == self.newest.number for group in (holder, *others)),
        )
        seeds = [*self.groups[target].member_ids, *self.groups[(*others, holder)[0]].member_ids]
        self.clients.append(client := ShardClient(self, len(self.clients), seeds))
        client.submit(client.make_request("append", key))
        self._wait_until("a new client reaches the shard", self._all_idle)
        if others and self.plan["target_down"] == "move on":
            self.publish(assign_shard(self.newest._replace(groups=joined.groups), shard, others[0]))
            self._wait_until("a third group gets the shard", lambda: record.group == others[0])
        else:
            self.publish(self._call_off())
        self.groups[target].set_stopped(False)
        self._wait_until("the target has caught up", self._has_settled)
        client.submit(client.make_request("get", key))
        self._wait_until("the shard is served", self._all_idle)
        self.counters["targets down"] += 1
        self._stop_target_at_handover(shard, target)

    def _stop_target_at_handover(self, shard: int, target: int) -> None:
        """Move a shard, and disturb the group `target` as soon as the old owner has stopped serving
        it.

        The target is stopped or gets slow disks, and sometimes the move is called off too late.
        Everything must settle once the target is back.
        """
        self._deadline = self.queue.now + LIVENESS_TIMEOUT
        record, group = self.invariants.shards[shard], self.groups[target]
        self.publish(assign_shard(self.newest, shard, target))
        while record.group and self.queue.now < self._deadline:
            self.queue.step()
        group.set_stopped(self.queue.rng.random() < 0.5)
        group.sync_means = dict.fromkeys(group.member_ids, 5 * POLL_INTERVAL)
        if self.queue.rng.random() < 0.3:
            self.publish(self._call_off())
        self.queue.run_until(self.queue.now + 10 * POLL_INTERVAL)
        group.sync_means = {}
        group.set_stopped(False)
        self._wait_until("the handover has ended", self._has_settled)

    def _has_settled(self) -> bool:
        """Return whether each group serves exactly the shards of the last configuration."""
        newest = self.newest
        for number, group in self.groups.items():
            leader = group.shard_leader()
            state = leader.handler.group_state if leader is not None else None
            if state is None or state.configuration.number != newest.number:
                return False
            owned = {shard for shard, owner in enumerate(newest.owners) if owner == number}
            if state.serving.keys() != owned or state.frozen or state.arriving:
                return False
        return True

    def _wait_until(self, description: str, condition: Callable[[], bool]) -> None:
        invariant = 13 if any(group.is_stopped for group in self.groups.values()) else 10
        while not condition():
            if self.queue.now > self._deadline:
                raise InvariantViolation(f"{invariant}: {description}: not by {self._deadline} ns")
            self.queue.run_until(self.queue.now + POLL_INTERVAL)

    def _all_idle(self) -> bool:
        return bool(self.clients) and all(client.pending is None for client in self.clients)


SIMULATION = SimulationRunner("shards", ShardedCluster, MUTANTS | MOVE_MUTANTS)

if __name__ == "__main__":
    raise SystemExit(SIMULATION.main())
