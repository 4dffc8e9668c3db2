"""Hosts in network namespaces, each with one link to a router. It needs root, `ip` and `tc`.

The namespaces have no names and no link to the outside, and they end with their last process.
`tc tbf` limits both directions of each link. Not every kernel has `netem`, so the router delays
packets by passing them through a tun device to `relay.py`.
"""

from __future__ import annotations

import fcntl
import os
import signal
import struct
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from engine.runtime.system import parent_death_signal
from engine.testing.kill_tests.server_chaos import netlink
from store.servers.base import search_path

OWN_NAMESPACE = "/proc/thread-self/ns/net"
TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
QUEUE = ("burst", "16kb", "latency", "50ms")
"""A link drops the packets that would wait for more than this latency."""


def configure(*command: str) -> None:
    subprocess.run(command, check=True, env={**os.environ, "PATH": search_path()})


class Network:
    """Hosts with the numbers 1 to `count`. Until `resources` is closed, the calling thread is in
    the router's namespace, from which it reaches all hosts without delay."""

    def __init__(self, resources: ExitStack, count: int) -> None:
        self.hosts = range(1, count + 1)
        self._resources = resources
        resources.callback(os.setns, self._open(OWN_NAMESPACE))
        self._router = self._new_namespace()
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        for device in ("all", "default"):  # delayed packets arrive from the tun device
            Path(f"/proc/sys/net/ipv4/conf/{device}/rp_filter").write_text("0")
        self._namespaces = {host: self._add_host(host) for host in self.hosts}

    def _open(self, path: str, flags: int = os.O_RDONLY) -> int:
        descriptor = os.open(path, flags)
        self._resources.callback(os.close, descriptor)
        return descriptor

    def _new_namespace(self) -> int:
        os.unshare(os.CLONE_NEWNET)
        netlink.bring_up("lo")
        return self._open(OWN_NAMESPACE)

    def _add_host(self, host: int) -> int:
        namespace, gateway = self._new_namespace(), f"10.99.{host}.1"
        netlink.add_cable("eth0", f"port{host}", self._router)
        # Without segmentation offload, the counters include the headers of every packet.
        configure("ip", "link", "set", "eth0", "gso_max_segs", "1", "up")
        netlink.add_address("eth0", self.address(host), 24)
        netlink.add_default_route(gateway)
        os.setns(self._router)
        netlink.bring_up(f"port{host}")
        netlink.add_address(f"port{host}", gateway, 24)
        return namespace

    @staticmethod
    def address(host: int) -> str:
        return f"10.99.{host}.2"

    @contextmanager
    def _entered(self, host: int) -> Iterator[None]:
        os.setns(self._namespaces[host])
        try:
            yield
        finally:
            os.setns(self._router)

    def start(self, host: int, command: Sequence[object], **options: Any) -> subprocess.Popen[Any]:
        """Start a process on a host. It is killed at the end, with its process group."""
        with self._entered(host):
            return self._start(command, **options)

    def _start(self, command: Sequence[object], **options: Any) -> subprocess.Popen[Any]:
        options["preexec_fn"] = partial(parent_death_signal, signal.SIGKILL)
        process = subprocess.Popen([*map(str, command)], start_new_session=True, **options)
        self._resources.enter_context(process)
        self._resources.callback(kill, process)
        return process

    def limit(self, megabits: float, hosts: Iterable[int]) -> None:
        """Limit each direction of the links of these hosts to so many Mbit/s."""
        bucket = "root", "tbf", "rate", f"{megabits}mbit", *QUEUE
        for host in hosts:
            configure("tc", "qdisc", "add", "dev", f"port{host}", *bucket)
            with self._entered(host):
                configure("tc", "qdisc", "add", "dev", "eth0", *bucket)

    def delay(self, round_trip: float) -> None:
        """Add so many seconds to the round trip between any two hosts."""
        tun = self._open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", b"delay", TUN_WITHOUT_HEADER))
        configure("ip", "link", "set", "delay", "txqueuelen", "10000", "up")
        relay = [sys.executable, "-I", Path(__file__).with_name("relay.py"), round_trip / 2]
        process = self._start(relay, stdin=tun, stdout=subprocess.PIPE)
        assert process.stdout is not None
        process.stdout.readline()
        configure("ip", "route", "add", "default", "dev", "delay", "table", "1")
        for host in self.hosts:
            configure("ip", "rule", "add", "iif", f"port{host}", "table", "1")

    @contextmanager
    def cut(self, pairs: Iterable[tuple[int, int]]) -> Iterator[None]:
        """Drop the packets between these pairs of hosts during the block, without an error for
        their senders."""
        with ExitStack() as rules:
            for pair in pairs:
                for source, destination in (pair, pair[::-1]):
                    addresses = self.address(source), self.address(destination)
                    netlink.block(*addresses)
                    rules.callback(netlink.unblock, *addresses)
            yield

    def sent_bytes(self) -> int:
        """Return the bytes that all hosts have sent, with the headers of Ethernet, IP and TCP."""
        return sum(int(self._counters(host)[0]) for host in self.hosts)

    def received_bytes(self, host: int) -> int:
        return int(self._counters(host)[8])

    @staticmethod
    def _counters(host: int) -> list[str]:
        text = Path("/proc/thread-self/net/dev").read_text()
        return text.partition(f"port{host}:")[2].split()


def kill(process: subprocess.Popen[Any]) -> None:
    """Kill a process that `Network.start` has started, and its process group."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
