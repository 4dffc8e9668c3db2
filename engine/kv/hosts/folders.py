"""The folders of a store on several hosts. `engine kv init` creates them in the operator's folder:

    DIR/                mode 0700, as all folders in it
      cluster.toml      the cluster file (`engine.kv.cluster_file`)
      keys/             the secret key `admin`, and the list of allowed keys
      client/           for applications: the cluster file, and keys/ with the secret key `client`
      reader/           the same with the key `reader`, which may only read
      db1/ db2/ db3/    one for each host: the cluster file, and keys/ with the secret key `replica`

A replica adds `data/` (`engine.storage.member_dir`) to its folder at its first start. After
`engine kv restore` a host's folder also has `restored/`, with the snapshot of the backup.

A host of a sharded store has several replicas, those whose keys are in its folder:

    db1/
      cluster.toml
      keys/             the secret keys `replica-1`, `replica-4`, …
      initial/1 …       until a replica's first start: a directory with its first snapshot, or a
                        file if it begins without data
      data/1/ …         from then on: its data directory
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import cycle
from typing import TYPE_CHECKING

from engine.errors import RefusedError, UsageError
from engine.kv.cluster_config import CLUSTER_FILE, create_directory, unusable_directory_error
from engine.kv.cluster_file import (
    DEFAULT_PORT,
    ClusterFile,
    HostAddress,
    HostReplica,
    check_replicas,
    format_cluster_file,
    free_address,
)
from engine.kv.hosts.keys import (
    ADMIN,
    APPLICATION_ROLES,
    KEYS,
    REPLICA,
    host_keys,
    key_folder,
    key_name,
    update_allowed,
)
from engine.kv.redis_access import access_for_new_host, remember_access
from engine.kv.store_parts import CONTROLLER
from engine.permissions import LOST_AND_FOUND, make_private
from engine.storage.files import make_directories, remove_tree, sync_directory, write_atomically
from engine.storage.member_dir import MEMBER_BITS
from engine.wire import keyring

if TYPE_CHECKING:
    from engine.replica.client_messages import Status

DATA, RESTORED, INITIAL = "data", "restored", "initial"
DEFAULT_REPLICAS = 3
"""Default number of replicas in each group of a sharded store, and the maximum for its
controller."""
ALLOWED_HEAD = """\
# Allowed keys. The lines of replica-1, replica-2, … follow cluster.toml; change others with
# `engine keys allow` and `engine keys revoke`.
"""

_NO_SNAPSHOT = b"This replica has not run yet, and begins without data.\n"

KeyPair = tuple[str, str]
"""Public and secret key."""


def create_cluster(
    folder: str, addresses: Sequence[HostAddress], group_count: int = 0, replica_count: int = 0
) -> ClusterFile:
    """Create the operator's folder for a new store on several hosts, with a folder for each host
    and for the clients inside it.

    With `group_count`, the store is sharded; the caller must then write an `InitialSnapshot` for
    each group and for the controller. Raises RefusedError if the folder is not empty, or
    UsageError.
    """
    replicas: list[HostReplica] = []
    hosts: dict[HostAddress, dict[HostReplica, KeyPair]] = {address: {} for address in addresses}
    for part, address in _place_replicas(addresses, group_count, replica_count):
        replica, pair = new_replica(len(replicas) + 1, free_address(address, replicas))
        replicas.append(replica := replica._replace(group=part))
        hosts[address][replica] = pair
    path = os.path.join(folder, CLUSTER_FILE)
    next_group = group_count + 1 if group_count else 0
    cluster = ClusterFile(path, tuple(replicas), len(replicas) + 1, next_group)
    pairs = {role: keyring.new_key_pair() for role in (ADMIN, *APPLICATION_ROLES)}
    users = [keyring.Allowed(role, public, role) for role, (public, _) in pairs.items()]
    allowed = ALLOWED_HEAD + "".join(f"{user.line}\n" for user in users)
    with new_folder(folder):
        _write_folder(cluster, folder, {ADMIN: pairs[ADMIN]}, allowed)
        for role in APPLICATION_ROLES:
            _write_folder(cluster, os.path.join(folder, role), {role: pairs[role]}, ALLOWED_HEAD)
        for address, own in hosts.items():
            _create_host_folder(cluster, _folder_name(address), own)
    return cluster


def _place_replicas(
    addresses: Sequence[HostAddress], group_count: int, replica_count: int
) -> list[tuple[int | None, HostAddress]]:
    """Assign the replicas of a new store to hosts, and return (group, host) for each. The group is
    None in an unsharded store, which has one replica on each host. In a sharded store, the hosts
    are assigned round-robin. Raises UsageError."""
    if not group_count:
        return [(None, address) for address in addresses]
    replica_count = replica_count or min(len(addresses), DEFAULT_REPLICAS)
    if replica_count > len(addresses):
        raise UsageError(
            f"A group of {replica_count} replicas needs as many hosts, not {len(addresses)}."
        )
    parts = [group for group in range(1, group_count + 1) for _ in range(replica_count)]
    parts += [CONTROLLER] * min(replica_count, DEFAULT_REPLICAS)
    if len(parts) < len(addresses):
        raise UsageError(
            f"{addresses[len(parts)]} would have no replica: name fewer hosts, or give more "
            "--groups or --replicas."
        )
    return list(zip(parts, cycle(addresses)))


@contextmanager
def new_group(
    cluster: ClusterFile,
    part: int,
    addresses: Sequence[HostAddress] | None = None,
    statuses: Iterable[Status] = (),
) -> Iterator[ClusterFile]:
    """Create new founding replicas for a group or the controller of a sharded store, and yield the
    changed cluster file. By default they get the addresses of the replicas that they replace.

    Their folders exist during the block, which may write an `InitialSnapshot` into them. The
    cluster file is written at the end of the block; after an error the folders are removed instead.
    `statuses` is passed to `adding_replicas`. Raises EngineError.
    """
    addresses = addresses or [replica.address for replica in cluster.replicas_of(part)]
    replicas = [replica for replica in cluster.replicas if replica.group != part]
    created = {}
    for number, address in enumerate(addresses, cluster.next_id):
        replica, pair = new_replica(number, free_address(address, replicas))
        replicas.append(replica := replica._replace(group=part, later=True))
        created[replica] = pair
    next_id, next_group = cluster.next_id + len(created), max(cluster.next_group, part + 1)
    changed = ClusterFile(cluster.path, tuple(replicas), next_id, next_group)
    with adding_replicas(changed, created, statuses):
        yield changed


@contextmanager
def adding_replicas(
    cluster: ClusterFile, added: Mapping[HostReplica, KeyPair], statuses: Iterable[Status] = ()
) -> Iterator[None]:
    """Create a host folder for each of the `added` replicas, and write the changed cluster file
    `cluster` at the end of the block. If the block fails, remove the folders instead.

    The folders require Redis users or TLS if one of the running replicas in `statuses` has them.
    Raises EngineError.
    """
    check_replicas(cluster.replicas)
    folders, access = [], access_for_new_host(statuses, KEYS)
    try:
        for replica, pair in added.items():
            folders.append(create_host_folder(cluster, replica, pair))
            remember_access(folders[-1], access)
        yield
    except BaseException:
        for folder in folders:
            remove_tree(folder)
        raise
    update_cluster(cluster)


def check_new_folder(folder: str) -> None:
    """Raise RefusedError if `folder` exists and is not empty; `lost+found` is ignored."""
    if os.path.isdir(folder) and set(os.listdir(folder)) - {LOST_AND_FOUND}:
        raise RefusedError(f"{folder} is not empty: name a new folder.")


def create_private_folder(folder: str) -> None:
    """Create a folder, or use an existing empty one, and make it inaccessible to other users.
    Raises RefusedError, UsageError or OSError."""
    check_new_folder(folder)
    create_directory(folder)
    make_private(folder)


def _remove_new_folder(folder: str) -> None:
    """Remove a folder. If it is the root of a mounted volume, remove only its content and keep
    `lost+found`."""
    if not os.path.isdir(os.path.join(folder, LOST_AND_FOUND)):
        remove_tree(folder)
        return
    for name in set(os.listdir(folder)) - {LOST_AND_FOUND}:
        path = os.path.join(folder, name)
        if os.path.isdir(path):
            remove_tree(path)
        else:
            os.unlink(path)


@contextmanager
def new_folder(folder: str) -> Iterator[None]:
    """Create a private folder for the block to fill, and remove it again if the block fails. Raises
    RefusedError or UsageError."""
    try:
        create_private_folder(folder)
        try:
            yield
            sync_directory(os.path.dirname(os.path.abspath(folder)))
        except BaseException:
            _remove_new_folder(folder)
            raise
    except OSError as error:
        raise unusable_directory_error(folder, error) from None


def new_replica(number: int, address: HostAddress) -> tuple[HostReplica, KeyPair]:
    """Return a replica with a new member ID, and its new keys."""
    pair = keyring.new_key_pair()
    member = int.from_bytes(os.urandom(8)) % ((1 << MEMBER_BITS) - 1) + 1
    return HostReplica(number, address, member, pair[0]), pair


def create_host_folder(cluster: ClusterFile, replica: HostReplica, pair: KeyPair) -> str:
    """Create, inside the operator's folder, the folder that is to be copied to the host of one
    replica, and return its path. It gets the operator's list of allowed keys. Raises EngineError.
    """
    name = _folder_name(replica.address)
    if replica.group is not None:
        name = f"{_folder_name(HostAddress(replica.address.host))}-{key_name(replica)}"
    return _create_host_folder(cluster, name, {replica: pair})


def _folder_name(address: HostAddress) -> str:
    host, port = address
    return host.replace(":", "_") + ("" if port == DEFAULT_PORT else f"-{port}")


def _create_host_folder(
    cluster: ClusterFile, name: str, replicas: Mapping[HostReplica, KeyPair]
) -> str:
    while os.path.lexists(folder := os.path.join(cluster.folder, name)):
        name += f"-{next(iter(replicas)).id}"
    allowed = keyring.read_public(os.path.join(key_folder(cluster), keyring.ALLOWED))
    with new_folder(folder):
        pairs = {key_name(replica): pair for replica, pair in replicas.items()}
        _write_folder(cluster, folder, pairs, allowed)
        if cluster.is_sharded:
            os.mkdir(os.path.join(folder, INITIAL), 0o700)
            for replica in replicas:
                write_atomically(initial_folder(folder, replica), _NO_SNAPSHOT, mode=0o600)
            sync_directory(folder)
    return folder


def _write_folder(
    cluster: ClusterFile, folder: str, pairs: Mapping[str, KeyPair], allowed: str
) -> None:
    keys = os.path.join(folder, KEYS)
    for path in (folder, keys):
        make_directories(path, 0o700)
    files = {keyring.ALLOWED: allowed.encode()}
    for name, (public, secret) in pairs.items():
        files[name + keyring.PUBLIC] = keyring.format_key("public", name, public)
        files[name + keyring.SECRET] = keyring.format_key("secret", name, secret)
    for name, content in files.items():
        write_atomically(os.path.join(keys, name), content, mode=0o600)
    _write_copy(cluster, os.path.join(folder, CLUSTER_FILE))


def _write_copy(cluster: ClusterFile, path: str) -> None:
    write_atomically(path, format_cluster_file(cluster), mode=0o644)
    update_allowed(cluster._replace(path=path))


def update_cluster(cluster: ClusterFile) -> None:
    """Write a changed cluster file into the operator's folder, and into the folders of the hosts
    and clients inside it. Raises EngineError."""
    try:
        _write_copy(cluster, cluster.path)
        applications = [os.path.join(cluster.folder, role) for role in APPLICATION_ROLES]
        for folder in filter(os.path.isdir, {*applications, *host_folders(cluster).values()}):
            _write_copy(cluster, os.path.join(folder, CLUSTER_FILE))
    except OSError as error:
        raise unusable_directory_error(cluster.folder, error) from None


def host_folders(cluster: ClusterFile) -> dict[int, str]:
    """Return the folders of the hosts that are in the operator's folder, by replica id."""
    ids = {replica.key: replica.id for replica in cluster.replicas}
    folders = {}
    for name in sorted(os.listdir(cluster.folder)):
        folder = os.path.join(cluster.folder, name)
        for key in host_keys(folder):
            folders[ids.get(replica_key(folder, key), 0)] = folder
    return {
        replica.id: folders[replica.id] for replica in cluster.replicas if replica.id in folders
    }


def data_folder(folder: str, replica: HostReplica) -> str:
    """Return the data directory of a replica in the folder of its host."""
    path = os.path.join(folder, DATA)
    return path if replica.group is None else os.path.join(path, str(replica.id))


def initial_folder(folder: str, replica: HostReplica) -> str:
    """Return the path, inside a host's `folder`, of the directory that holds a replica's first
    snapshot until its first start."""
    if replica.group is None:
        return os.path.join(folder, RESTORED)
    return os.path.join(folder, INITIAL, str(replica.id))


def replica_key(folder: str, name: str = REPLICA) -> str:
    """Read the public key called `name` from the key folder inside a host's `folder`. Raises
    NotFoundError or RefusedError."""
    path = os.path.join(folder, KEYS, name + keyring.PUBLIC)
    try:
        return keyring.parse_key(keyring.read_public(path), "public")[1]
    except keyring.KeyFileError as error:
        raise RefusedError(f"{path} is not a public key: {error}.") from None
