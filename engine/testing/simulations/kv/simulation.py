"""Simulation of the key/value store: replicas, disks, clients, watchers and a network that fail.

Replicas run the production node, server loop, request handler, state machine, log and snapshots;
clients run the production client core and watches. The faults are those of
`engine.testing.simulations.raft.simulation`; besides, clients are partitioned from some replicas,
and the monotonic clocks of computers start at random values. `invariants` lists the checks. Some
seeds also have the Redis clients of `engine.testing.simulations.redis`, and some have keys with a
TTL. In seeds with a TTL, each log entry deletes only one expired key, so that deletion lags.

After the fault period every pending request must get its response. Then a scripted partition cuts
off the leader together with one client. At the end leases expire, watchers receive all remaining
events, and all replicas must have the same state, byte for byte.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import product
from typing import cast

from engine.kv.client import operations
from engine.kv.state import store_state
from engine.kv.state.limits import Limits
from engine.raft.config import LAN_TIMEOUTS
from engine.sansio import SECOND, Nanos
from engine.testing.simulations.kv.expiry_checker import has_expiring_keys
from engine.testing.simulations.kv.expiry_workload import ExpiryClient
from engine.testing.simulations.kv.invariants import StoreInvariantChecker, check_linearizability
from engine.testing.simulations.kv.mutants import MUTANTS
from engine.testing.simulations.kv.simulated_replica import (
    CheckedCluster,
    KvNode,
    StoreNetwork,
    UptimeClock,
)
from engine.testing.simulations.kv.workload import (
    VERSIONED_KEY,
    PlannedRequest,
    SimulatedClient,
    SimulatedWatcher,
)
from engine.testing.simulations.raft.simulation import FAULTS as RAFT_FAULTS
from engine.testing.simulations.redis.mutants import MUTANTS as REDIS_MUTANTS
from engine.testing.simulations.redis.workload import RedisTraffic, has_redis_traffic
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.mutation import Patch, apply_patches
from engine.testing.simulator.runner import InvariantViolation, SimulationRunner
from engine.verify.history import History

LIVENESS_TIMEOUT: Nanos = 5 * SECOND
"""Time after the fault period within which everything must settle: ten elections, and the longest
lease."""
POLL_INTERVAL: Nanos = 20 * MILLISECOND
ISOLATED_LEADER_SHARE = 0.3
"""Share of the seeds with faults in which leaders are partitioned from the replicas but not from
clients: stale reads only show while two nodes consider themselves leader."""
SPLIT_TIMEOUT: Nanos = 2 * LAN_TIMEOUTS.election_max
"""Timeout of a request to a leader that is cut off. It is long enough for that leader to step down
first."""
EXPIRY_CLIENTS = 3
_SLOW_DELETION = Patch(cast("type", store_state), "EXPIRE_KEYS_MAX", lambda _: 1)

SHAPE: Mapping[str, Sequence[object]] = {
    "members": (3, 3, 3, 3, 5),
    "spares": (0, 0, 0, 1, 2),
    "clients": (2, 3, 4),
    "lanes": (1, 2),
    "watchers": (1, 2),
    "keys": (1, 2, 3),
    "reads": (0.3, 0.6),
    "leases": (0.0, 0.3, 0.5),
    "locks": (0.0, 0.3, 0.6),
    "think": (3 * MILLISECOND, 10 * MILLISECOND, 30 * MILLISECOND),
    "request_timeouts": (
        (None,),
        (None, None, SECOND // 4),
        (SECOND // 8, SECOND // 2),
        (SECOND // 2,),
    ),
    "session_timeout": (None, None, SECOND),
    "value_bytes": (None, None, 64),
    "timing": (LAN_TIMEOUTS,),
    "entries_max": (1, 8, 64),
    "snapshot_every": (0, 3, 3, 10, 40),
    "snapshot_bytes": (0, 0, 1000),
    "segment_bytes": (4096, 16384),
    "chunk_bytes": (256, 4096),
    "uncommitted_max": (4096, 1 << 20),
    "disk": (MILLISECOND // 5, MILLISECOND // 5, 5 * MILLISECOND),
    "target": ("any", "leader", "leader"),
}
FAULTS: Mapping[str, Sequence[object]] = {
    **RAFT_FAULTS,
    "late": (0.0, 0.05, 0.2),
    "term_length": (0, 100 * MILLISECOND, 300 * MILLISECOND),
    "kill": (0, 2, 6),
    "power": (0, 2, 6),
    "blackout": (0, 1, 2),
    "pause": (0, 2, 4),
    "cut": (0, 3, 8),
    "fail_sync": (0, 0, 2),
    "full": (0, 0, 1),
    "damage": (0, 0, 1),
    "change": (0, 0, 5),
    "wipe": (0, 0, 1),
    "transfer": (0, 3, 10),
    "client_partition": (0, 3, 8),
    "leader_isolation": (0, 5, 15),
}
"""Possible values of each kind of fault: those of the Raft simulation, partly with other rates, and
two kinds that only the store has."""


class KvCluster(CheckedCluster, StoreNetwork):
    """Simulated replicas, clients and watchers."""

    fault_probability = 0.25
    shape, faults, node_class = SHAPE, FAULTS, KvNode
    fault_period = 3 * SECOND // 2
    redis: RedisTraffic | None = None

    def start_clients(self) -> None:
        rng, plan, queue = self.queue.rng, self.plan, self.queue
        self.store_checker, self.history = StoreInvariantChecker(self), History()
        for name in self.member_ids:
            self.clocks[name] = UptimeClock(queue, rng.randrange(100 * SECOND))
        self.clients = [SimulatedClient(self, number) for number in range(plan["clients"])]
        if has_expiring_keys(queue.seed):
            self.clients += [ExpiryClient(self, plan["clients"] + n) for n in range(EXPIRY_CLIENTS)]
        self.watchers = [SimulatedWatcher(self, number) for number in range(plan["watchers"])]
        if has_redis_traffic(queue.seed):
            self.redis = RedisTraffic([self], is_sharded=False)
        first = self.clients[0]
        request = operations.configure(self._make_limits())
        first.submit(first.lanes[0], PlannedRequest("configure", request))
        if not self.counters["no faults"] and rng.random() < ISOLATED_LEADER_SHARE:
            plan["leader_isolation"] = FAULTS["leader_isolation"][-1]
        faults: dict[str, Callable[[], None]] = {
            "client_partition": self._partition_clients,
            "leader_isolation": self._isolate_leader,
        }
        for name, inject in faults.items():
            for _ in range(plan[name]):
                queue.schedule_within(self.faults_end_at, inject)

    def _make_limits(self) -> list[int | None]:
        chosen = {
            "session_timeout": self.plan["session_timeout"],
            "value_bytes": self.plan["value_bytes"],
            "history_events": 200,
        }
        assert chosen.keys() <= set(Limits._fields), chosen
        return [chosen.get(name) for name in Limits._fields]

    # --- faults ----------------------------------------------------------------------------------

    def _partition_clients(self) -> None:
        """Partition some clients from some replicas."""
        rng = self.queue.rng
        if self.faults_ended:
            return
        client_names = [c.name for c in self.clients] + [w.name for w in self.watchers]
        client_names += [one.process.name for one in self.redis.gateways] if self.redis else []
        affected = rng.sample(client_names, rng.randint(1, len(client_names)))
        names = list(self.member_ids)
        unreachable = rng.sample(names, rng.randint(1, len(names)))
        self.counters["clients partitioned"] += 1
        self._cut(affected, unreachable)
        self.queue.schedule_within(SECOND // 2, self.heal)

    def _isolate_leader(self) -> None:
        """Partition a leader from the other replicas, in one direction or both; clients still reach
        all of them."""
        leader, rng = self.leader(), self.queue.rng
        if leader is None or self.faults_ended:
            return
        self.counters["leader isolated"] += 1
        others = [name for name in self.member_ids if name != leader.name]
        if rng.random() < 0.5:
            self.block_links([leader.name], others)
        self.block_links(others, [leader.name])
        pause = rng.randrange(SECOND // 5, SECOND)
        self.queue.schedule(pause, self.heal)

    def _split_with_leader(self) -> None:
        """Cut the leader off from its followers while one client reaches only the leader, and let
        that client send a write or a read. Random faults rarely produce this situation.

        Call it only when the cluster has recovered from all faults. It must recover again
        afterwards.
        """
        leader, (near, far, *_) = self.leader(), self.clients
        if leader is None:
            return
        self.counters["split with leader"] += 1
        followers = [name for name in self.member_ids if name != leader.name]
        self._cut([near.name], followers)
        self._cut([far.name], [leader.name])
        if self.queue.rng.random() < 0.5:
            # The followers store an entry that its leader cannot commit, and the next one does.
            self.block_links(followers, [leader.name])
            self._run_request(near, near.make_write("put", b"key 0"))
        else:
            # The followers elect another leader at once, while the old one still serves reads.
            read = PlannedRequest("get", operations.get(b"key 0"), "key 0")
            leader.pause(MILLISECOND)  # the read then takes a round of heartbeats, not probes
            self._run_request(near, read)
            self._cut([leader.name], followers)
            self._run_request(far, far.make_write("put", b"key 0"))
            self._run_request(near, read)
        self.heal()
        self._settle_by = self.queue.now + LIVENESS_TIMEOUT

    def _cut(self, side: list[str], other_side: list[str]) -> None:
        """Cut two sets of processes off from each other, and break the connections between them."""
        self.block_links(side, other_side)
        self.block_links(other_side, side)
        for first, second in product(side, other_side):
            self.break_connections(first, second)

    def _run_request(self, client: SimulatedClient, request: PlannedRequest) -> None:
        """Run until a request has its response or has timed out."""
        client.submit(client.lanes[0], request, SPLIT_TIMEOUT)
        while not client.idle:
            self.queue.run_until(self.queue.now + MILLISECOND)

    # --- checks ----------------------------------------------------------------------------------

    def run(self) -> None:
        """Run until the fault period is over and everything has settled; then check what the
        clients observed."""
        with apply_patches((_SLOW_DELETION,) if has_expiring_keys(self.queue.seed) else ()):
            self.queue.run_until(self.faults_end_at + self.plan["timing"].election_max)
            if self.has_quorum():
                self._check_liveness()
        for client in self.clients:
            client.abandon_pending()
        for node in self.nodes():
            node.raft.check()
        check_linearizability(self.history, self.counters)
        if self.redis is not None:
            self.redis.check_history()

    def _check_liveness(self) -> None:
        """Check that all requests get responses after the faults (invariant 9), and that all
        replicas end with the same state (invariant 1). Call it only if a quorum still has its data.
        """
        self._settle_by = self.faults_end_at + LIVENESS_TIMEOUT
        self._wait_until("all requests have responses", self._all_idle)
        if not self.counters["no faults"]:
            self._split_with_leader()
        for number, client in enumerate(self.clients):
            client.submit(client.lanes[0], client.make_write("put", b"last %d" % number))
        self._wait_until("the last puts have responses", self._all_idle)
        for key in [
            b"log",
            b"both",
            b"lock",
            VERSIONED_KEY,
            *(b"key %d" % n for n in range(self.plan["keys"])),
        ]:
            first = self.clients[0]
            first.submit(first.lanes[0], PlannedRequest("get", operations.get(key), key.decode()))
            self._wait_until("the last gets have responses", self._all_idle)
        if self.redis is not None:
            self._settle_by = self.queue.now + LIVENESS_TIMEOUT
            self.redis.check_liveness(self._wait_until)
        self._wait_until("leases have expired", lambda: not self.store_checker.leased_keys())
        self._wait_until(
            "watchers have received all events", lambda: not any(w.is_behind for w in self.watchers)
        )
        self._wait_until("all replicas have applied all entries", self._replicas_agree)
        self.counters["liveness checked"] += 1

    def _wait_until(self, description: str, condition: Callable[[], bool]) -> None:
        """Run the simulation until the condition holds. Raises InvariantViolation (invariant 9) if
        the deadline for settling passes first."""
        deadline = self._settle_by
        while not condition():
            if self.queue.now > deadline:
                raise InvariantViolation(f"9: {description}: not by {deadline} ns; {self.nodes()}")
            self.queue.run_until(self.queue.now + POLL_INTERVAL)

    def _all_idle(self) -> bool:
        return all(client.idle for client in self.clients)

    def _replicas_agree(self) -> bool:
        leader = self.leader()
        if leader is None:
            return False
        current = leader.raft.membership.current
        nodes = [n for n in self.nodes() if isinstance(n, KvNode) and current.member(n.member_id)]
        indexes = {node.server.applied_index for node in nodes}
        if indexes != {len(self.store_checker.fingerprints) - 1}:
            return False
        states = {b"".join(node.handler.state_machine.snapshot_chunks()) for node in nodes}
        if len(states) > 1:
            raise InvariantViolation(f"1: there are {len(states)} states after entry {indexes}")
        return True


SIMULATION = SimulationRunner("kv", KvCluster, MUTANTS | REDIS_MUTANTS)

if __name__ == "__main__":
    raise SystemExit(SIMULATION.main())
