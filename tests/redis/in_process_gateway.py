"""A gateway in a thread of the test process, on a `FakeReplica`; and users and certificates for
it."""

from __future__ import annotations

import os
import select
import ssl
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from fake_replica import FakeReplica
from raw_redis_client import RawRedisClient
from support import import_or_skip

from engine.kv.server.request_handler import KvRequestHandler
from engine.kv.state.state_machine import KvStateMachine
from engine.redis import users
from engine.redis.gateway import Gateway
from engine.redis.users import UserList

LOCALHOST = "127.0.0.1"


class UserFile:
    """A key folder with users whose secrets are known."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(mode=0o700)
        self.path = folder / users.USERS_FILE
        self.folder = str(folder)
        self.lines: dict[str, str] = {}
        self.secrets = {name: f"the-secret-of-{name}" for name in ("alice", "bob", "default")}
        self.add("alice", users.WRITE)
        self.add("bob", users.READ)

    def add(self, name: str, role: str) -> None:
        secret = self.secrets.setdefault(name, f"the-secret-of-{name}")
        self.lines[name] = str(users.new_user(role, name, secret.encode()))
        self.write()

    def remove(self, name: str) -> None:
        del self.lines[name]
        self.write()

    def write(self, text: str | None = None) -> None:
        """Replace the file atomically."""
        made = self.path.with_suffix(".new")
        made.touch(0o600)
        lines = "".join(f"{item}\n" for item in self.lines.values())
        made.write_text(lines if text is None else text)
        os.replace(made, self.path)

    def list(self) -> UserList:
        return UserList(self.folder)


class InProcessGateway:
    """Serves until `close`; `machine` has the stored data."""

    def __init__(self, **options: Any) -> None:
        self.machine = KvStateMachine()
        self.handler = KvRequestHandler(self.machine, lambda reason: None)
        self.replica: Any = FakeReplica(self.handler, time.monotonic_ns)
        self.gateway = Gateway((LOCALHOST, 0), dict, **options)
        self.gateway.attach(self.replica)
        self.listener = self.gateway.listener
        self.address = self.listener.address
        self._ended = threading.Event()
        self._failed: BaseException | None = None
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def counts(self) -> dict[str, int]:
        return self.gateway.counts

    def _run(self) -> None:
        try:
            while not self._ended.is_set():
                due_at, now = self.handler.next_wakeup, time.monotonic_ns()
                is_due = self.gateway.needs_polling or (due_at is not None and due_at <= now)
                ready, _, _ = select.select(
                    self.gateway.pollables(), [], [], 0 if is_due else 0.002
                )
                has_input = ready or self.gateway.needs_polling  # as in a replica's event loop
                events = self.gateway.poll(100, 1 << 20) if has_input else []
                for link, message in self.replica.step(events):
                    self.gateway.send(link, message)
        except BaseException as error:
            self._failed = error
            self.listener.close()  # so that clients do not wait for a reply

    def value(self, key: bytes) -> bytes | None:
        return self.machine.key_table.value(key)

    def close(self) -> None:
        self._ended.set()
        self._thread.join()
        self.replica.close()
        if self._failed is not None:
            raise self._failed
        self.gateway.close()

    def __enter__(self) -> InProcessGateway:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class CertificateAuthority:
    """A certificate authority, and the certificates that it has issued, as files."""

    def __init__(self, folder: Path) -> None:
        self._trustme = import_or_skip("trustme", "test")
        self.folder = folder
        self.ca = self._trustme.CA()
        self.ca_path = str(folder / "ca.pem")
        self.ca.cert_pem.write_to_path(self.ca_path)
        self.issue()

    def issue(self, name: str = "server") -> tuple[str, str]:
        """Issue a certificate, replacing the one with this name. Returns the paths of the
        certificate and its key."""
        made = self.ca.issue_cert(LOCALHOST, "localhost")
        paths = str(self.folder / f"{name}.pem"), str(self.folder / f"{name}.key")
        chain = b"".join([item.bytes() for item in made.cert_chain_pems])
        for path, data in zip(paths, (chain, made.private_key_pem.bytes()), strict=True):
            with open(os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                file.write(data)
            os.replace(f"{path}.new", path)
        return paths

    @property
    def paths(self) -> tuple[str, str]:
        return str(self.folder / "server.pem"), str(self.folder / "server.key")

    def context(self, change: Callable[[ssl.SSLContext], None] | None = None) -> ssl.SSLContext:
        """Return the TLS context of a client that trusts the authority."""
        context = ssl.create_default_context(cafile=self.ca_path)
        if change is not None:
            change(context)
        return context


class TlsRedisClient(RawRedisClient):
    """A `RawRedisClient` over TLS."""

    def __init__(self, address: tuple[str, int], context: ssl.SSLContext) -> None:
        super().__init__(address)
        self.socket = context.wrap_socket(self.socket, server_hostname=LOCALHOST)
