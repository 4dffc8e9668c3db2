"""Expiry of keys in a sharded store: as in `engine.redis.store.expire`, each key with a time to
live has its own store lease, in the shard of the key.

This replica does not have the state of all shards. So it asks a shard whether a lease has lost its
key: first after a few seconds, then with doubled intervals. A lease without keys is revoked, after
at most twice the time for which it had keys.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kv import commands
from engine.kv.commands import NOT_FOUND, OK
from engine.kv.messages import READ, WRITE
from engine.kv.state.leases import ALL_SHARDS_LEASE
from engine.redis.commands.pending_command import PendingCommand, ResponsesCallback
from engine.redis.replies import EncodedReply
from engine.redis.store.divided_batch import SubmitToShard
from engine.sansio import SECOND, Nanos

FIRST_CHECK: Nanos = 4 * SECOND
"""Age of a lease at its first check."""
CHECK_INTERVAL: Nanos = SECOND // 10
CHECKS_MAX = 500
"""Maximum number of leases in one round of checks and one list of leases."""


class ShardLeases:
    """Leases that a gateway has granted. `submit` sends requests to a shard."""

    def __init__(
        self,
        submit: SubmitToShard,
        random_bytes: Callable[[int], bytes],
        now: Callable[[], Nanos],
    ) -> None:
        self._submit, self._random_bytes, self._now = submit, random_bytes, now
        self._unchecked: list[deque[tuple[Nanos, int, int]]] = []
        """(time of the next check, shard, lease) by the number of checks so far."""
        self._next_round_at: Nanos = 0
        self.revoked = 0

    def __len__(self) -> int:
        return sum(map(len, self._unchecked))

    def new_id(self, shard: int) -> int:
        """Return a random ID for a new lease in a shard."""
        lease = 1 + int.from_bytes(self._random_bytes(8), "little") % (ALL_SHARDS_LEASE - 1)
        self._schedule(shard, lease, 0)
        return lease

    def _schedule(self, shard: int, lease: int, checks: int) -> None:
        if checks == len(self._unchecked):
            self._unchecked.append(deque())
        self._unchecked[checks].append((self._now() + (FIRST_CHECK << checks), shard, lease))

    @property
    def next_wakeup(self) -> Nanos | None:
        """Return the time of the next check."""
        times = [leases[0][0] for leases in self._unchecked if leases]
        return max(self._next_round_at, min(times)) if times else None

    def check(self) -> None:
        """Ask the shards about the leases whose check is due."""
        now = self._now()
        if now < self._next_round_at:
            return
        self._next_round_at = now + CHECK_INTERVAL
        for checks, leases in enumerate(self._unchecked):
            by_shard: dict[int, list[int]] = {}
            for _ in range(CHECKS_MAX):
                if not leases or leases[0][0] > now:
                    break
                _, shard, lease = leases.popleft()
                by_shard.setdefault(shard, []).append(lease)
            for shard, checked in by_shard.items():
                on_done = partial(self._on_checked, shard, checked, checks + 1)
                self._call(shard, READ, list(map(commands.lease_get, checked)), on_done)

    def _on_checked(
        self, shard: int, leases: list[int], checks: int, responses: list[Any] | EncodedReply
    ) -> None:
        unused = []
        for position, lease in enumerate(leases):
            if isinstance(responses, EncodedReply) or responses[position][0] not in (OK, NOT_FOUND):
                self._schedule(shard, lease, checks - 1)
            elif responses[position][0] == OK:
                if responses[position][4]:
                    self._schedule(shard, lease, checks)
                else:
                    unused.append(lease)
        if unused:
            self.revoked += len(unused)
            # The result does not matter: leases that are not revoked expire by themselves.
            self._call(shard, WRITE, list(map(commands.lease_revoke, unused)), lambda _: None)

    def _call(
        self,
        shard: int,
        mode: int,
        requests: list[commands.Command],
        on_done: ResponsesCallback,
    ) -> None:
        packed = [msgpack.packb(request) for request in requests]
        self._submit(shard, mode, PendingCommand(len(packed), on_done), packed)


class LeasesOfShard:
    """Chooses the IDs of leases in one shard."""

    def __init__(self, leases: ShardLeases, shard: int) -> None:
        self._leases, self._shard = leases, shard

    def new_id(self) -> int:
        return self._leases.new_id(self._shard)
