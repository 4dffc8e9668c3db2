"""Replicated state of one group in a sharded store.

Each shard is a `KvStateMachine` of its own, with its own revision, clock, sessions, leases and
event history, so it can move to another group without clients noticing a change. Whether this group
may carry out a request is decided when its entry is applied, not when it arrives.

A shard that this group has stored is in one of three states:

* *serving*: requests are carried out. That is still so while another group already owns the shard
  but has not taken it over.
* *frozen*: another group takes it over or has done so. The copy here is kept until that group has
  stored the shard durably.
* *arriving*: this group owns the shard and copies it from the group that holds it.

At any time at most one group serves a shard. The owner copies a snapshot and the entries that
follow it. Then the holder freezes the shard, which is an entry in its log, and hands over the last
entries with a digest. The new owner serves the shard once its copy has the same digest. Each move
is identified by `since`, the number of the configuration that caused it. So two groups can tell
whether a frozen and an arriving copy belong to the same move.

Time stands still for a shard while it is frozen, so leases can only last longer.
"""

from __future__ import annotations

from collections.abc import Iterator

from engine.errors import DamagedData
from engine.kernels.checksum import crc32c
from engine.kernels.key_table import OrderedHashTable
from engine.kernels.kv_get import read_shards
from engine.kernels.request_frames import decode_entry, group_by_shard, shard_of_frame
from engine.kv.commands import READ_BYTES_MAX, ROWS_MAX
from engine.kv.format_level import EFFECTS_LEVEL, FIRST_LEVEL, level_after
from engine.kv.sharding import (
    NO_GROUP,
    SHARDS_MAX,
    GroupEndpoints,
    ShardConfiguration,
    initial_sharding,
    shard_of,
)
from engine.kv.state.leases import LeaseTable
from engine.kv.state.limits import Limits
from engine.kv.state.row_table import FIRST_CONTAINER
from engine.kv.state.scans import Scan
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import ReadClock, StateInfo
from engine.sansio import Link, Nanos
from engine.shards.group.held_shards import ArrivingShard, FrozenShard, ServedShard
from engine.shards.group.held_shards import apply_to_shard as apply_to_shard
from engine.shards.group.log_commands import (
    COMMAND_VERSION,
    AdoptConfiguration,
    DeleteShard,
    EnableSharding,
    FreezeShard,
    LoadShard,
    LogCommand,
    RecordIdentities,
    RecordOldLocks,
    ResumeShard,
    decode_command,
)
from engine.shards.messages import ABANDONED, PENDING, TAKEN_OVER
from engine.shards.registry import Registry, merge_registries

REFUSED = b"\xc1"
"""Marker returned in place of an answer frame when this group does not serve the request's shard.
No real answer frame begins with this byte."""
DEFAULT_LIMITS = Limits()
HISTORY_BYTES_MIN = 1 << 20
HISTORY_EVENTS_MIN = 1 << 10
"""Lower bounds on the size limits of a shard's event history. A store's limits are divided among
its shards, but not below these values."""


