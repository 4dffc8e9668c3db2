"""Injects faults into a group of real replicas (`engine.testing.chaos.fault_plan` has the kinds).

    nemesis = Nemesis(group, check_available=probe)
    for fault in schedule(7, fault_kinds_for("kv"), 0.8):
        nemesis.inject(fault)

After each fault everything is healed, and `check_available` must return before the next one: it
checks that the group serves again.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from random import Random
from threading import Event
from time import monotonic
from typing import Any

from engine.errors import EngineError
from engine.replica.client_messages import Status
from engine.storage.log_format import HEADER_BYTES, parse_segment_name
from engine.testing.chaos.descriptor_exhaustion import DescriptorExhaustion
from engine.testing.chaos.fault_plan import FAULT_KINDS, Fault
from engine.testing.chaos.replica_group import POLL_SECONDS, ReplicaGroup
from engine.testing.chaos.shard_faults import ShardFaults
from engine.testing.chaos.sharded_store import ShardedStore
from engine.testing.chaos.transfers import BANDWIDTH, Transfers
from engine.testing.simulator.message_faults import LABRPC_UNRELIABLE, NO_FAULTS
from engine.waiting import Deadline, pause, wait_until

VOTERS_MIN = 3
"""Minimum number of voters: a group of two tolerates no failure, and could not change its members.
"""
RESET_INTERVAL = 0.06
"""Time between two resets of a connection: long enough for a handshake, so that there is a
connection to break."""
RECOVERY_KILLS = 3
JOURNAL_BYTES_MAX = 1 << 28
"""Size limit for the recording of a replica's writes, which is kept to simulate power losses.
Beyond it the replica is killed, so that the recording can be emptied."""
REPAIR_SECONDS = 20.0
EXIT_SECONDS = 20.0
DISK_FULL_SECONDS = 5.0
"""Time to wait for a disk fault to take effect once the replicas' logs have stopped growing. If no
replica is affected by then, the fault counts as having had no effect."""
EFFECT_ROUNDS_MAX = 10
MESSAGE_FAULTS = LABRPC_UNRELIABLE._replace(request_duplicate=0.2, reply_duplicate=0.1)


class Nemesis:
    """Injects faults into a group of replicas, one at a time, and heals each. Raises EngineError if
    that fails.

    `check_available` must block until the group serves. `clients` are the names under which clients
    use the proxy. `members` lists the current members; the group's other names are free for new
    ones. At least `members_min` members always remain (default: all but one, and at least three).
    Setting `stop_event` ends the current fault early, without healing.

    `sharded_store` is the store that the group belongs to, if it is sharded. `check_shards` must
    block until the given shards serve. `check_full_disks` must block until the group has served
    reads and, if its argument is true, has refused a write.
    """

    def __init__(
        self,
        group: ReplicaGroup,
        check_available: Callable[[], None],
        *,
        clients: Sequence[str] = (),
        members_min: int = 0,
        stop_event: Event | None = None,
        sharded_store: ShardedStore | None = None,
        check_shards: Callable[[Iterable[int]], None] = lambda _: None,
        check_full_disks: Callable[[bool], None] = lambda _: None,
    ) -> None:
        self.group, self.check_available, self.clients = group, check_available, list(clients)
        self.members = list(group.founders)
        self.members_min = members_min or max(VOTERS_MIN, len(self.members) - 1)
        self.injected: Counter[str] = Counter()
        """Number of injected faults by name."""
        self.missed: Counter[str] = Counter()
        """Number of disk faults that had no effect, by name; they are not in `injected`."""
        self.disk_effects = {"full_replicas": 0, "starts_on_full_disk": 0, "slow_replicas": 0}
        self.check_full_disks, self._has_missed = check_full_disks, False
        self.current_fault: Fault | None = None
        """The fault that is active now."""
        self.pauses_clients = False
        """True while clients should begin no operation, because bytes are being counted."""
        self.paused_seconds = 0.0
        self.duplication_count = 0
        self.duplicates_messages = False
        """True while messages are duplicated; `duplication_count` is the number of such periods so
        far."""
        self.recovery_times: list[float] = []
        """For each healed fault, the seconds from when all processes were running again until the
        group served."""
        self.notes: list[str] = []
        """Details of the last fault, for the log."""
        self.affected: list[str] = []
        """Members that the last fault was aimed at, if it has singled out some."""
        self.stop_event = stop_event or Event()
        self.sharded_store, self.check_shards = sharded_store, check_shards
        self.rng = random.Random(0)
        self._failed_syncs_before: dict[str, int] = {}
        """Number of failed syncs of each replica before its next sync was made to fail."""
        self._corrupted: set[str] = set()
        self._exhaustions: list[DescriptorExhaustion] = []

    @property
    def partitioned(self) -> bool:
        """Return whether a fault keeps replicas from reaching each other now."""
        return self.current_fault is not None and FAULT_KINDS[self.current_fault.name].partitions

    def inject(self, fault: Fault, on_injected: Callable[[], None] = lambda: None) -> None:
        """Inject a fault, call `on_injected`, keep the fault up for its duration, and heal it."""
        self.rng, self.notes, self.affected = random.Random(fault.seed), [], []
        self._has_missed = False
        repeat = ACTIONS[fault.name](self._injector_of(fault), fault.target)
        self.current_fault = fault
        deadline = monotonic() + fault.seconds
        on_injected()
        # The duration is a part of the fault.
        while (left := deadline - monotonic()) > 0 and not self.stop_event.is_set():
            self.stop_event.wait(min(left, RESET_INTERVAL) if repeat else left)
            if repeat:
                repeat()
        self.current_fault = None
        for exhaustion in self._exhaustions:
            exhaustion.close()
        self._exhaustions.clear()
        if self.stop_event.is_set():
            return
        self.heal()
        if self._has_missed:
            self.missed[fault.name] += 1
        else:
            self.injected[fault.name] += 1

    def _injector_of(self, fault: Fault) -> Nemesis | ShardFaults:
        if not FAULT_KINDS[fault.name].sharded:
            return self
        store = self.sharded_store
        assert store is not None, "the runner starts a sharded store for this fault"
        return ShardFaults(store, self.rng, self.notes, self.select_targets, self.check_shards)

    def heal(self) -> None:
        """End all faults, restart what is down, and wait until the group serves."""
        group = self.group
        group.proxy.accept()
        group.proxy.heal()
        group.proxy.delay("*", "*", "both", 0)
        group.proxy.limit("*", "*", 0)
        group.proxy.set_message_faults("*", "*", NO_FAULTS)
        self.duplicates_messages = False
        for power in group.powers.values():
            power.heal()
        if self.sharded_store is not None:
            self.sharded_store.stop_misplaced()
        for name in self.members:
            self._recover_member(name)
        failed = group.start_all([n for n in self.members if n not in group.running()])
        for name, reason in failed.items():
            self._replace_unstartable(name, reason)
        if self.sharded_store is not None:
            self.sharded_store.restart()
        healed_at = monotonic()
        self.check_available()
        self.recovery_times.append(monotonic() - healed_at)
        self._check_recovered()
        if self.sharded_store is not None:
            self.sharded_store.settle()

    def _recover_member(self, name: str) -> None:
        group, node = self.group, self.group.cluster.node(name)
        power, failed_before = group.powers.get(name), self._failed_syncs_before.pop(name, None)
        if node.running:
            group.cluster.resume(name)
            if power is not None and power.journal_bytes > JOURNAL_BYTES_MAX:
                group.kill(name, power=True)
        if failed_before is not None and group.powers[name].injected.failed_syncs > failed_before:
            self._await_exit(name)
            node.exit_reported = True
            group.kill(name, power=True)

    def _await_exit(self, name: str) -> None:
        """Wait for the exit of a replica whose sync has failed, and check its exit code."""
        node = self.group.cluster.node(name)
        if not wait_until(lambda: not node.running, EXIT_SECONDS * self.group.factor, POLL_SECONDS):
            raise EngineError(f"{name} continues after a failed sync: it must exit.")
        code = node.process.returncode
        if code != 1:
            raise EngineError(f"{name} exited with code {code} after a failed sync, not 1.")

    # --- recovery of damaged data ----------------------------------------------------------------

    def _check_recovered(self) -> None:
        """Wait until replicas with a damaged log or a lost disk have received the missing data
        from the others."""
        self.group.await_disk_recovery()
        deadline = Deadline(REPAIR_SECONDS * self.group.factor, POLL_SECONDS)
        while self._corrupted:
            for name, status in self.group.statuses(list(self._corrupted)).items():
                if not status.lost:
                    self._corrupted.discard(name)
            if self._corrupted and not deadline.wait():
                names = ", ".join(sorted(self._corrupted))
                raise EngineError(f"{names}: the damaged data was not recovered from the others.")

    def _replace_unstartable(self, name: str, reason: str) -> None:
        """Replace a replica that refuses to start because its files are damaged, as an operator
        would.

        Any other reason raises EngineError.
        """
        if name not in self._corrupted or '"exit_code": 6' not in reason:
            raise EngineError(reason)
        self._corrupted.discard(name)
        self.notes.append(f"{name} refused to start, and was replaced: {reason}")
        self._replace_member(name)

    def _replace_member(self, name: str) -> None:
        replacement = self._spare_name() or name
        if replacement == name:
            self.group.remove(name)
            self.group.add(name)
        else:
            self.group.replace(name, replacement)
        self.members[self.members.index(name)] = replacement

    # --- targets ---------------------------------------------------------------------------------

    def leader(self) -> str:
        """Return the leader, or a random member if there is none at the moment."""
        leader = self.group.current_leader(self.members)
        return leader if leader in self.members else self.rng.choice(self.members)

    def select_targets(self, target: str) -> list[str]:
        """Return the members that a fault with this target applies to."""
        total = len(self.members)
        count = {"one": 1, "minority": max(1, (total - 1) // 2), "majority": total // 2 + 1}
        if target == "leader":
            self.affected = [self.leader()]
        else:
            self.affected = self.rng.sample(self.members, count.get(target, total))
        return list(self.affected)

    def _spare_name(self) -> str:
        return next((name for name in self.group.names if name not in self.members), "")

    # --- processes -------------------------------------------------------------------------------

    def quiet(self, _: str) -> None:
        """Inject nothing."""

    def kill(self, target: str) -> None:
        self.group.kill(*self.select_targets(target))

    def power_loss(self, target: str) -> None:
        self.group.kill(*self.select_targets(target), power=True)

    def kill_recovering(self, target: str) -> None:
        names = self.select_targets(target)
        self.group.kill(*names, power=True)
        for _ in range(RECOVERY_KILLS):
            for name in names:
                self.group.start(name, wait=False)
            pause(self.rng.uniform(0, 0.4))
            self.group.kill(*names, power=self.rng.random() < 0.7)

    def pause(self, target: str) -> None:
        for name in self.select_targets(target):
            self.group.cluster.pause(name)

    def descriptors(self, target: str) -> None:
        for name in self.select_targets(target):
            self._exhaustions.append(self.group.exhaust_descriptors(name))
            self.notes.append(f"{name} has {self._exhaustions[-1].usage}")

    # --- network ---------------------------------------------------------------------------------

    def partition(self, near: Sequence[str], far: Sequence[str]) -> None:
        """Drop all messages between these two groups of replicas."""
        for first in near:
            for other in far:
                if first != other:
                    self.group.proxy.cut(first, other)
                    self.group.proxy.cut(other, first)

    def isolate(self, target: str) -> None:
        self.partition(self.select_targets(target), self.group.names)

    def split(self, _: str) -> None:
        near = self.affected = self.rng.sample(self.members, (len(self.members) - 1) // 2)
        self.partition(near, [name for name in self.group.names if name not in near])

    def bridge(self, _: str) -> None:
        _, *others = self.rng.sample(self.members, len(self.members))
        half = len(others) // 2
        self.partition(others[:half], others[half:])

    def ring(self, _: str) -> None:
        """Partition the members into a ring: each reaches only its nearest neighbours, just enough
        of them to form a majority with it."""
        names = self.rng.sample(self.members, len(self.members))
        count, reach = len(names), (len(names) // 2 + 1) // 2
        for index, name in enumerate(names):
            for other_index, other in enumerate(names[:index]):
                if min(index - other_index, count - index + other_index) > reach:
                    self.partition([name], [other])

    def one_link(self, target: str) -> None:
        (near,) = self.select_targets(target)
        self.partition([near], [self.rng.choice([name for name in self.members if name != near])])

    def one_way(self, target: str) -> None:
        """Drop all messages in one direction: either those that a replica sends, or those it
        receives."""
        (name,) = self.select_targets(target)
        outgoing, incoming = self.rng.choice((("request", "reply"), ("reply", "request")))
        for other in self.group.names:
            if other != name:
                self.group.proxy.cut(name, other, outgoing)
                self.group.proxy.cut(other, name, incoming)

    def delay(self, target: str) -> None:
        seconds = self.rng.uniform(0.01, 0.1)
        name = "*" if target == "all" else self.leader()
        self.group.proxy.delay(name, "*", "both", seconds)
        self.group.proxy.delay("*", name, "both", seconds)

    def slow_links(self, target: str) -> None:
        """Measure transfers while the other clients wait, and then limit all links."""
        self.pauses_clients, began_at = True, monotonic()
        try:
            with Transfers(self.group, self.members, self.sharded_store, self.notes) as transfers:
                if target == "clients":
                    transfers.check_requests()
                else:
                    transfers.check_replication(self.rng, self.partition)
        finally:
            self.pauses_clients = False
            self.paused_seconds += monotonic() - began_at
        self.group.proxy.limit("*", "*", BANDWIDTH)

    def resets(self, target: str) -> Callable[[], None]:
        """Reset the target's connections, and return a function that resets them again."""
        names = {"peers": self.group.names, "clients": self.clients}.get(target, ["*"])

        def reset() -> None:
            for name in names:
                self.group.proxy.refuse(name, "*")
                self.group.proxy.accept(name, "*")

        reset()
        return reset

    def weather(self, _: str) -> None:
        self.duplication_count, self.duplicates_messages = self.duplication_count + 1, True
        self.group.proxy.set_message_faults("*", "*", MESSAGE_FAULTS)

    # --- disks -----------------------------------------------------------------------------------

    def slow_sync(self, target: str) -> None:
        powers = {name: self.group.powers[name] for name in self._disk_targets(target)}
        before = {name: power.injected.slow_syncs for name, power in powers.items()}
        for power in powers.values():
            power.delay_syncs(self.rng.uniform(50, 400))
        self.disk_effects["slow_replicas"] += self._await_effect(
            list(powers), len(powers), lambda one, _: powers[one].injected.slow_syncs > before[one]
        )

    def failing_sync(self, target: str) -> None:
        for name in self.select_targets(target):
            self._failed_syncs_before[name] = self.group.powers[name].injected.failed_syncs
            self.group.powers[name].fail_sync(times=1)

    def full_disk_logs(self, target: str) -> None:
        self.full_disk(target, logs=True)

    def full_disk(self, target: str, *, logs: bool = False) -> None:
        """Fill disks; with `logs`, writes to stderr fail as well."""
        self._fill_disks(self._disk_targets(target), logs=logs)

    def full_disk_restart(self, target: str) -> None:
        names = self._disk_targets(target)
        if not self._fill_disks(names):
            return
        self.group.kill(*names, power=self.rng.random() < 0.5)
        for name in names:
            self.group.powers[name].fail_writes()
        if failed := self.group.start_all(names):
            raise EngineError(f"A replica does not start on a full disk: {min(failed.values())}")
        self.disk_effects["starts_on_full_disk"] += len(names)
        self.check_full_disks(False)

    def _disk_targets(self, target: str) -> list[str]:
        if self.sharded_store is not None:  # a group without shards writes nothing
            self.sharded_store.rebalance()
        return self.select_targets(target)

    def _fill_disks(self, names: list[str], *, logs: bool = False) -> bool:
        """Make the disks of these replicas full, and wait until the replicas run out of space in
        their logs. Return whether at least one did."""
        for name in names:
            self.group.powers[name].fail_writes()
            if logs:
                self.group.powers[name].fail_stderr()
            # Request a snapshot, which fails and so releases the preallocated log segments. The
            # replica could otherwise write into them for minutes.
            self.group.take_snapshot(name, self.notes)
            self.group.close_admin_connections(name)
        # Once this many disks are full, no write commits, so the other logs stop growing.
        blocking = (len(self.members) + 1) // 2
        full = self._await_effect(names, min(len(names), blocking), lambda _, status: status.full)
        self.disk_effects["full_replicas"] += full
        if full:
            self.check_full_disks(full >= blocking)
        return full > 0

    def _await_effect(
        self, names: list[str], count: int, is_affected: Callable[[str, Status], bool]
    ) -> int:
        """Wait until `is_affected` shows that a disk fault has hit `count` of the replicas `names`.
        Give up if their logs stop growing, or after a time limit.

        Return the number of affected replicas. If it is 0, the fault is recorded as having had no
        effect.
        """
        timeout, ends = DISK_FULL_SECONDS * self.group.factor, 0
        deadline = Deadline(timeout, POLL_SECONDS)
        give_up_at = monotonic() + EFFECT_ROUNDS_MAX * timeout
        while True:
            statuses = self.group.statuses(names)
            affected = sum(is_affected(*item) for item in statuses.items())
            if (now := sum(status.last for status in statuses.values())) > ends:
                ends = now
                deadline.renew()
            is_over = self.stop_event.is_set() or monotonic() > give_up_at
            if affected >= count or is_over or not deadline.wait():
                break
        if not affected:
            self._has_missed = True
            self.notes.append("it had no effect")
        return affected

    def flip_log(self, target: str) -> None:
        for name in self._kill_for_corruption(target):
            self.notes += flip_log(self.group.data_dir(name), self.rng)

    def flip_snapshot(self, target: str) -> None:
        for name in self._kill_for_corruption(target):
            self.notes += flip_snapshots(self.group.data_dir(name), self.rng)

    def lost_disk(self, target: str) -> None:
        self.group.lose_disks(*self.select_targets(target))

    def _kill_for_corruption(self, target: str) -> list[str]:
        names = self.select_targets(target)
        self.group.kill(*names)
        for name in names:
            if name in self.group.powers:
                self.group.powers[name].mark_durable()  # a power loss must not undo the damage
        self._corrupted |= set(names)
        return names

    # --- membership and leadership ---------------------------------------------------------------

    def add(self, _: str) -> None:
        name = self._spare_name()
        if name:
            self.group.add(name)
            self.members.append(name)
        elif len(self.members) <= self.members_min:
            self.notes.append("there is no spare, and no member can be removed")
        else:
            self.notes.append("there is no spare, so a member is removed")
            self.remove("one")

    def remove(self, target: str) -> None:
        if len(self.members) <= self.members_min:
            self.notes.append("there are few members, so one is added")
            self.add("")
            return
        (name,) = self.select_targets(target)
        self.group.remove(name)
        self.members.remove(name)

    def remove_living(self, target: str) -> None:
        """Kill some members, then remove another one.

        The leader must refuse if the remaining members would have no running majority. The group
        must keep serving whether or not the member is removed.
        """
        can_remove = self._can_remove(len(self.select_targets(target)))
        if can_remove and len(self.members) <= self.members_min:
            self.notes.append("there are few members, so one is added first")
            self.add("")
        dead = self.select_targets(target)
        self.group.kill(*dead)
        self.check_available()
        name = self.rng.choice([name for name in self.members if name not in dead])
        if self._can_remove(len(dead)):
            self.group.remove(name)
            self.members.remove(name)
        else:
            self.notes.append(self.group.expect_removal_refused(name))
        self.check_available()

    def _can_remove(self, dead: int) -> bool:
        """Return whether a majority still runs if one more member is removed while `dead` are
        down."""
        left = len(self.members) - 1
        return left - dead > left // 2

    def replace(self, target: str) -> None:
        (name,) = self.select_targets(target)
        self.group.kill(name)
        self._replace_member(name)

    def lead(self, _: str) -> None:
        for _attempt in range(3):
            leader = self.leader()
            target = self.group.ids[self.rng.choice(self.members)]
            try:
                self.group.admin_client(leader).transfer_leadership(target)
            except EngineError as error:  # the target leads already, or the leader has changed
                self.notes.append(str(error))
                self.group.close_admin_connections(leader)

    def snapshot(self, target: str) -> None:
        for name in self.select_targets(target):
            self.group.take_snapshot(name, self.notes)


