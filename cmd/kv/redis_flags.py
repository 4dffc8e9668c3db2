"""Flags of `engine kv` for Redis clients."""

from __future__ import annotations

import os
from argparse import SUPPRESS, Namespace
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from engine.errors import EngineError, RefusedError, UsageError
from engine_cmd.flags import Parser, keys_flag

if TYPE_CHECKING:
    from engine.kv.cluster_config import ReplicaInfo
    from engine.kv.redis_access import RedisAccess
    from engine.redis.net.tls import Certificate
    from engine.redis.users import UserList
    from engine.replica.replica_process import Gateway

GROUP_PORTS = 100
"""Distance between the Redis ports of consecutive groups: group 2 starts this many ports after
group 1."""


def up_flags(parser: Parser) -> None:
    ports = "replica 1 at this port, replica 2 at the next one, and so on; 0 for any free ports"
    _redis_flags(parser, f"serve Redis clients too: {ports}")
    keys_flag(parser, "token")


def group_flags(parser: Parser) -> None:
    """Add the flags of `engine shards` for Redis clients."""
    ports = f"group 1 from this port on, group 2 from {GROUP_PORTS} ports later, and so on"
    _redis_flags(parser, f"serve Redis clients too: {ports}; 0 for any free ports")
    keys_flag(parser, "token")


def flags_of_group(flags: Namespace, group: int) -> list[str]:
    """Return the Redis flags with which `engine kv up` is started for one group of a sharded store,
    with its ports shifted by the group's number. Raises UsageError, NotFoundError or RefusedError.
    """
    listener = parse_redis_listener(flags)
    if listener is None:
        return []
    offset, owner = (group - 1) * GROUP_PORTS, f"group {group}"
    address = _format_address(listener.host, _shift_port(listener.port, offset, owner))
    found = ["--redis", address, *_announce_flags(listener, offset, owner)]
    found += _shared_flags(flags, listener.access)
    # Only the first group may have keys from before the store was sharded.
    return found if group == 1 else [*found, "--redis-await-shards"]


def _shift_port(port: int, offset: int, owner: str) -> int:
    """Return `port + offset`, or 0 (any free port) if `port` is 0. Raises UsageError, which names
    `owner`, if the result is too high for a port."""
    from engine.runtime.tcp_ports import PORT_MAX

    if port and port + offset > PORT_MAX:
        raise UsageError(f"There is no port {port + offset} for {owner}.")
    return port + offset if port else 0


def _announce_flags(listener: RedisListener, offset: int, owner: str) -> list[str]:
    """Return the `--redis-announce` arguments for a group or a replica, with the port shifted by
    `offset`; [] if the flag was not given. Raises UsageError."""
    if listener.announce is None:
        return []
    host, port = listener.announce
    address = _format_address(host, _shift_port(port, offset, owner))
    return ["--redis-announce", address.removesuffix(":0")]


def _shared_flags(flags: Namespace, access: RedisAccess) -> list[str]:
    """Return the Redis flags that are the same for all replicas. They include what the store
    remembers, which a replica that returns to the previous release would not read. Paths are
    absolute, since the replicas run in another working directory."""
    paths = {flag: getattr(access, field) for flag, field in TLS_FLAGS.items()}
    found = []
    for flag, path in {**paths, "--keys": access.keys or flags.token}.items():
        if path:
            found += [flag, os.path.abspath(path)]
    for name in ("cluster", "await_shards"):
        if getattr(flags, f"redis_{name}"):
            found.append(f"--redis-{name.replace('_', '-')}")
    return found


def serve_flags(parser: Parser) -> None:
    _redis_flags(parser, "serve Redis clients too, at this address; 0 for any free port")
    parser.option(
        "--redis-others",
        "MEMBER=ENDPOINT,…",
        "client endpoints of the other members, to forward Redis requests while one of them "
        "is the leader (default: those of the cluster file, or those that they announce)",
        default="",
    )
    # For a replica of `engine kv up` that replaces another: see `RedisPorts.flags_of`.
    parser.add_argument("--redis-inherited", action="store_true", help=SUPPRESS)
    parser.hidden_option("--redis-also")  # ignored; a supervisor of the release before passes it


TLS_FLAGS = {
    "--redis-tls": "certificate",
    "--redis-tls-key": "certificate_key",
    "--redis-tls-ca": "ca",
}
"""The field of `RedisAccess` that each flag sets."""


