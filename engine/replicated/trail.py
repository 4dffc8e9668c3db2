"""Trail of the latest commands with their checksums, by which two replicas that differ find the
command that is not deterministic; and the schedule by which the object is checked."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

ROWS_MAX = 1 << 15
BYTES_PER_CALL = 256
"""Size of the state that each call pays for: a state of this size is checked after every call, and
one of a thousand times this size after every thousandth."""
UNCHECKED = -1

Row = tuple[int, str, int, int, int]
"""Digest after a command, its name, the checksum of the object before it, the digest with its
outcome, and the checksum of the object after it. The checksums may be `UNCHECKED`. A snapshot's row
has no name."""


class CheckSchedule:
    """Decides after which calls the whole object is encoded: as often as its size allows, and
    around the first, second, fourth, eighth… call of each method."""

    def __init__(self, debt: int = 0, counts: dict[str, int] | None = None) -> None:
        self.debt = debt
        """Size of the last check that calls have not paid for yet."""
        self.counts = counts or {}

    def add_call(self, method: str) -> bool:
        """Count a call, and return whether it is the method's first, second, fourth, eighth… call.
        These are always checked."""
        self.debt -= BYTES_PER_CALL
        count = self.counts[method] = self.counts.get(method, 0) + 1
        return not count & (count - 1)


def digest_at(rows: deque[Row], last: int, number: int) -> int | None:
    """Return the digest after a command, if it is among the rows that end with command `last`."""
    return rows[number - last - 1][0] if 0 <= last - number < len(rows) else None


def describe_difference(ours: Iterable[tuple[int, Row]], theirs: dict[int, Row]) -> str:
    """Return where two trails, with rows by number, begin to differ; "" if they do not."""
    suspects: dict[str, None] = {}
    """Commands since the objects were last known to be equal."""
    has_agreed = False
    for number, (digest, method, before, outcome, after) in ours:
        if (other := theirs.get(number)) is None:
            continue
        if before == other[2] != UNCHECKED:
            suspects.clear()
        if digest == other[0]:
            has_agreed = True
            suspects = suspects | {method: None} if after == UNCHECKED and method else {}
            continue
        if not has_agreed and method != "__init__":
            text = f"the replicas differ since command {number} or an earlier one"
        elif before != other[2]:
            names = " or ".join(suspects) or "a command"
            text = f"{names} (before command {number}) left different objects on two replicas"
        else:
            effect = "gave different results" if outcome != other[3] else "left different objects"
            text = f"{method} (command {number}) {effect} on two replicas"
            if earlier := " or ".join(name for name in suspects if name != method):
                text += f", or an earlier call of {earlier} did"
        return text
    return ""
