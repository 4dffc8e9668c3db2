"""State of the fetch of one shard by its new owner, without I/O."""

from __future__ import annotations

from engine.record import Record
from engine.sansio import Nanos


class PartRequest(Record):
    """Unanswered request for a part of a shard. `candidate` is the value of `ShardFetch.candidate`
    that chose `group`, and `in_flight` the argument for `Window.on_answer`."""

    address: str
    group: int
    candidate: int
    asked_at: Nanos
    in_flight: int


class ShardFetch:
    """Progress of this leader in fetching one shard from another group: which group and replica to
    ask next, and when. Asking another replica does not end the wait for an earlier one, whose
    answer may only be slow."""

    def __init__(self, since: int) -> None:
        self.since = since
        self.candidate = self.server = self.timeouts = self.group = 0
        self.failures = 0
        """Number of requests in a row that `group` could not answer."""
        self.leader = ""
        self.requests: dict[int, PartRequest] = {}
        """Unanswered requests by number, the oldest first."""
        self.awaited = ""
        """Replica that was asked last, until it answers. The next is asked at `next_at`."""
        self.next_at: Nanos = 0
        self.is_confirmed = False
        """True if the last answer was a part, or has named a leader from which one is awaited."""
        self.lacks_room = False
        """True if the last part was dropped because of the group's quota."""
        self.promised = 0
        """Number of further parts that are accepted whatever the quota says, because a part after
        them has been requested. That request may have frozen the shard."""
        self.is_fast = False
        """True if a part has arrived so quickly that a large one would take little time too."""
        self.loads: list[PartRequest] = []
        """Requests for the parts that have been received, but not yet committed and applied."""
        self.ahead: tuple[int, int] | None = None
        """(Transfer ID, number of items received) with which to request the next part of the shard,
        before the parts already received have been applied. None if the next request must wait
        until they are."""

    @property
    def in_flight(self) -> int:
        """Return the number of parts that have been requested, but not yet applied."""
        return len(self.requests) + len(self.loads)

    def numbers_at(self, address: str) -> list[int]:
        """Return the numbers of the unanswered requests to a replica, the oldest first."""
        return [number for number, one in self.requests.items() if one.address == address]

    def forget(self, address: str) -> None:
        """Stop waiting for the answers of a replica."""
        for number in self.numbers_at(address):
            del self.requests[number]
        if self.awaited == address:
            self.awaited = ""

    def try_next_server(self) -> None:
        self.server, self.failures, self.leader = self.server + 1, self.failures + 1, ""
        self.is_fast = False

    def try_next_group(self) -> None:
        self.candidate, self.failures, self.leader = self.candidate + 1, 0, ""
