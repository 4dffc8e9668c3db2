"""List of the keys of locks that were taken before the store was sharded.

Such an *old key* may be in any shard, and a client that wants the same lock has to wait until it is
gone (`engine.kv.locks.fenced_protocol`). Searching all shards for it would make every lock depend
on every group. So the groups exchange the old keys in their shards, and each leader records the
complete list in its log, where clients can look it up.

No old key that holds a lock is created after the store was sharded. So a list may contain keys that
are gone, but never lacks one. Usually the list is empty, and then the exchange ends.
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
"""Maximal length of the list of lock keys from before the store was sharded. While there are more
such keys, no list is recorded, and clients search all shards instead."""
INTERVAL_MIN, INTERVAL_MAX = SECOND // 20, 5 * SECOND
"""Shortest and longest interval at which groups exchange the keys of locks that were taken before
the store was sharded. The interval doubles after each exchange, and a new configuration or
connection resets it."""
_TAGGED = re.compile(rb"[^{]*\{[^}]+\}")


def find_old_keys(machine: KvStateMachine) -> set[bytes]:
    """Return the keys in a shard that look like locks taken before the store was sharded: they end
    with the ID of their lease, and have no hash tag (`{…}`)."""
    leases = machine.leases
    return {
        key
        for lease in leases.rows
        for key in leases.attached_keys(lease)
        if key[-17:-16] == b"/" and key[-16:] == b"%016x" % lease and not _TAGGED.match(key)
    }


class OldLockSearch:
    """One replica's search of all groups for the keys of locks that were taken before the store was
    sharded. On a leader, call `step` when the time reaches `due_at`."""

    def __init__(self, state: GroupState, send: Callable[[Link, object], None]) -> None:
        self._state, self._send = state, send
        self._known: dict[int, set[bytes]] = {}
        """Keys of the locks from before the store was sharded, by shard. A shard without an entry
        has not been reported yet."""
        self.due_at: Nanos = 0
        self._interval = INTERVAL_MIN

    def hurry(self) -> None:
        """Make the groups' next exchange of the keys of locks that were taken before the store was
        sharded happen at once, and reset the interval between exchanges. Called after a new
        configuration or connection."""
        self.due_at, self._interval = 0, INTERVAL_MIN

    def step(self, now: Nanos) -> list[RecordOldLocks]:
        """Ask the other groups for the keys of their locks that were taken before the store was
        sharded. If the list of such keys is known for all shards and has changed, return the
        command that records it in the log; otherwise return an empty list."""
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
                if number != state.group:
                    for address in group.peers:
                        self._send(peer(address), message)
        return [RecordOldLocks(0, keys)] if is_complete and keys != state.old_lock_keys else []

    def on_message(self, link: Link, message: OldLocks) -> None:
        """Take in the keys, sent by a replica of another group, of locks that were taken before the
        store was sharded. If the message is a request, reply with the keys known here."""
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
        """Search this group's shards for the keys of locks that were taken before the store was
        sharded, and return a message that lists them, together with those known from other groups.
        """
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
