"""Format level of a group: which operations, log entries and snapshots all its members understand.

A replica ignores a log entry or a request that it does not know, so a group would diverge if some
of its members carried out what others ignore. The level is therefore part of the replicated state,
and what is new in a level has no effect on any replica before the group has reached it.
`engine.kv.server.level_negotiation` raises it.

    level  release   adds
    1      0.1, 0.2
    2      0.3       the entry below, longer transactions, and the identities of groups
                     (`engine.shards.group.log_commands`)
    3      0.3       the effects of Redis commands (`engine.kv.state.effects`), and containers
    4      0.4       consumer groups of streams, ranges of rows in effects, and expiring keys beyond
                     the limit of leases
    5      0.5       puts with a ttl; a key is missing once its lease has ended
    6      0.6       scans (`engine.kv.state.scans`)

The level is also the version of the group's snapshots and of the file `member` in each data
directory, so a release that does not know it opens neither.

Grammar of the entry that raises the level, little-endian::

    entry = 3:u8 "level" level:u16

Worked example: 03 6c 65 76 65 6c 02 00 raises it to 2.

The snapshot of a shard gets the level of its group only when the shard needs it: after a Redis
command has changed it, after a put with a ttl or a scan, or when it has expired keys that are
hidden but not yet deleted.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from engine.errors import RefusedError
from engine.kv.commands import EFFECTS, OPERATIONS, Command, operations_in

FIRST_LEVEL = 1
EFFECTS_LEVEL = 3
QUEUES_LEVEL = 4
EXPIRY_LEVEL = 5
SCANS_LEVEL = 6
CURRENT_LEVEL = 6
"""Highest format level (version of the store's operations, log entries and snapshots) that this
release knows."""
FORMAT_LEVEL = "format_level"
"""Name under which a replica reports its format level in `Status.figures`."""

_ENTRY = struct.Struct("<6sH")
_PREFIX = b"\x03level"


def encode_level(level: int) -> bytes:
    """Return the body of the log entry that raises a group's format level to `level`."""
    return _ENTRY.pack(_PREFIX, level)


def is_level_entry(body: bytes) -> bool:
    """Return whether `body` is a log entry that raises the format level, as made by
    `encode_level`."""
    return len(body) == _ENTRY.size and body.startswith(_PREFIX)


def level_after(body: bytes, level: int) -> int:
    """Return the format level of a group that is at `level` and applies the log entry `body`.
    Raises RefusedError if the entry sets a level that this release does not know."""
    if is_level_entry(body):
        level = max(level, _ENTRY.unpack(body)[1])
        check_level(level)
    return level


def check_level(level: int) -> None:
    """Raise RefusedError if `level`, the format level of a store's data, is one that this release
    does not know."""
    if level > CURRENT_LEVEL:
        raise RefusedError(
            f"The store has format level {level}, and this release knows only levels up to "
            f"{CURRENT_LEVEL}: install a newer release."
        )


def required_level(requests: Sequence[Command]) -> int:
    """Return the lowest format level that supports all these well-formed write requests, including
    the operations inside transactions."""
    level = FIRST_LEVEL
    for request in requests:
        for command in operations_in(request[2:]):
            level = max(level, OPERATIONS[command[0]].level)
            if command[0] == EFFECTS and _has_optional_fields(*command[2:4]):
                level = max(level, QUEUES_LEVEL)
    return level


def _has_optional_fields(counts: Sequence[Command], writes: Sequence[Command]) -> bool:
    return any(len(count) > 3 for count in counts) or any(len(write) > 7 for write in writes)


def refusal(what: str) -> str:
    """Return the error text for a feature, named by `what`, that needs a higher format level than
    the group has."""
    return (
        f"{what} needs a newer release on all replicas of the group, and all must have answered "
        "since: run `engine kv upgrade`, and start or remove replicas that are down"
    )
