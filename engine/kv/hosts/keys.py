"""The key folder beside a cluster file.

Its list of allowed keys (`engine.wire.keyring`) follows the cluster file: the entries named
`replica-ID` are those of the replicas in it, each bound to its member ID and its addresses. All
other lines, and revocations, are kept.
"""

from __future__ import annotations

import os
import re

from engine.errors import RefusedError
from engine.kv.cluster_file import ClusterFile, HostReplica
from engine.storage.files import DirectoryLock, write_atomically
from engine.waiting import Deadline
from engine.wire import keyring
from engine.wire.key_roles import READER
from engine.wire.keyring import Allowed

KEYS = "keys"
REPLICA, ADMIN, CLIENT = "replica", "admin", "client"
APPLICATION_ROLES = (CLIENT, READER)
"""Roles of the keys that applications use. Each role is also the name of its key files, and of the
folder that is given to such applications."""
LOCK_SECONDS = 10.0

_REPLICA_LINE = re.compile(r"replica \S+ replica-[0-9]+( .*)?")
_REPLICA_KEY = re.compile(r"(replica(-[1-9][0-9]*)?)\.secret")


def key_folder(cluster: ClusterFile) -> str:
    """Return the absolute path of the key folder, since a process may change its directory."""
    return os.path.abspath(os.path.join(cluster.folder, KEYS))


def client_keys(cluster: ClusterFile, given: str | None) -> str:
    """Return the path of the keys with which a client connects to the store of a cluster file. Keys
    that the caller has `given` come first, then those beside the cluster file, and last
    `$ENGINE_KEYS`. Raises EngineError."""
    folder = key_folder(cluster)
    is_default = given is None or given == os.environ.get("ENGINE_KEYS")
    if is_default and os.path.isdir(folder) and not host_keys(cluster.folder):
        update_allowed(cluster)
        own = [role for role in (ADMIN, *APPLICATION_ROLES) if has_key(cluster, role)]
        return os.path.join(folder, own[0]) if own else folder
    if given is None:
        raise RefusedError(
            f"There is no key of a client or an operator in {folder}: use the folder that "
            "`engine kv init` created, or its folder `client`, or give --keys."
        )
    if os.path.abspath(given if os.path.isdir(given) else os.path.dirname(given)) == folder:
        update_allowed(cluster)
    return given


def key_name(replica: HostReplica) -> str:
    """Return the name of a replica's key files: "replica", or "replica-ID" in a sharded store,
    where a host has several replicas."""
    return REPLICA if replica.group is None else f"{REPLICA}-{replica.id}"


def host_keys(folder: str) -> list[str]:
    """Return the names of the replicas' secret keys in `folder`. Only the folder of a host has
    any."""
    try:
        names = sorted(os.listdir(os.path.join(folder, KEYS)))
    except OSError:
        return []
    return [match[1] for match in map(_REPLICA_KEY.fullmatch, names) if match]


def has_key(cluster: ClusterFile, role: str) -> bool:
    """Return whether the secret key of this role is beside the cluster file."""
    return os.path.exists(os.path.join(key_folder(cluster), role + keyring.SECRET))


def update_allowed(cluster: ClusterFile) -> bool:
    """Update the list of allowed keys beside a cluster file, so that its replica entries match the
    replicas in that file. Return whether the list has changed. Raises NotFoundError or
    RefusedError."""
    keyring.check_key_folder(key_folder(cluster))
    path = os.path.join(key_folder(cluster), keyring.ALLOWED)
    if not _updated_text(cluster, path):
        return False
    try:
        with _lock(key_folder(cluster)):  # or a revocation at this moment could be lost
            if text := _updated_text(cluster, path):
                write_atomically(path, text.encode(), mode=0o600)
    except OSError as error:
        raise RefusedError(
            f"{path} does not match {cluster.path} and cannot be updated ({error.strerror}): make "
            "it writable, or copy it from the operator's folder too."
        ) from None
    return True


def _updated_text(cluster: ClusterFile, path: str) -> str:
    """Return the new text of the list of allowed keys at `path`, with the replicas of `cluster`; ""
    if the list is already up to date."""
    lines = keyring.read_public(path).splitlines()
    kept = [line for line in lines if not _REPLICA_LINE.fullmatch(line)]
    listed = {word for line in kept for word in keyring.entry_text(line).split(" ")[1:2]}
    updated = kept + [_entry(one).line for one in cluster.replicas if one.key not in listed]
    return "" if sorted(lines) == sorted(updated) else "".join(f"{line}\n" for line in updated)


def _lock(folder: str) -> DirectoryLock:
    """Lock a key folder; clients that start together wait for each other."""
    deadline = Deadline(LOCK_SECONDS, poll=0.01)
    while True:
        try:
            return DirectoryLock(folder)
        except RefusedError:
            if not deadline.wait():
                raise


def _entry(replica: HostReplica) -> Allowed:
    addresses = [endpoint.removeprefix("tcp://") for endpoint in replica.address.endpoints]
    return Allowed(REPLICA, replica.key, f"replica-{replica.id}", replica.member, tuple(addresses))
