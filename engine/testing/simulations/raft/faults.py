"""Fault schedule of a simulated Raft cluster: kinds of faults, their times and their targets."""

from __future__ import annotations

from engine.sansio import SECOND
from engine.testing.simulations.raft.cluster import NodeGroup
from engine.testing.simulations.raft.simulated_node import SimulatedNode
from engine.testing.simulator.event_queue import MILLISECOND

CLOCK_RATES = ((1, 1), (9, 10), (10, 9), (1, 2), (2, 1))
"""Clock rates, as (seconds shown, seconds passed)."""
SLOW_LINK_SEEDS = 11
"""One in this many seeds has slow links, from a random time until the faults end."""
BANDWIDTHS = (3000, 10_000, 50_000)
"""Bytes per second of a slow link. They are so low that even small messages queue up."""


def has_slow_links(seed: int) -> bool:
    return seed % SLOW_LINK_SEEDS == 9


class FaultSchedule:
    """Schedules and injects the faults that one seed has planned for a Raft cluster."""

    def __init__(self, cluster: NodeGroup) -> None:
        self.cluster = cluster
        self.rng = cluster.queue.rng
        self._damaged_node = ""
        self._absent_leader = ""

    def schedule_faults(self) -> None:
        """Schedule the planned number of faults of each kind at uniformly distributed times."""
        cluster = self.cluster
        kinds = {
            "kill": self._kill_node,
            "power": self._cut_power,
            "blackout": self._cut_all_power,
            "pause": self._pause_node,
            "cut": self._partition,
            "broken": self._break_connection,
            "slow": self._slow_disk,
            "fail_sync": self._fail_sync,
            "full": self._fill_disk,
            "damage": self._damage_disk,
            "change": cluster.change_members,
            "wipe": self._wipe_disk,
            "transfer": cluster.transfer_leadership,
        }
        if has_slow_links(cluster.queue.seed) and not cluster.counters["no faults"]:
            limit = cluster.network.bandwidth.limit
            cluster.queue.schedule_within(cluster.faults_end_at, limit, self.rng.choice(BANDWIDTHS))
        if cluster.plan["drift"]:
            for name in cluster.member_ids:
                cluster.set_clock_rate(name, *self.rng.choice(CLOCK_RATES))
        for kind, inject in kinds.items():
            for _ in range(cluster.plan[kind]):
                cluster.queue.schedule_within(cluster.faults_end_at, self._inject, kind, inject)

    def _inject(self, kind: str, inject: object) -> None:
        self.cluster.queue.log("fault", kind)
        self.cluster.counters[f"fault {kind}"] += 1
        self.cluster.events += 1
        assert callable(inject)
        inject()

    def stop_faults(self) -> None:
        for name in self.cluster.clocks:
            self.cluster.set_clock_rate(name, 1, 1)
        for disk in self.cluster.disks.values():
            disk.clear_faults()
            disk.capacity = None

    def pick_target(self) -> SimulatedNode | None:
        """Return a node to disturb: mostly of the role that this seed targets."""
        cluster, role = self.cluster, self.cluster.plan["target"]
        target: SimulatedNode | None = None
        if role == "leader":
            target = cluster.leader()
        elif role == "candidate":
            target = cluster.candidate()
        elif role == "voter":
            target = cluster.node(cluster.last_voter) if cluster.last_voter else None
        if target is not None and self.rng.random() < 0.7:
            return target
        nodes = cluster.nodes()
        return self.rng.choice(nodes) if nodes else None

    def _kill_node(self) -> None:
        if (node := self.pick_target()) is not None:
            self.cluster.stop_node(node, power=False)

    def _cut_power(self) -> None:
        if (node := self.pick_target()) is not None:
            self.cluster.stop_node(node, power=True)

    def _cut_all_power(self) -> None:
        """Cut the power of all nodes at once."""
        for node in self.cluster.nodes():
            self.cluster.stop_node(node, power=True)

    def hit_new_leader(self, node: SimulatedNode) -> None:
        """Disturb a new leader: crash it, pause it, or block its links to most nodes in one
        direction or both."""
        cluster, rng = self.cluster, self.rng
        if not node.alive or cluster.faults_ended:
            return
        cluster.counters["new leader hit"] += 1
        cluster.events += 1
        crashes, all_kinds = (0, 0, 0, 0, 1), (0, 2, 3, 3, 4, 5, 6, 6)
        kind = rng.choice(crashes if cluster.plan["end_at_once"] else all_kinds)
        others = [name for name in cluster.member_ids if name != node.name]
        if kind < 2 or not others:
            # Keep a former leader down while the next one leads, then restart it so that it can be
            # elected again. Terms then alternate between members with different logs (figure 8 of
            # the Raft paper).
            if self._absent_leader:
                cluster.queue.schedule_random(MILLISECOND, cluster.start_node, self._absent_leader)
            self._absent_leader = node.name
            cluster.stop_node(node, power=kind == 1, downtime=800 * MILLISECOND)
            return
        if kind == 2:
            node.pause(cluster.queue.exponential_delay(300 * MILLISECOND))
            return
        reachable = [rng.choice(others)] if kind == 3 else []
        unreachable = [name for name in others if name not in reachable]
        if kind != 4:
            cluster.block_links([node.name, *reachable], unreachable)
        if kind != 5:
            cluster.block_links(unreachable, [node.name, *reachable])
        heal = self._heal_one_by_one if rng.random() < 0.7 else cluster.heal
        cluster.queue.schedule_random(400 * MILLISECOND, heal)

    def _heal_one_by_one(self) -> None:
        """Restore blocked links one after the other, so that a node reaches some peers before the
        rest."""
        queue, blocked = self.cluster.queue, self.cluster.blocked_links
        for pair in self.rng.sample(sorted(blocked), len(blocked)):
            queue.schedule_random(150 * MILLISECOND, blocked.discard, pair)

    def _pause_node(self) -> None:
        if (node := self.pick_target()) is not None:
            self.cluster.counters["paused"] += 1
            node.pause(self.rng.randrange(SECOND))

    def _partition(self) -> None:
        """Partition the network: one node alone, two halves, one link, or two halves with a node
        that reaches both; in one direction or in both."""
        cluster, rng = self.cluster, self.rng
        names = list(cluster.member_ids)
        target = self.pick_target()
        isolated = target.name if target is not None else rng.choice(names)
        others = [name for name in names if name != isolated]
        if not others:
            return
        shape = rng.randrange(4)
        if shape == 0:
            left, right = [isolated], others
        elif shape == 1:
            left, right = [isolated], [rng.choice(others)]
        else:
            shuffled = rng.sample(others, len(others))
            half = len(names) // 2
            left, right = [isolated, *shuffled[: half - 1]], shuffled[half - 1 :]
            if shape == 3 and len(right) > 1:
                right = right[1:]  # the omitted node reaches both sides
        direction = rng.randrange(4)
        if direction != 1:
            cluster.block_links(left, right)
        if direction != 2:
            cluster.block_links(right, left)
        if rng.random() < 0.5:
            cluster.queue.schedule_within(SECOND, cluster.heal)

    def _break_connection(self) -> None:
        names = list(self.cluster.member_ids)
        if len(names) > 1:
            self.cluster.break_connections(*self.rng.sample(names, 2))

    # --- disks -----------------------------------------------------------------------------------

    def _slow_disk(self) -> None:
        if (node := self.pick_target()) is not None:
            mean = self.rng.choice((20, 100, 400)) * MILLISECOND
            self.cluster.sync_means[node.name] = mean

    def _fail_sync(self) -> None:
        if (node := self.pick_target()) is not None:
            node.disk.fail_sync(self.rng.randint(1, 5))

    def _fill_disk(self) -> None:
        if (node := self.pick_target()) is not None:
            node.disk.capacity = node.disk.used_bytes() + self.rng.randrange(4096)
            self.cluster.queue.schedule_within(SECOND, self._free_disk_space, node.name)

    def _free_disk_space(self, name: str) -> None:
        self.cluster.disks[name].capacity = None

    def _damage_disk(self) -> None:
        """Flip a bit on one disk of the cluster and kill the node at once, so that the damage is
        found before this disk also loses power."""
        cluster = self.cluster
        if not self._damaged_node:
            self._damaged_node = self.rng.choice(list(cluster.member_ids))
        node = cluster.node(self._damaged_node)
        if node is None or node.log.has_unwritten_watermark or self._has_wiped_disk():
            return
        flipped = node.disk.flip_random_bit(self.rng.choice(node.disk.names()))
        if flipped is not None:
            cluster.queue.log(node.name, "bit flipped", flipped)
            cluster.checker.disk(node.member_id).damaged = True
            cluster.stop_node(node, power=False)

    def _has_wiped_disk(self) -> bool:
        return self.cluster.counters["wiped"] > 0

    def _wipe_disk(self) -> None:
        """Replace a disk: a node with a new ID will use this address."""
        cluster = self.cluster
        name = self.rng.choice(list(cluster.member_ids))
        if self._damaged_node or len(cluster.member_ids) < 3:
            return
        if (node := cluster.node(name)) is not None:
            cluster.stop_node(node, power=True)
        cluster.counters["wiped"] += 1
        cluster.replace_disk(name)
