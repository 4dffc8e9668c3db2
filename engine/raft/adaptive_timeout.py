"""Adaptive election timeout: allows for delays on a busy computer before a member counts as dead.

An idle leader sends heartbeats, and each is answered at once. If a heartbeat or its reply is late,
an event loop, processor, disk or network was busy, and may delay the next message as long. So the
largest delay of the last minute extends the election timeout. Without load the delays are far below
the timeout, which then has its configured value.
"""

from __future__ import annotations

from engine.raft.config import Timeouts
from engine.sansio import SECOND, Nanos

SAFETY = 3
"""Safety factor: the election timeout is extended to cover this many times the largest measured
message delay."""
EXTENSION_MAX = 4
TIMEOUT_MAX: Nanos = SECOND
"""Limits of the extension: the shortest election timeout grows to at most `EXTENSION_MAX` times its
configured value, and not beyond `TIMEOUT_MAX`. On a network that often loses messages, longer
timeouts would only delay the next election."""
HALF_LIFE: Nanos = 60 * SECOND
"""Time after which a measured delay counts half as much."""


class AdaptiveTimeout:
    """Extension of one member's election timeout by the message delays that it has measured."""

    def __init__(self, timeouts: Timeouts) -> None:
        self._timeouts = timeouts
        least = timeouts.election_min
        longest = max(least, min(EXTENSION_MAX * least, TIMEOUT_MAX))
        self._delay_cap = (longest - timeouts.heartbeat) // SAFETY
        self._max_delay: Nanos = 0
        self._max_delay_at: Nanos = 0
        """Time when the largest delay was measured."""

    def record_silence(self, silence: Nanos, now: Nanos) -> None:
        """Record the gap between two messages from another member. The part of the gap that exceeds
        the heartbeat interval counts as a delay."""
        late = min(silence - self._timeouts.heartbeat, self._delay_cap)
        if late > 0 and late >= self._decayed_max_delay(now):
            self._max_delay, self._max_delay_at = late, now

    def record_overtaking(self, since: Nanos, now: Nanos) -> Nanos:
        """Record a heartbeat or its reply on the control connection. If nothing has come over the
        main connection since an earlier one, at `since`, that time is a delay. Pass 0 otherwise.
        Return the `since` for the next call."""
        if since:
            self.record_silence(now - since + self._timeouts.heartbeat, now)
        return since or now

    def extend(self, timeout: Nanos, now: Nanos, sync_time: Nanos) -> Nanos:
        """Return the election timeout `timeout`, lengthened if this member has recently seen
        delays. The extension depends on the largest measured message delay or on `sync_time`, the
        duration of a disk sync, whichever is longer."""
        late = max(self._decayed_max_delay(now), min(sync_time, self._delay_cap))
        least = self._timeouts.election_min
        return timeout * max(least, self._timeouts.heartbeat + SAFETY * late) // least

    def _decayed_max_delay(self, now: Nanos) -> Nanos:
        """Return the largest measured delay, halved for each `HALF_LIFE` that has passed since."""
        return self._max_delay >> ((now - self._max_delay_at) // HALF_LIFE)
