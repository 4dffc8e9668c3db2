"""Client-side record of the watches that each server holds and of the flow-control credit granted
to it."""

from __future__ import annotations

from engine.kv.client.watches.watch import Progress
from engine.kv.messages import watch_checksum

CREDIT_BUDGET = 3072
"""Total number of event messages that servers may have in flight for all watches of one connection.
It leaves room for ordinary responses in a server's send queue."""

Row = tuple[int, int]
"""State of one watch as its server has it: (revision of the last message, number of further
messages that the server may send)."""


class CreditBudget:
    """Divides `CREDIT_BUDGET` among the watches of a connection, in all shards. A watch's credit is
    the number of event messages that its server may still send.

    A watch without credit would miss its events, so each gets at least one message, even if the
    budget is used up.
    """

    def __init__(self) -> None:
        self.watch_count = 0
        self.granted = 0
        """Number of messages that servers may still send."""

    @property
    def share(self) -> int:
        """Return the most event messages that a server may be allowed to send to one watch at a
        time: an equal share of `CREDIT_BUDGET`."""
        return max(1, CREDIT_BUDGET // max(1, self.watch_count))

    @property
    def is_overdrawn(self) -> bool:
        """Return whether servers are allowed to send more event messages in total than
        `CREDIT_BUDGET`. That happens when watches still hold the larger shares from a time when
        there were fewer watches."""
        return self.granted > max(CREDIT_BUDGET, self.watch_count)

    def available(self, wanted: int) -> int:
        """Return how many further event messages to allow a server to send to a watch that has used
        up its allowance. That is `wanted`, limited by the watch's share and by what is left of the
        budget, but at least 1."""
        return max(1, min(wanted, self.share, CREDIT_BUDGET - self.granted))


class ServerWatches:
    """The client's record of the watches that one server should be holding for it. Comparing it
    with the server's `WatchStatus` reveals lost messages."""

    def __init__(self, budget: CreditBudget) -> None:
        self._budget = budget
        self.rows: dict[int, Row] = {}
        """For each watch on this server, by its number: the revision of its last message, and how
        many more messages the server may send it."""
        self._checksum = 0
        self.unanswered: int | None = None
        """Number of the `GetWatchStatus` request whose response is awaited, or None."""
        self.is_silent = False
        """Set if nothing has arrived from this server since the client last asked for the status of
        its watches."""
        self.unconfirmed = 0
        """Number of watch requests that were sent to the server and may still be waiting in a
        queue."""
        self.receipt: tuple[int, int] | None = None
        """Unanswered `GetWatchStatus` that was sent after a number of watch requests, so that its
        response proves their arrival. It is stored as (its request number, the count of those watch
        requests); None if there is none."""
        self.stale: set[int] = set()
        """IDs of the watches that the client still has to restart. While there are any, the client
        cannot compare `rows` with the server's `WatchStatus` to detect lost messages."""
        self._replaced: dict[int, Row | None] = {}
        """Earlier entries of `rows` for the watches that the client has changed since its pending
        status request. The response will still reflect these."""
        self.progress: Progress | None = None
        """State of the `WatchProgress` reports with which this server tells how far the watches are
        up to date; None if the client has to request the reports anew."""

    def set_row(self, number: int, row: Row | None) -> None:
        """Record that the client has sent a request which starts or renews the watch `number`,
        where `row` is (the revision after which it continues, the number of messages that the
        server may send). With None, record that the watch is gone."""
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
        """Record that the server has sent the watch `number` a message with its events up to the
        revision `after`. Return whether the server may now send that watch no further messages."""
        # This message was sent before the status response, and so before the server saw our later
        # change of the watch.
        if number in self._replaced:
            if (row := self._replaced[number]) is not None:
                self._replaced[number] = after, row[1] - 1
            return False
        if (row := self.rows.get(number)) is None:
            return False
        self._store_row(number, (after, max(0, row[1] - 1)))
        return row[1] <= 1

    def await_status(self, number: int | None) -> None:
        """Record the number of the status request whose response is awaited, or None if there is
        none."""
        if number != self.unanswered:
            self._replaced.clear()
        self.unanswered = number

    def expected_status(self) -> tuple[int, int]:
        """Return the number of watches and the checksum that the server's response to the pending
        status request should have."""
        count, checksum = len(self.rows), self._checksum
        for number, earlier in self._replaced.items():
            for sign, row in ((-1, self.rows.get(number)), (1, earlier)):
                if row is not None:
                    count, checksum = count + sign, checksum + sign * watch_checksum(number, *row)
        return count, checksum
