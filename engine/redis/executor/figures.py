"""Figures of the databases, for INFO."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from engine.kv.state.state_machine import KvStateMachine
from engine.record import Record
from engine.redis.databases import DATABASES, key_prefix, key_ranges


class Figures(Record):
    """Bytes of the data, and for each database the numbers of its keys and of those that expire."""

    size: int
    databases: Sequence[Sequence[int]]


def database_figures(machines: Iterable[KvStateMachine]) -> Figures:
    """Return the figures of some shards together."""
    size, databases = 0, [[0, 0] for _ in range(DATABASES)]
    for machine in machines:
        size, left = size + machine.info().bytes, len(machine.key_table.records)
        for number, counts in enumerate(databases):
            if not left:
                break
            for first, last in [machine.key_table.positions(*one) for one in key_ranges(number)]:
                counts[0], left = counts[0] + last - first, left - (last - first)
            counts[1] += machine.leases.leased_keys(key_prefix(number))
    return Figures(size, databases)
