"""The five commands of docs/store/deploying.md on three hosts, and hosts whose addresses
change."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from code_rules import ROOT
from documented_examples import blocks_of
from network_namespaces import PROGRAM, Hosts, ip, need_namespaces
from store_checks import check_logs
from support import CommandResult, eventually, is_running

from engine.closeable import Closeable

OPERATOR, SPARE = 4, 5
NAMES = {"db1": 1, "db2": 2, "db3": 3, "db5": SPARE}
APPLICATION = """
import asyncio
from engine.kv.aio import AsyncStore

async def main():
    async with AsyncStore("cluster/client", timeout=None) as store:
        print((await store.get("greeting")).value)

asyncio.run(main())
"""


class Site(Closeable):
    """Hosts with a home folder each, and stand-ins for ssh and scp that work on them."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts, self.folder = hosts, hosts.folder
        self.addresses = {name: hosts.address(number) for name, number in NAMES.items()}
        hosts.set_names(**self.addresses)
        scripts = {
            "engine": f'exec {shlex.join(PROGRAM)} "$@"',
            "scp": f'cp "$1" "$2" "{self.folder}/${{3%%:*}}/${{3#*:}}"',
            "ssh": f'cd "{self.folder}/$2" && {{ on-$2 sh -c "exec $3" >&- 2>&- & echo $! >pid; }}',
        }
        for name, number in NAMES.items():
            (self.folder / name).mkdir()
            scripts[f"on-{name}"] = f'exec {shlex.join(hosts.entering(number))} "$@"'
        (self.folder / "bin").mkdir()
        for name, script in scripts.items():
            (self.folder / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
            (self.folder / "bin" / name).chmod(0o755)

    def shell(self, commands: str) -> CommandResult:
        """Run commands on the operator's machine."""
        env = {**os.environ, "PATH": f"{self.folder}/bin:{os.environ['PATH']}"}
        env["PYTHONFAULTHANDLER"] = "1"  # only its log shows the crash of a replica
        return self.hosts.run(OPERATOR, "bash", "-eu", "-c", commands, cwd=self.folder, env=env)

    def has_connections(self, name: str) -> bool:
        """Return whether a host whose server runs has an established TCP connection."""
        pid = int((self.folder / name / "pid").read_text())
        # A counter is much cheaper to poll than the list of sockets, which `ss` reads.
        lines = Path(f"/proc/{pid}/net/snmp").read_text().splitlines()
        names, counts = [line.split() for line in lines if line.startswith("Tcp:")]
        return int(counts[names.index("CurrEstab")]) > 0

    def stop(self, name: str) -> None:
        path = self.folder / name / "pid"
        if path.exists():
            pid = int(path.read_text())
            path.unlink()
            if is_running(pid):
                processes = [pid, *psutil.Process(pid).children()]
                os.kill(pid, signal.SIGKILL)
                eventually(lambda: not any(map(is_running, processes)))

    def close(self) -> None:
        for name in NAMES:
            self.stop(name)
        check_logs(*self.folder.glob("db?/*/log"), *self.folder.glob("db?/log"))

    def serve(self, name: str) -> None:
        ran = self.shell(f"ssh -f {name} 'engine kv serve --dir store >>store/log 2>&1'")
        assert ran.code == 0, ran.err

    def all_have_applied_a_write(self) -> bool:
        ran = self.shell(
            "engine kv put k v --cluster cluster --json; engine kv status --cluster cluster --json"
        )
        if ran.code:
            return False
        written, status = map(json.loads, ran.out.splitlines())
        replicas: list[dict[str, Any]] = status["replicas"]
        return all(one.get("revision", 0) >= written["revision"] - 1 for one in replicas)


def five_commands(first: str) -> str:
    blocks = blocks_of(ROOT / "docs/store/deploying.md")
    (commands,) = [text for _, text in blocks if text.startswith(first)]
    assert len(commands.splitlines()) == 5
    return commands


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Site, CommandResult]]:
    need_namespaces()
    *commands, status = five_commands("engine kv init cluster --hosts db1").splitlines()
    with Hosts(tmp_path_factory.mktemp("hosts"), SPARE) as hosts, Site(hosts) as site:
        ran = site.shell("\n".join(commands))
        assert (ran.code, ran.err) == (0, ""), ran

        def status_of_all() -> CommandResult | None:
            ran = site.shell(status)
            return None if ran.code == 4 or "no answer" in ran.out else ran

        yield site, eventually(status_of_all)


