"""Key folders for tests, and a client that violates the protocol."""

from __future__ import annotations

import os
import struct
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import zmq
from support import WATCHDOG, eventually

from engine.mapreduce.messages import Scanned, Stop
from engine.sansio import Event, Link, LinkChanged, Received
from engine.wire import keyring
from engine.wire.endpoint import Listener, ReconnectingDialer
from engine.wire.keyring import Allowed

LOOPBACK = "tcp://127.0.0.1:*"
FAILED = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)


class KeyFolders:
    """Key folders, one for each name, with their lists of allowed keys."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.public: dict[str, str] = {}
        self.lists: dict[str, dict[str, Allowed]] = {}

    def create(self, *names: str) -> None:
        for name in names:
            public, secret = keyring.new_key_pair()
            home = self.folder / name
            home.mkdir(mode=0o700)
            for what, key, mode in (("secret", secret, 0o600), ("public", public, 0o644)):
                path = home / f"{name}.{what}"
                path.touch(mode)
                path.write_bytes(keyring.format_key(what, name, key))
            self.public[name] = public
            self.write(name, "")

    def path(self, name: str) -> str:
        return str(self.folder / name)

    def allow(self, where: str, **roles: str) -> None:
        """Allow keys by name, with a role or `role member=N` and the like."""
        entries = self.lists.setdefault(where, {})
        for name, role in roles.items():
            words = [role.split(" ")[0], self.public[name], name, *role.split(" ")[1:]]
            entries[name] = next(iter(keyring.parse_allowed(" ".join(words)).values()))
        self.write(where, "".join(f"{entry}\n" for entry in entries.values()))

    def write(self, where: str, text: str) -> None:
        """Replace a list of allowed keys atomically."""
        path = self.folder / where / "allowed"
        temporary = path.with_suffix(".new")
        temporary.touch(0o600)
        temporary.write_text(text)
        os.replace(temporary, path)

    def ring(self, name: str) -> keyring.Keyring:
        return keyring.Keyring(self.path(name))


class ListenerThread:
    """Listener that runs in a thread. It answers `Scanned(n)` with `Stop("n")`."""

    def __init__(self, token: str | None, address: str = LOOPBACK, **options: Any) -> None:
        self.listener = Listener(address, token=token, **options)
        self.address, self.counts = self.listener.address, self.listener.counts
        self.events: list[Event] = []
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        sources = [getattr(one, "socket", one) for one in self.listener.pollables()]
        while not self._ended.is_set():
            zmq.zmq_poll([(source, zmq.POLLIN) for source in sources], 10)
            for event in self.listener.poll(100, 1 << 20):
                self.events.append(event)
                if isinstance(event, Received) and isinstance(event.message, Scanned):
                    self.answer(event.link, event.message.attempt)

    def answer(self, link: Link, number: int) -> None:
        self.listener.send(link, Stop(str(number)))

    def links(self) -> list[tuple[str, str, bool]]:
        linked = [e for e in self.events if isinstance(e, LinkChanged)]
        return [(e.link.role, e.link.principal, e.up) for e in linked]

    def messages(self) -> list[Any]:
        return [e.message for e in self.events if isinstance(e, Received)]

    def close(self, linger_ms: int = 0) -> None:
        if not self._ended.is_set():
            self._ended.set()
            self._thread.join()
            self.listener.close(linger_ms)


class RawDealer:
    """DEALER socket with arbitrary options, which reports the result of its handshake."""

    def __init__(self, address: str, *, linger: int = 0, **options: Any) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.socket = self.context.socket(zmq.DEALER)
        self.socket.setsockopt(zmq.LINGER, linger)
        self.socket.setsockopt(zmq.RCVTIMEO, int(WATCHDOG * 1000))
        for name, value in options.items():
            self.socket.setsockopt(getattr(zmq, name), value)
        self.monitor = self.socket.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | FAILED)
        self.socket.connect(address)

    def is_accepted(self, seconds: float = WATCHDOG) -> bool | None:
        """Return whether the handshake succeeded, or None after a timeout."""
        if not self.monitor.poll(int(seconds * 1000)):
            return None
        event: int = struct.unpack_from("=H", self.monitor.recv_multipart()[0])[0]
        return event == zmq.EVENT_HANDSHAKE_SUCCEEDED

    def __enter__(self) -> RawDealer:
        return self

    def __exit__(self, *error: object) -> None:
        self.socket.disable_monitor()
        self.context.destroy()


def curve_options(ring: keyring.Keyring, server: str) -> dict[str, Any]:
    """Return the socket options of a client with these keys that expects this server."""
    public, secret = ring.key_pair
    return {
        "CURVE_PUBLICKEY": public,
        "CURVE_SECRETKEY": secret,
        "CURVE_SERVERKEY": bytes.fromhex(server),
    }


def poll_until(dialer: ReconnectingDialer, condition: Callable[[], object]) -> None:
    """Poll a dialer until a condition holds."""

    def holds() -> object:
        dialer.poll()
        return condition()

    eventually(holds)
