"""A client's request in either protocol, and the connection that carries it."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Hashable, Sequence
from dataclasses import dataclass

from engine.record import Record
from engine.testing.chaos.proxy.zmtp import Message

GRANT, ATTACH, RENEW, RELEASE = "grant", "attach", "renew", "release"
"""Uses of a lease."""
KEY_BYTES_SHOWN = 40
_FIRST_WORDS = re.compile(rb"[^0-9]*[/:]|[^0-9]*")


@dataclass(eq=False, slots=True)
class Request:
    """One call of a client; the native client's repetitions of a write share it."""

    name: str
    key: bytes
    is_write: bool = False
    session: bytes = b""
    """Session of a native write that the store carries out only once."""
    sequence: int = 0
    words: tuple[bytes, ...] = ()
    """The command of a Redis client."""
    lease: Hashable = 0
    """ID of a native lease, or the key of a Redis lock."""
    lease_use: str = ""
    ttl: float = 0.0
    first_part: Request | None = None
    """Request to the first shard, if the call goes to all shards and this is another one."""
    client: Client | None = None
    """Connection that has carried it last, at `sent_at`."""
    sent_at: float = 0.0
    fault: str = ""
    """Kind of the fault that is aimed at it."""
    cause: str = ""
    """Description of the first fault that has kept its answer from the client."""
    answers_dropped: int = 0
    is_settled: bool = False
    """True once the client has the answer or has given up."""
    is_counted: bool = False
    keys: Sequence[bytes] = ()
    """Keys that the request names; `key` is the one that reports show."""
    is_pipelined: bool = False
    """True for a Redis command behind another one, which shares the fate of its connection."""

    @property
    def site(self) -> tuple[str, bytes]:
        """Return a guess at the line of the program: the operation, and the key without its
        variable end."""
        return self.name, _FIRST_WORDS.findall(self.key[:KEY_BYTES_SHOWN])[0]

    def __str__(self) -> str:
        return f"{self.name} {repr(self.key[:KEY_BYTES_SHOWN])[1:]}" if self.key else self.name


class Reply(Record):
    """The answer to a request. `found_nothing`: the key or lease that it names does not exist."""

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
        """Return the watch or subscription of which a message of the store has events."""

    @abstractmethod
    def unanswered(self) -> list[Request]:
        """Return the requests that the store has not answered on this connection."""
