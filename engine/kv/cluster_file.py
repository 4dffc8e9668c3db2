"""The cluster file, `cluster.toml`: the replicas of a store on several hosts.

Operators, replicas and clients all have the same file. It contains no secret. Grammar, version 1:
TOML, with the settings of this worked example (the key is shortened)::

    version = 1
    next_id = 2

    [[replica]]
    id = 1
    host = "db1"
    port = 7000
    listen = "0.0.0.0:8000"
    member = 2871983405
    key = "3b1f…09"
    founder = true

`host` is a name or an IP address. A replica uses `port` for the other replicas, the next port for
clients and the one after it for operators. `listen`, HOST or HOST:PORT, is optional: where the
replica listens, if others reach it through another address. `member` is its ID in the Raft group,
and `key` its public key. Founders form the first group; any other replica waits until the leader
adds it. `next_id` is the `id` of the next replica, so that those of removed ones are not reused.

Version 2 describes a sharded store, and is used for no other. It adds `next_group` at the top, the
number of the next group, and to each replica `group`: a number, or "controller". The founders of
all groups and of the controller start together. Those of a group that was created later, or of a
controller that replaces a lost one, have `later = true`.
"""

from __future__ import annotations

import ipaddress
import os
import re
import tomllib
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from engine.bounded_input import DEPTH_MAX, TOO_DEEP, check_depth, read_limited
from engine.errors import NotFoundError, RefusedError, UsageError, unreadable_file
from engine.kv.cluster_config import CLUSTER_FILE, REPLICAS_MAX
from engine.kv.store_parts import CONTROLLER, part_name
from engine.permissions import WRITE, chmod_advice, has_trusted_owner, others_may
from engine.record import Record
from engine.text_decoding import decode_text

VERSION, SHARDED_VERSION = 1, 2
DEFAULT_PORT = 7000
PORTS = 3
"""Number of consecutive ports that a replica uses: one each for peers, clients and operators."""
PORT_MAX = 65536 - PORTS
FILE_BYTES_MAX = 1 << 18
_DEEP_KEY = rf"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){{{DEPTH_MAX}}}"""
"""Pattern of a dotted TOML key, `a.b.c…`, with too many parts. Such files are refused, because
`tomllib` needs quadratic time and memory for them."""
GROUP_MAX = (1 << 31) - 1
HEAD = """\
# The replicas of a store. After a change, copy this file into the folder of every host and client.
# A replica uses three ports from `port` on. You may edit `host` and `port`, and add
# listen = "HOST[:PORT]" if others reach the replica through another address than its own.
"""

_HOST_NAME = re.compile(r"(?=.{1,253}$)(\w[\w-]{0,62}\.)*(?!\d+\.?$)\w[\w-]{0,62}\.?", re.ASCII)
_KEY = re.compile(r"[0-9a-f]{64}")
_REPLICA_SETTINGS = {
    "id": int,
    "host": str,
    "port": int,
    "listen": str,
    "member": int,
    "key": str,
    "founder": bool,
}
_SHARDED_SETTINGS = {"group": int, "later": bool}
_TYPE_NAMES = {int: "a number", str: "a text in quotes", bool: "true or false", list: "[[replica]]"}


class HostAddress(Record):
    """Host name or IP address, without brackets, and the first port of a replica."""

    host: str
    port: int = DEFAULT_PORT

    @property
    def endpoints(self) -> tuple[str, ...]:
        """Return the endpoints for peers, clients and operators."""
        return tuple([f"tcp://{self._replace(port=self.port + n)}" for n in range(PORTS)])

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class HostReplica(Record):
    """A replica as listed in the cluster file.

    In a sharded store, `group` is the number of its group or `CONTROLLER`; otherwise it is None.
    `later` is set for a founding member of a group or controller that was created after the store.
    """

    id: int
    address: HostAddress
    member: int
    key: str
    founder: bool = True
    listen: HostAddress | None = None
    group: int | None = None
    later: bool = False

    @property
    def name(self) -> str:
        """Return the name of the replica, for messages."""
        return f"replica {self.id}" + ("" if self.group is None else f" of {part_name(self.group)}")

    @property
    def peers(self) -> str:
        return self.address.endpoints[0]

    @property
    def client(self) -> str:
        return self.address.endpoints[1]

    @property
    def admin(self) -> str:
        return self.address.endpoints[2]


