"""Operators' mistakes in a simulated sharded store: a wrong group or controller runs in place of
the right one.

Each fault lasts for a while, and then the right group or controller is back. Only groups that the
controller has already admitted are affected, because until then nothing distinguishes a wrong one
from the right one.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce

from engine.kv.format_level import CURRENT_LEVEL
from engine.kv.sharding import GroupEndpoints, ShardConfiguration
from engine.sansio import SECOND, Event, Nanos, Ready, Received, Send
from engine.shards.configurations import assign_shard, join_groups
from engine.shards.controller import registry_write
from engine.shards.group import group_answers
from engine.shards.group.group_state import GroupState
from engine.shards.messages import Addressed, GetTakeovers
from engine.shards.registry import Registry, merge_registries
from engine.testing.simulations.raft.simulated_node import GROUP
from engine.testing.simulations.shards.simulated_controller import (
    ControllerLog,
    SimulatedController,
)
from engine.testing.simulations.shards.simulated_group import ShardGroup
from engine.testing.simulations.shards.workload import ClientHost

FAULTS = {"empty_group": (0, 1), "foreign_group": (0, 0, 4), "lost_controller": (0, 0, 4)}
"""Possible numbers of each fault in a seed."""
DURATION_MAX: Nanos = SECOND
FOREIGN = "foreign"
FORKED_GROUP = 99
"""Number of a made-up group that appears only in the configurations of a wrong controller, so that
they differ from the real ones."""


class ForeignGroup:
    """Simulated group that belongs to another store. It has adopted more configurations than the
    store under test, so if it answers a question about a shard move, it reports the move as
    abandoned."""

    def __init__(self) -> None:
        self._state = state = GroupState(GROUP, 1, 1)
        state.format_level, state.identity = CURRENT_LEVEL, FOREIGN
        state.registry = Registry(FOREIGN, {1: FOREIGN})
        state.configuration = state.configuration._replace(number=1 << 30)
        self._sends: list[Send] = []

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        for event in events:
            if isinstance(event, Received) and isinstance(event.message, Addressed | GetTakeovers):
                request = group_answers.accepted_request(self._state, event.message)
                if isinstance(request, GetTakeovers):
                    answer = group_answers.takeover_states(self._state, request)
                    self._sends.append(Send(event.link, answer))

    def ready(self) -> Ready:
        sends, self._sends = self._sends, []
        return Ready(sends=tuple(sends))

    def check(self) -> None:
        """Check invariants, as every `Core` does: here there are none."""


class OperatedStore(ClientHost):
    """Base class of the sharded simulation. It holds the groups and controllers, and injects the
    faults that replace one of them by a wrong one."""

    groups: dict[int, ShardGroup]
    controllers: list[SimulatedController]
    controller_log: ControllerLog
    faults_end_at: Nanos

    def publish(self, configuration: ShardConfiguration) -> None:
        """Add a configuration to the controller, unless it is already the newest one."""
        raise NotImplementedError

    def request_sharding(self, group: ShardGroup) -> bool:
        """Ask a group's leader to convert its plain store into a group of the sharded store. Return
        whether the conversion is already done."""
        raise NotImplementedError

    @property
    def newest(self) -> ShardConfiguration:
        return self.controller_log.configurations[-1]

    def schedule_misplaced_parts(self) -> None:
        """Draw how many empty groups, foreign groups and lost controllers this seed has, and
        schedule them. A seed without faults gets none."""
        rng, plan = self.queue.rng, self.plan
        for name, counts in FAULTS.items():
            plan[name] = 0 if self.counters["no faults"] else rng.choice(counts)
        if plan["empty_group"]:
            empty = ShardGroup(self, rng.choice((1, *self.groups)), is_impostor=True)
            self.queue.schedule_within(self.faults_end_at, self._start_empty_group, empty)
        if plan["foreign_group"]:
            self.start(FOREIGN, "replica", ForeignGroup())
        faults = {
            "foreign_group": self._use_foreign_group,
            "lost_controller": self._lose_controller,
        }
        self.schedule_faults(faults, self.faults_end_at)

    # --- groups ----------------------------------------------------------------------------------

    def _start_empty_group(self, empty: ShardGroup) -> None:
        """Start a new group under the number of one that runs or has left, as after the loss of all
        its disks, and let it join."""
        if not self.faults_ended and empty.number in self.invariants.registries:
            self.counters["empty groups"] += 1
            self._use_endpoints(empty.number, empty.endpoints)
            self._convert(empty)
        elif not self.faults_ended:
            self.queue.schedule(DURATION_MAX // 10, self._start_empty_group, empty)

    def _convert(self, empty: ShardGroup) -> None:
        if not self.faults_ended and not self.request_sharding(empty):
            self.queue.schedule(DURATION_MAX // 10, self._convert, empty)

    def _use_foreign_group(self) -> None:
        """Assign a shard to a random group, while that group's peer address leads to a group of
        another store."""
        rng, registries = self.queue.rng, self.invariants.registries
        number = rng.choice(sorted(self.groups))
        is_known = all(n in registries and registries[n].identity_of(number) for n in self.groups)
        if is_known and not self.faults_ended:
            self.counters["foreign groups"] += 1
            self._use_endpoints(number, self.groups[number].endpoints._replace(peers=(FOREIGN,)))
            self.publish(assign_shard(self.newest, rng.randrange(self.plan["shards"]), number))

    def _use_endpoints(self, number: int, endpoints: GroupEndpoints) -> None:
        self.publish(join_groups(self.newest, {number: endpoints}))
        self.queue.schedule(self._duration(), self._correct_endpoints, number)

    def _correct_endpoints(self, number: int) -> None:
        self.publish(join_groups(self.newest, {number: self.groups[number].endpoints}))

    def _duration(self) -> Nanos:
        """Return the duration of a fault, which ends with the fault period at the latest."""
        return min(self.queue.rng.randrange(DURATION_MAX), self.faults_end_at - self.queue.now)

    # --- the controller --------------------------------------------------------------------------

    def _lose_controller(self) -> None:
        """Replace the controller for a while by a wrong one.

        It is empty, or belongs to another store with the same configurations so far, or is an old
        copy of the right one. The last two then publish configurations that the right controller
        never had.
        """
        registries = self.invariants.registries
        if self.faults_ended or not registries:
            return
        rng, true = self.queue.rng, self.controller_log.configurations
        kind = rng.choice(("empty", "foreign", "foreign", "old", "old"))
        wrong = ControllerLog(rng.randbytes)
        wrong.audience = {registry.groups[number] for number, registry in registries.items()}
        # Groups can recognise an old copy of the controller only if they are ahead of it.
        adopted = min(self.invariants.adopted[number] for number in registries)
        shared = len(true) if kind == "foreign" else adopted
        if kind != "empty" and shared > 0:
            for configuration in true[:shared]:
                wrong.publish(configuration)
            forked = true[shared - 1]._replace(groups={FORKED_GROUP: GroupEndpoints((), ())})
            for number in range(shared, len(true) + 2):
                wrong.publish(forked._replace(number=number))
            if kind == "old":
                wrong.append(registry_write(reduce(merge_registries, registries.values())))
        self.counters["lost controllers"] += 1
        self._use_controller(wrong)
        self.queue.schedule(self._duration(), self._use_controller, self.controller_log)

    def _use_controller(self, log: ControllerLog) -> None:
        for controller in self.controllers:
            controller.replace_log(log)
