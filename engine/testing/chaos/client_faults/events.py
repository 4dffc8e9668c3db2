"""Log of the faults that were injected into clients' requests, and of the errors that the clients
met as a result."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from engine.record import Record


class ClientErrors(Record):
    """Numbers of errors that clients have met, by kind, as the proxy infers them from the
    traffic."""

    unknown_outcomes: int = 0
    """Number of writes for which a client stopped waiting before it had an answer."""
    broken_connections: int = 0
    """Number of connections that broke while a request or a subscription was waiting on them. An
    outage during which a read of the native client was waiting counts too."""
    lost_leases: int = 0
    """Number of leases that had already ended when their holder used them, or that another client
    took over."""
    ended_watches: int = 0
    kills: int = 0


UNKNOWN_OUTCOME, BROKEN_CONNECTION, LOST_LEASE, ENDED_WATCH, KILL = ClientErrors._fields
NO_FAULT = "no known fault"


class ClientEvent(Record):
    """Log entry for the start of a fault, or for an error that the fault caused in a client.

    `at` is a `monotonic` time, and `fault` describes the fault. `error` is empty for the start of a
    fault, and otherwise the name of a field of `ClientErrors`.
    """

    at: float
    fault: str
    error: str = ""
    is_hidden: bool = False
    """True if the native client recovers from the error by itself, so the program sees no
    exception."""


def count_errors(events: Iterable[ClientEvent]) -> ClientErrors:
    return ClientErrors(**Counter(event.error for event in events if event.error))
