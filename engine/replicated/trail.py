"""The *trail* of a replica: its latest commands with their checksums. Two replicas that differ
compare their trails to find the command that is not deterministic.

This module also has the schedule that decides when a checksum of the whole object is taken.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

ROWS_MAX = 1 << 15
BYTES_PER_CALL = 256
"""Average number of bytes of the object that are checksummed per call. An object of this size is
checked after every call, and one that is a thousand times larger after every thousandth."""
UNCHECKED = -1

Row = tuple[int, str, int, int, int]
"""Record of one recent command, by which replicas find where they began to differ: (running
checksum after the command, method name, checksum of the object before, running checksum with only
the command's result added, checksum of the object after).

The two checksums of the object may be `UNCHECKED`. The row that is added when a snapshot is loaded
has an empty method name.
"""


class CheckSchedule:
    """Decides after which calls a checksum of the whole object is taken. The larger the object, the
    more rarely that happens. In addition, the first, second, fourth, eighth… call of each method is
    always checked."""

    def __init__(self, debt: int = 0, counts: dict[str, int] | None = None) -> None:
        self.debt = debt
        """Countdown to the next check of the object. Each check sets it to the object's size in
        bytes, and each call subtracts `BYTES_PER_CALL`. At 0 or below, a check is due."""
        self.counts = counts or {}

    def add_call(self, method: str) -> bool:
        """Count a call, and return whether it is the method's first, second, fourth, eighth… call.
        These are always checked."""
        self.debt -= BYTES_PER_CALL
        count = self.counts[method] = self.counts.get(method, 0) + 1
        return not count & (count - 1)


def digest_at(rows: deque[Row], last: int, number: int) -> int | None:
    """Return a replica's running checksum after command number `number`. `rows` has the checksums
    of its latest commands, the last of which is number `last`. Return None if `rows` does not
    include that command."""
    return rows[number - last - 1][0] if 0 <= last - number < len(rows) else None


def describe_difference(ours: Iterable[tuple[int, Row]], theirs: dict[int, Row]) -> str:
    """Compare the command checksums of two replicas, given by command number, and return a sentence
    that names the command at which they begin to differ. Return "" if they agree."""
    suspects: dict[str, None] = {}
    """Names of the methods that have run since the two objects were last known to be equal."""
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
