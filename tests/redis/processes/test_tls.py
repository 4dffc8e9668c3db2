"""Redis clients of a real cluster with TLS and users, and servers that refuse to start without
them."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from fixed_leader import FIXED_TIMING
from harness import programs
from in_process_gateway import CertificateAuthority, TlsRedisClient, UserFile
from kv.running_cluster import Cluster, cluster
from raw_redis_client import RawRedisClient, encode_command, require_program
from support import WATCHDOG, engine, eventually, import_or_skip

pytestmark = [pytest.mark.processes, pytest.mark.new_interpreters]

HOST = "127.0.0.1"


class TlsCluster:
    """A cluster that serves other machines, with certificates and users for its clients."""

    def __init__(self, made: Cluster, authority: CertificateAuthority, user_file: UserFile) -> None:
        self.cluster, self.authority, self.user_file = made, authority, user_file
        replicas = made.supervisor.json()["replicas"]
        assert {replica["redis"].split(":")[0] for replica in replicas} == {"0.0.0.0"}
        self.ports = [int(replica["redis"].split(":")[1]) for replica in replicas]

    def connect(self, at: int = 0, user: str = "") -> TlsRedisClient:
        made = TlsRedisClient((HOST, self.ports[at]), self.authority.context())
        if user:
            assert made.call("auth", user, self.user_file.secrets[user]) == b"+OK\r\n"
        return made

    def options(self, at: int = 0, user: str = "alice") -> dict[str, Any]:
        """Return the connection arguments for redis-py."""
        return {
            "host": HOST, "port": self.ports[at], "username": user, "ssl": True,
            "socket_timeout": WATCHDOG,
            "password": self.user_file.secrets[user], "ssl_ca_certs": self.authority.ca_path,
        }  # fmt: skip

    def counter(self, name: str) -> int:
        statuses = self.cluster.statuses().values()
        return sum(dict(status.counters).get(f"redis_{name}", 0) for status in statuses)


def security_flags(authority: CertificateAuthority, user_file: UserFile) -> list[str]:
    certificate, key = authority.paths
    return ["--redis-tls", certificate, "--redis-tls-key", key, "--keys", user_file.folder]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsCluster]:
    folder = tmp_path_factory.mktemp("t")
    authority, user_file = CertificateAuthority(folder), UserFile(folder / "keys")
    with cluster(
        folder, "--redis", "0.0.0.0:0", *security_flags(authority, user_file), *FIXED_TIMING
    ) as made:
        yield TlsCluster(made, authority, user_file)


def redis_cli(server: TlsCluster, *words: str, user: str = "", stdin: bytes = b"") -> str:
    command = [require_program("redis-cli"), "-h", HOST, "-p", str(server.ports[1])]
    command += ["--tls", "--cacert", server.authority.ca_path]
    command += ["--user", user, "--no-auth-warning"] if user else []
    env = {**os.environ, "REDISCLI_AUTH": server.user_file.secrets[user]} if user else None
    ran = subprocess.run([*command, *words], input=stdin, env=env, capture_output=True,
                         check=False)  # fmt: skip
    return (ran.stdout + ran.stderr).decode()


def test_redis_cli(server: TlsCluster) -> None:
    assert redis_cli(server, "ping") == "NOAUTH Authentication required.\n\n"
    assert redis_cli(server, "set", "cli", "1", user="alice") == "OK\n"
    assert redis_cli(server, "-3", "get", "cli", user="bob") == "1\n"
    assert "NOPERM" in redis_cli(server, "set", "cli", "2", user="bob")
    assert redis_cli(
        server, user="alice", stdin=b"incr cli\nmulti\nget cli\nexec\nacl whoami\n"
    ) == ("2\nOK\nQUEUED\n2\nalice\n")
    many = b"".join([encode_command("set", f"pipe{n}", "x" * 500) for n in range(1000)])
    assert "errors: 0, replies: 1000" in redis_cli(server, "--pipe", user="alice", stdin=many)


def test_redis_py(server: TlsCluster) -> None:
    redis = import_or_skip("redis", "test")
    value = os.urandom(5 << 20)
    with redis.Redis(**server.options()) as alice:
        assert alice.echo(value) == value
        assert alice.set("py", value[: 1 << 20])
        assert alice.get("py") == value[: 1 << 20]
        with alice.pipeline() as pipe:
            assert pipe.set("n", 1).incr("n").execute() == [True, 2]
        lock = alice.lock("lock", timeout=3000)
        assert lock.acquire(blocking=False)
        lock.release()
        assert alice.acl_whoami() == "alice"
    with redis.Redis(**server.options(2, "bob"), protocol=3) as bob:
        assert bob.get("n") == b"2"
        with pytest.raises(redis.exceptions.NoPermissionError):
            bob.incr("n")
    once = redis.retry.Retry(redis.backoff.NoBackoff(), 0)
    for changed, error in (
        ({"password": "wrong"}, redis.exceptions.AuthenticationError),
        ({"ssl_ca_certs": None}, redis.exceptions.ConnectionError),
    ):
        made = redis.Redis(**{**server.options(), **changed}, retry=once)
        with made as stranger, pytest.raises(error):
            stranger.ping()


def test_redis_py_with_asyncio_and_as_a_cluster(server: TlsCluster) -> None:
    import_or_skip("redis", "test")
    import asyncio

    from redis.asyncio import Redis
    from redis.cluster import RedisCluster

    async def adds() -> list[int]:
        async with Redis(**server.options(1)) as made:
            return sorted(await asyncio.gather(*[made.incr("async") for _ in range(20)]))

    assert asyncio.run(adds()) == list(range(1, 21))
    with RedisCluster(**server.options()) as made:  # which requests our address
        assert made.set("of{cluster}", 1)
        assert made.get_nodes()[0].host == HOST


def test_restarted_replica_keeps_tls_and_users(server: TlsCluster) -> None:
    before = server.cluster.kill(3)
    server.cluster.wait_until_restarted(3, before)
    eventually(lambda: is_listening(server.ports[2]), description="its gateway")
    with server.connect(2) as guest:
        assert guest.call("get", "a").startswith(b"-NOAUTH")


def is_listening(port: int) -> bool:
    try:
        socket.create_connection((HOST, port)).close()
    except OSError:
        return False
    return True


def test_users_are_added_and_removed_by_command(server: TlsCluster) -> None:
    folder = server.user_file.folder
    ran = engine("keys", "user", "add", "dora", "--role", "write", "--dir", folder)
    server.user_file.secrets["dora"] = ran.out.strip()
    with (
        server.connect(0, "dora") as first,
        server.connect(1, "dora") as second,
        server.connect(0, "bob") as bob,
    ):
        assert first.call("set", "d", "1") == second.call("set", "d", "2") == b"+OK\r\n"
        assert engine("keys", "user", "remove", "dora", "--dir", folder).code == 0
        assert first.read_until_closed() == second.read_until_closed() == b""
        assert bob.call("get", "d") == b"$1\r\n2\r\n"
        with server.connect() as again:
            reply = again.call("auth", "dora", server.user_file.secrets["dora"])
            assert reply.startswith(b"-WRONGPASS")
    assert server.counter("dismissed") == 2


def test_refused_connections_are_counted(server: TlsCluster) -> None:
    with RawRedisClient((HOST, server.ports[0])) as plain:
        plain.send(encode_command("set", "a", "1"))
        assert plain.read_until_closed() == b""
    with server.connect(1) as guest:
        guest.send(encode_command("auth", "alice", "guessed-wrongly") * 3)
        assert guest.read_until_closed().count(b"WRONGPASS") == 3
    assert server.counter("refused_plaintext") == 1
    assert server.counter("refused_secret") == 1
    metrics = "kv", "metrics", "--cluster", server.cluster.dir
    text = eventually(lambda: 'up{replica="1"} 1' in (out := engine(*metrics).out) and out)
    assert 'refused_by_reason_total{replica="1",endpoint="redis",reason="plaintext"} 1' in text
    assert "redis_wrong_secrets_total" in text


def test_secrets_do_not_leak(server: TlsCluster) -> None:
    """Secrets are in no process argument, environment, output or file."""
    with server.connect(0, "alice") as alice, server.connect() as guest:
        guest.call("auth", "alice", "guessed-wrongly")
        guest.call("auht", "alice", server.user_file.secrets["alice"])
        output = b"".join(
            [alice.call(*words.split()) for words in ("info", "client list", "config get *")]
        )
    status = engine("kv", "status", "--cluster", server.cluster.dir, "--json").out
    keeper = psutil.Process(server.cluster.supervisor.pid)
    for process in (keeper, *keeper.children(recursive=True)):
        output += "\0".join([*process.cmdline(), *process.environ().values()]).encode()
    output += status.encode() + server.cluster.supervisor.stdout().encode()
    output += server.cluster.supervisor.stderr().encode() + server.user_file.path.read_bytes()
    folder = Path(server.cluster.dir)
    for path in folder.rglob("*"):
        if path.is_file():
            with open(path, "rb") as file:
                output += file.read(1 << 20)  # the rest of a log is preallocated
    assert b"member" in output
    assert not [
        name for name, secret in server.user_file.secrets.items() if secret.encode() in output
    ]
    assert b"guessed-wrongly" not in output


# --- required options -----------------------------------------------------------------------------


@pytest.mark.parametrize("verb", ["serve", "up"])
def test_remote_address_without_users_is_refused(tmp_path: Path, verb: str) -> None:
    """`tests/redis/test_serve_flags.py` covers all other invalid flags."""
    authority, user_file = CertificateAuthority(tmp_path), UserFile(tmp_path / "keys")
    tls = security_flags(authority, user_file)[:4]
    flags = ("--dir", str(tmp_path / "a"), "--redis", "0.0.0.0:0", *tls, "--json")
    ran = engine("kv", verb, *flags)
    error = json.loads(ran.out)["error"]
    assert (ran.code, "need TLS and users" in error) == (6, True)
    assert not os.path.lexists(tmp_path / "a")


def test_local_clients_must_authenticate_if_users_exist(tmp_path: Path) -> None:
    user_file = UserFile(tmp_path / "keys")
    made = json.loads(engine("raft", "init", str(tmp_path / "a"), "--json").out)["members"]
    (member,) = made.values()
    founders = f"{member}=ipc://{tmp_path}/a/peers"
    with programs(tmp_path) as start:
        flags = ("--initial", founders, "--redis", "0", "--json", "--keys", user_file.folder)
        replica = start("kv", "serve", "--dir", tmp_path / "a", *flags)
        eventually(lambda: replica.stdout().endswith("\n") or not replica.running)
        with RawRedisClient((HOST, int(replica.json()["redis"].split(":")[1]))) as wire:
            assert wire.call("get", "k").startswith(b"-NOAUTH")
            assert wire.call("auth", "alice", user_file.secrets["alice"]) == b"+OK\r\n"
            assert wire.call("incr", "k") == b":1\r\n"
