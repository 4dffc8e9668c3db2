"""A Redis port without users serves only the account of the store."""

from __future__ import annotations

import os
import socket
import struct
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest
from in_process_gateway import CertificateAuthority, InProcessGateway, UserFile
from network_namespaces import Hosts, need_namespaces
from raw_redis_client import NOBODY, RawRedisClient
from support import WATCHDOG, import_or_skip, run

from engine.redis import acl
from engine.redis.net.accounts import account_refusal
from engine.redis.net.tls import Certificate, TlsRespListener
from engine.runtime import tcp_owners
from engine.runtime.system import IS_LINUX
from engine.runtime.tcp_owners import foreign_clients, peer_account
from engine.runtime.tcp_ports import bind_socket

pytestmark = pytest.mark.skipif(not IS_LINUX, reason="only Linux tells accounts")

OTHER_ACCOUNT = b"not user ID 65534: connect as that account, or add a user with `engine keys user"
ADDRESSES = [
    ("127.0.0.1", "127.0.0.1"),
    ("127.8.8.8", "127.8.8.8"),
    ("::1", "::1"),
    ("127.0.0.1", "::ffff:127.0.0.1"),
    ("::ffff:127.0.0.1", "127.0.0.1"),
]
"""Pairs of the host at which a server listens, and the one to which its client connects."""


@contextmanager
def connection(
    host: str = "127.0.0.1", dialed: str = "127.0.0.1", account: int | None = None
) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield the client's and the server's end of a connection."""
    if ":" in host + dialed and not socket.has_dualstack_ipv6():
        pytest.skip("there is no IPv6")
    with (
        bind_socket((host, 0), "clients", listen=True) as server,
        RawRedisClient((dialed, server.getsockname()[1]), account) as client,
        server.accept()[0] as accepted,
    ):
        yield client.socket, accepted


# --- the account of a connection -----------------------------------------------------------------


@pytest.mark.parametrize("account", [None, NOBODY])
@pytest.mark.parametrize(("host", "dialed"), ADDRESSES)
def test_account_of_an_open_connection(host: str, dialed: str, account: int | None) -> None:
    with connection(host, dialed, account) as (client, accepted):
        assert peer_account(accepted) == (account or os.geteuid())
        assert foreign_clients(accepted.getsockname()[:2]) == ([account] if account else [])
        client.shutdown(socket.SHUT_WR)
        assert accepted.recv(1) == b""
        assert peer_account(accepted) == (account or os.geteuid())


@pytest.mark.parametrize("account", [None, NOBODY])
@pytest.mark.parametrize("resets", [False, True])
def test_closed_client_has_no_account(account: int | None, resets: bool) -> None:
    """The kernel reports a closed socket as one of root."""
    with connection(account=account) as (client, accepted):
        address = accepted.getsockname()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        client.close()
        assert peer_account(accepted) is None
        assert "cannot tell the account" in account_refusal(accepted)
        assert foreign_clients(address) == []


def test_root_is_another_account(monkeypatch: pytest.MonkeyPatch) -> None:
    with connection(account=0) as (_, accepted):
        assert account_refusal(accepted) == ""
        monkeypatch.setattr(os, "geteuid", lambda: 1000)
        assert "(user ID 1000), not user ID 0" in account_refusal(accepted)


OTHER_NAMESPACE = """
import socket, subprocess, sys
from engine.runtime.tcp_owners import foreign_clients, peer_account

host, *entering = sys.argv[1:]
with socket.create_server((host, 0)) as server, socket.create_server(("", 0)) as same_port:
    address, port = server.getsockname(), same_port.getsockname()[1]
    code = f"import socket; c = socket.create_connection({address}, None, ('', {port})); c.recv(1)"
    with subprocess.Popen([*entering, sys.executable, "-c", code]), server.accept()[0] as accepted:
        print(peer_account(accepted), foreign_clients(address))
"""


def test_client_in_another_network_namespace_has_no_account(tmp_path: Path) -> None:
    """It runs as the same account, which also listens at the client's port number."""
    need_namespaces()
    with Hosts(tmp_path, 2) as hosts:
        program = sys.executable, "-c", OTHER_NAMESPACE, hosts.address(1), *hosts.entering(2)
        ran = run([*hosts.entering(1), *program])
    assert ran.out == "None [None]\n", ran


@pytest.mark.parametrize(("account", "can_tell"), [(1000, True), (NOBODY, False)])
def test_user_namespace_shows_all_other_accounts_as_nobody(account: int, can_tell: bool) -> None:
    need_namespaces()
    code = "from engine.runtime.tcp_owners import *; print(can_tell_accounts())"
    ran = run(["unshare", f"--map-user={account}", sys.executable, "-c", code])
    assert ran.out == f"{can_tell}\n", ran


def test_lookup_reads_one_socket(monkeypatch: pytest.MonkeyPatch) -> None:
    with connection() as (_, accepted), connection(), connection():
        assert tcp_owners.can_tell_accounts()
        parsed, parse = [], tcp_owners._parse_socket
        monkeypatch.setattr(tcp_owners, "_parse_socket", lambda *a: parsed.append(a) or parse(*a))
        assert (peer_account(accepted), len(parsed)) == (os.geteuid(), 1)


# --- the gateway ---------------------------------------------------------------------------------


def test_other_account_gets_only_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    with InProcessGateway() as server, RawRedisClient(server.address) as own:
        assert own.call("set", "k", "v") == b"+OK\r\n"
        with RawRedisClient(server.address, NOBODY) as other:
            for command in ("auth default x", "hello 3", "reset", "get k", "set k w", "flushdb"):
                assert OTHER_ACCOUNT in other.call(*command.split())
        monkeypatch.setattr(acl, "AUTH_TIMEOUT", 0.0)
        with RawRedisClient(server.address, NOBODY) as other:
            assert other.read_until_closed() == b""
        assert own.call("get", "k") == b"$1\r\nv\r\n"
        assert server.counts()["refused_account"] == server.counts()["refused"] == 2


def test_tls_without_users_serves_only_the_own_account(tmp_path: Path) -> None:
    authority = CertificateAuthority(tmp_path)
    factory = partial(TlsRespListener, certificate=Certificate(*authority.paths))
    with InProcessGateway(listener_factory=factory) as server:
        for account in (None, NOBODY):
            with RawRedisClient(server.address, account) as client:
                context = authority.context()
                client.socket = context.wrap_socket(client.socket, server_hostname="localhost")
                assert (OTHER_ACCOUNT if account else b"+PONG") in client.call("ping")


def test_other_account_logs_in_as_a_user(tmp_path: Path) -> None:
    users = UserFile(tmp_path / "keys")
    with (
        InProcessGateway(users=users.list()) as server,
        RawRedisClient(server.address, NOBODY) as client,
    ):
        assert client.call("auth", "alice", users.secrets["alice"]) == b"+OK\r\n"
        assert client.call("set", "k", "v") == b"+OK\r\n"


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_shows_the_error(protocol: int, monkeypatch: pytest.MonkeyPatch) -> None:
    redis = import_or_skip("redis", "test")
    assert tcp_owners.can_tell_accounts()
    with InProcessGateway() as server:
        monkeypatch.setattr(os, "geteuid", lambda: NOBODY)
        client = redis.Redis(
            *server.address, protocol=protocol, socket_timeout=WATCHDOG, retry=None
        )
        with client, pytest.raises(redis.AuthenticationError, match="only its own account"):
            client.get("k")
