"""Request frame that was sent to the store and has no response yet, and the route to its shard."""

from __future__ import annotations

from engine.redis.replies import CLUSTER_DOWN, UNKNOWN_OUTCOME
from engine.sansio import NEVER, SECOND, Nanos

FRAME_TIMEOUT: Nanos = 5 * SECOND
"""Time after which a frame without a response fails, unless its replica is known to be alive."""
PROBE_AFTER: Nanos = SECOND // 4
"""Time without a response after which a probe is sent, and after which the probe is repeated."""
RENEW_AFTER: Nanos = SECOND
"""Interval between the probes for a frame that is expected to wait at the leader, such as a
blocking command. They keep it alive."""
SHORT_FRAME_BYTES = 1 << 12
"""Size up to which requests with Redis commands are combined into one network message if they go to
the same replica."""
REFUSAL_BACKOFF: Nanos = SECOND // 500
"""Base of the exponential backoff when groups repeatedly refuse requests for a shard, as they do
while it moves. The first refusal is retried at once."""
DOUBLINGS_MAX = 4


class Route:
    """Where to send requests for a shard: `group` is the group that probably serves it. With
    `is_fixed`, requests always go to that group, even if the shard moves."""

    def __init__(self, shard: int, group: int, *, is_fixed: bool = False) -> None:
        self.shard, self.group, self.is_fixed = shard, group, is_fixed
        self.refusals = 0
        """Number of times in a row that a group has refused requests because it does not serve the
        shard."""
        self.attempts = 0
        """Number of times that another group was tried because one could not answer."""

    def backoff(self) -> Nanos:
        """Count that a group has refused requests for the shard, and return the delay before they
        are sent again."""
        self.refusals += 1
        return 0 if self.refusals == 1 else REFUSAL_BACKOFF << min(self.refusals, DOUBLINGS_MAX)


class InFlightFrame:
    """Request frame that has no response yet. It is sent, or probed, at `retry_at`.

    `target` is the replica to which it was last sent, or "" if no response is expected from there.
    `unrejected_sends` counts the sends that no replica has rejected; each of them may have been
    executed. While `may_wait` is set, the frame is expected to wait at the leader, so a missing
    response does not indicate a failure. `probe` is the number of the `LossProbe` that follows the
    last send, and `heard_at` the time at which a probe has last shown `target` to be alive.
    `responder` is the replica from which the last response came.
    """

    __slots__ = (
        "deadline", "extensions", "frame", "group", "heard_at", "is_write", "low_level_since",
        "may_wait", "mode", "number", "probe", "responder", "retry_at", "route", "target",
        "unrejected_sends",
    )  # fmt: skip

    def __init__(self, route: Route, number: int, mode: int, frame: bytes, is_write: bool) -> None:
        self.route, self.number, self.mode, self.frame = route, number, mode, frame
        self.is_write, self.may_wait = is_write, False
        self.group, self.target = route.group, ""
        self.probe, self.heard_at, self.responder = 0, -NEVER, ""
        self.deadline = self.extensions = self.retry_at = self.unrejected_sends = 0
        self.low_level_since: Nanos = NEVER
        """Time at which this frame first met a group with too low a format level."""

    @property
    def ends_request(self) -> bool:
        """Return whether this message carries no new Redis command, but only confirms that earlier
        replies were delivered, or cancels an earlier request."""
        return False

    @property
    def resend_at(self) -> Nanos:
        """Return the time from which the frame is sent again without evidence of a loss."""
        return NEVER

    @property
    def is_obsolete(self) -> bool:
        """Return whether the response is no longer needed."""
        return False

    @property
    def outstanding(self) -> tuple[int, int, bytes, int]:
        """Return the fields of this frame's `OUTSTANDING_ROW`, if it is for the executor."""
        raise NotImplementedError

    def first_deadline(self, now: Nanos) -> Nanos:
        """Return the time at which a frame that is first sent at `now` times out if it gets no
        response."""
        return now + FRAME_TIMEOUT

    def on_unreachable(self, now: Nanos) -> None:
        """Handle the case that no leader can be reached for this frame. A subclass may shorten the
        frame's deadline."""

    def on_alive(self, now: Nanos, *, is_renewed: bool) -> None:
        """Handle a sign of life of `target`. With `is_renewed`, it also keeps the frame's state."""
        self.heard_at = now

    def refresh(self, now: Nanos) -> Nanos:
        """Return the next `retry_at`. This is called before each send, so a subclass can also
        update the bytes in `frame` here."""
        return self.next_probe_at(now)

    def next_probe_at(self, now: Nanos) -> Nanos:
        """Return the time for a probe, or `resend_at` if that is earlier."""
        return min(now + (RENEW_AFTER if self.may_wait else PROBE_AFTER), self.resend_at)

    def on_response(self, response: bytes, now: Nanos) -> bool:
        """Handle a response, and return whether it is the final one; if so, `finish` is called
        next. Raises ValueError if it is malformed."""
        raise NotImplementedError

    def finish(self, error: bytes, now: Nanos) -> None:
        """End this request, and pass its result to its originator. `error` is b"" if the response
        has arrived, and otherwise the error reply to pass on instead."""
        raise NotImplementedError

    @property
    def failure_reply(self) -> bytes:
        """Return the error reply if no response arrives before the deadline."""
        return UNKNOWN_OUTCOME if self.unrejected_sends and self.is_write else CLUSTER_DOWN
