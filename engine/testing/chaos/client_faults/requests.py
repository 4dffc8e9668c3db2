"""Types for a client's requests, replies and connection, common to the native protocol and
Redis."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Hashable, Sequence
from dataclasses import dataclass

from engine.record import Record
from engine.testing.chaos.proxy.zmtp import Message

GRANT, ATTACH, RENEW, RELEASE = "grant", "attach", "renew", "release"
"""Values of `Request.lease_use`: what a request does with a lease."""
KEY_BYTES_SHOWN = 40
_FIRST_WORDS = re.compile(rb"[^0-9]*[/:]|[^0-9]*")


@dataclass(eq=False, slots=True)
class Request:
    """One read or write of a client. All retries of a native write share the same object."""

    name: str
    key: bytes
    is_write: bool = False
    session: bytes = b""
    """ID of the session through which the store deduplicates a native write; empty for other
    requests."""
    sequence: int = 0
    words: tuple[bytes, ...] = ()
    """The command of a Redis client."""
    lease: Hashable = 0
    """ID of a native lease, or the key of a Redis lock."""
    lease_use: str = ""
    ttl: float = 0.0
    first_part: Request | None = None
    """If one call sends a request to every shard, the first of these requests. None in that first
    request itself, and for all other calls."""
    client: Client | None = None
    """Connection on which the request was last sent, at the time `sent_at`."""
    sent_at: float = 0.0
    fault: str = ""
    """Kind of the fault that was chosen for this request; empty if there is none."""
    cause: str = ""
    """Description of the first fault that kept the client from getting an answer to this
    request."""
    answers_dropped: int = 0
    is_settled: bool = False
    """True once the client has the answer or has given up."""
    is_counted: bool = False
    keys: Sequence[bytes] = ()
    """Keys that the request names; `key` is the one that reports show."""
    is_pipelined: bool = False
    """True for a Redis command that was sent while an earlier one on its connection was unanswered.
    If the connection breaks, both fail."""

    @property
    def site(self) -> tuple[str, bytes]:
        """Return the operation and the key without its variable end, such as a number. Requests
        that agree in both probably come from the same line of the program."""
        return self.name, _FIRST_WORDS.findall(self.key[:KEY_BYTES_SHOWN])[0]

    def __str__(self) -> str:
        return f"{self.name} {repr(self.key[:KEY_BYTES_SHOWN])[1:]}" if self.key else self.name


class Reply(Record):
    """The store's answer to a request. `found_nothing` is True if the key or lease that the request
    names does not exist."""

    request: Request
    succeeded: bool
    found_nothing: bool = False


class Client(ABC):
    """Protocol state of a connection. `peer` is the process ID of a native client, or the TCP port
    of a Redis client."""

    is_redis = False
    is_subscribed = False

    def __init__(self, peer: int) -> None:
        self.peer = peer

    @abstractmethod
    def requests_in(self, message: Message) -> list[Request]:
        """Return the reads and writes in the client's next message."""

    @abstractmethod
    def replies_in(self, message: Message) -> list[Reply]:
        """Return the answers in the store's next message."""

    @abstractmethod
    def watch_in(self, message: Message) -> Request | None:
        """Return the watch or subscription whose events a message from the store carries, or
        None."""

    @abstractmethod
    def unanswered(self) -> list[Request]:
        """Return the requests that the store has not answered on this connection."""