class ClusterFile(Record):
    """Content of the cluster file at `path`. `next_group` is 0 unless the store is sharded."""

    path: str
    replicas: tuple[HostReplica, ...]
    next_id: int
    next_group: int = 0

    @property
    def is_sharded(self) -> bool:
        return self.next_group > 0

    @property
    def groups(self) -> list[int]:
        """Return the numbers of the groups of a sharded store, in ascending order."""
        return sorted({replica.group for replica in self.replicas if replica.group})

    @property
    def client_endpoints(self) -> list[str]:
        """Return the client endpoints of all replicas except those of the shard controller, which
        stores no application keys."""
        endpoints = [replica.client for replica in self.replicas if replica.group != CONTROLLER]
        from engine.kv.sharding import ShardedEndpoints, StoreEndpoints

        return ShardedEndpoints(endpoints) if self.is_sharded else StoreEndpoints(endpoints)

    def replicas_of(self, part: int | None) -> tuple[HostReplica, ...]:
        """Return the replicas of one group of a sharded store, or of its controller. For a store
        that is not sharded, pass None to get all replicas. Raises NotFoundError."""
        if replicas := tuple([replica for replica in self.replicas if replica.group == part]):
            return replicas
        known = ", ".join(map(str, self.groups))
        reason = f"the groups are {known}" if known else "its store is not sharded"
        raise NotFoundError(f"{self.path} does not list {part_name(part or 0)}: {reason}.")

    @property
    def folder(self) -> str:
        return os.path.dirname(self.path) or "."

    def replica(self, number: int) -> HostReplica:
        """Return the replica with this id. Raises NotFoundError."""
        for replica in self.replicas:
            if replica.id == number:
                return replica
        known_ids = ", ".join(str(replica.id) for replica in self.replicas)
        raise NotFoundError(f"Replica {number} does not exist; the replicas are {known_ids}.")


# --- addresses ------------------------------------------------------------------------------------


def parse_hosts(text: str, *, is_one_group: bool = True) -> list[HostAddress]:
    """Parse a comma-separated list of `HOST[:PORT]`. Raises UsageError if it is malformed, if two
    replicas would share a port, or, with `is_one_group`, if there are too many for one group."""
    addresses = [parse_address(word.strip()) for word in text.split(",")]
    if is_one_group:
        check_addresses(addresses)
    else:
        _check_ports(addresses)
    return addresses


def parse_address(
    text: str, default_port: int = DEFAULT_PORT, *, listens: bool = False
) -> HostAddress:
    """Parse NAME, IPv4 or [IPv6], with an optional `:PORT`. Raises UsageError."""
    match = re.fullmatch(r"(?:\[([^\]]*:[^\]]*)\]|([^:\[\]]+))(?::([0-9]{1,9}))?", text)
    if match is None:
        raise UsageError(
            f"{text[:80]!a} is not HOST or HOST:PORT: write db1, 10.0.0.1:7000 or [fd00::1]."
        )
    port = default_port if match[3] is None else int(match[3])
    return _checked_address(match[1] or match[2], port, listens=listens)


def _checked_address(host: str, port: int, *, listens: bool = False) -> HostAddress:
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        if not _HOST_NAME.fullmatch(host):
            raise UsageError(f"{host[:80]!a} is neither a host name nor an IP address.") from None
    else:
        if "%" in host:
            raise UsageError(f"{host[:80]!a} has a zone, which differs between hosts: use a name.")
        if ip.is_unspecified and not listens:
            raise UsageError(f"{host} is a wildcard address: name the one that others connect to.")
        host = str(ip)
    if not 0 < port <= PORT_MAX:
        raise UsageError(f"The first port of {host} is a number from 1 to {PORT_MAX}, not {port}.")
    return HostAddress(host.lower(), port)


