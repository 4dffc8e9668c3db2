"""Simulates hosts with network namespaces that are connected by a switch in its own namespace.

Everything is created inside the namespaces, so it disappears with them. Needs root.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

import pytest
from store_checks import check_exit
from support import IN_CI, CommandResult, run

PROGRAM = (sys.executable, "-m", "engine_cmd.main")

SNIFFER = """
# All that passes the ports of the switch.
import socket, sys
wire = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
print("sniffing", flush=True)
with open(sys.argv[1], "ab", buffering=0) as file:
    while True:
        file.write(wire.recv(1 << 16))
"""


def ip(*words: str) -> None:
    ran = run(["ip", *words])
    assert ran.code == 0, f"ip {' '.join(words)}: {ran.err}"


def need_namespaces() -> None:
    """Skip the test if namespaces are not available; in CI, as root, that is a failure."""
    name = f"e{os.urandom(3).hex()}"
    if os.geteuid() != 0:
        pytest.skip("only root makes network namespaces")
    why = "there is no program `ip`"
    if shutil.which("ip"):
        ran = run(["ip", "netns", "add", name])
        if ran.code == 0:
            ip("netns", "del", name)
            return
        why = f"no network namespaces: {ran.err.strip()}"
    if IN_CI:
        pytest.fail(why)
    pytest.skip(why)


class Hosts:
    """A context manager with `count` hosts, which reach each other at `address(n)`: 10.77.0.n.

    `set_names` gives them host names. Their processes have their own /etc/hosts, and no DNS server.
    """

    def __init__(self, folder: Path, count: int) -> None:
        self.folder, self.count = folder, count
        self._prefix = f"e{os.urandom(3).hex()}"
        self.processes: list[subprocess.Popen[bytes]] = []
        self._made: list[str] = []

    def namespace(self, host: int) -> str:
        """Return the name of a host's namespace; host 0 is the switch."""
        return f"{self._prefix}-{host}"

    def address(self, host: int) -> str:
        return f"10.77.0.{host}"

    def set_names(self, **addresses: str) -> None:
        """Replace all host names, also for running processes."""
        (self.folder / "etc-hosts").write_text(
            "".join(f"{ip} {n}\n" for n, ip in addresses.items())
        )

    def entering(self, host: int) -> list[str]:
        """Return the words before a command that run it on a host."""
        # `ip netns exec` also creates a mount namespace, so the mounts are private.
        mounts = 'mount --bind "$0-hosts" /etc/hosts && mount --bind "$0-resolv" /etc/resolv.conf'
        script = ["sh", "-c", f'{mounts} && exec "$@"', str(self.folder / "etc")]
        has_names = (self.folder / "etc-hosts").exists()
        return ["ip", "netns", "exec", self.namespace(host), *(script if has_names else ())]

    def __enter__(self) -> Self:
        (self.folder / "etc-resolv").write_text("nameserver 127.0.0.1\n")
        try:
            for host in range(self.count + 1):
                ip("netns", "add", self.namespace(host))
                self._made.append(self.namespace(host))
            switch = self.namespace(0)
            ip("-n", switch, "link", "add", "br0", "type", "bridge")
            ip("-n", switch, "link", "set", "br0", "up")
            for host in range(1, self.count + 1):
                name, port = self.namespace(host), f"p{host}"
                ip("link", "add", "eth0", "netns", name, "type", "veth",
                   "peer", "name", port, "netns", switch)  # fmt: skip
                ip("-n", switch, "link", "set", port, "master", "br0", "up")
                ip("-n", name, "addr", "add", f"{self.address(host)}/24", "dev", "eth0")
                for device in ("eth0", "lo"):
                    ip("-n", name, "link", "set", device, "up")
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        """End all processes, and check that none has crashed, even if the block fails."""
        for process in self.processes:
            process.kill()
            process.wait()
        for name in self._made:
            run(["ip", "netns", "del", name])
        for process in self.processes:
            # Tests check the exit codes of their clients.
            check_exit(min(process.returncode, 0), self.output().decode(errors="replace"))

    def connect_cable(self, host: int, *, connected: bool) -> None:
        """Connect a host to the switch, or disconnect it."""
        ip("-n", self.namespace(0), "link", "set", f"p{host}", "up" if connected else "down")

    def limit(self, megabits: int) -> None:
        """Limit each direction of each host's cable to so many Mbit/s."""
        bucket = "root", "tbf", "rate", f"{megabits}mbit", "burst", "64kb", "latency", "50ms"
        for host in range(1, self.count + 1):
            for owner, device in ((0, f"p{host}"), (host, "eth0")):
                ran = self.run(owner, "tc", "qdisc", "add", "dev", device, *bucket)
                assert ran.code == 0, ran

    def received_bytes(self, host: int) -> int:
        return int(self.run(host, "cat", "/sys/class/net/eth0/statistics/rx_bytes").out)

    def start(
        self, host: int, command: Sequence[object], name: str, **how: Any
    ) -> subprocess.Popen[bytes]:
        """Start a process on a host; its output goes to `folder/name.out`."""
        with open(self.folder / f"{name}.out", "ab") as out:
            process = subprocess.Popen(
                [*self.entering(host), *map(str, command)],
                stdin=subprocess.DEVNULL, stdout=out, stderr=out, **how,
            )  # fmt: skip
        self.processes.append(process)
        return process

    def run(self, host: int, *command: object, **how: Any) -> CommandResult:
        """Run a command on a host to its end."""
        return run([*self.entering(host), *map(str, command)], **how)

    def engine(self, host: int, *arguments: object) -> CommandResult:
        return self.run(host, *PROGRAM, *arguments)

    def output(self) -> bytes:
        """Return the output of all started processes."""
        return b"".join(path.read_bytes() for path in sorted(self.folder.glob("*.out")))

    def stop(self, process: subprocess.Popen[bytes]) -> int:
        process.send_signal(signal.SIGTERM)
        return process.wait()
