"""Log of the faults that were aimed at clients, and of the errors that these have met."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from engine.record import Record


class ClientErrors(Record):
    """Numbers of the errors that clients have met, as their connections show them."""

    unknown_outcomes: int = 0
    """Writes that a client gave up without an answer."""
    broken_connections: int = 0
    """Connections that broke while a request or a subscription waited on them, and outages
    through which a native read waited."""
    lost_leases: int = 0
    """Leases that had ended when their holder used them, or that another client took over."""
    ended_watches: int = 0
    kills: int = 0


UNKNOWN_OUTCOME, BROKEN_CONNECTION, LOST_LEASE, ENDED_WATCH, KILL = ClientErrors._fields
NO_FAULT = "no known fault"


class ClientEvent(Record):
    """The beginning of a `fault` at a `monotonic` time, or with `error`, a field of
    `ClientErrors`, one of its effects."""

    at: float
    fault: str
    error: str = ""
    is_hidden: bool = False
    """True for an error that a native client overcomes without an exception."""


def count_errors(events: Iterable[ClientEvent]) -> ClientErrors:
    return ClientErrors(**Counter(event.error for event in events if event.error))