def check_addresses(addresses: list[HostAddress]) -> None:
    """Raise UsageError if these addresses cannot form one group: there are too many or none, or two
    replicas would share a port."""
    _check_count(len(addresses))
    _check_ports(addresses)


def check_replicas(replicas: Sequence[HostReplica]) -> None:
    """Raise UsageError if a group among these replicas has too many members, if there are no
    replicas, or if two replicas would share a port."""
    for count in Counter([replica.group for replica in replicas]).values() or (0,):
        _check_count(count)
    _check_ports([replica.address for replica in replicas])


def free_address(first: HostAddress, replicas: Iterable[HostReplica]) -> HostAddress:
    """Return `first`, or if one of the `replicas` uses its ports, the next address on the same host
    whose ports are free. Raises UsageError."""
    address = first
    for used in sorted([replica.address for replica in replicas]):
        if _share_a_port(address, used):
            address = _checked_address(address.host, used.port + PORTS)
    return address


def _share_a_port(one: HostAddress, other: HostAddress) -> bool:
    return one.host == other.host and abs(one.port - other.port) < PORTS


def _check_count(count: int) -> None:
    if not 1 <= count <= REPLICAS_MAX:
        raise UsageError(f"A group has 1 to {REPLICAS_MAX} replicas, not {count}.")


def _check_ports(addresses: list[HostAddress]) -> None:
    for index, one in enumerate(addresses):
        for other in addresses[:index]:
            if _share_a_port(one, other):
                raise UsageError(
                    f"The replicas at {other} and {one} would share a port: each uses {PORTS} "
                    f"ports, so give another one, as {one._replace(port=other.port + 10)}."
                )


# --- reading --------------------------------------------------------------------------------------


def read_cluster_file(cluster: str) -> ClusterFile:
    """Read a cluster file, or the one in a folder. Raises NotFoundError, RefusedError or
    UsageError."""
    path = os.path.join(cluster, CLUSTER_FILE) if os.path.isdir(cluster) else cluster
    try:
        with open(path, "rb") as file:
            data, status = read_limited(file, FILE_BYTES_MAX, path), os.fstat(file.fileno())
    except OSError as error:
        missing = f"There is no cluster file {path}: create one with `engine kv init`."
        raise unreadable_file(path, error, missing=missing) from None
    # The file decides which keys are trusted as replicas.
    if not has_trusted_owner(status):
        raise RefusedError(f"{path} belongs to another user, so it is not trusted.")
    if others_may(status, WRITE):
        raise RefusedError(f"Other users can change {path}: {chmod_advice(path, 644)}.")
    text = decode_text(data, path)
    try:
        return _parse(path, _parse_toml(text))
    except UsageError as error:
        raise UsageError(f"{path}: {error}") from None


def _parse_toml(text: str) -> dict[str, Any]:
    text = re.sub(r"\r\n?", "\n", text).replace("\N{NO-BREAK SPACE}", " ")
    try:
        if re.search(_DEEP_KEY, text):
            raise ValueError(TOO_DEEP)
        document = tomllib.loads(text)
        check_depth(document)
    except RecursionError:
        raise UsageError(f"It is not valid TOML: {TOO_DEEP}.") from None
    except ValueError as error:
        raise UsageError(f"It is not valid TOML: {error}.") from None
    return document


