"""Configures links, addresses, routes and rules in the current network namespace, without the
program `ip`.

The messages are those of rtnetlink(7). All functions raise OSError.
"""

from __future__ import annotations

import os
import socket
import struct

NEW_LINK, NEW_ADDRESS, NEW_ROUTE, NEW_RULE, DELETE_RULE = 16, 20, 24, 32, 33
REQUEST_WITH_REPLY, CREATE = 0x5, 0x400
LINK_NAME, LINK_INFO, LINK_NAMESPACE = 3, 18, 28
INFO_KIND, INFO_DATA, VETH_PEER = 1, 2, 1
LOCAL_ADDRESS, ROUTE_GATEWAY, RULE_DESTINATION, RULE_SOURCE = 2, 5, 1, 2
IS_UP, MAIN_TABLE, STATIC_ROUTE, UNICAST, BLACKHOLE = 1, 254, 4, 1, 6
HEADER = struct.Struct("IHHII")
"""Layout of a netlink message's header: length, kind, flags, sequence number and sender."""
LINK = struct.Struct("4xiII")
"""Layout of a message about a network interface: its index, its flags, and the mask of the flags to
change."""
ADDRESS = struct.Struct("BB2xI")
"""Layout of a message about an address: family, prefix length, and index of the interface."""
ROUTE = struct.Struct("BBBxBBxB4x")
"""Layout of a message about a route or a routing rule: family, prefix lengths of destination and
source, table, origin, and action."""


def add_cable(name: str, other_name: str, other_namespace: int) -> None:
    """Create a veth pair: the interface `name` in the current namespace, and `other_name` in the
    namespace that the descriptor `other_namespace` refers to."""
    other = LINK.pack(0, 0, 0) + _field(LINK_NAME, other_name.encode() + b"\0")
    other += _field(LINK_NAMESPACE, struct.pack("I", other_namespace))
    info = _field(INFO_KIND, b"veth") + _field(INFO_DATA, _field(VETH_PEER, other))
    fields = _field(LINK_NAME, name.encode() + b"\0") + _field(LINK_INFO, info)
    _request(NEW_LINK, CREATE, LINK.pack(0, 0, 0) + fields)


def bring_up(link: str) -> None:
    _request(NEW_LINK, 0, LINK.pack(socket.if_nametoindex(link), IS_UP, IS_UP))


def add_address(link: str, host: str, prefix_bits: int) -> None:
    address = ADDRESS.pack(socket.AF_INET, prefix_bits, socket.if_nametoindex(link))
    _request(NEW_ADDRESS, CREATE, address + _host_field(LOCAL_ADDRESS, host))


def add_default_route(gateway: str) -> None:
    route = ROUTE.pack(socket.AF_INET, 0, 0, MAIN_TABLE, STATIC_ROUTE, UNICAST)
    _request(NEW_ROUTE, CREATE, route + _host_field(ROUTE_GATEWAY, gateway))


def block(source: str, destination: str) -> None:
    """Drop the packets from one host to another, without an error for the sender."""
    _request(NEW_RULE, CREATE, _blackhole_rule(source, destination))


def unblock(source: str, destination: str) -> None:
    _request(DELETE_RULE, 0, _blackhole_rule(source, destination))


def _blackhole_rule(source: str, destination: str) -> bytes:
    rule = ROUTE.pack(socket.AF_INET, 32, 32, 0, 0, BLACKHOLE)
    return rule + _host_field(RULE_SOURCE, source) + _host_field(RULE_DESTINATION, destination)


def _host_field(kind: int, host: str) -> bytes:
    return _field(kind, socket.inet_aton(host))


def _field(kind: int, data: bytes) -> bytes:
    padding = bytes(-len(data) % 4)
    return struct.pack("HH", 4 + len(data), kind) + data + padding


def _request(kind: int, flags: int, body: bytes) -> None:
    header = HEADER.pack(HEADER.size + len(body), kind, REQUEST_WITH_REPLY | flags, 1, 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.send(header + body)
        (result,) = struct.unpack_from("i", kernel.recv(4096), HEADER.size)
    if result:
        raise OSError(-result, os.strerror(-result))
