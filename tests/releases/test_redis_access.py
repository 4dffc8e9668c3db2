"""Upgrades of a Redis port from the previous release, which serves every account without users, and
remembers neither users nor TLS."""

from __future__ import annotations

import signal
from functools import partial

import pytest
from harness import programs
from in_process_gateway import LOCALHOST, CertificateAuthority, TlsRedisClient, UserFile
from kv.running_cluster import Cluster, cluster
from raw_redis_client import NOBODY, RawRedisClient
from releases.builds import PREVIOUS
from releases.installation import CURRENT
from service_manager import free_ports
from shards.running_store import sharded_store
from support import engine

from engine import __version__

PONG = b"+PONG\r\n"
CUT_OFF = "keeps running, because Redis clients of other accounts (nobody) are connected at"
TERMINATE = "--", "sh", "-c", 'kill "$ENGINE_REPLICA_PID"'


def upgrade(store, *words):
    return engine("kv", "upgrade", "--cluster", store, *words)


def assert_refused(ran, reason):
    assert (ran.code, reason in ran.err, "stopped after 0 of" in ran.err) == (6, True, True), ran
    assert "repair the installation" not in ran.err


def assert_upgrade_waits_for_other_account(store, port, *words):
    with RawRedisClient((LOCALHOST, port)) as own:
        with RawRedisClient((LOCALHOST, port), NOBODY) as other:
            assert other.call("ping") == PONG
            assert_refused(upgrade(store, *words), CUT_OFF)
            assert other.call("ping") == own.call("ping") == PONG
        ran = upgrade(store, *words)
        assert ran.code == 0, ran
    with RawRedisClient((LOCALHOST, port), NOBODY) as other:
        assert other.call("ping").startswith(b"-NOAUTH Without users")


@pytest.mark.parametrize("command", [(), TERMINATE], ids=["by itself", "by a command"])
def test_client_at_the_last_replica_is_found_before_any_restart(installation, tmp_path, command):
    port = free_ports(3)
    with cluster(tmp_path, "--redis", str(port)) as group:
        installation.install(CURRENT)
        assert_upgrade_waits_for_other_account(group.dir, port + group.leader() - 1, *command)


def test_client_of_the_last_group_is_found_before_any_restart(installation, tmp_path):
    port = free_ports(101)
    flags = "--groups=2", "--replicas=1", "--shards=2", f"--redis={port}"
    with sharded_store(tmp_path / "store", *flags) as folder:
        installation.install(CURRENT)
        assert_upgrade_waits_for_other_account(folder, port + 100)


def test_host_checks_its_own_clients(installation, tmp_path):
    """With a command, the accounts on a host cannot be seen. The port is any free one."""
    first = free_ports(3)
    assert engine("kv", "init", "prod", "--hosts", f"localhost:{first}").code == 0
    with programs(tmp_path) as start:
        replica = start("kv", "serve", "--dir", f"prod/localhost-{first}", "--redis=0", "--json")
        port = int(replica.announcement()["redis"].rpartition(":")[2])
        installation.install(CURRENT)
        with RawRedisClient((LOCALHOST, port)) as client:
            assert client.call("ping") == PONG
            assert_refused(upgrade("prod", "--", "false"), "cannot be seen from here")
            assert "false ended with code 1" in upgrade("prod", "--force", "--", "false").err
        with RawRedisClient((LOCALHOST, first + 1), NOBODY):  # no Redis client
            assert_upgrade_waits_for_other_account("prod", port)


SECURITY = "--keys=keys", "--redis-tls=server.pem", "--redis-tls-key=server.key"
WITH_INSTALLED_REPLICAS = """
import os, sys
from engine_cmd.main import main

os.environ["PYTHONPATH"] = os.path.abspath("installed")
sys.exit(main(sys.argv[1:]))
"""


@pytest.fixture
def version_at(tmp_path):
    """Function that returns the version at a port, which must require TLS and a user."""
    authority, users = CertificateAuthority(tmp_path), UserFile(tmp_path / "keys")

    def version(port):
        with TlsRedisClient((LOCALHOST, port), authority.context()) as client:
            assert client.call("ping") == b"-NOAUTH Authentication required.\r\n"
            assert client.call("auth", "alice", users.secrets["alice"]) == b"+OK\r\n"
            return (
                client.call("info", "server").partition(b"engine_version:")[2].split()[0].decode()
            )

    return version


def test_upgrade_remembers_users_and_tls(installation, tmp_path, version_at):
    port = free_ports(1)
    flags = "--replicas=1", f"--redis={port}"
    with cluster(tmp_path, *flags, *SECURITY) as group:
        installation.install(CURRENT)
        with RawRedisClient((LOCALHOST, port), NOBODY):
            assert upgrade(group.dir).code == 0
    with cluster(tmp_path, *flags):
        assert version_at(port) == __version__


def test_replica_that_goes_back_keeps_users_and_tls(
    installation, tmp_path, version_at, monkeypatch
):
    """Its supervisor runs the current release, and was not given the flags."""
    port = free_ports(3)
    with cluster(tmp_path, f"--redis={port}", *SECURITY) as group:
        installation.install(CURRENT)
        group.wait_until_restarted(1, group.kill(1, signal.SIGTERM))
        assert version_at(port) == __version__
    installation.install(PREVIOUS)
    monkeypatch.setenv("PYTHONPATH", installation.environment(CURRENT)["PYTHONPATH"])
    with (
        programs(tmp_path) as start,
        Cluster(
            partial(start, code=WITH_INSTALLED_REPLICAS), tmp_path / "store", f"--redis={port}"
        ) as group,
    ):
        group.settle()
        assert version_at(port) == f"{PREVIOUS}.0"
