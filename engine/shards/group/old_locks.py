"""List of the keys of locks that were taken before the store was sharded.

Such an *old key* may be in any shard, and a new holder of the same lock has to wait for it
(`engine.kv.locks.fenced_protocol`). Reading all shards for it would make every lock depend on every
group. So the groups exchange the old keys of their shards, and each leader records the complete
list in its log, where a client finds it. No old key that holds a lock is created after the store
was sharded, so a list may be outdated but never too short. Usually it is empty, and then the
exchange ends.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from engine.kv.format_level import FIRST_LEVEL
from engine.kv.sharding import shard_of
from engine.kv.state.state_machine import KvStateMachine
from engine.sansio import NEVER, SECOND, Link, Nanos, peer
from engine.shards.group.group_state import GroupState
from engine.shards.group.log_commands import RecordOldLocks
from engine.shards.messages import OldLocks

KEYS_MAX = 256
"""Longest list. While there are more old keys, clients read all shards."""
INTERVAL_MIN, INTERVAL_MAX = SECOND // 20, 5 * SECOND
"""Intervals between exchanges, which double until there is a new configuration."""
_TAGGED = re.compile(rb"[^{]*\{[^}]+\}")


def find_old_keys(machine: KvStateMachine) -> set[bytes]:
    """Return the keys of a shard that end with the id of their lease and have no hash tag."""
    leases = machine.leases
    return {
        key
        for lease in leases.rows
        for key in leases.attached_keys(lease)
        if key[-17:-16] == b"/" and key[-16:] == b"%016x" % lease and not _TAGGED.match(key)
    }


class OldLockSearch:
    """Old keys as far as one replica knows them. A leader calls `step` at `due_at`."""

    def __init__(self, state: GroupState, send: Callable[[Link, object], None]) -> None:
        self._state, self._send = state, send
        self._known: dict[int, set[bytes]] = {}
        """Old keys by shard; a shard that is missing is unknown."""
        self.due_at: Nanos = 0
        self._interval = INTERVAL_MIN

    def hurry(self) -> None:
        """Make a step due, because of a new configuration or connection."""
        self.due_at, self._interval = 0, INTERVAL_MIN

    def step(self, now: Nanos) -> list[RecordOldLocks]:
        """Ask the other groups, and return the command that records the list if it has changed."""
        state = self._state
        if state.old_lock_keys == ():
            self.due_at = NEVER
            return []
        self.due_at, self._interval = now + self._interval, min(2 * self._interval, INTERVAL_MAX)
        if state.format_level == FIRST_LEVEL:
            return []
        message = self._message(is_request=True)
        keys = tuple(sorted({key for part in message.keys.values() for key in part}))
        is_complete = len(message.keys) == state.shard_count and len(keys) <= KEYS_MAX
        if keys or not is_complete:
            for number, group in state.configuration.groups.items():
                for address in group.peers if number != state.group else ():
                    self._send(peer(address), message)
        return [RecordOldLocks(0, keys)] if is_complete and keys != state.old_lock_keys else []

    def on_message(self, link: Link, message: OldLocks) -> None:
        """Take over what a replica of another group knows, and answer its request."""
        if message.store != self._store:
            return
        for shard, keys in message.keys.items():
            if shard not in self._known and 0 <= shard < self._state.shard_count:
                self._known[shard], self.due_at = set(keys), 0
            elif shard in self._known:
                self._known[shard].intersection_update(keys)
        if message.is_request:
            self._send(link, self._message(is_request=False))

    @property
    def _store(self) -> str:
        return "" if self._state.registry is None else self._state.registry.store

    def _message(self, *, is_request: bool) -> OldLocks:
        """Bring the known keys up to date with the group's state, and return them."""
        state, known = self._state, self._known
        if (recorded := state.old_lock_keys) is not None:
            count = state.shard_count
            for shard in set(range(count)) - known.keys():
                known[shard] = {key for key in recorded if shard_of(key, count) == shard}
        for shard, served in state.serving.items():
            candidates = known[shard] if shard in known else find_old_keys(served.machine)
            known[shard] = {key for key in candidates if key in served.machine.key_table.records}
        rows = {shard: tuple(sorted(one)) for shard, one in known.items() if len(one) <= KEYS_MAX}
        return OldLocks(self._store, dict(sorted(rows.items())), is_request)