def _redis_flags(parser: Parser, port: str) -> None:
    hosts = (
        "HOST defaults to 127.0.0.1. Other accounts need users (--keys), and other machines TLS "
        "too; the store remembers both"
    )
    parser.option("--redis", "[HOST:]PORT", f"{port}. {hosts}")
    parser.option(
        "--redis-announce",
        "HOST[:PORT]",
        "name or address that CLUSTER and MOVED return to Redis clients, for TLS names and port "
        "forwarding; PORT increases from replica to replica like that of --redis (default: the "
        "port that is served)",
    )
    for name, metavar, help_text in (
        ("", "CERT", "require TLS from Redis clients, with this certificate in PEM"),
        ("-key", "KEYFILE", "private key of the certificate in PEM, readable only by its owner"),
        ("-ca", "CA", "accept only client certificates that one of these authorities has signed"),
    ):
        parser.option(f"--redis-tls{name}", metavar, help_text, default="")
    parser.flag(
        "--redis-cluster",
        "send Redis clients of a sharded store to the replicas that serve their keys, as in Redis "
        "Cluster; without it, every replica accepts all commands",
    )
    help_text = "refuse Redis clients until this group has become part of a sharded store"
    parser.flag("--redis-await-shards", help_text)


class RedisListener(NamedTuple):
    """Address for Redis clients, with the TLS certificate and the users that protect it."""

    host: str
    port: int
    certificate: Certificate | None
    users: UserList | None
    redirects: bool
    awaits_shards: bool
    announce: tuple[str, int] | None
    access: RedisAccess


def parse_redis_listener(flags: Namespace) -> RedisListener | None:
    """Return the listener that the flags and the store's folder describe, or None without
    `--redis`. Raises UsageError, NotFoundError or RefusedError, also for files that cannot be read.
    """
    if flags.redis is None:
        misplaced = list(_tls_flags(flags))
        if flags.redis_cluster:
            misplaced.append("--redis-cluster")
        if flags.redis_announce is not None:
            misplaced.append("--redis-announce")
        if misplaced:
            raise UsageError(f"{misplaced[0]} is only valid with --redis.")
        return None
    from engine.redis.net.networking import USERS, is_remote, is_unspecified, parse_announced
    from engine.redis.users import UserList
    from engine.runtime.tcp_owners import can_tell_accounts
    from engine.runtime.tcp_ports import parse_address

    host, port = parse_address(flags.redis, USERS)
    announce = None if flags.redis_announce is None else parse_announced(flags.redis_announce)
    access = _choose_access(flags)
    users, certificate = UserList(access.keys) if access.keys else None, None
    if is_remote(host) and (users is None or not access.has_tls):
        raise RefusedError(
            f"Redis clients at {host}, beyond this machine, need TLS and users: "
            "give --redis-tls, --redis-tls-key, and --keys with users (`engine keys user add`)."
        )
    if users is None and not can_tell_accounts():
        raise RefusedError(
            "This system does not tell the account of a connection, so the Redis port needs a "
            "user: add one with `engine keys user add`, and give its folder as --keys."
        )
    if flags.redis_cluster and is_unspecified(host) and announce is None:
        raise UsageError(
            f"With --redis-cluster, clients would be sent to {host}: give --redis HOST:PORT "
            "with an address of this machine, or --redis-announce."
        )
    if access.has_tls:
        from engine.redis.net.tls import Certificate

        certificate = Certificate(access.certificate, access.certificate_key, access.ca)
    redirects, awaits_shards = flags.redis_cluster, flags.redis_await_shards
    return RedisListener(host, port, certificate, users, redirects, awaits_shards, announce, access)


def _tls_flags(flags: Namespace) -> dict[str, str]:
    """Return the paths of the TLS flags that were given, by flag."""
    paths = {flag: getattr(flags, flag[2:].replace("-", "_")) for flag in TLS_FLAGS}
    return {flag: path for flag, path in paths.items() if path}


def _choose_access(flags: Namespace) -> RedisAccess:
    """Return the users and TLS files of the port: those that the flags give, and for the rest those
    that the store remembers. Raises UsageError, NotFoundError or RefusedError."""
    from engine.kv.redis_access import forget_advice, read_access
    from engine.redis.users import USERS_FILE, users_folder

    folder, given = store_folder(flags.dir), _tls_flags(flags)
    remembered = read_access(folder)
    access = remembered._replace(
        keys=users_folder(flags.token) or remembered.keys,
        has_tls=remembered.has_tls or bool(given),
        **{TLS_FLAGS[flag]: path for flag, path in given.items()},
    ).with_paths(os.path.abspath)
    if access.has_tls and not (access.certificate and access.certificate_key):
        if given:
            raise UsageError(
                "--redis-tls and --redis-tls-key must be given together: a certificate and its key."
            )
        raise RefusedError(
            "The other replicas of this store require TLS from Redis clients: give --redis-tls and "
            f"--redis-tls-key, or {forget_advice(folder)} to serve without it."
        )
    paths = [getattr(access, field) for flag, field in TLS_FLAGS.items() if flag not in given]
    for path in (access.keys and os.path.join(access.keys, USERS_FILE), *paths):
        if path and not os.path.exists(path):
            raise RefusedError(
                f"{path} is missing, but the store remembers it for its Redis port: put it there, "
                f"or {forget_advice(folder)} to start with only the given flags."
            )
    return access