class GroupState:
    """Replicated state of one group of a sharded store. It implements
    `engine.kv.server.replicated_store.ReplicatedStore`.

    `group` is the group's number in the sharded store. `raft_group` is the number that tags its log
    entries, which is the same in all groups.
    """

    def __init__(
        self,
        raft_group: int,
        group: int,
        shard_count: int,
        controllers: tuple[str, ...] = (),
        limits: Limits = DEFAULT_LIMITS,
    ) -> None:
        self.raft_group, self.group = raft_group, group
        self.limits = limits
        """Limits, such as the size of the event history, with which this group creates the state
        machine of a shard."""
        self.time: Nanos = 0
        self.read_clock: ReadClock | None = None
        """Clock by which reads decide whether a key has expired. It is set only while the leader
        answers reads, and is not replicated."""
        self.digest = 0
        self.format_level = FIRST_LEVEL
        self.identity = ""
        self.registry: Registry | None = None
        """This group's copy of the shard controller's record of the random identities of the store
        and of each group; None until the controller has accepted this group."""
        self.old_lock_keys: tuple[bytes, ...] | None = None
        """Keys of the locks that were taken before the store was sharded
        (`engine.shards.group.old_locks`); None until they are known for all shards."""
        start = initial_sharding(shard_count, controllers)
        self.configuration: ShardConfiguration = start._replace(number=-1)
        """Last shard configuration that the group has adopted. Its number is -1 until the first one
        is adopted."""
        self.serving: dict[int, ServedShard] = {}
        self.frozen: dict[int, FrozenShard] = {}
        self.arriving: dict[int, ArrivingShard] = {}
        self.received: dict[int, int] = {}
        """For each shard, the number of the configuration in which this group last took it over."""
        self.owner_history: list[tuple[int, ...]] = [()] * shard_count
        """All groups that have owned each shard, the latest first. One of them holds it."""
        self.endpoints: dict[int, GroupEndpoints] = {}
        """Endpoints of all groups, also of those that have left."""
        self.changed_shards: set[int] = set()
        """Shards that have changed since the caller last cleared this set."""
        self.applied_commands: list[LogCommand] = []
        """Commands that were applied since the caller last cleared this list."""
        self.outbox: list[tuple[bytes, bytes]] | None = []
        """Pub/sub messages that applied entries have published, shared by all shards that the group
        serves; see `StoreState.outbox`."""
        self._deadlines: dict[int, Nanos] = {}
        """For each shard, the time at which its next lease expires, by the group's clock."""

    @property
    def shard_count(self) -> int:
        return len(self.configuration.owners)

    @property
    def is_empty(self) -> bool:
        """Return whether the group has neither a configuration nor shards."""
        return self.configuration.number < 0 and not self.serving

    @property
    def is_retired(self) -> bool:
        """Return whether this group was declared lost and replaced by a restored group with the
        same number."""
        return self.registry is not None and self.identity in self.registry.retired

    def identity_of(self, group: int) -> str:
        """Return the random ID that tells the real group number `group` from any other that is
        started under that number, or "" if this group does not know it."""
        return "" if self.registry is None else self.registry.identity_of(group)

    def new_machine(self, shard: int) -> KvStateMachine:
        """Return an empty state machine for a shard."""
        machine = KvStateMachine(self.raft_group)
        machine.leases.id_step, machine.leases.id_residue = self.shard_count, shard
        machine.limits, machine.group_level = self.limits, self.format_level
        return machine

    # --- entries ----------------------------------------------------------------------------------

    def apply(self, body: bytes) -> list[bytes]:
        """Apply a committed entry. Returns one answer for each request frame: `REFUSED` if this
        group does not serve its shard."""
        answers: list[bytes] = []
        if body[:1] == bytes((COMMAND_VERSION,)):
            command = decode_command(body)
            if command is not None:
                self.apply_command(command)
                self.applied_commands.append(command)
        else:
            entry = decode_entry(body)
            if entry is not None and entry[0] == self.raft_group:
                self.time = max(self.time, entry[1])
                answers = self._apply_frames(entry[2])
            else:
                self.format_level = level_after(body, self.format_level)
                for held in (self.serving, self.frozen, self.arriving):
                    for shard in held.values():
                        shard.machine.group_level = self.format_level
        self.digest = crc32c(b"".join(answers), crc32c(body, self.digest))
        return answers

    def _apply_frames(self, frames: list[bytes]) -> list[bytes]:
        answers = [REFUSED] * len(frames)
        for shard, (positions, batch) in group_by_shard(frames).items():
            served = self.serving.get(shard)
            if served is not None:
                results = served.apply(self.time, batch)
                self._on_shard_changed(shard, served)
                for position, answer in zip(positions, results, strict=True):
                    answers[position] = answer
        if self._deadlines:
            self._expire_leases()
        return answers

    def _on_shard_changed(self, shard: int, served: ServedShard) -> None:
        self.changed_shards.add(shard)
        if (deadline := served.machine.next_deadline()) is not None:
            self._deadlines[shard] = deadline - served.offset
        elif shard in self._deadlines:
            del self._deadlines[shard]

    def _expire_leases(self) -> None:
        """Expire the leases that are due, in each served shard that has any."""
        for shard in [one for one, at in self._deadlines.items() if at <= self.time]:
            served = self.serving[shard]
            served.apply(self.time, [])
            self._on_shard_changed(shard, served)

    def next_deadline(self) -> Nanos | None:
        """Return the time at which the next lease in any shard that this group serves expires; None
        if there is none."""
        return min(self._deadlines.values()) if self._deadlines else None

    # --- moves ------------------------------------------------------------------------------------

    def apply_command(self, command: LogCommand) -> None:
        """Apply a command of `engine.shards.group.log_commands`. One that arrives too late, or
        twice, has no effect."""
        is_new = isinstance(command, RecordIdentities | RecordOldLocks)
        if is_new and self.format_level == FIRST_LEVEL:
            return
        self.time = max(self.time, command.time)
        if self.is_retired:
            return
        if isinstance(command, RecordIdentities):
            self._record_identities(command)
        elif isinstance(command, RecordOldLocks):
            self.old_lock_keys = command.keys
            for served in self.serving.values():
                served.machine.old_lock_keys = command.keys
        elif isinstance(command, AdoptConfiguration):
            self._adopt(command.configuration)
        elif isinstance(command, LoadShard):
            self._load(command)
        elif isinstance(command, FreezeShard):
            self._freeze(command)
        elif isinstance(command, ResumeShard | DeleteShard):
            frozen = self.frozen.get(command.shard)
            if frozen is not None and frozen.since == command.since:
                del self.frozen[command.shard]
                if isinstance(command, ResumeShard):
                    self._resume(command.shard, frozen.machine)

    def _record_identities(self, command: RecordIdentities) -> None:
        """Store the random identity of this group unless it has one, and merge the identities of
        all groups that `command` lists into those known here. If they show that this group has been
        replaced by a restored one, stop serving all shards permanently."""
        self.identity = self.identity or command.identity
        if command.registry is not None:
            self.registry = merge_registries(self.registry or command.registry, command.registry)
        if self.is_retired:
            self.arriving.clear()
            for shard in sorted(self.serving):
                self._stop_serving(shard, NO_GROUP, self.configuration.number)

    def can_adopt(self, following: ShardConfiguration) -> bool:
        """Return whether the group may adopt `following` as its next configuration.

        Configurations are adopted one by one, since each may move a shard. The only exception is
        the first configuration of a rebuilt controller, which assigns all shards anew and so may
        follow a gap.
        """
        if {len(following.owners), len(following.since)} != {self.shard_count}:
            return False
        distance = following.number - self.configuration.number
        if distance > 1 and self.format_level > FIRST_LEVEL:
            return set(following.since) == {following.number}
        return distance == 1

    def _adopt(self, following: ShardConfiguration) -> None:
        current = self.configuration
        if not self.can_adopt(following):
            return
        self.configuration = following
        self.endpoints.update(following.groups)
        for shard, (before, owner) in enumerate(zip(current.owners, following.owners, strict=True)):
            if following.number > current.number + 1:  # any group may have got the shard meanwhile
                history = (*self.owner_history[shard], *following.groups)
                self.owner_history[shard] = tuple(dict.fromkeys(history))
            is_reassigned = following.since[shard] != current.since[shard]
            if owner == before and not (is_reassigned and self.format_level > FIRST_LEVEL):
                continue
            if owner == self.group:
                self._gain(shard, following.since[shard])
            elif before == self.group:
                self.arriving.pop(shard, None)
            if owner != NO_GROUP:
                earlier = [group for group in self.owner_history[shard] if group != owner]
                self.owner_history[shard] = (owner, *earlier)

    def _gain(self, shard: int, since: int) -> None:
        if shard in self.serving:  # no other group has taken it over
            self.received[shard] = since
        elif not self.owner_history[shard]:  # it never had an owner, so it is empty
            self._serve(shard, self.new_machine(shard), since)
        else:
            self.arriving[shard] = ArrivingShard(self.new_machine(shard), since)

    def _serve(self, shard: int, machine: KvStateMachine, since: int) -> None:
        self.received[shard] = since
        self.frozen.pop(shard, None)  # a copy from before the shard came back
        self.arriving.pop(shard, None)
        self.add_served(shard, machine, machine.time - self.time)

    def add_served(self, shard: int, machine: KvStateMachine, offset: Nanos) -> None:
        """Add a shard, whose state is `machine`, to those that this group serves. `offset` is the
        shard's clock minus the group's clock."""
        machine.old_lock_keys, machine.outbox = self.old_lock_keys, self.outbox
        served = self.serving[shard] = ServedShard(machine, offset)
        self._on_shard_changed(shard, served)

    def _load(self, command: LoadShard) -> None:
        shard, position = command.shard, command.position
        arriving = self.arriving.get(shard)
        if arriving is None or arriving.since != command.since:
            return
        if position == 0 and command.copy != arriving.copy:  # the copy starts again
            arriving = ArrivingShard(self.new_machine(shard), command.since)
            self.arriving[shard], arriving.copy = arriving, command.copy
        if (arriving.copy, arriving.position) != (command.copy, position):
            return
        try:
            for item in command.items:
                arriving.load(item)
        except DamagedData:  # the other group has another version, or is corrupt
            self.arriving[shard] = ArrivingShard(self.new_machine(shard), command.since)
            return
        arriving.position += len(command.items)
        if command.digest is not None:
            if arriving.loader.complete and arriving.machine.digest == command.digest:
                self._serve(shard, arriving.machine, command.since)
            else:
                self.arriving[shard] = ArrivingShard(self.new_machine(shard), command.since)

    def _freeze(self, command: FreezeShard) -> None:
        """Stop serving a shard so that its new owner can take it over. The command is ignored
        unless the group's current configuration still calls for this move."""
        shard, configuration = command.shard, self.configuration
        if shard not in self.serving or command.group == self.group:
            return
        if (configuration.owners[shard], configuration.since[shard]) != (
            command.group,
            command.since,
        ):
            return
        self._stop_serving(shard, command.group, command.since)

    def _stop_serving(self, shard: int, group: int, since: int) -> None:
        served = self.serving[shard]
        served.apply(self.time, [])  # the new owner continues from this time
        del self.serving[shard]
        self._deadlines.pop(shard, None)
        self.changed_shards.add(shard)
        self.frozen[shard] = FrozenShard(served.machine, group, since)

    def _resume(self, shard: int, machine: KvStateMachine) -> None:
        """Start again to serve a shard that this group had stopped serving for a handover, because
        the handover was abandoned. If the configuration assigns the shard to another group, this
        group serves it until that group takes it over."""
        since = self.received.get(shard, 0)
        if self.configuration.owners[shard] == self.group:
            since = self.configuration.since[shard]
        self._serve(shard, machine, since)

    def likely_holder(self, shard: int) -> int:
        """Return the group that probably serves a shard which this group does not serve; `NO_GROUP`
        if none is known."""
        if shard in self.frozen:
            return self.frozen[shard].group
        others = [group for group in self.owner_history[shard] if group != self.group]
        return others[0] if others else NO_GROUP

    def takeover_state(self, shard: int, since: int) -> int:
        """Return the state of the move by which configuration `since` assigned a shard to this
        group: `TAKEN_OVER` if the group has stored the shard, `PENDING` if it may still do so, or
        `ABANDONED` if it never will. Only `PENDING` can change later."""
        if self.received.get(shard, -1) >= since:
            return TAKEN_OVER
        arriving = self.arriving.get(shard)
        waits = arriving is not None and arriving.since == since
        return PENDING if waits or self.configuration.number < since else ABANDONED

    # --- reads ------------------------------------------------------------------------------------

    def read(self, frame: bytes) -> bytes:
        """Carry out a frame of reads and return the answer frame; `REFUSED` if this group does not
        serve the shard."""
        served = self.serving.get(shard_of_frame(frame))
        if served is None:
            return REFUSED
        self._set_clocks(served)
        answer = served.machine.read(frame)
        served.machine.read_clock = None
        return answer

    def _set_clocks(self, served: ServedShard) -> None:
        """Bring a shard's clocks up to date with the group's before a read, so that the read sees
        which keys have expired. The caller must set the shard's `read_clock` back to None
        afterwards."""
        served.machine.time = self.time + served.offset  # it may be behind without requests
        served.machine.read_clock = self.read_clock

    def read_frames(self, frames: list[tuple[Link, bytes]], bytes_max: int) -> list[bytes]:
        """Carry out frames of reads like `read`, and return their answers, stopping once the
        answers total `bytes_max` bytes. Compiled code answers plain gets, because splitting
        requests by shard produces many small frames."""
        return read_shards(frames, self._table_of, self.read, bytes_max, READ_BYTES_MAX, ROWS_MAX)

    def _table_of(self, shard: int) -> tuple[OrderedHashTable, int] | None:
        """Return the key table and the revision of a shard, for reading keys directly. Return None
        if this group does not serve the shard, or if the table may contain expired keys that a read
        must not see."""
        if (served := self.serving.get(shard)) is None:
            return None
        machine = served.machine
        if machine.leases.rows:
            self._set_clocks(served)
            may_hide_keys = machine.may_have_expired_keys()
            machine.read_clock = None
            if may_hide_keys:
                return None
        return machine.key_table.records, machine.revision

    def time_of(self, shard: int) -> Nanos | None:
        """Return the replicated time of a shard, or None if this group does not serve it."""
        served = self.serving.get(shard)
        return None if served is None else self.time + served.offset

    # --- figures ----------------------------------------------------------------------------------

    def info(self) -> StateInfo:
        """Return the store's statistics, such as its number of keys, summed over the shards that
        this group serves."""
        infos = [served.machine.info() for served in self.serving.values()]
        columns = zip(*infos, strict=True) if infos else [(0,)] * len(StateInfo._fields)
        return StateInfo(*map(sum, columns))._replace(time=self.time)

    @property
    def revision(self) -> int:
        """Return the sum of the shards' revisions."""
        return sum([served.machine.revision for served in self.serving.values()])

    @property
    def size(self) -> int:
        return sum([served.machine.size for served in self.serving.values()])

    def state_hash(self) -> Iterator[int]:
        """Yield running checksums over the current state of the shards that this group serves. The
        last checksum covers all of them."""
        return _chain_hashes(
            [self.serving[shard].machine.state_hash() for shard in sorted(self.serving)]
        )


