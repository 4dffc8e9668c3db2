"""Mutants for slow links, which the simulator and `engine chaos` share: timers that take a late
message for a lost one."""

from __future__ import annotations

from typing import Any

from engine.kv.client.core import ClientCore
from engine.raft.leader import Leader
from engine.raft.progress import Progress
from engine.raft.snapshot_transfer import CHUNK_BACKOFF_MAX
from engine.sansio import Nanos
from engine.testing.simulator.mutation import MutantTable

MUTANTS = MutantTable()


@MUTANTS.patch(Leader, "_send_snapshot")
def chunk_timer(original: Any, self: Leader, member: int, progress: Progress) -> Nanos:
    """Repeat an unanswered snapshot chunk after one heartbeat, and then at doubling intervals."""
    wake_at: Nanos = original(self, member, progress)
    transfer, now, heartbeat = progress.transfer, self.raft.now, self.raft.heartbeat
    assert transfer is not None
    offset, retries, retry_at = vars(transfer).get("timer", (-1, 0, 0))
    if offset != transfer.stored:
        retries, retry_at = 0, now + heartbeat
    elif now >= retry_at:
        transfer.rewind()
        wake_at, retries = original(self, member, progress), retries + 1
        retry_at = now + (heartbeat << min(retries, CHUNK_BACKOFF_MAX))
    vars(transfer)["timer"] = transfer.stored, retries, retry_at
    return min(wake_at, retry_at)


@MUTANTS.patch(ClientCore, "_check_timeouts")
def request_timer(original: Any, self: ClientCore, now: Nanos) -> None:
    """Send a request to the next replica as soon as it is overdue."""
    for frame in self._in_flight.values():
        if not frame.stale and now >= frame.overdue_at:
            for request in frame.requests:
                request.timeouts += 1
            self._retry(frame, maybe_executed=True)
            frame.stale = True
            self._avoid(frame.address)
    original(self, now)
