"""The commands and probes of docs/deploy and docs/store/deploying.md, run without systemd and
Docker.

Only paths, host names and ports are replaced.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from pathlib import Path

import pytest
from code_rules import ROOT, python_files, sources
from harness import programs
from service_manager import NotifySocket, free_ports, wait_for_probe
from support import WATCHDOG, engine, eventually, run

PAGE = (ROOT / "docs/store/deploying.md").read_text()
UNIT = dict(re.findall(r"^(\w+)=(.*)$", (ROOT / "docs/deploy/engine-kv.service").read_text(), re.M))
COMPOSE = (ROOT / "docs/deploy/compose.yaml").read_text()
STATE, PORT = "/var/lib/engine", "7080"


def compose_lists(key: str) -> list[list[str]]:
    return [json.loads(found) for found in re.findall(rf"^ +{key}: (\[.*)$", COMPOSE, re.M)]


def localized(words: list[str], replacements: dict[str, object]) -> list[str]:
    pattern = "|".join(map(re.escape, replacements))
    return [re.sub(pattern, lambda found: str(replacements[found[0]]), word) for word in words]


def test_unit_file_starts_the_first_host_without_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port = free_ports(7)
    hosts = [f"127.0.0.1:{port + 1}", f"127.0.0.1:{port + 4}"]
    assert engine("kv", "init", str(tmp_path / "c"), "--hosts", ",".join(hosts)).code == 0
    (target,) = re.findall(rf"^cp -a \S+ {STATE}/(\S+)$", PAGE, re.M)
    (tmp_path / "c" / hosts[0].replace(":", "-")).rename(tmp_path / target)
    program, *words = localized(shlex.split(UNIT["ExecStart"]), {STATE: tmp_path, PORT: port})
    assert (os.path.basename(program), UNIT["Type"]) == ("engine", "notify")
    with NotifySocket() as manager, programs(tmp_path) as start:
        monkeypatch.setenv("NOTIFY_SOCKET", manager.name)
        monkeypatch.setenv("WATCHDOG_USEC", f"{UNIT['WatchdogSec']}000000")
        replica = start(*words)
        manager.wait_for("READY=1")
        manager.wait_for("WATCHDOG=1")
        wait_for_probe(f"127.0.0.1:{port}", "/health", 200)
        wait_for_probe(f"127.0.0.1:{port}", "/ready", 503, "first start: waiting")
        replica.process.terminate()
        assert replica.wait() in (0, int(UNIT["SuccessExitStatus"]))


def test_compose_file_starts_a_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}")
    assert 'ENTRYPOINT ["engine"]' in (ROOT / "docs/deploy/Dockerfile").read_text()
    first = free_ports(12)
    first_ports = {"db1": first, "db2": first + 4, "db3": first + 8}
    hosts = {name: f"127.0.0.1:{port}" for name, port in first_ports.items()}
    (init,), ((_, *check),) = compose_lists("entrypoint"), compose_lists("test")
    for _ in range(2):  # it runs at every start
        assert run(localized(init, {STATE: tmp_path, **hosts})).code == 0
    folders = {name: host.replace(":", "-") for name, host in hosts.items()}
    with programs(tmp_path) as start:
        checks, replicas = [], []
        for command, first_port in zip(compose_lists("command"), first_ports.values(), strict=True):
            replacements = {STATE: tmp_path, PORT: first_port + 3, **folders}
            replicas.append(start(*localized(command, replacements)))
            checks.append(localized(check, replacements))
            if len(checks) == 1:
                wait_for_probe(f"127.0.0.1:{first + 3}", "/health", 200)
                assert run(checks[0]).code == 1, "one replica is no quorum"
        try:
            eventually(lambda: all(run(one).code == 0 for one in checks), description="health")
        finally:  # shown if the test fails
            for replica in replicas:
                print(f"exit code {replica.process.poll()}:\n{replica.stderr()}")
        (cluster,) = localized(re.findall(r"ENGINE_CLUSTER: (\S+)", COMPOSE), {STATE: tmp_path})
        monkeypatch.setenv("ENGINE_CLUSTER", cluster)
        timeout = ("--timeout", str(WATCHDOG))
        lines = re.findall(r"^docker compose run --rm cli (.+)$", PAGE, re.M)
        put, get, status = lines
        assert engine(*put.split(), *timeout).code == 0
        assert engine(*get.split(), *timeout).out == "hello\n"
        eventually(lambda: engine(*status.split()).code == 0, description="a leader")


def test_documented_log_messages_are_in_the_source() -> None:
    code = "".join(one.text for one in sources() if python_files("engine", "cmd")(one.path))
    page = (ROOT / "docs/store/monitoring.md").read_text()
    cells = re.findall(r"^\| (?:INFO|WARNING|ERROR)[A-Z, ]* \| (.+?) \|", page, re.M)
    beginnings = re.findall(r"(?:^|, )`([a-z ]+?)(?: N\b|[:,`])", "\n".join(cells), re.M)
    assert {"leader elected", "disk full", "slow fsync"} <= set(beginnings)
    assert [text for text in beginnings if f'"{text}' not in code] == []
