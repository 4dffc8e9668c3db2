"""The network of a cluster: a namespace for each node, and a router that can drop their packets.

    python -m engine.testing.kill_tests.server_chaos.network HOST…

This process is the router. It needs no root, and no link leads out of its namespaces. It first
sends [paths of the nodes' namespaces, error message or ""]. After that, each request lists the
pairs of hosts to block from now on, as [[source, destination], …]. The response is [number of
packets that were forwarded so far].
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Collection, Sequence
from contextlib import suppress

from engine.closeable import Closeable
from engine.testing.chaos.keeper import Keeper
from engine.testing.crash.isolation import NEW_USER, unshare
from engine.testing.crash.system_calls import call_libc
from engine.testing.kill_tests.server_chaos import netlink
from engine.testing.kill_tests.server_chaos.helper import Helper, Log, receive_message, send_message

NEW_NETWORK = 0x40000000
PREFIX_BITS = 24
OWN_NETWORK = "/proc/self/ns/net"
LIMITS = (
    ("kernel.apparmor_restrict_unprivileged_userns", "1", "0"),
    ("kernel.unprivileged_userns_clone", "0", "1"),
    ("user.max_user_namespaces", "0", "1000"),
    ("user.max_net_namespaces", "0", "1000"),
)
"""Sysctl settings that can forbid namespaces: (name, value that forbids them, value that allows
them)."""


class NamespacesForbidden(Exception):
    """The network cannot be built. The message says why, and how to allow it."""


class Network(Closeable):
    """A network for `count` nodes. Raises NamespacesForbidden."""

    def __init__(self, keeper: Keeper, count: int, log: Log) -> None:
        self.hosts = [f"10.99.{number}.2" for number in range(1, count + 1)]
        self.forwarded_packets = 0
        """Number of packets that had passed between the nodes at the last call of `cut_off`."""
        self._router = Helper(keeper, "network", self.hosts, {}, log)
        self.namespaces: list[str]
        self.namespaces, problem = self._router.receive()
        if problem:
            self.close()
            raise NamespacesForbidden(_explain(problem))

    def close(self) -> None:
        self._router.close()

    def cut_off(self, hosts: Collection[str]) -> None:
        """Drop all packets between these hosts and the others, and end any earlier partition."""
        pairs = [(a, b) for a in self.hosts for b in self.hosts if (a in hosts) != (b in hosts)]
        send_message(self._router.channel, pairs)
        (self.forwarded_packets,) = self._router.receive()


def enter_namespace(path: str) -> None:
    """Move this process into the network namespace of a node, given by a path from
    `Network.namespaces`. The process must have only one thread."""
    user = f"{path.partition('/fd/')[0]}/ns/user"
    with open(path, "rb") as network, open(user, "rb") as owner:
        if not os.path.samefile(user, "/proc/self/ns/user"):
            call_libc("setns", owner.fileno(), NEW_USER)
        call_libc("setns", network.fileno(), NEW_NETWORK)


def _explain(error: str) -> str:
    for name, forbidding, allowing in LIMITS:
        with suppress(OSError), open(f"/proc/sys/{name.replace('.', '/')}", "rb") as file:
            if file.read().decode().strip() == forbidding:
                return f"namespaces are forbidden: allow them with `sudo sysctl {name}={allowing}`"
    return (
        f"network namespaces cannot be set up ({error}): allow user namespaces, in a container "
        "with --privileged"
    )


def _build(hosts: Sequence[str]) -> list[int]:
    """Make this process the router; return a descriptor of each host's namespace."""
    unshare(NEW_NETWORK)
    with open("/proc/sys/net/ipv4/ip_forward", "wb", buffering=0) as file:
        file.write(b"1")
    router, namespaces = os.open(OWN_NETWORK, os.O_RDONLY), []
    for number, host in enumerate(hosts):
        gateway, port = f"{host.rpartition('.')[0]}.1", f"port{number}"
        unshare(NEW_NETWORK)
        namespaces.append(os.open(OWN_NETWORK, os.O_RDONLY))
        netlink.add_cable("eth0", port, router)
        netlink.bring_up("lo")
        netlink.bring_up("eth0")
        netlink.add_address("eth0", host, PREFIX_BITS)
        netlink.add_default_route(gateway)
        call_libc("setns", router, NEW_NETWORK)
        netlink.bring_up(port)
        netlink.add_address(port, gateway, PREFIX_BITS)
    # This rule has no effect. Adding it fails early if the kernel has no routing rules.
    netlink.block(hosts[0], hosts[0])
    return namespaces


def _forwarded_packets() -> int:
    with open("/proc/self/net/snmp", encoding="ascii") as file:
        names, values = file.readline().split(), file.readline().split()
    return int(values[names.index("ForwDatagrams")])


def main() -> None:
    """Build the network, and answer requests until the channel is closed."""
    channel = socket.socket(fileno=0)
    try:
        namespaces = _build(sys.argv[1:])
    except OSError as error:
        send_message(channel, [], error.strerror)
        return
    send_message(channel, [f"/proc/{os.getpid()}/fd/{fd}" for fd in namespaces], "")
    blocked: set[tuple[str, str]] = set()
    while request := receive_message(channel):
        pairs = {(source, destination) for source, destination in request[0]}
        for pair in pairs - blocked:
            netlink.block(*pair)
        for pair in blocked - pairs:
            netlink.unblock(*pair)
        blocked = pairs
        send_message(channel, _forwarded_packets())


if __name__ == "__main__":
    main()
