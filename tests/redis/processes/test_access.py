"""The Redis port of a store in each layout: whom it serves, and that it remembers users and TLS."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from harness import programs
from in_process_gateway import LOCALHOST, CertificateAuthority, TlsRedisClient, UserFile
from raw_redis_client import NOBODY, RawRedisClient
from service_manager import free_ports
from shards.running_hosts import ShardedHosts, free_host
from store_checks import stores_checked  # noqa: F401
from support import engine, eventually

from engine.kv.hosts.folders import host_folders
from engine.kv.redis_access import RedisAccess, read_access
from engine.testing import TemporaryStore

pytestmark = pytest.mark.processes

NO_USERS = b"-NOAUTH Without users, this store serves only its own account"


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


class Security:
    """Users and a certificate, with the flags that give them to a store."""

    def __init__(self, folder: Path) -> None:
        self.authority, self.users = CertificateAuthority(folder), UserFile(folder / "keys")
        self.tls = "--redis-tls server.pem --redis-tls-key server.key"
        self.flags = f"--keys keys {self.tls}"

    def assert_protects(self, *ports: int) -> None:
        for port in ports:
            with TlsRedisClient((LOCALHOST, port), self.authority.context()) as client:
                assert client.call("ping") == b"-NOAUTH Authentication required.\r\n"
                assert client.call("auth", "alice", self.users.secrets["alice"]) == b"+OK\r\n"


@pytest.fixture
def security(tmp_path: Path) -> Security:
    return Security(tmp_path)


def succeed(words: str) -> Any:
    ran = engine(*words.split(), "--json")
    assert ran.code == 0, ran
    return json.loads(ran.out)


def assert_refused(words: str, reason: str) -> None:
    ran = engine(*words.split())
    assert (ran.code, reason in ran.err) == (6, True), ran


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


@contextmanager
def up(verb: str, flags: str = "", folder: str = "store") -> Iterator[list[int]]:
    """Run a store during the block, and yield its Redis ports."""
    started = succeed(f"{verb} up --dir {folder} --detach --redis 0 {flags}")
    groups = started.get("redis") or {1: [replica["redis"] for replica in started["replicas"]]}
    yield [port_of(address) for group in groups.values() for address in group]
    succeed(f"{verb} down --cluster {folder}")


def assert_own_account_only(*ports: int) -> None:
    for port in ports:
        with RawRedisClient((LOCALHOST, port)) as own:
            assert own.call("ping") == b"+PONG\r\n"
        with RawRedisClient((LOCALHOST, port), NOBODY) as other:
            assert other.call("flushall").startswith(NO_USERS)


def is_listening(port: int) -> bool:
    with suppress(ConnectionError), RawRedisClient((LOCALHOST, port)):
        return True
    return False


# --- without users -------------------------------------------------------------------------------


@pytest.mark.parametrize("verb", ["kv", "shards"])
def test_store_serves_only_its_own_account(verb: str) -> None:
    with up(verb, "--replicas 1") as ports:
        assert_own_account_only(*ports)
    assert not list(Path().rglob("redis.json"))


@pytest.mark.parametrize("proxy", [True, False])
def test_temporary_store_serves_only_its_own_account(proxy: bool) -> None:
    with TemporaryStore(1, redis=True, proxy=proxy) as store:
        assert_own_account_only(*store.redis_ports.values())


# --- a store on this machine ---------------------------------------------------------------------


def test_restarts_and_new_members_keep_users_and_tls(security: Security) -> None:
    with up("kv", f"--replicas 1 {security.flags}") as ports:
        security.assert_protects(*ports)
    os.rename("store", "moved")
    with up("kv", folder="moved") as (port,):
        security.assert_protects(port)
        succeed("kv member replace 1 --cluster moved")
        succeed("kv upgrade --cluster moved")
        security.assert_protects(port)
    os.unlink("moved/redis.json")
    with up("kv", folder="moved") as ports:
        security.assert_protects(*ports)


def test_supervisor_does_not_restart_a_replica_without_its_users(security: Security) -> None:
    started = succeed("kv up --dir store --replicas 1 --detach --redis 0 --keys keys")
    security.users.path.unlink()
    os.kill(started["replicas"][0]["pid"], signal.SIGTERM)
    eventually(lambda: "keys/users is missing" in Path("store/1.log").read_text())
    assert not is_listening(port_of(started["replicas"][0]["redis"]))


def test_missing_or_damaged_files_are_refused_until_forgotten(security: Security) -> None:
    with up("kv", f"--replicas 1 {security.flags} --redis-tls-ca ca.pem"):
        pass
    start = "kv up --dir store --detach --redis 0"
    for name in ("keys/users", "keys", "server.pem", "server.key", "ca.pem"):
        os.rename(name, "away")
        assert_refused(start, "is missing, but the store remembers it")
        os.rename("away", name)
    Path("store/redis.json").write_text("{")
    assert_refused(f"{start} {security.flags}", "is damaged")
    assert succeed("keys forget store")["dir"] == os.path.abspath("store")
    assert engine("keys", "forget", "store").code == 3
    with up("kv") as ports:
        assert "is up: first stop it" in engine("keys", "forget", "store").err
        assert_own_account_only(*ports)


def test_groups_of_a_sharded_store_share_users_and_tls(security: Security) -> None:
    with up("kv", f"--replicas 1 {security.flags}"):
        pass
    with up("shards", "--yes --groups 2 --replicas 1 --shards 2") as ports:
        assert len(ports) == 2
        security.assert_protects(*ports)
        succeed("shards join --cluster store --replicas 1 --redis 0")
        third = succeed("kv status --cluster store --group 3")["replicas"][0]
        security.assert_protects(port_of(third["redis"]))
        succeed("shards backup backup --cluster store")
    for path in set(Path("store").iterdir()) - {Path("store/shards")}:  # group 1 is lost
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    succeed("shards restore backup --cluster store --group 1")
    with up("shards") as ports:
        assert len(ports) == 3
        security.assert_protects(*ports)


# --- serve ---------------------------------------------------------------------------------------


@contextmanager
def serve(words: str) -> Iterator[int]:
    """Run a replica during the block, and yield its Redis port."""
    with programs(Path.cwd()) as start:
        replica = start("kv", "serve", "--redis", "0", "--json", *words.split())
        yield port_of(replica.announcement()["redis"])
        replica.process.terminate()
        replica.succeed()


def test_replica_started_by_hand_remembers_what_it_has_served_with(security: Security) -> None:
    (member,) = succeed("raft init data")["members"].values()
    flags = f"--dir data --initial {member}=ipc://{Path.cwd()}/data/peers"
    with serve(flags) as port:
        assert_own_account_only(port)
        assert_refused(f"kv serve {flags} --redis 0 {security.flags}", "data")
        assert engine(*f"kv serve {flags} --redis 0 {security.flags} --check".split()).code == 0
    assert read_access("data") == RedisAccess()
    for given in (security.flags, "", "--token token"):
        with serve(f"{flags} {given}") as port:
            security.assert_protects(port)


def test_host_remembers_and_a_new_host_requires_users_and_tls(security: Security) -> None:
    succeed(f"kv init prod --hosts localhost:{free_ports(3)}")
    (host,) = Path("prod").glob("localhost*")
    shutil.copy(security.users.path, host / "keys")
    with serve(f"--dir {host} {security.tls}") as port:
        security.assert_protects(port)
    host = host.rename("host")
    with serve("--dir host") as port:
        security.assert_protects(port)
        new = succeed(f"kv member add localhost:{free_ports(3)} --cluster prod")["dir"]
    check = f"kv serve --dir {new} --redis 0 --check"
    assert_refused(check, "require TLS")
    assert_refused(f"{check} {security.tls}", "keys/users is missing")
    shutil.move(host / "keys/users", f"{new}/keys")
    assert engine(*f"{check} {security.tls}".split()).code == 0
    assert_refused("kv serve --dir host --redis 0", "host/keys/users is missing")


def test_host_of_a_sharded_store_remembers(security: Security, tmp_path: Path) -> None:
    with closing(ShardedHosts(tmp_path)) as hosts:
        hosts.init(1, "--groups=2")
        hosts.copy(1)
        shutil.copy(security.users.path, hosts.host(1) / "keys")
        for flags in (security.tls.split(), ()):
            hosts.stop(*hosts.processes)
            hosts.serve_flags = "--redis", "0", *flags
            hosts.start(1)
            hosts.wait_until_complete()
            ports = [port_of(one["redis"]) for one in hosts.announced(1)["replicas"][:2]]
            security.assert_protects(*ports)
        hosts.json("shards", "join", "--hosts", free_host())
        new = host_folders(hosts.file)[4]
        assert read_access(new) == RedisAccess(f"{new}/keys", has_tls=True)