def test_five_documented_commands_start_a_store(started: tuple[Site, CommandResult]) -> None:
    site, ran = started
    assert (ran.code, ran.err) == (0, "")
    assert re.search(r"^replica \d \(pid \d+\): leader", ran.out, re.MULTILINE)
    for name in ("db1", "db2", "db3"):
        secrets = Path(site.folder / name).rglob("*.secret")
        assert [path.name for path in secrets] == ["replica.secret"]
    ran = site.hosts.run(SPARE, sys.executable, "-c", APPLICATION, cwd=site.folder)
    assert ran == (0, "b'hello'\n", "")


def test_operator_monitors_and_upgrades_all_hosts(started: tuple[Site, CommandResult]) -> None:
    site, _ = started

    def exports_all_hosts() -> bool:
        text = site.shell("engine kv metrics --cluster cluster").out
        return all(
            f'engine_kv_host_info{{replica="{n}",host="db{n}"}} 1' in text
            and f'engine_kv_process_resident_bytes{{replica="{n}"}} ' in text
            for n in (1, 2, 3)
        )

    eventually(exports_all_hosts)
    ran = site.shell("engine kv upgrade --cluster cluster --json")
    assert ran.code == 0, ran
    assert sorted(replica["id"] for replica in json.loads(ran.out)["replicas"]) == [1, 2, 3]


def test_both_ends_close_the_connections_of_a_lost_host(started):
    """The leader's have data to send; those between the followers are idle."""
    site, hosts = started[0], started[0].hosts

    def connections():
        return [site.has_connections(name) for name in ("db1", "db2", "db3")]

    eventually(lambda: all(connections()))
    for host in (1, 2):
        hosts.connect_cable(host, connected=False)
    eventually(lambda: not any(connections()))
    for host in (1, 2):
        hosts.connect_cable(host, connected=True)
    eventually(site.all_have_applied_a_write)


def test_host_is_found_at_its_new_ip_address(started: tuple[Site, CommandResult]) -> None:
    site, _ = started
    site.stop("db2")
    # A connection whose end is not noticed would delay the test by its timeout.
    open_connections = ("ss", "-Htn", "state", "established", "state", "fin-wait-1")
    eventually(lambda: not site.hosts.run(2, *open_connections).out)
    namespace = site.hosts.namespace(2)
    ip("-n", namespace, "addr", "del", f"{site.addresses['db2']}/24", "dev", "eth0")
    del site.addresses["db2"]
    site.hosts.set_names(**site.addresses)
    site.serve("db2")  # while its name does not resolve
    assert site.shell("engine kv put while away --cluster cluster --timeout never").code == 0
    site.addresses["db2"] = site.hosts.address(102)
    ip("-n", namespace, "addr", "add", f"{site.addresses['db2']}/24", "dev", "eth0")
    site.hosts.set_names(**site.addresses)
    eventually(site.all_have_applied_a_write)


def test_replica_moves_to_another_host(started: tuple[Site, CommandResult]) -> None:
    site, _ = started
    site.stop("db3")
    ran = site.shell(
        "engine kv member move 3 db5 --cluster cluster; mv db3/store db5/store; "
        "for host in db1 db2 db5; do scp -r cluster/cluster.toml $host:store; done"
    )
    assert ran.code == 0, ran.err
    site.serve("db5")
    eventually(site.all_have_applied_a_write)
    site.stop("db1")  # the majority needs the replica that has moved
    assert site.shell("engine kv get greeting --cluster cluster --timeout never").out == "hello\n"


def test_five_documented_commands_start_a_sharded_store(tmp_path: Path) -> None:
    need_namespaces()
    *commands, status = five_commands("engine shards init").splitlines()
    with Hosts(tmp_path, SPARE) as hosts, Site(hosts) as site:
        ran = site.shell("\n".join(commands))
        assert (ran.code, ran.err) == (0, ""), ran

        def all_groups_serve() -> bool:  # the put has waited for one group only
            code, out, err = site.shell(status)
            return (code, out.count("owns 8 shards, serves 8"), err) == (0, 2, "")

        eventually(all_groups_serve)
        site.stop("db1")
        ran = hosts.run(SPARE, sys.executable, "-c", APPLICATION, cwd=site.folder)
        assert ran == (0, "b'hello'\n", "")
