"""Expiry of keys: each key with a time to live has its own store lease.

When such a key is overwritten or deleted, its lease remains in the store until it expires; a cache
that sets keys for a day would accumulate millions of them. So the gateway that granted a lease
revokes it once it has no key. A gateway that ends forgets its leases; they expire by themselves.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

import msgpack  # type: ignore[import-untyped]

from engine.kv import commands
from engine.kv.messages import WRITE
from engine.kv.state.leases import ALL_SHARDS_LEASE
from engine.redis.commands.pending_command import PendingCommand
from engine.sansio import SECOND, Nanos

if TYPE_CHECKING:
    from engine.kv.state.state_machine import KvStateMachine

CHECK_INTERVAL: Nanos = SECOND // 10
CHECK_COUNT_MIN = 500
CHECK_FRACTION = 50
"""Each check covers one lease in `CHECK_FRACTION`, so that a full round takes a few seconds."""
GRANT_GRACE: Nanos = 10 * SECOND
"""Time for which a lease may be missing in the local state machine, because its log entry is not
applied yet."""
REVOKE_BATCH_MAX = 512


class LeaseIds(Protocol):
    """Chooses the IDs of new leases, and revokes these leases once they have no key."""

    def new_id(self) -> int: ...


class KeyLeases:
    """Leases that a gateway has granted. `call` sends requests to the store."""

    def __init__(
        self,
        call: Callable[[int, object, list[bytes]], None],
        random_bytes: Callable[[int], bytes],
        now: Callable[[], Nanos],
    ) -> None:
        self._call, self._random_bytes, self._now = call, random_bytes, now
        self._granted: deque[tuple[int, Nanos]] = deque()
        self.next_check_at: Nanos = 0
        self.revoked = 0

    def __len__(self) -> int:
        return len(self._granted)

    def new_id(self) -> int:
        """Return a random ID for a new lease, which stays with its key if the store is sharded."""
        lease = 1 + int.from_bytes(self._random_bytes(8), "little") % (ALL_SHARDS_LEASE - 1)
        self._granted.append((lease, self._now()))
        return lease

    @property
    def next_wakeup(self) -> Nanos | None:
        """Return the time of the next check."""
        return self.next_check_at if self._granted else None

    def revoke_unused(self, state_machine: KvStateMachine) -> None:
        """Revoke leases without a key, according to the local state machine. A lease and its key
        are created by one log entry, so a lease without a key has lost it."""
        now = self._now()
        if now < self.next_check_at:
            return
        self.next_check_at = now + CHECK_INTERVAL
        leases, granted = state_machine.leases, self._granted
        revocations: list[bytes] = []
        count_max = max(CHECK_COUNT_MIN, len(granted) // CHECK_FRACTION)
        for _ in range(min(len(granted), count_max)):
            lease, granted_at = granted.popleft()
            if lease not in leases.by_id:
                if now - granted_at < GRANT_GRACE:
                    granted.append((lease, granted_at))
            elif leases.key_count(lease) or len(revocations) >= REVOKE_BATCH_MAX:
                granted.append((lease, granted_at))
            else:
                revocations.append(msgpack.packb(commands.lease_revoke(lease)))
        if revocations:
            self.revoked += len(revocations)
            # The result does not matter: leases that are not revoked expire by themselves.
            self._call(WRITE, PendingCommand(len(revocations), lambda _: None), revocations)
