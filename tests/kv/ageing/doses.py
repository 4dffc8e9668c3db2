"""Sizes of the test of ageing, which its processes share."""

from __future__ import annotations

from typing import NamedTuple

KIB, MIB = 1 << 10, 1 << 20
DESCRIPTORS_MAX = 256
STRETCHES = 10
"""The load has this many equal stretches, the first of which is the warm-up."""


class Dose(NamedTuple):
    """The operations, the log and the restarts are totals, which the test reaches or exceeds."""

    rounds: int
    """Rounds in one stretch."""
    operations: int
    log_bytes: int
    """Size of the values that each group gets."""
    restarts: int
    shards: int
    sharded_replicas: int
    """Replicas of each group of the sharded store; the plain one has three."""
    script_bytes: int
    limits: dict[str, int]
    """Limits of the store that differ from the defaults."""
    constants: dict[str, int]
    """Bounds of buffers that are lowered, so that the warm-up fills them."""
    variables: dict[str, str]
    """Environment of all processes."""


SESSIONS = {"session_timeout": 30_000_000_000}
"""Sessions last an hour by default, which is longer than any warm-up."""
DOSES = {
    "ci": Dose(
        rounds=4,
        operations=40_000,
        log_bytes=10 * MIB,
        restarts=20,
        shards=4,
        sharded_replicas=1,
        script_bytes=32 * KIB,
        limits={"history_events": 128},
        constants={
            "engine_cmd.kv.serve.SNAPSHOT_BYTES": 256 * KIB,
            "engine_cmd.replica_flags.SEGMENT_BYTES_DEFAULT": 64 * KIB,
            "engine.storage.log_index.CACHED_ENTRIES_MAX": 128,
            "engine.redis.commands.script_commands.CACHE_BYTES_MAX": 64 * KIB,
            "engine.redis.lua.process.TEXT_BYTES_MAX": 64 * KIB,
        },
        # Freed buffers go back to the system, or the heap would need longer than this to level off.
        variables={"MALLOC_MMAP_THRESHOLD_": str(16 * KIB), "MALLOC_ARENA_MAX": "1"},
    ),
    "full": Dose(
        rounds=100,
        operations=1_000_000,
        log_bytes=2 << 30,
        restarts=300,
        shards=64,
        sharded_replicas=3,
        script_bytes=160 * KIB,
        limits=SESSIONS,
        constants={},
        variables={},
    ),
}
