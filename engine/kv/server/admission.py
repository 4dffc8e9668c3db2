"""Admission of writes: the leader keeps the data of its group, with all shards, within the quota,
and within the memory and the disk of the smallest member.

The leader never refuses a write itself, since the request may be a retry of one that was already
carried out. Near the quota it *guards* the log entry instead. Before the clients' requests, it
inserts commands that lower `Limits.state_bytes` of each shard to the space left for that shard;
after them, it inserts commands that restore the limit. All replicas then refuse
the same requests, and only those that need more space. If memory or disk space is short, the entry
also compacts the event history.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Protocol

import msgpack  # type: ignore[import-untyped]

from engine.kernels.request_frames import shard_of_frame
from engine.kv import commands
from engine.kv.quota import DISK_QUOTA_MIN, MOVE_PERCENT, WARNING_PERCENT, QuotaFigures, format_size
from engine.kv.server.disk_watch import DiskReport, DiskWatch
from engine.kv.server.memory_watch import DATA_SHARE, MemoryReport, MemoryWatch
from engine.kv.sharding import UNSHARDED, number_for
from engine.kv.state.limits import LIMITS_MAX, Limits, by_position
from engine.kv.state.scans import share_memory
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.usage import LEASE_OVERHEAD, Usage, history_bytes, snapshot_bytes, usage_of
from engine.kv.validation import write_requests
from engine.record import Record
from engine.replica.request_handler import ENTRY_BYTES_MAX, Replica
from engine.runtime.stderr_log import ThrottledLog, log_info, log_warning
from engine.sansio import SECOND, Link, Nanos

DEFAULT_QUOTA = Limits().state_bytes
"""Default of `Limits.state_bytes`. While the limit has this value, it counts as not set, and the
flag `--quota` applies instead."""
HISTORY_SHARE = 1 / 20
"""Fraction of a replica's memory that the event history may always use. In addition, the history
may use any memory that is set aside for data but still free."""
HISTORY_DISK_SHARE = 1 / 8
"""Fraction of the disk's capacity for data that the event history may always use. In addition, the
history may use half of the capacity that the data leaves free."""
HISTORY_DISK_MIN = 2 << 20
GROWTH_MAX = 64
"""Upper bound on the bytes of memory that one byte of a write request can add to the data."""
CREDIT_BYTES = 1 << 14
"""Bytes of write requests that the leader admits before it computes the memory usage again. This is
the base amount: it is multiplied for groups with `CREDIT_SHARDS` shards or more, and grows with
each computation until the periodic check resets it."""
CREDIT_SHARDS = 16
CHECK_INTERVAL: Nanos = SECOND // 10
CHECK_SHARDS = 256
"""Number of shards that lengthens the pause between two checks of the quota by one
`CHECK_INTERVAL`. A check takes longer the more shards there are."""
RELIEF_PERCENT = 75
"""After a warning about the quota, the replica logs that all is well again only when less than this
percentage of the quota is in use."""
_NO_SPACE = msgpack.packb((commands.TOO_LARGE, "space"))

Frames = list[tuple[Link, bytes]]


class MachineHolder(Protocol):
    """Part of the request handler that `Admission` uses."""

    replica: Replica

    def served_machines(self) -> Mapping[int, KvStateMachine]: ...
    def moving_machines(self) -> Sequence[KvStateMachine]: ...
    def send(self, link: Link, message: object) -> None: ...


class Budget(Record):
    """Usage and limits of a replica at one moment, in bytes."""

    usage: Usage
    stored: int
    """Quota as stored in the replicated state (`Limits.state_bytes`)."""
    wanted: int | None
    """Quota that the operator has set, with `engine kv quota` or with `--quota`; None if none was
    set."""
    smallest: MemoryReport
    capacity: int
    """Memory that the data may take."""
    disk: DiskReport

    @property
    def memory_quota(self) -> int:
        return max(0, self.capacity - self.usage.overhead)

    @property
    def disk_quota(self) -> int:
        return max(DISK_QUOTA_MIN, self.disk.capacity - self.usage.disk_overhead)

    @property
    def quota(self) -> int:
        wanted = min(DEFAULT_QUOTA, self.disk_quota) if self.wanted is None else self.wanted
        return min(wanted, self.memory_quota)

    @property
    def room(self) -> int:
        return self.quota - self.usage.size

    @property
    def history_limit(self) -> int:
        memory = int(HISTORY_SHARE * self.smallest.memory) + max(0, self.capacity - self.usage.data)
        unused = max(0, self.disk.capacity - self.usage.size)
        disk = int(HISTORY_DISK_SHARE * self.disk.capacity) + unused // 2
        return min(memory, max(HISTORY_DISK_MIN, disk))


class Admission:
    """Enforces the quota on a replica. Every replica calls `check` once the time `check_at` is
    reached.

    `credit` is the number of bytes that can surely be written without exceeding the quota, and the
    leader subtracts each batch of writes from it. When it becomes negative, the leader calls
    `needs_guard`. If that returns True, it builds the log entry with `guard`, which adds commands
    that make the replicas refuse what does not fit.
    """

    def __init__(self, handler: MachineHolder) -> None:
        self._handler = handler
        self.memory, self.disk = MemoryWatch(), DiskWatch()
        self.credit = self._renewals = 0
        self.check_at: Nanos = 0
        self._leading_frames = 0
        """Number of the leader's own commands that `guard` put before the clients' requests in its
        last log entry. Their answers are not sent to clients."""
        self._refused_room: int | None = None
        """Free bytes of the quota at the time when a write was last refused, or None. While it is
        set, the store is reported as full; it is reset once there is clearly more room."""
        self._logged_state = "ok"
        self._has_logged_flag = False
        self._warned_quota = 0
        """The operator's quota at the time of the last warning that the disk is too small for the
        data, so that each setting causes only one warning."""
        self._move_log = ThrottledLog()

    def budget(self) -> Budget:
        """Return the current usage and limits."""
        handler, replica = self._handler, self._handler.replica
        served = handler.served_machines().values()
        now = replica.environment.now()
        smallest = self.memory.smallest(now)
        limits = {machine.limits.state_bytes for machine in served} - {DEFAULT_QUOTA}
        stored = min(limits, default=DEFAULT_QUOTA)
        wanted = stored if limits else smallest.quota or None
        usage = usage_of(served, handler.moving_machines())
        capacity = int(DATA_SHARE * smallest.memory)
        disk = self.disk.smallest(usage.size, now)
        return Budget(usage, stored, wanted, smallest, capacity, disk)

    # --- writes -----------------------------------------------------------------------------------

    def needs_guard(self, size: int) -> bool:
        """Return whether writes of `size` bytes could exceed the quota, or the event history is
        above its limit. Their log entry must then be built with `guard`, which enforces both.
        Otherwise set `credit` to the bytes that may be written before the next call."""
        budget = self.budget()
        usage, self.credit = budget.usage, 0
        safe_size = min(budget.room, budget.stored - usage.size) // GROWTH_MAX
        if size > safe_size or usage.history > budget.history_limit:
            return True
        # Grant credit only if the history cannot outgrow its limit. Even a short append adds the
        # whole value to the history.
        if usage.history_max <= budget.history_limit:
            shard_count = len(self._handler.served_machines())
            self._renewals += 1
            credit = CREDIT_BYTES * (1 + shard_count // CREDIT_SHARDS) * self._renewals**2
            self.credit = min(safe_size - size, credit)
        return False

    def guard(self, batch: Frames) -> tuple[Frames, int]:
        """Build the contents of a log entry that enforces the quota. It has commands that lower
        each shard's size limit to the space left, then the clients' requests from the start of
        `batch`, then commands that restore the limits. Return these as frames (encoded batches of
        requests), and how many items were taken from `batch`.

        Call it only after all earlier entries that change limits have been applied.
        """
        budget, served = self.budget(), self._handler.served_machines()
        size_max = min(ENTRY_BYTES_MAX, budget.capacity // 16, budget.disk_quota // 16)
        sizes: Counter[int] = Counter()
        count = size = 0
        for _, frame in batch:
            # A client's change of limits waits for the next entry, or restoring would undo it.
            if (count and size + len(frame) > size_max) or _changes_limits(frame):
                break
            sizes[shard_of_frame(frame)] += len(frame)
            count, size = count + 1, size + len(frame)
        before = self._compactions(budget)
        after = []
        for shard in sorted(sizes.keys() & served.keys()):
            limits = served[shard].limits
            lowered = _limits_for(served[shard], budget, sizes[shard] / (size or 1))
            before.append(leader_frame(shard, commands.configure(by_position(lowered))))
            restored = {name: getattr(limits, name) for name in lowered}
            after.append(leader_frame(shard, commands.configure(by_position(restored))))
        link, count, self._leading_frames = batch[0][0], max(1, count), len(before)
        frames = [(link, frame) for frame in before] + batch[:count]
        return frames + [(link, frame) for frame in after], count

    def _compactions(self, budget: Budget) -> list[bytes]:
        """If the event histories take too much space, return frames with COMPACT commands that
        discard the older half of each large history."""
        served, total = self._handler.served_machines(), budget.usage.history
        if total <= budget.history_limit:
            return []
        frames = []
        for shard, machine in sorted(served.items()):
            history, revision = machine.history, machine.revision
            if 2 * history_bytes(machine) * len(served) >= total:
                if len(history):
                    revision = history.events[history.head + (len(history) - 1) // 2][0]
                frames.append(leader_frame(shard, commands.compact(revision)))
        return frames

    def client_answers(self, answers: list[bytes], count: int) -> list[bytes]:
        """Return the `count` items of `answers` that go to clients. `answers` belongs to the last
        log entry that `guard` built, and so also answers the leader's own commands before and after
        the clients' requests. Also note whether a write was refused for lack of space."""
        answers = answers[self._leading_frames : self._leading_frames + count]
        if any(_NO_SPACE in answer for answer in answers):
            self._refused_room, self.check_at = self.budget().room, 0
        return answers

    def admits_shard_part(self, shard: int) -> bool:
        """Return whether the quota leaves room to receive the next chunk of an incoming shard. If
        not, log a warning."""
        figures = self.figures()
        if figures.percent >= MOVE_PERCENT:
            self._move_log.log(
                f"shard {shard} cannot arrive, since this group has {figures.describe()}: delete "
                "keys, raise the quota, or call the move off"
            )
        return figures.percent < MOVE_PERCENT

    # --- monitoring -------------------------------------------------------------------------------

    def figures(self) -> QuotaFigures:
        """Return the current quota and its use."""
        return self._figures(self.budget())

    def _figures(self, budget: Budget) -> QuotaFigures:
        quota, used = budget.quota, budget.usage.size
        if self._refused_room is not None:
            has_more_room = budget.room > self._refused_room + quota // 100
            if has_more_room or 100 * used < WARNING_PERCENT * quota:
                self._refused_room = None
        is_full = budget.room <= 0 or self._refused_room is not None
        is_lowered = quota < (DEFAULT_QUOTA if budget.wanted is None else budget.wanted)
        by_memory = is_lowered and quota == budget.memory_quota
        by_disk = is_lowered and not by_memory
        return QuotaFigures(quota, used, int(by_memory), int(is_full), int(by_disk))

    def check(self, now: Nanos) -> None:
        """Measure this replica's memory and disk space, report them to the other members, and log
        changes of the quota's state. Raises MemoryError if the memory is running out."""
        handler, raft = self._handler, self._handler.replica.raft
        if self.disk.is_active:
            self._check_disk(now)
        budget, served = self.budget(), handler.served_machines()
        share_memory([machine.scans for machine in served.values()], budget.history_limit // 2)
        self.memory.check(budget.usage, now)
        if (report := self.memory.due_report(raft.node_id, now)) is not None:
            for member in raft.membership.peers:
                link = raft.membership.links[member]
                handler.send(link, report)
                if self.disk.is_active:
                    handler.send(link, self.disk.own._replace(sender=raft.node_id))
        self.credit = self._renewals = 0
        if not handler.replica.has_backlog:  # otherwise the data may grow with every iteration
            self.check_at = now + CHECK_INTERVAL * (1 + len(served) // CHECK_SHARDS)
            self._log_changes(budget)

    def _check_disk(self, now: Nanos) -> None:
        """Measure the disk, and pass on what the log and the snapshots need for managing space: the
        number of replicas on the disk, and the expected size of a snapshot."""
        handler, replica = self._handler, self._handler.replica
        self.disk.voters = len(replica.raft.membership.voters)
        if self.disk.check(replica.log.free_disk_bytes(), now):
            replica.log.disk_sharers = self.disk.share.replicas
            self.memory.report_again()
        machines = [*handler.served_machines().values(), *handler.moving_machines()]
        replica.taker.state_bytes = sum(map(snapshot_bytes, machines))

    def _log_changes(self, budget: Budget) -> None:
        flag, figures = self.memory.own.quota, self._figures(budget)
        if flag and budget.stored not in (flag, DEFAULT_QUOTA) and not self._has_logged_flag:
            self._has_logged_flag = True
            log_info(f"--quota is ignored: `engine kv quota` has set {format_size(budget.stored)}")
        is_too_large = budget.usage.size > budget.disk_quota
        if is_too_large and budget.wanted and budget.wanted != self._warned_quota:
            self._warned_quota = budget.wanted
            log_warning(
                f"the data may fill the disk, which has space for {format_size(budget.disk_quota)}:"
                " delete keys, enlarge the disk, or lower the quota that was set"
            )
        state = figures.state
        if state == self._logged_state or (state == "ok" and figures.percent >= RELIEF_PERCENT):
            return
        self._logged_state, text = state, f"quota: {figures.describe()}"
        own = self._handler.replica.raft.node_id
        if figures.quota_by_memory:
            text += f"; member {budget.smallest.sender or own} has the least memory"
        elif figures.quota_by_disk:
            text += f"; member {budget.disk.sender or own} has the least disk space"
        if state == "ok":
            log_info(text)
        elif state == "full":
            log_warning(f"{text}; writes that need space are refused")
        else:
            log_warning(text)


def _limits_for(machine: KvStateMachine, budget: Budget, share: float) -> dict[str, int]:
    """Return temporary limits for a shard that may use the fraction `share` of the free quota.

    The limit on leases is a little more generous than that on bytes. A put with a ttl then fails
    with the error for a full store, not with the one for too many leases.
    """
    size = machine.size + int(share * budget.room)
    lease_room = max(0, budget.capacity + budget.capacity // 16 - budget.usage.data)
    leases = machine.limited_leases + int(share * lease_room) // LEASE_OVERHEAD
    return {
        "state_bytes": min(max(0, size), LIMITS_MAX.state_bytes),
        "leases": min(leases, machine.limits.leases),
    }


def leader_frame(shard: int, command: commands.Command) -> bytes:
    """Return a request frame with one command for `shard`, which the leader issues itself, without
    a client session."""
    number = 0 if shard == UNSHARDED else number_for(0, shard)
    return commands.pack_frame(number, commands.request(b"", 1, command))


def _changes_limits(frame: bytes) -> bool:
    return any(request[2] == commands.CONFIGURE for request in write_requests(frame))