def _parse(path: str, document: dict[str, Any]) -> ClusterFile:
    if "version" not in document:
        raise UsageError(f"It does not begin with `version = {VERSION}`: is it a cluster file?")
    version = document["version"]
    if type(version) is int and version not in (VERSION, SHARDED_VERSION):
        raise UsageError(
            f"It has version {version}; this release reads {VERSION} and {SHARDED_VERSION}."
        )
    is_sharded = version == SHARDED_VERSION
    settings = {"version": int, "next_id": int, "replica": list}
    _check_settings(document, settings | ({"next_group": int} if is_sharded else {}), ("replica",))
    replicas = []
    for position, table in enumerate(document["replica"], 1):
        try:
            replicas.append(_parse_replica(table, is_sharded=is_sharded))
        except UsageError as error:
            raise UsageError(f"[[replica]] number {position}: {error}") from None
    check_replicas(replicas)
    for name in ("id", "member", "key"):
        if len({getattr(replica, name) for replica in replicas}) < len(replicas):
            raise UsageError(
                f"Two replicas have the same `{name}`: add replicas with `engine kv member add`."
            )
    next_id = max(document.get("next_id", 0), *[replica.id + 1 for replica in replicas])
    cluster = ClusterFile(path, tuple(replicas), next_id)
    if not is_sharded:
        return cluster
    if not cluster.groups or all(replica.group for replica in replicas):
        raise UsageError("It lists no group, or no controller: take it from another host.")
    return cluster._replace(next_group=max(document.get("next_group", 0), cluster.groups[-1] + 1))


def _parse_replica(table: Any, *, is_sharded: bool) -> HostReplica:
    if type(table) is not dict:
        raise UsageError("It is not a table.")
    settings, required = _REPLICA_SETTINGS, ["id", "host", "member", "key", "founder"]
    if is_sharded:
        settings, required = settings | _SHARDED_SETTINGS, [*required, "group"]
        if (group := table.get("group", 1)) == "controller":
            table = table | {"group": CONTROLLER}
        elif type(group) is not int or not 0 < group <= GROUP_MAX:
            raise UsageError(f'`group` is a positive number or "controller", not {group!a:.40}.')
    _check_settings(table, settings, required)
    for name in ("id", "member"):
        if not 0 < table[name] < 1 << 63:
            raise UsageError(f"`{name}` is a positive number of 63 bits, not {table[name]}.")
    if not _KEY.fullmatch(table["key"]):
        raise UsageError("`key` is not a public key of 64 hexadecimal digits.")
    host = table["host"]
    if re.fullmatch(r"([^:]*|\[.*\]):[0-9]+", host):
        raise UsageError(f"`host` contains a port, {host[:80]!a}: set it with `port`.")
    address = _checked_address(host.strip("[]"), table.get("port", DEFAULT_PORT))
    listen = None
    if "listen" in table:
        listen = parse_address(table["listen"], address.port, listens=True)
    known = table["id"], address, table["member"], table["key"], table["founder"], listen
    return HostReplica(*known, table.get("group"), table.get("later", False))


def _check_settings(table: dict[str, Any], types: dict[str, type], required: Iterable[str]) -> None:
    for name, value in table.items():
        if name not in types:
            raise UsageError(f"There is no setting {name[:40]!a}; there is {', '.join(types)}.")
        if type(value) is not types[name]:
            raise UsageError(f"`{name}` must be {_TYPE_NAMES[types[name]]}, not {value!a:.40}.")
    for name in required:
        if name not in table:
            raise UsageError(f"`{name}` is missing: take it from another copy of the file.")


# --- writing --------------------------------------------------------------------------------------


def format_cluster_file(cluster: ClusterFile) -> bytes:
    """Return the text of a cluster file."""
    version = SHARDED_VERSION if cluster.is_sharded else VERSION
    lines = [f"{HEAD}version = {version}", f"next_id = {cluster.next_id}"]
    lines += [f"next_group = {cluster.next_group}"] if cluster.is_sharded else []
    for replica in cluster.replicas:
        group = '"controller"' if replica.group == CONTROLLER else replica.group
        lines += [
            "\n[[replica]]",
            f"id = {replica.id}",
            *([f"group = {group}"] if cluster.is_sharded else []),
            f'host = "{replica.address.host}"',
            f"port = {replica.address.port}",
            *([f'listen = "{replica.listen}"'] if replica.listen else []),
            f"member = {replica.member}",
            f'key = "{replica.key}"',
            f"founder = {str(replica.founder).lower()}",
            *(["later = true"] if replica.later else []),
        ]
    return "".join(f"{line}\n" for line in lines).encode()
