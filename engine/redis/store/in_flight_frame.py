"""Request frame that was sent to the store and has no response yet."""

from __future__ import annotations

from engine.kernels.resp import CommandBatch
from engine.kv.messages import WRITE
from engine.raft.node import NO_NODE
from engine.redis.replies import CLUSTER_DOWN, UNKNOWN_OUTCOME
from engine.sansio import SECOND, Nanos

FRAME_TIMEOUT: Nanos = 5 * SECOND
"""Time after which a frame without a response fails."""
RETRY_AFTER: Nanos = SECOND // 2
NO_LEADER_BACKOFF: Nanos = SECOND // 50


class InFlightFrame:
    """A frame without a response yet, which is sent (again) at `retry_at`.

    `target` is the replica that it was last sent to, by member ID or address, and `NO_NODE` if that
    one will not respond. `unrejected_sends` counts the sends that no replica has rejected: each may
    have been executed.
    """

    def __init__(self, batch: CommandBatch, now: Nanos) -> None:
        self.batch, self.frame = batch, batch.frame()
        self.deadline = now + FRAME_TIMEOUT
        self.target: int | str = NO_NODE
        self.retry_at = now
        self.unrejected_sends = 0

    def retry(self, at: Nanos) -> None:
        """Send the frame again at this time, without waiting for `target` any longer."""
        self.target, self.retry_at = NO_NODE, at

    @property
    def failure_reply(self) -> bytes:
        """Return the error reply if no response arrives before the deadline."""
        maybe_executed = self.unrejected_sends and self.batch.mode == WRITE
        return UNKNOWN_OUTCOME if maybe_executed else CLUSTER_DOWN
