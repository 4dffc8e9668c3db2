"""Shards in the three states in which a group holds them: see `engine.shards.group.group_state`."""

from __future__ import annotations

from typing import TypeAlias

from engine.errors import DamagedData
from engine.kernels.checksum import crc32c
from engine.kv.state.snapshot_codec import SnapshotLoader
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import Nanos
from engine.shards.group.log_commands import SNAPSHOT_CHUNK, ShardItem

Tap: TypeAlias = list[ShardItem]
"""Entries that were applied to a shard since a copy of it was started."""


class ServedShard:
    """Shard that this group serves. `offset` is its time minus that of the group, and `tap`
    collects the entries for a copy in progress."""

    __slots__ = ("machine", "offset", "tap")

    def __init__(self, machine: KvStateMachine, offset: Nanos) -> None:
        self.machine, self.offset = machine, offset
        self.tap: Tap | None = None

    def apply(self, time: Nanos, frames: list[bytes]) -> list[bytes]:
        """Apply request frames at a time of the group."""
        time += self.offset
        if self.tap is not None:
            self.tap.append((time, tuple(frames)))
        return apply_to_shard(self.machine, time, frames)


class FrozenShard:
    """Shard that `group` takes over, by configuration `since`."""

    __slots__ = ("group", "machine", "since")

    def __init__(self, machine: KvStateMachine, group: int, since: int) -> None:
        self.machine, self.group, self.since = machine, group, since


class ArrivingShard:
    """Shard that this group owns since configuration `since`, with the part of it that was copied:
    the items up to `position` of copy `copy`."""

    __slots__ = ("copy", "loader", "machine", "position", "since")

    def __init__(self, machine: KvStateMachine, since: int, last_kind: int = 0) -> None:
        self.machine, self.since = machine, since
        self.loader = SnapshotLoader(machine, last_kind)
        self.copy = self.position = 0

    def load(self, item: ShardItem) -> None:
        """Load the next item. Raises DamagedData."""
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
    """Apply request frames to a shard's state machine, whose digest covers them and the answers."""
    answers: list[bytes] = []
    machine.apply_frames(time, frames, answers)
    parts = [time.to_bytes(8, "little"), *frames, *answers]
    machine.digest = crc32c(b"".join(parts), machine.digest)
    return answers
