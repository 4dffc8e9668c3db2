"""Client side of CURVE encryption: authenticates with the client's key, and finds the server's key.

CURVE needs the server's public key before it connects. A client that knows several keys for an
address tries them in turn, and keeps the one that works. A server without the matching secret key
cannot read even the first message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache
from time import monotonic_ns

import zmq

from engine.errors import ConnectionFailed, EngineError, RefusedError
from engine.sansio import SECOND, Nanos
from engine.wire.curve_server import FAILED, set_curve_options
from engine.wire.keyring import (
    Allowed,
    KeyFileError,
    Keyring,
    check_curve_support,
    parse_allowed,
)

REVOCATION_CHECK: Nanos = SECOND // 4
RETRY_DELAY: Nanos = SECOND // 4
"""Delay before connecting again after every known server key has failed, or after the server has
refused the client."""
ROUNDS_MAX = 2
"""Number of times that every known server key is tried before an error is reported. One failure may
only mean that the server was restarting."""


@lru_cache(maxsize=16)
def _parse_listed(text: str) -> tuple[Allowed, ...]:
    with suppress(KeyFileError):  # a later release may have other entries
        return tuple(parse_allowed(text).values())
    return ()


class CurveClient:
    """CURVE state of one connection: our key, and the key of the server at the other end."""

    monitored_events = FAILED
    """Socket events that `on_socket_event` needs."""

    def __init__(
        self,
        path: str,
        address: str,
        role: str,
        listed_keys: Callable[[], Iterable[str]] = tuple,
        proxy: str = "",
    ) -> None:
        """Load the keys at `path`. Raises EngineError if they are invalid, or if no key is known
        for a server at `address`.

        `listed_keys` returns further lists of allowed keys, as text, which authenticated servers
        have sent to this client. `proxy` is the address that is dialled instead of `address`, if
        any. A key may be listed for either.
        """
        check_curve_support()
        self.keyring = Keyring(path)
        self.address, self.role, self._listed_keys = address, role, listed_keys
        self._addresses = (address, proxy) if proxy else (address,)
        self.server: Allowed | None = None
        """The server's entry in the list of allowed keys, or None until the server is
        authenticated."""
        self._candidate: Allowed = self._allowed_servers()[0]
        self._failures = 0
        self._next_check: Nanos = monotonic_ns() + REVOCATION_CHECK
        self.reconnect_at: Nanos | None = None
        """Time of the next connection attempt, or None."""

    def _servers(self) -> list[Allowed]:
        """Return the keys that the server at this address may have.

        They come from the local list of allowed keys, and from lists that servers have sent. A key
        that the local list has revoked, or given another role, is not taken from those lists.
        """
        allowed = self.keyring.allowed
        servers = {
            entry.key: entry
            for address in self._addresses
            for entry in allowed.servers_at(address, self.role)
        }
        listed = [entry for text in self._listed_keys() for entry in _parse_listed(text)]
        places = {address.removeprefix("tcp://") for address in self._addresses}
        places |= {place.rpartition(":")[0] for place in places}
        here = [entry for entry in listed if not entry.at or places.intersection(entry.at)]
        for entry in here or listed:  # an address that no entry has may be that of a proxy
            if (allowed.find(entry.key) or entry).role == "replica":
                servers.setdefault(entry.key, entry)
        return list(servers.values())

    def _allowed_servers(self) -> list[Allowed]:
        servers = self._servers()
        if not servers:
            raise RefusedError(
                f"{self.keyring.allowed.path} has no key for a server at {self.address}: allow its "
                "key there as a replica or coordinator (`engine keys allow`), or update the "
                "cluster file."
            )
        return servers

    def configure_socket(self, socket: zmq.Socket[bytes]) -> None:
        """Set our key pair on the socket, and the server key that the next connection attempt will
        try."""
        self.reconnect_at = self.server = None
        set_curve_options(socket, self.keyring.key_pair, self._candidate.key)

    @property
    def wake_at(self) -> Nanos:
        check_at = self._next_check
        return check_at if self.reconnect_at is None else min(check_at, self.reconnect_at)

    def on_socket_event(self, event: int) -> EngineError | None:
        """Handle a socket event; return an error if authentication failed."""
        if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self.server, self._failures = self._candidate, 0
        if not event & FAILED:
            return None
        now = monotonic_ns()
        if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            self.reconnect_at = now + RETRY_DELAY  # ZeroMQ does not retry after that
            return RefusedError(
                f"{self.address} does not allow our key {self.keyring.name} as {self.role}: allow "
                "it there (`engine keys allow`), or update the cluster file there."
            )
        if event == zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
            self.reconnect_at = now + RETRY_DELAY
            why = "does not authenticate with a key"
            return ConnectionFailed(f"The server at {self.address} {why}.")
        # ZeroMQ repeats the attempt with the same key, which says nothing about the next one.
        return self._try_next_server(now) if self.reconnect_at is None else None

    def _try_next_server(self, now: Nanos) -> EngineError | None:
        """Schedule another connection attempt after the connection has ended during the handshake.
        It uses the next of the keys that the server may have.

        Returns an error if no such key is known, or if all of them have failed `ROUNDS_MAX` times.
        Otherwise returns None.
        """
        servers = self._servers()
        keys = [server.key for server in servers]
        if not keys:
            self.reconnect_at = now + RETRY_DELAY
            return self._no_server_error()
        index = keys.index(self._candidate.key) + 1 if self._candidate.key in keys else 0
        self._candidate = servers[index % len(keys)]
        self._failures += 1
        all_failed = self._failures % len(keys) == 0
        self.reconnect_at = now + RETRY_DELAY if all_failed else now
        return self._no_server_error() if self._failures >= ROUNDS_MAX * len(keys) else None

    def _no_server_error(self) -> EngineError:
        return ConnectionFailed(
            f"The server at {self.address} has no key that {self.keyring.allowed.path} allows, or "
            "closes the connection during the handshake."
        )

    def is_spoofed(self, value: object) -> bool:
        """Return whether the field `sender` of a received message has another member ID than the
        one to which the list of allowed keys binds the server's key. The answer is False if the key
        is bound to no member, or the message has no such field."""
        member = self.server.member if self.server is not None else 0
        return bool(member) and getattr(value, "sender", member) != member

    def revocation_reason(self, now: Nanos) -> EngineError | None:
        """Return an error if the server's key was removed from the list of allowed keys, and
        otherwise None. The list is checked at most once in `REVOCATION_CHECK`.

        After an error, the caller must disconnect. If the server may have another allowed key,
        `reconnect_at` is set for an attempt with that key.
        """
        if now < self._next_check:
            return None
        self._next_check = now + REVOCATION_CHECK
        if not self.keyring.allowed.reload_if_changed() or self.keyring.allowed.load_error:
            return None
        servers = self._servers()
        for server in servers:
            if server.key == self._candidate.key:
                self._candidate = server
                self.server = server if self.server is not None else None
                return None
        if servers:
            self._candidate = servers[0]
        self.reconnect_at = now + RETRY_DELAY if servers else None
        return self._no_server_error()
