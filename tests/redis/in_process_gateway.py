"""A gateway in a thread of the test process, with a state machine instead of a replica, for tests
of authentication and TLS; and users and certificates for it."""

from __future__ import annotations

import os
import select
import ssl
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgpack  # type: ignore[import-untyped]
from raw_redis_client import RawRedisClient
from support import import_or_skip, scaled_timeout

from engine.kv.commands import pack_entry
from engine.kv.messages import READ, ClientResponse
from engine.kv.state.state_machine import KvStateMachine
from engine.redis import users
from engine.redis.gateway import LINK, Gateway
from engine.redis.users import UserList
from engine.sansio import SECOND

NODE_ID = 1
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
        self.raft = SimpleNamespace(
            leader=NODE_ID, term=1, node_id=NODE_ID, commit_index=0, role=None,
            membership=SimpleNamespace(current=SimpleNamespace(members=())),
        )  # fmt: skip
        self.gateway = Gateway((LOCALHOST, 0), dict, **options)
        handler = SimpleNamespace(state_machine=self.machine, store=self.machine, is_sharded=False)
        replica: Any = SimpleNamespace(
            raft=self.raft, request_handler=handler, applied_index=0, up_seconds=0
        )
        self.gateway.attach(replica)
        self.listener = self.gateway.listener
        self.address = self.listener.address
        self.now = SECOND
        self._ended = threading.Event()
        self._failed: BaseException | None = None
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def counts(self) -> dict[str, int]:
        return self.gateway.counts

    def _run(self) -> None:
        try:
            while not self._ended.is_set():
                ready, _, _ = select.select(self.gateway.pollables(), [], [], 0.002)
                if ready or self.gateway.needs_polling:  # as in a replica's event loop
                    self.run_once()
        except BaseException as error:
            self._failed = error
            self.listener.close()  # so that clients do not wait for a reply

    def run_once(self) -> None:
        self.now += 1
        for event in self.gateway.poll(100, 1 << 20):
            for _, body in event.requests:  # type: ignore[union-attr]
                how, frame = msgpack.unpackb(body)
                self.gateway.send(LINK, ClientResponse(NODE_ID, (self._respond(how, frame),)))

    def _respond(self, how: int, frame: bytes) -> bytes:
        if how == READ:
            return self.machine.read(frame)
        return self.machine.apply(pack_entry(1, self.now, [(0, frame)]))[0]

    def value(self, key: bytes) -> bytes | None:
        return self.machine.key_table.value(key)

    def close(self) -> None:
        self._ended.set()
        self._thread.join(scaled_timeout(10))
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
