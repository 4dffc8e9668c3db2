"""Status values that show how near the numbers of leases and sessions are to their limits.

Each shard has limits of its own, so the values are those of the fullest shard.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import islice
from typing import Protocol

from engine.kv.quota import is_near
from engine.kv.server.replicated_store import ReplicatedStore
from engine.kv.sharding import UNSHARDED
from engine.kv.state.sessions import ROW_HEAD
from engine.kv.state.state_machine import KvStateMachine
from engine.record import Record
from engine.sansio import Nanos

SESSION_SAMPLES = 256
"""Minimum number of sessions that are sampled to estimate how many have expired."""


class ShardHolder(Protocol):
    """Interface of the request handler through which `limit_use_figures` reaches the shards that
    the replica serves."""

    store: ReplicatedStore

    def served_machines(self) -> Mapping[int, KvStateMachine]: ...
    def served_shard(self, shard: int) -> tuple[KvStateMachine, Nanos] | None: ...


class LimitUse(Record):
    """Use of a limit in one shard."""

    used: int
    limit: int
    shard: int


def limit_use_figures(handler: ShardHolder) -> dict[str, int]:
    """Return the status values for leases and sessions: the number used, the limit, and the fullest
    shard. Return {} while no shard is served."""
    leases, sessions = [], []
    for shard in handler.served_machines():
        served = handler.served_shard(shard)
        assert served is not None
        machine, offset = served
        leases.append(LimitUse(machine.limited_leases, machine.limits.leases, shard))
        count = _session_count(machine, handler.store.time + offset)
        sessions.append(LimitUse(count, machine.limits.sessions, shard))
    return _fullest("leases", leases) | _fullest("sessions", sessions) if leases else {}


def _fullest(name: str, uses: list[LimitUse]) -> dict[str, int]:
    used, limit, shard = max(uses, key=lambda use: use.used / max(1, use.limit))
    figures = {f"{name}_used": used, f"{name}_limit": limit}
    return figures if shard == UNSHARDED else figures | {f"{name}_shard": shard}


def _session_count(machine: KvStateMachine, time: Nanos) -> int:
    """Return the number of sessions. Near the limit, leave out an estimate of the expired ones: an
    idle store still holds them, but removes them when new sessions need the room."""
    rows, limits = machine.sessions.rows, machine.limits
    if not is_near(len(rows), limits.sessions):
        return len(rows)
    horizon = max(machine.sessions.horizon, time - limits.session_timeout)
    sample = list(islice(rows.values(), 0, None, max(1, len(rows) // SESSION_SAMPLES)))
    live = [row for row in sample if ROW_HEAD.unpack_from(row)[1] >= horizon]
    return len(rows) * len(live) // len(sample)
