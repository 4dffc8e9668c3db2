"""Key counts and data size of the Redis databases, for INFO."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from engine.kv.state.state_machine import KvStateMachine
from engine.record import Record
from engine.redis.databases import DATABASES, key_prefix, key_ranges


class Figures(Record):
    """Statistics for INFO. `size` is the size of the data in bytes. `databases` has a pair for each
    database: the number of keys, and the number of keys with an expiry."""

    size: int
    databases: Sequence[Sequence[int]]


def database_figures(machines: Iterable[KvStateMachine]) -> Figures:
    """Return the data size and the key counts of each database, summed over the shards in
    `machines`."""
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