ACTIONS: dict[str, Callable[[Any, str], Callable[[], None] | None]] = {
    name: getattr(ShardFaults if kind.sharded else Nemesis, name.replace("-", "_"))
    for name, kind in FAULT_KINDS.items()
}
"""The method of `Nemesis` that injects each kind of fault, and is named after it. A method may
return a function, which is then called repeatedly while the fault lasts."""


# --- corruption of the files of a stopped replica -------------------------------------------------


def flip_log(home: Path, rng: Random) -> list[str]:
    """Flip one bit in the written part of a replica's log, and return a description of its place.
    Do nothing if the log is empty."""
    written: list[tuple[Path, int]] = []
    for path in sorted((home / "log").iterdir()):
        if parse_segment_name(path.name) is not None:
            size = len(path.read_bytes()[:-HEADER_BYTES].rstrip(b"\0"))
            if size > HEADER_BYTES:
                written.append((path, size))
    if not written:
        return []
    path, size = rng.choices(written, [size for _, size in written])[0]
    return [_flip_bit(path, rng.randrange(HEADER_BYTES, size), rng)]


def flip_snapshots(home: Path, rng: Random) -> list[str]:
    """Flip a bit in a replica's newest snapshot, and sometimes in the one before it too. Return a
    description of each place."""
    snapshots = [path for path in (home / "log").glob("snapshot-*") if not path.suffix]
    newest = sorted(snapshots, reverse=True)[: rng.choice((1, 1, 2))]
    return [_flip_bit(path, rng.randrange(path.stat().st_size), rng) for path in newest]


def _flip_bit(path: Path, offset: int, rng: Random) -> str:
    bit = rng.randrange(8)
    with open(path, "r+b") as file:
        file.seek(offset)
        old = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([old ^ 1 << bit]))
    return f"bit {bit} of byte {offset} of {path.parent.parent.name}/{path.name}"
