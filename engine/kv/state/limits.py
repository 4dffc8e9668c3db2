"""Configurable limits of the store. They are part of the replicated state and are checked when an
entry is applied, so that all replicas reject the same requests."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from engine.arguments import as_integer
from engine.errors import UsageError
from engine.record import Record
from engine.sansio import SECOND, Nanos

YEAR: Nanos = 365 * 86_400 * SECOND


class Limits(Record):
    """Configurable limits of the store. The CONFIGURE command lists new values in the order of
    these fields."""

    key_bytes: int = 4096
    value_bytes: int = 1 << 20
    request_bytes: int = 3 << 19
    """Maximum size of a request frame, the batch of requests in one message."""
    sessions: int = 200_000
    leases: int = 200_000
    """Maximum number of leases. From format level 4 on, leases that only implement the expiry of a
    single key are not counted."""
    lease_keys: int = 16_384
    """Maximum number of keys of one lease. It is limited because the keys are sorted when the lease
    ends."""
    history_events: int = 16_384
    history_bytes: int = 32 << 20
    """Maximum total size of the keys and records in the event history."""
    state_bytes: int = 8 << 30
    """Quota: the maximum total size of the keys, their records, the members of containers and the
    session table."""
    session_timeout: Nanos = 3600 * SECOND
    """Time after which an unused session expires."""


# Any value that can be stored fits into a response, together with its key and metadata.
LIMITS_MIN = Limits(1, 0, 64, 0, 0, 0, 0, 0, 0, SECOND)
LIMITS_MAX = Limits(
    1 << 16, 95 << 17, 96 << 17, 1 << 24, 1 << 24, 1 << 24, 1 << 24, 1 << 36, 1 << 50, YEAR
)


def by_position(changes: Mapping[str, int]) -> list[int | None]:
    """Convert {limit name: new value} to the argument of CONFIGURE: a list in the order of
    `Limits`, with None for each unchanged limit. Raises UsageError."""
    values = {}
    for name, value in changes.items():
        if name not in Limits._fields:
            raise UsageError(f"There is no limit {name!a}: choose {', '.join(Limits._fields)}.")
        minimum, maximum = getattr(LIMITS_MIN, name), getattr(LIMITS_MAX, name)
        values[name] = as_integer(value, name, minimum, maximum)
    return [values.get(name) for name in Limits._fields]


def with_changes(limits: Limits, values: Sequence[int | None]) -> Limits | None:
    """Return the limits with the given values replaced (None keeps one), or None if a value is out
    of bounds."""
    if len(values) != len(limits):
        return None
    pairs = zip(limits, values, strict=True)
    new_values = [current if change is None else change for current, change in pairs]
    bounds = zip(LIMITS_MIN, new_values, LIMITS_MAX, strict=True)
    if not all(minimum <= value <= maximum for minimum, value, maximum in bounds):
        return None
    return Limits(*new_values)
