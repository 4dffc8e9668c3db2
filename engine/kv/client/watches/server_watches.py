"""A client's record of the watches that each server holds, and of the credit that it granted."""

from __future__ import annotations

from engine.kv.client.watches.watch import Progress
from engine.kv.messages import watch_checksum

CREDIT_BUDGET = 3072
"""Credit of all watches of a connection. It leaves room for responses in a server's send queue."""

Row = tuple[int, int]
"""Last received revision and remaining credit of a watch on its server."""


class CreditBudget:
    """Credit that the watches of a connection share, in all shards.

    A watch without credit would miss its events, so each gets one message even if nothing is left.
    """

    def __init__(self) -> None:
        self.watch_count = 0
        self.granted = 0
        """Number of messages that servers may still send."""

    @property
    def share(self) -> int:
        """Return the most that one watch may hold."""
        return max(1, CREDIT_BUDGET // max(1, self.watch_count))

    @property
    def is_overdrawn(self) -> bool:
        """Return whether some watches still hold the share of a time when there were fewer."""
        return self.granted > max(CREDIT_BUDGET, self.watch_count)

    def available(self, wanted: int) -> int:
        """Return the credit for a watch that holds none."""
        return max(1, min(wanted, self.share, CREDIT_BUDGET - self.granted))


class ServerWatches:
    """Our watches on one server, as that server should have them."""

    def __init__(self, budget: CreditBudget) -> None:
        self._budget = budget
        self.rows: dict[int, Row] = {}
        """Rows by the number of the watch."""
        self._checksum = 0
        self.unanswered: int | None = None
        """Number of the status request without a response."""
        self.is_silent = False
        """Set if nothing has arrived since the last status request."""
        self.unconfirmed = 0
        """Number of sent watches that may still be in a queue."""
        self.receipt: tuple[int, int] | None = None
        """Number of a status request whose response confirms sent watches, and their count."""
        self.stale: set[int] = set()
        """Watches that wait to be started again. Until they are, no status can be compared."""
        self._replaced: dict[int, Row | None] = {}
        """Rows that we have changed since the unanswered request, as its response will see them."""
        self.progress: Progress | None = None
        """Reports that were requested; None if they have to be requested again."""

    def set_row(self, number: int, row: Row | None) -> None:
        """Record a request that adds or replaces the row of a watch; None removes it."""
        self.stale.discard(number)
        if self.unanswered is not None:
            self._replaced.setdefault(number, self.rows.get(number))
        self._store_row(number, row)

    def _store_row(self, number: int, row: Row | None) -> None:
        if (old := self.rows.pop(number, None)) is not None:
            self._checksum -= watch_checksum(number, *old)
            self._budget.granted -= old[1]
        if row is not None:
            self.rows[number] = row
            self._checksum += watch_checksum(number, *row)
            self._budget.granted += row[1]

    def count_message(self, number: int, after: int) -> bool:
        """Record a message of a watch, and return whether it has used up the credit."""
        if number in self._replaced:  # it precedes the response, and so our later request
            if (row := self._replaced[number]) is not None:
                self._replaced[number] = after, row[1] - 1
            return False
        if (row := self.rows.get(number)) is None:
            return False
        self._store_row(number, (after, max(0, row[1] - 1)))
        return row[1] <= 1

    def await_status(self, number: int | None) -> None:
        """Expect the response to this status request, or with None no response."""
        if number != self.unanswered:
            self._replaced.clear()
        self.unanswered = number

    def expected_status(self) -> tuple[int, int]:
        """Return the count and the checksum that the response should have."""
        count, checksum = len(self.rows), self._checksum
        for number, earlier in self._replaced.items():
            for sign, row in ((-1, self.rows.get(number)), (1, earlier)):
                if row is not None:
                    count, checksum = count + sign, checksum + sign * watch_checksum(number, *row)
        return count, checksum
