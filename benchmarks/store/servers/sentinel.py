"""Three simulated hosts that each run a Redis and a Sentinel. They can be killed and paused with
the same methods as the replicas of a `TemporaryStore`."""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path

from engine.closeable import Closeable
from engine.waiting import wait_until
from store.servers.base import WAIT_SECONDS, free_ports

HOSTS = (1, 2, 3)
DOWN_AFTER_MS = 1000
"""Time without an answer after which a Sentinel considers the primary down; Redis' default is 30
s."""


def ask(port: int, *words: str) -> str:
    command = ["redis-cli", "-p", str(port), *words]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout


class SentinelHosts(Closeable):
    """Three hosts that each run a Redis and a Sentinel. Call `heal` to start them."""

    def __init__(self, folder: Path) -> None:
        ports = free_ports(2 * len(HOSTS))
        self.redis_ports = dict(zip(HOSTS, ports, strict=False))
        self.sentinel_ports = ports[len(HOSTS) :]
        self._folder = folder
        self._running: dict[int, list[subprocess.Popen[bytes]]] = {}
        primary = f"127.0.0.1 {self.redis_ports[1]}"
        for host, sentinel_port in zip(HOSTS, self.sentinel_ports, strict=True):
            redis = [f"port {self.redis_ports[host]}", 'save ""', "repl-diskless-sync no"]
            redis += ["appendonly yes", "appendfsync always"]
            if host > 1:
                redis.append(f"replicaof {primary}")
            sentinel = [
                f"port {sentinel_port}",
                f"sentinel monitor mymaster {primary} 2",
                f"sentinel down-after-milliseconds mymaster {DOWN_AFTER_MS}",
                f"sentinel failover-timeout mymaster {3 * DOWN_AFTER_MS}",
            ]
            (folder / str(host)).mkdir()
            for name, lines in (("redis.conf", redis), ("sentinel.conf", sentinel)):
                (folder / str(host) / name).write_text("\n".join(["bind 127.0.0.1", *lines, ""]))

    def kill(self, *hosts: int) -> None:
        for host in hosts:
            self._signal(host, signal.SIGKILL)
            for process in self._running.pop(host):
                process.wait()

    def pause(self, *hosts: int) -> None:
        for host in hosts:
            self._signal(host, signal.SIGSTOP)

    def heal(self) -> None:
        """Start or continue all hosts, and wait until they could fail over again."""
        for host in HOSTS:
            if host not in self._running:
                self._running[host] = [
                    subprocess.Popen(
                        ["redis-server", *arguments],
                        cwd=self._folder / str(host),
                        stdout=subprocess.DEVNULL,
                        start_new_session=True,
                    )
                    for arguments in (["./redis.conf"], ["./sentinel.conf", "--sentinel"])
                ]
            self._signal(host, signal.SIGCONT)
        assert wait_until(self._is_complete, WAIT_SECONDS, 0.5), "Redis does not recover"

    def close(self) -> None:
        self.kill(*self._running)

    def _signal(self, host: int, number: int) -> None:
        for process in self._running[host]:
            os.killpg(process.pid, number)

    def _is_complete(self) -> bool:
        for port in self.redis_ports.values():
            if ask(port, "INFO", "replication").count("state=online") == len(HOSTS) - 1:
                view = f"status=ok,address=127.0.0.1:{port},slaves=2,sentinels=3"
                return all(view in ask(one, "INFO", "sentinel") for one in self.sentinel_ports)
        return False
