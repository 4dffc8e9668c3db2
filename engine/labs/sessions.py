"""Duplicate-request table: makes retried requests idempotent.

A client draws a random ID once and numbers its requests from 1. It has one outstanding request and
repeats it, with the same number, until it is answered (`RequestIds`). A server keeps the last
answer of each client (`SessionTable`). That is enough: a request with the last number was answered,
and gets the same answer again; one with the next number is new; any earlier one is a late copy of a
request whose answer the client already has. A client that gives up a request continues under a new
ID, because the server may still execute the old request.

Memory is bounded: with more than `CLIENTS_MAX` clients, the one that was inactive for longest is
evicted. If it sends another request, the server answers that its session expired and executes
nothing, since it no longer knows the result of earlier requests. (A client's first request is the
exception: if it is repeated after an eviction, it looks like the first request of a new client.)
Liskov and Cowling, "Viewstamped Replication Revisited", 2012, section 4.1, call this the client
table.
"""

from __future__ import annotations

from collections.abc import Iterable

CLIENTS_MAX = 1 << 16

CLIENT_BITS = 62


class RequestIds:
    """Generator of one client's request IDs, which are pairs (client ID, sequence number). The
    initial `client` must be random."""

    def __init__(self, client: int) -> None:
        self.client = client
        self._sequence = 0
        self._outstanding = False

    def next(self) -> tuple[int, int]:
        """Return the ID for a new request. If the previous request was never answered, continue
        under a new client ID, because the server may still execute that request."""
        if self._outstanding:
            self.client, self._sequence = self.client + 1, 0
        self._sequence, self._outstanding = self._sequence + 1, True
        return self.client, self._sequence

    def mark_answered(self) -> None:
        """Record that the last request was answered."""
        self._outstanding = False


NEW, REPEATED, STALE, EXPIRED = "new", "repeated", "late", "forgotten"


class SessionTable[Answer]:
    """Server-side table of each client's last sequence number and answer, with which duplicate
    requests are detected.

    It is deterministic: the same sequence of `record` calls gives the same table.
    """

    def __init__(self, clients_max: int = CLIENTS_MAX) -> None:
        self._max = clients_max
        self._last: dict[int, tuple[int, Answer]] = {}

    def classify(self, client: int, sequence: int) -> str:
        """Compare a request's number with that of the client's last executed request.

        Return `NEW` for the next number, `REPEATED` for the same number, and `STALE` for an earlier
        one. Return `EXPIRED` if numbers were skipped, which means that the client was evicted from
        the table.
        """
        last, _ = self._last.get(client, (0, None))
        if sequence == last + 1:
            return NEW
        if sequence > last:
            return EXPIRED
        return REPEATED if sequence == last > 0 else STALE

    def last_answer(self, client: int) -> Answer:
        """Return the stored answer for a `REPEATED` request."""
        return self._last[client][1]

    def record(self, client: int, sequence: int, answer: Answer) -> None:
        """Store the answer of an executed request."""
        self._last.pop(client, None)  # so that the order is that of the last request
        self._last[client] = sequence, answer
        if len(self._last) > self._max:
            del self._last[next(iter(self._last))]

    def export_rows(self) -> list[tuple[int, int, Answer]]:
        """Return (client, sequence, answer) rows, longest inactive first, for `import_rows`."""
        return [(client, *last) for client, last in self._last.items()]

    def import_rows(self, rows: Iterable[tuple[int, int, Answer]]) -> None:
        """Add (client, sequence number, answer) rows that another table has exported. Importing all
        its rows in order makes this table a copy of it."""
        self._last.update((client, (sequence, answer)) for client, sequence, answer in rows)
