"""The three states in which a group stores a shard: served, frozen for handover to another group,
and arriving from another group. `engine.shards.group.group_state` describes the transitions."""

from __future__ import annotations

from engine.errors import DamagedData
from engine.kernels.checksum import crc32c
from engine.kv.state.snapshot_codec import SnapshotLoader
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Nanos
from engine.shards.group.log_commands import SNAPSHOT_CHUNK, ShardItem

type Tap = list[ShardItem]
"""Log entries applied to a shard since its transfer to another group began. They are sent after the
shard's snapshot."""


class ServedShard:
    """Shard that this group serves. `offset` is the shard's clock minus the group's clock. While
    the shard is being copied to another group, `tap` collects the entries that are applied to it.
    """

    __slots__ = ("machine", "offset", "tap")

    def __init__(self, machine: KvStateMachine, offset: Nanos) -> None:
        self.machine, self.offset = machine, offset
        self.tap: Tap | None = None

    def apply(self, time: Nanos, frames: list[bytes]) -> list[bytes]:
        """Apply request frames to the shard and return their answers. `time` is by the group's
        clock."""
        time += self.offset
        if self.tap is not None:
            self.tap.append((time, tuple(frames)))
        return apply_to_shard(self.machine, time, frames)


class FrozenShard:
    """Shard that this group has stopped serving, so that `group` can take it over. `since` is the
    number of the configuration that caused the move."""

    __slots__ = ("group", "machine", "since")

    def __init__(self, machine: KvStateMachine, group: int, since: int) -> None:
        self.machine, self.group, self.since = machine, group, since


class ArrivingShard:
    """Shard that this group is copying from another group, because configuration `since` assigned
    it here. `copy` identifies the transfer, and `position` is the number of snapshot chunks and log
    entries that have been loaded from it."""

    __slots__ = ("copy", "loader", "machine", "position", "since")

    def __init__(self, machine: KvStateMachine, since: int, last_kind: int = 0) -> None:
        self.machine, self.since = machine, since
        self.loader = SnapshotLoader(machine, last_kind)
        self.copy = self.position = 0

    def load(self, item: ShardItem) -> None:
        """Load the next item of the transfer: a snapshot chunk, or a log entry that followed the
        snapshot. Raises DamagedData."""
        time, parts = item
        if time == SNAPSHOT_CHUNK:
            for chunk in parts:
                self.loader.load(chunk)
            if self.machine.format_level > self.machine.group_level:  # some members would refuse it
                raise DamagedData("copy of a shard", self.position, "it needs a higher level")
        elif self.loader.complete and time >= 0:
            apply_to_shard(self.machine, time, list(parts))
        else:
            raise DamagedData("copy of a shard", self.position, "an item is invalid")


def apply_to_shard(machine: KvStateMachine, time: Nanos, frames: list[bytes]) -> list[bytes]:
    """Apply request frames to a shard's state machine and return the answers. The time, the frames
    and the answers are added to the shard's running checksum (`digest`)."""
    answers: list[bytes] = []
    machine.apply_frames(time, frames, answers)
    parts = [time.to_bytes(8, "little"), *frames, *answers]
    machine.digest = crc32c(b"".join(parts), machine.digest)
    return answers
