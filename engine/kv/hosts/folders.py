"""The folders of a store on several hosts. `engine kv init` creates them in the operator's folder:

    DIR/                mode 0700, as all folders in it
      cluster.toml      the cluster file (`engine.kv.cluster_file`)
      keys/             the secret key `admin`, and the list of allowed keys
      client/           for applications: the cluster file, and keys/ with the secret key `client`
      reader/           the same with the key `reader`, which may only read
      db1/ db2/ db3/    one for each host: the cluster file, and keys/ with the secret key `replica`

A replica adds `data/` (`engine.storage.member_dir`) to its folder at its first start. After
`engine kv restore` a host's folder also has `restored/`, with the snapshot of the backup.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from engine.errors import RefusedError
from engine.kv.cluster_config import CLUSTER_FILE, create_directory, unusable_directory_error
from engine.kv.cluster_file import (
    DEFAULT_PORT,
    ClusterFile,
    HostAddress,
    HostReplica,
    format_cluster_file,
)
from engine.kv.hosts.keys import ADMIN, APPLICATION_ROLES, KEYS, REPLICA, key_folder, update_allowed
from engine.storage.files import remove_tree, sync_directory, write_atomically
from engine.storage.member_dir import MEMBER_BITS
from engine.wire import keyring

DATA, RESTORED = "data", "restored"
ALLOWED_HEAD = """\
# Allowed keys. The lines of replica-1, replica-2, … follow cluster.toml; change others with
# `engine keys allow` and `engine keys revoke`.
"""

KeyPair = tuple[str, str]
"""Public and secret key."""


def create_cluster(folder: str, addresses: Sequence[HostAddress]) -> ClusterFile:
    """Create the operator's folder, with those of the hosts and the clients in it. Raises
    RefusedError if it is not empty, or UsageError."""
    created = [new_replica(number, address) for number, address in enumerate(addresses, 1)]
    replicas = tuple([replica for replica, _ in created])
    cluster = ClusterFile(os.path.join(folder, CLUSTER_FILE), replicas, len(replicas) + 1)
    pairs = {role: keyring.new_key_pair() for role in (ADMIN, *APPLICATION_ROLES)}
    users = [keyring.Allowed(role, public, role) for role, (public, _) in pairs.items()]
    allowed = ALLOWED_HEAD + "".join(f"{user.line}\n" for user in users)
    with new_folder(folder):
        _write_folder(cluster, folder, ADMIN, pairs[ADMIN], allowed)
        for role in APPLICATION_ROLES:
            _write_folder(cluster, os.path.join(folder, role), role, pairs[role], ALLOWED_HEAD)
        for replica, pair in created:
            create_host_folder(cluster, replica, pair)
    return cluster


def check_new_folder(folder: str) -> None:
    """Raise RefusedError if there is something in a folder."""
    if os.path.isdir(folder) and os.listdir(folder):
        raise RefusedError(f"{folder} is not empty: name a new folder.")


@contextmanager
def new_folder(folder: str) -> Iterator[None]:
    """Create a private folder, and remove it again if it cannot be filled. Raises RefusedError or
    UsageError."""
    try:
        check_new_folder(folder)
        create_directory(folder)
        os.chmod(folder, 0o700)
        try:
            yield
            sync_directory(os.path.dirname(os.path.abspath(folder)))
        except BaseException:
            remove_tree(folder)
            raise
    except OSError as error:
        raise unusable_directory_error(folder, error) from None


def new_replica(number: int, address: HostAddress) -> tuple[HostReplica, KeyPair]:
    """Return a replica with a new member ID, and its new keys."""
    pair = keyring.new_key_pair()
    member = int.from_bytes(os.urandom(8)) % ((1 << MEMBER_BITS) - 1) + 1
    return HostReplica(number, address, member, pair[0]), pair


def create_host_folder(cluster: ClusterFile, replica: HostReplica, pair: KeyPair) -> str:
    """Create the folder of a host in the operator's folder, and return its path. It allows the
    same keys as the operator's folder. Raises EngineError."""
    host, port = replica.address
    name = host.replace(":", "_") + ("" if port == DEFAULT_PORT else f"-{port}")
    while os.path.lexists(folder := os.path.join(cluster.folder, name)):
        name += f"-{replica.id}"
    allowed = keyring.read_public(os.path.join(key_folder(cluster), keyring.ALLOWED))
    with new_folder(folder):
        _write_folder(cluster, folder, REPLICA, pair, allowed)
    return folder


def _write_folder(
    cluster: ClusterFile, folder: str, role: str, pair: KeyPair, allowed: str
) -> None:
    keys = os.path.join(folder, KEYS)
    for path in (folder, keys):
        os.makedirs(path, 0o700, exist_ok=True)
    for name, content in (
        (role + keyring.PUBLIC, keyring.format_key("public", role, pair[0])),
        (role + keyring.SECRET, keyring.format_key("secret", role, pair[1])),
        (keyring.ALLOWED, allowed.encode()),
    ):
        write_atomically(os.path.join(keys, name), content, mode=0o600)
    _write_copy(cluster, os.path.join(folder, CLUSTER_FILE))


def _write_copy(cluster: ClusterFile, path: str) -> None:
    write_atomically(path, format_cluster_file(cluster), mode=0o644)
    update_allowed(cluster._replace(path=path))


def update_cluster(cluster: ClusterFile) -> None:
    """Write a changed cluster file into the operator's folder and the folders in it. Raises
    EngineError."""
    try:
        _write_copy(cluster, cluster.path)
        applications = [os.path.join(cluster.folder, role) for role in APPLICATION_ROLES]
        for folder in filter(os.path.isdir, (*applications, *host_folders(cluster).values())):
            _write_copy(cluster, os.path.join(folder, CLUSTER_FILE))
    except OSError as error:
        raise unusable_directory_error(cluster.folder, error) from None


def host_folders(cluster: ClusterFile) -> dict[int, str]:
    """Return the folders of the hosts that are in the operator's folder, by replica id."""
    ids = {replica.key: replica.id for replica in cluster.replicas}
    folders = {}
    for name in sorted(os.listdir(cluster.folder)):
        folder = os.path.join(cluster.folder, name)
        if os.path.exists(os.path.join(folder, KEYS, REPLICA + keyring.PUBLIC)):
            folders[ids.get(replica_key(folder), 0)] = folder
    return {
        replica.id: folders[replica.id] for replica in cluster.replicas if replica.id in folders
    }


def replica_key(folder: str) -> str:
    """Return the public key in the folder of a host. Raises NotFoundError or RefusedError."""
    path = os.path.join(folder, KEYS, REPLICA + keyring.PUBLIC)
    try:
        return keyring.parse_key(keyring.read_public(path), "public")[1]
    except keyring.KeyFileError as error:
        raise RefusedError(f"{path} is not a public key: {error}.") from None