def store_folder(folder: str) -> str:
    """Return the folder that remembers the users and TLS files for a `--dir`: that of the whole
    store if `folder` is a replica or a group of a store on this machine, and else `folder`."""
    from engine.kv.cluster_config import has_cluster_file
    from engine.shards.deployments.store_folders import has_cluster, locate_part

    folder = os.path.abspath(folder)
    if has_cluster_file(folder):
        return folder
    parent, name = os.path.split(folder)
    if name.isdecimal() and has_cluster(parent) and not has_cluster(folder):
        folder = parent
    return (locate_part(folder) or (folder, 1))[0]


class RedisPorts:
    """Redis ports for the replicas that `engine kv up` starts, reserved until it ends. A replica
    that replaces another takes over that one's port."""

    def __init__(self, flags: Namespace, resources: ExitStack) -> None:
        """Read the flags. Raises UsageError, NotFoundError or RefusedError."""
        self._listener, self._resources = parse_redis_listener(flags), resources
        self.flags = [] if self._listener is None else _shared_flags(flags, self._listener.access)
        self._addresses: dict[int, str] = {}
        """Reserved addresses, by the replica id from which the port is computed
        (`ReplicaInfo.port_owner`)."""

    @property
    def address_of(self) -> Callable[[ReplicaInfo], str] | None:
        """Return the function that reserves a replica's address for Redis clients, or None without
        `--redis`."""
        return None if self._listener is None else self._address_of

    def flags_of(self, replica: ReplicaInfo) -> list[str]:
        """Return those `--redis-…` arguments of a replica's process that differ from replica to
        replica. Raises UsageError."""
        assert self._listener is not None
        found = _announce_flags(self._listener, replica.port_owner - 1, f"replica {replica.id}")
        return [*found, "--redis-inherited"] if replica.inherits else found

    def _address_of(self, replica: ReplicaInfo) -> str:
        from engine.redis.net.networking import USERS
        from engine.runtime.tcp_ports import reserve_port

        assert self._listener is not None
        number = replica.port_owner
        if number not in self._addresses:
            host, port, *_ = self._listener
            port = _shift_port(port, number - 1, f"replica {number}")
            port = self._resources.enter_context(reserve_port(host, port, USERS))
            self._addresses[number] = _format_address(host, port)
        return self._addresses[number]


def gateway_factory(flags: Namespace) -> Callable[[], Gateway] | None:
    """Return a function that creates the replica's Redis gateway as the flags describe it, or None
    without `--redis`. Raises UsageError, NotFoundError or RefusedError."""
    listener = parse_redis_listener(flags)
    if listener is None:
        return None
    host, port, certificate, users, redirects, awaits_shards, announce, access = listener
    others = _other_members(flags)

    def create_gateway() -> Gateway:
        from engine.kv.redis_access import remember_access
        from engine.redis.gateway import Gateway

        # The replica has locked its data by now, so a start that is refused changes nothing.
        remember_access(store_folder(flags.dir), access, flags.dir)
        options: dict[str, Any] = {"redirects": redirects, "awaits_shards": awaits_shards}
        options["is_inherited"] = flags.redis_inherited
        if announce is not None:
            options["announce"] = announce
        if certificate is not None:
            from engine.redis.net.tls import TlsRespListener

            options["listener_factory"] = partial(TlsRespListener, certificate=certificate)
        shared = bool(flags.parent)
        return Gateway(
            (host, port), others, token=flags.token, reuse_port=shared, users=users, **options
        )

    return create_gateway


def check_connected_clients(flags: Namespace, endpoints: Iterable[str]) -> None:
    """Raise RefusedError if a start with these flags would not serve a client that is connected to
    the running replica now. `endpoints` are the replica's other addresses."""
    listener = parse_redis_listener(flags)
    if listener is not None and listener.users is None:
        from engine.kv.admin.redis_clients import check_port

        ports = [endpoint.rpartition(":")[2] for endpoint in endpoints]
        check_port((listener.host, listener.port), [int(one) for one in ports if one.isdecimal()])


def _other_members(flags: Namespace) -> Callable[[], Mapping[int, str]]:
    from engine.replica.config import parse_members
    from engine.storage.member_dir import relative_to_cwd

    if flags.redis_others:
        fixed = parse_members(flags.redis_others.split(","))
        return lambda: fixed
    folder = os.path.dirname(relative_to_cwd(flags.dir)) or "."

    def read_cluster_members() -> Mapping[int, str]:
        from engine.kv.cluster_config import has_cluster_file, load_cluster

        try:
            if has_cluster_file(flags.dir):
                from engine.kv.cluster_file import read_cluster_file

                file = read_cluster_file(flags.dir)
                part = file.replica(flags.replica).group if file.is_sharded else None
                return {one.member: one.client for one in file.replicas_of(part)}
            return {replica.member: replica.client for replica in load_cluster(folder)}
        except EngineError:
            return {}  # there is no cluster, or it is being written: the next call tries again

    return read_cluster_members


def _format_address(host: str, port: int) -> str:
    from engine.runtime.tcp_ports import format_address

    return format_address(host, port)
