"""Replicas and clients of this release and the previous one, on hosts with links of 10 Mbit/s."""

from __future__ import annotations

import json
import re
import sys

import pytest
from network_namespaces import PROGRAM, Hosts, need_namespaces
from releases.builds import PREVIOUS
from releases.installation import CURRENT
from store_checks import check_logs
from support import WATCHDOG, eventually

from engine import __version__

MEGABITS, OPERATOR = 10, 4
STORE = """
import os, select, sys
from engine.kv.client import Store
store = Store("cluster/client", timeout=None)
"""
FILL = f"""{STORE}
for number in range(12):
    store.put(f"large {{number}}", os.urandom(100_000))
"""
WRITER = f"""{STORE}
name, count = sys.argv[1], 0
while not os.path.exists("end"):
    store.append(name, f"{{count}},")
    store.put(f"{{name}} value", os.urandom(20_000))
    count += 1
    open(name, "w").close()
    select.select([], [], [], 0.2)  # limits the rate
assert store.get(name).value.decode() == "".join(f"{{number}}," for number in range(count))
"""


@pytest.fixture
def hosts(installation, tmp_path):
    """Three hosts with the folders of a new store, and one for its operator and clients."""
    need_namespaces()
    with Hosts(tmp_path, OPERATOR) as made:
        addresses = ",".join(map(made.address, (1, 2, 3)))
        assert installation.run(PREVIOUS, "kv", "init", "cluster", "--hosts", addresses).code == 0
        yield made
    check_logs(*tmp_path.glob("host*.out"))


def serve(hosts, host, **how):
    folder = f"cluster/{hosts.address(host)}"
    return hosts.start(host, [*PROGRAM, "kv", "serve", "--dir", folder], f"host{host}", **how)


def operate(hosts, *words):
    ran = hosts.engine(
        OPERATOR, "kv", *words, "--cluster=cluster", "--json", f"--timeout={WATCHDOG}"
    )
    assert ran.code == 0, ran
    return json.loads(ran.out)


def fill(hosts):
    ran = hosts.run(OPERATOR, sys.executable, "-c", FILL)
    assert ran.code == 0, ran


def await_equal_replicas(hosts):
    def states():
        ran = hosts.engine(OPERATOR, "kv", "status", "--cluster=cluster", "--json")
        return {(one.get("applied"), one.get("digest")) for one in json.loads(ran.out)["replicas"]}

    eventually(lambda: len(found := states()) == 1 and (None, None) not in found)


def test_rolling_upgrade_loses_no_write(installation, hosts, tmp_path):
    for host in (1, 2, 3):
        serve(hosts, host)
    fill(hosts)
    hosts.limit(MEGABITS)
    writers = [
        hosts.start(
            OPERATOR,
            [sys.executable, "-c", WRITER, version],
            f"writer-{version}",
            env=installation.environment(version),
        )
        for version in (PREVIOUS, CURRENT)
    ]
    eventually(lambda: (tmp_path / PREVIOUS).exists() and (tmp_path / CURRENT).exists())
    installation.install(CURRENT)
    upgraded = operate(hosts, "upgrade")["replicas"]
    versions = [(one["previous_version"], one["version"]) for one in upgraded]
    assert versions == [(f"{PREVIOUS}.0", __version__)] * 3
    (tmp_path / "end").touch()
    assert [writer.wait(WATCHDOG) for writer in writers] == [0, 0], hosts.output().decode()
    await_equal_replicas(hosts)


def test_follower_of_the_previous_release_gets_a_snapshot_once(installation, hosts, tmp_path):
    """Each election allows one more copy."""
    log = tmp_path / "host3.out"
    # The previous release forms the store, since a new one takes the level of its first majority.
    replicas = [serve(hosts, host) for host in (1, 2, 3)]
    operate(hosts, "put", "key", "value")
    await_equal_replicas(hosts)
    for replica in replicas:
        hosts.stop(replica)
    for host in (1, 2):
        serve(hosts, host, env=installation.environment(CURRENT))
    fill(hosts)
    for number in range(2):  # the leader keeps its log up to the older of two snapshots
        operate(hosts, "put", "key", number)
        operate(hosts, "backup", f"backup{number}")
    hosts.limit(MEGABITS)
    received, elections = hosts.received_bytes(3), hosts.output().count(b"became leader")
    serve(hosts, 3)
    installed = eventually(lambda: re.search(r"snapshot installed: .*, (\d+) b", log.read_text()))
    received = hosts.received_bytes(3) - received
    elections = hosts.output().count(b"became leader") - elections
    assert 1 << 20 < int(installed[1]) < received < (1.5 + elections) * int(installed[1])
    await_equal_replicas(hosts)
