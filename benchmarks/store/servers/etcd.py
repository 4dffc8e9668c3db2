"""etcd from the distribution's packages, with default settings."""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

from store.servers.base import Requirements, Servers

CLIENT = "/usr/share/gocode/src/go.etcd.io/etcd/clientv3"


class Etcd(Servers):
    name = "etcd"
    guarantee = "a write is on the disks of two of three; reads are linearizable"
    fails_over = True
    version_command = ("etcd", "--version")
    needs = Requirements(
        ("etcd", "etcdctl", "go"),
        "etcd-server, etcd-client, golang-go, golang-etcd-server-dev",
        (CLIENT,),
    )
    scheme = "http://"

    def server(self, number: int) -> list[str]:
        peers = [f"http://127.0.0.1:{port}" for port in self.peers]
        initial = ",".join(f"n{n}={peer}" for n, peer in enumerate(peers))
        client, peer = self.addresses[number], peers[number]
        command = ["etcd", "--name", f"n{number}", "--data-dir", str(self.folder / f"n{number}")]
        command += ["--listen-client-urls", client, "--advertise-client-urls", client]
        command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        command += ["--initial-cluster", initial, "--initial-cluster-state", "new"]
        return [*command, "--quota-backend-bytes", str(8 << 30)]

    def _status(self, number: int) -> dict[str, Any]:
        """Return the status of a server, or {} without a response."""
        command = ["etcdctl", "--endpoints", self.addresses[number]]
        command += ["endpoint", "status", "-w", "json"]
        environment = {**os.environ, "ETCDCTL_API": "3"}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        return dict(json.loads(done.stdout)[0]["Status"]) if done.returncode == 0 else {}

    def leader(self) -> int | None:
        for number in self.processes:
            status = self._status(number)
            if status.get("leader") and status["leader"] == status["header"]["member_id"]:
                return number
        return None

    def all_members_ready(self) -> bool:
        return all(self._status(number).get("leader") for number in range(3))