def _chain_hashes(hashes: list[Iterator[int]]) -> Iterator[int]:
    total = 0
    yield total
    for steps in hashes:
        crc = 0
        for step in steps:
            crc = step
            yield total
        total = crc32c(crc.to_bytes(4, "little"), total)
    yield total


# --- growth ---------------------------------------------------------------------------------------


def shard_limits(limits: Limits, shard_count: int) -> Limits:
    """Return the limits of one shard, given those of a whole store. Each shard may keep four times
    its even share of the event history, since some shards change more often than others."""
    events, size = limits.history_events, limits.history_bytes
    return limits._replace(
        history_events=min(events, max(HISTORY_EVENTS_MIN, 4 * events // shard_count)),
        history_bytes=min(size, max(HISTORY_BYTES_MIN, 4 * size // shard_count)),
    )


def split_store(store: KvStateMachine, command: EnableSharding) -> GroupState | None:
    """Divide an unsharded store into shards, and return the state of the group that it becomes.
    Return None if the number of shards is invalid, or if the store has data but `command` does not
    make it the first group, which holds all shards.

    `store` must not be used afterwards. Its client sessions are copied to every shard, since a
    session does not record which keys it has used.
    """
    is_empty = not store.revision and not store.leases.rows
    if not 1 <= command.shard_count <= SHARDS_MAX or not (is_empty or command.holds_all):
        return None
    limits = shard_limits(store.limits, command.shard_count)
    state = GroupState(store.group, command.group, command.shard_count, command.controllers, limits)
    state.time = max(store.time, command.time)
    state.digest, state.format_level = store.digest, store.format_level
    if not command.holds_all:
        return state
    machines = [state.new_machine(shard) for shard in range(command.shard_count)]
    for machine, records in zip(
        machines, store.key_table.records.split(command.shard_count), strict=True
    ):
        machine.key_table.records = records
        machine.revision, machine.time, machine.digest = store.revision, store.time, store.digest
        machine.sessions.copy_sessions(store.sessions)
        machine.history.compacted = store.history.compacted
        machine.replaced.compacted = store.replaced.compacted
    for event in store.history.events[store.history.head :]:
        machines[shard_of(event[2], command.shard_count)].history.add(*event)
    for row in store.replaced.after(0):
        machines[shard_of(row[1], command.shard_count)].replaced.add(*row)
    _split_scans(store, machines)
    _split_leases(store, machines)
    if store.format_level >= EFFECTS_LEVEL:
        _split_rows(store, machines)
    for shard, machine in enumerate(machines):
        machine.trim_history()
        state._serve(shard, machine, 0)
    return state


def _split_scans(store: KvStateMachine, machines: list[KvStateMachine]) -> None:
    """Open a store's scans in each of its shards, without the members of containers."""
    for scan in store.scans.open:
        tables = [table.records.split(len(machines)) for table in (scan.keys.hidden, scan.keys.old)]
        for machine, hidden, old in zip(machines, *tables, strict=True):
            part = Scan(scan.number, scan.revision, store.time, scan.start, scan.end, False)
            part.keys.hidden.records, part.keys.old.records = hidden, old
            machine.scans.add(part)


def _split_rows(store: KvStateMachine, machines: list[KvStateMachine]) -> None:
    """Divide a store's row table among its shards. The rows of each container (such as a Redis hash
    or list) and of each lease go to the shard that has the container's key or the lease. Rows that
    belong to neither are dropped."""
    rows = store.row_table
    for machine in machines:
        machine.format_level, table = store.format_level, machine.key_table
        if not rows.records:
            continue
        if rows.records.keys_from(FIRST_CONTAINER, 0, 1):  # the store has containers
            for key in table.records:
                if container := table.container_id(key):
                    machine.row_table.copy_rows(rows, container)
        for lease in machine.leases.rows:
            if (at := rows.own_lease(lease)) is not None:
                machine.row_table.add_own_lease(lease, at)
        machine.row_table.set_passed(rows.passed_at)


def _split_leases(store: KvStateMachine, machines: list[KvStateMachine]) -> None:
    """Divide a store's leases among its shards.

    From format level 2 on, a lease with a single key goes to that key's shard, as if it had been
    granted there. Every other lease is copied to all shards.

    Copying a lease only to the shards of its keys would not work. Clients treat a lease as expired
    if it is in several shards but not in all, or if its ID marks it as a lease for all shards and
    one shard lacks it.
    """
    leases, count, shared = store.leases, len(machines), LeaseTable()
    singles = leases.single_keys() if store.format_level > FIRST_LEVEL else {}
    shared.extend([leases.by_id[number] for number in leases.rows if number not in singles])
    shared.greatest_id = leases.greatest_id
    tables = [machine.leases for machine in machines]
    for table in tables:
        table.copy_leases(shared)
    for number, key in singles.items():
        tables[shard_of(key, count)].copy_lease(leases, number, key)
    for number in shared.rows:
        for key in leases.attached_keys(number):
            tables[shard_of(key, count)].attach(number, key)
