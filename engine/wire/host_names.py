"""Resolution of host names in threads, so that a slow resolver blocks no event loop.

ZeroMQ would resolve a name in its I/O thread, where it delays the messages of all connections.
"""

from __future__ import annotations

import socket
from functools import lru_cache
from threading import Thread
from time import monotonic

LOOKUP_SECONDS = 0.5
"""Shortest time between two lookups of a name."""


class HostName:
    """A host name with its cached IP addresses.

    `addresses` come from the last successful lookup: IPv4 first, then IPv6 in brackets. `error` is
    a message if the latest lookup failed, and otherwise "".
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.addresses: tuple[str, ...] = ()
        self.error = ""
        self._thread: Thread | None = None
        self._next_lookup = 0.0

    def refresh(self) -> None:
        """Start a lookup, unless one is in progress or recent; never blocks."""
        if monotonic() >= self._next_lookup and not (self._thread and self._thread.is_alive()):
            self._thread = Thread(target=self.look_up, name="resolver", daemon=True)
            self._thread.start()

    def look_up(self) -> None:
        """Resolve the name in this thread."""
        try:
            found = socket.getaddrinfo(self.name, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            why = getattr(error, "strerror", None) or "it is not a valid name"
            self.error = f"The host name {self.name} does not resolve ({why}): check it, and DNS."
        else:
            ips = sorted({(family, str(address[0])) for family, *_, address in found})
            self.addresses = tuple([f"[{ip}]" if ":" in ip else ip for _, ip in ips])
            self.error = ""
        self._next_lookup = monotonic() + LOOKUP_SECONDS


@lru_cache(1024)
def host_name(name: str) -> HostName:
    """Return the `HostName` that all connections of this process share."""
    return HostName(name)
