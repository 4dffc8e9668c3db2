"""Messages about shard moves that a group's leader writes to its text log."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from engine.kv.sharding import NO_GROUP
from engine.kv.state.state_machine import KvStateMachine
from engine.record import Record
from engine.shards.group.group_state import GroupState

ABSENT, SERVED, LEAVING, FROZEN, ARRIVING = range(5)


class _Phase(Record):
    """State of a shard in this group, for log messages: the stage of its move (`kind`), the other
    group involved, and its size as text."""

    kind: int
    other: int = NO_GROUP
    size: str = ""


def _size(machine: KvStateMachine) -> str:
    return f"{len(machine.key_table.records)} keys, {machine.size} bytes"


class MoveLog:
    """Producer of log messages about shard moves. It compares the state of each shard with its
    state at the previous call of `lines`."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._phases = [self._phase(shard) for shard in range(state.shard_count)]

    def _phase(self, shard: int) -> _Phase:
        state = self._state
        if (served := state.serving.get(shard)) is not None:
            owner = state.configuration.owners[shard]
            is_leaving = owner not in (state.group, NO_GROUP)
            return _Phase(LEAVING if is_leaving else SERVED, owner, _size(served.machine))
        if (frozen := state.frozen.get(shard)) is not None:
            return _Phase(FROZEN, frozen.group, _size(frozen.machine))
        if shard in state.arriving:
            return _Phase(ARRIVING, state.likely_holder(shard))
        return _Phase(ABSENT)

    def lines(self, shards: Iterable[int], source_of: Callable[[int], int]) -> Iterator[str]:
        """Yield a log message for each change in the state of `shards` since the last call.
        `source_of(shard)` returns the group from which an arriving shard is being copied, or 0."""
        for shard in shards:
            before, after = self._phases[shard], self._phase(shard)
            if before.kind == ARRIVING and after.kind != ABSENT:
                before = before._replace(other=source_of(shard) or before.other)
            self._phases[shard] = after
            if before[:2] != after[:2]:
                yield from self._describe(f"shard {shard}", before, after)

    def _describe(self, shard: str, before: _Phase, after: _Phase) -> Iterator[str]:
        here, size = f"group {self._state.group}", f" ({after.size})" if after.size else ""
        is_served = after.kind in (SERVED, LEAVING)
        if before.kind == ARRIVING and is_served:
            yield f"{shard} taken over from group {before.other} by {here}{size}"
        elif before.kind == ARRIVING and after.kind == ABSENT:
            yield f"{shard} called off: no move from group {before.other} to {here}"
        elif before.kind in (LEAVING, FROZEN) and is_served:
            yield f"{shard} called off: no move from {here} to group {before.other}{size}"
        elif before.kind == FROZEN:
            yield f"{shard} deleted in {here}: group {before.other} has stored it ({before.size})"
        if after.kind == LEAVING:
            yield f"{shard} starts to move from {here} to group {after.other}{size}"
        elif after.kind == ARRIVING and before.kind != ARRIVING:
            yield f"{shard} starts to move from group {after.other} to {here}"
        elif after.kind == FROZEN and after.other != NO_GROUP:
            yield f"{shard} handed over from {here} to group {after.other}{size}"
