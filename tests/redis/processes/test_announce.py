"""Addresses that CLUSTER and MOVED return with `--redis-announce`. No test connects to them."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest
from kv.running_cluster import cluster
from raw_redis_client import RawRedisClient, gateway_addresses
from shards.running_store import sharded_store
from support import eventually

from engine.kv.admin.cluster_control import get_statuses
from engine.kv.cluster_config import load_cluster
from engine.shards.deployments.local_store import group_folder

pytestmark = pytest.mark.processes

HOST = "db.example.org"


def announced_ports(client: RawRedisClient) -> list[list[int]]:
    """Return the ports of the nodes at `HOST` in CLUSTER NODES, SLOTS and SHARDS."""
    host = re.escape(HOST)
    patterns = {
        "nodes": rf" {host}:(\d+)@",
        "slots": rf"\n{host}\r\n:(\d+)",
        "shards": rf"port\r\n:(\d+)\r\n\$2\r\nip\r\n\$\d+\r\n{host}\r",
    }
    return [
        sorted(set(map(int, re.findall(pattern, client.call("cluster", name).decode()))))
        for name, pattern in patterns.items()
    ]


def test_announced_host_keeps_the_served_port(tmp_path: Path) -> None:
    with cluster(tmp_path, "--replicas", "1", "--redis", "0", "--redis-announce", HOST) as group:
        (address,) = gateway_addresses(group.supervisor.json()).values()
        with RawRedisClient(address) as client:
            assert announced_ports(client) == [[address[1]]] * 3


def test_nodes_name_those_that_answer_by_their_announced_addresses(tmp_path: Path) -> None:
    flags = "--groups", "2", "--replicas", "2", "--shards", "2", "--redis", "0", "--redis-cluster"
    with sharded_store(tmp_path / "s", *flags, "--redis-announce", f"{HOST}:7000") as folder:
        replicas = load_cluster(group_folder(folder, 1))
        host, port = eventually(lambda: get_statuses(replicas).get(1)).redis.split(":")
        with RawRedisClient((host, int(port))) as client:
            eventually(lambda: announced_ports(client) == [[7000, 7001, 7100, 7101]] * 3)
            moved = re.compile(rf"-MOVED \d+ {HOST}:710[01]\r\n".encode())
            eventually(lambda: any(moved.fullmatch(client.call("get", key)) for key in "ab"))

            stopped = eventually(lambda: get_statuses(replicas).get(2)).pid
            os.kill(stopped, signal.SIGSTOP)
            try:
                eventually(lambda: announced_ports(client) == [[7000, 7100, 7101]] * 3)
            finally:
                os.kill(stopped, signal.SIGCONT)
            eventually(lambda: announced_ports(client) == [[7000, 7001, 7100, 7101]] * 3)
