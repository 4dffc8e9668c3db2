"""Configuration of a cluster on this machine: its replicas, their sockets, and `cluster.json`.

    DIR/            mode 0700, locked while the cluster is up
      cluster.json  the configuration
      redis.json    the users and TLS files of the Redis port (`engine.kv.redis_access`)
      sharded       exists if the folder holds a group or the controller of a sharded store
      shards/       in the first group's folder: the other groups and the controller
                    (`engine.shards.deployments.store_folders`)
      supervisor.json  state of the running supervisor (`engine.kv.admin.supervisor_record`)
      1/ 2/ 3/      data folders of the replicas (`engine.storage.member_dir`)
      1.log …       their log files

Grammar of `cluster.json`, version 1: one JSON object, and a newline. Worked example::

    {"version": 1, "sockets": "/tmp/engine-0c5a1f",
     "members": [{"id": 1, "member": 2871983405, "founder": true}],
     "home": {"inode": 1835010, "device": 66306, "path": "/srv/store"},
     "former": ["/tmp/engine-77b2e0"]}

`sockets` is a private folder with a short name (`engine.kv.socket_directory`). It is removed when
the cluster stops, and created again under the same name. Founders of the group know each other from
the start; any other member waits until the leader adds it. A member that has replaced another has
the key `inherits`: the id of the replaced member, whose Redis port it takes over.

`home` identifies the folder, so that a copy is recognized. A folder is the original if its inode
matches, and also its device or its path. A copy gets its own sockets when it is started. The Raft
logs of its replicas still contain the addresses of the original, so `former` lists all previous
socket folders, the oldest first, and replicas get a mapping from the old addresses to the new ones.
`home` and `former` may be missing.

The groups and the controller of a sharded store know each other by their sockets. So each always
keeps its sockets, even if it is moved to another file system. A copy of one is not started while
the original exists, because it would exchange shards with the original store.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence

from engine.bounded_input import cause, parse_json, read_limited
from engine.errors import (
    ConnectionFailed,
    EngineError,
    NotFoundError,
    RefusedError,
    UsageError,
    unreadable_file,
)
from engine.kv.socket_directory import SPARE, SocketDirectory, create_socket_directory
from engine.record import Record
from engine.storage.files import DirectoryLock, make_directories, write_atomically
from engine.storage.member_dir import create_member_dir, read_member_id
from engine.terminal import quote_path
from engine.waiting import Deadline

FILE_BYTES_MAX = 1 << 20
VERSION = 1
REPLICAS_MAX = 9
SHUTDOWN_SECONDS = 10.0
CLUSTER_FILE = "cluster.toml"
SHARDED = "sharded"
_SHARDED_TEXT = b"This store is a part of a sharded one: a copy of this folder cannot be started.\n"


class ReplicaInfo(Record):
    """Description of one replica of a local cluster. `id` counts from 1, `member` is its ID in the
    Raft group, and `sockets` is the folder of its sockets.

    `former` lists the cluster's previous socket folders, the oldest first. `inherits` is the id of
    the replaced replica whose Redis port this one has taken over, or 0.
    """

    id: int
    folder: str
    member: int
    sockets: str
    founder: bool = True
    former: tuple[str, ...] = ()
    inherits: int = 0

    @property
    def port_owner(self) -> int:
        """Return the replica id from which this replica's Redis port is computed: its own, or that
        of the replica which it has replaced."""
        return self.inherits or self.id

    @property
    def peers(self) -> str:
        return _peer_address(self.sockets, self.id)

    @property
    def original_peers(self) -> str:
        """Return the peer address in the cluster's first socket folder. The Raft log keeps this
        address even after the cluster is copied and gets new sockets."""
        return _peer_address((*self.former, self.sockets)[0], self.id)

    @property
    def client(self) -> str:
        return f"ipc://{self.sockets}/{self.id}"

    @property
    def admin(self) -> str:
        return f"ipc://{self.sockets}/{self.id}.admin"

    def has_used(self, sockets: str) -> bool:
        """Return whether `sockets` is the cluster's current socket folder, or one of its previous
        ones."""
        return sockets == self.sockets or sockets in self.former


def _peer_address(sockets: str, number: int) -> str:
    return f"ipc://{sockets}/{number}.peers"


def address_overrides(folder: str, replicas: Sequence[ReplicaInfo]) -> list[tuple[str, str]]:
    """Return pairs of (address in the logs, current address) for the replicas of a copied cluster.
    Removed replicas are included, since a log may still contain them."""
    numbers = sorted(_used_ids(folder) | {replica.id for replica in replicas})
    sockets, former = replicas[0].sockets, replicas[0].former
    return [
        (_peer_address(old_directory, member), _peer_address(sockets, member))
        for old_directory in former
        for member in numbers
    ]


def _used_ids(folder: str) -> set[int]:
    """Return the ids of all replicas that have a data folder inside the cluster's `folder`."""
    return {int(name) for name in os.listdir(folder) if name.isdecimal()}


class DirectoryIdentity(Record):
    """Inode, device and path of a folder, which distinguish it from a copy."""

    inode: int
    device: int
    path: str

    def matches(self, folder: str) -> bool:
        """Return whether `folder` is the directory from which this identity was recorded.

        The inode must be the same. The device number may change (after a reboot) or the path may
        change (after a move), but not both.
        """
        now = read_identity(folder)
        return self.inode == now.inode and (self.device == now.device or self.path == now.path)

    @property
    def exists(self) -> bool:
        """Return whether the folder is still at its path."""
        try:
            return os.stat(self.path).st_ino == self.inode
        except OSError:
            return False


def read_identity(folder: str) -> DirectoryIdentity:
    status = os.stat(folder)
    return DirectoryIdentity(status.st_ino, status.st_dev, os.path.abspath(folder))


# --- cluster.json ---------------------------------------------------------------------------------


def has_cluster_file(cluster: str) -> bool:
    """Return whether a path is a cluster file (`engine.kv.cluster_file`) or a folder that contains
    one. If not, the path may be the folder of a cluster on this machine."""
    if os.path.isdir(cluster):
        return os.path.lexists(os.path.join(cluster, CLUSTER_FILE))
    return "://" not in cluster and (os.path.isfile(cluster) or cluster.endswith(".toml"))


def load_cluster(folder: str) -> list[ReplicaInfo]:
    """Return the replicas of the cluster in a folder.

    Raises NotFoundError, RefusedError or UsageError, and ConnectionFailed if the folder is a copy
    that was never started, since its sockets are still those of the original.
    """
    replicas, recorded_identity = read_cluster(folder)
    if recorded_identity is not None and not recorded_identity.matches(folder):
        _is_copy(folder, recorded_identity)
        raise ConnectionFailed(
            f"{folder} was copied since its store was last up: start it with `engine kv up --dir "
            f"{quote_path(folder)}`."
        )
    return replicas


def read_cluster(folder: str) -> tuple[list[ReplicaInfo], DirectoryIdentity | None]:
    """Return the replicas in `cluster.json`, and the identity that it records for its folder.
    Raises NotFoundError, RefusedError or UsageError."""
    name = os.path.join(folder, "cluster.json")
    try:
        with open(name, "rb") as file:
            read = parse_json(read_limited(file, FILE_BYTES_MAX, name, RefusedError))
        if read["version"] != VERSION:
            raise RefusedError(
                f"{name} has version {read['version']!r}; this release reads version {VERSION}."
            )
        sockets, former = str(read["sockets"]), tuple(map(str, read.get("former", ())))
        folder, home = os.path.abspath(folder), read.get("home")
        replicas = [
            ReplicaInfo(
                int(member["id"]),
                os.path.join(folder, str(int(member["id"]))),
                int(member["member"]),
                sockets,
                member["founder"] is True,
                former,
                int(member.get("inherits", 0)),
            )
            for member in read["members"]
        ]
        if not home:
            return replicas, None
        inode, device = int(home["inode"]), int(home["device"])
        return replicas, DirectoryIdentity(inode, device, str(home["path"]))
    except OSError as error:
        missing = f"{folder} has no store: create one with `engine kv up --dir`."
        raise unreadable_file(name, error, missing=missing) from None
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError) as error:
        raise RefusedError(f"{name} is damaged{cause(error)}: restore it from a backup.") from None


def write_cluster(folder: str, replicas: Sequence[ReplicaInfo]) -> None:
    """Write `cluster.json` durably."""
    document = {
        "version": VERSION,
        "sockets": replicas[0].sockets,
        "members": [
            {"id": replica.id, "member": replica.member, "founder": replica.founder}
            | ({"inherits": replica.inherits} if replica.inherits else {})
            for replica in replicas
        ],
        "home": read_identity(folder)._asdict(),
        "former": replicas[0].former,
    }
    text = json.dumps(document)
    write_atomically(os.path.join(folder, "cluster.json"), text.encode() + b"\n", mode=0o600)


def open_or_create(folder: str, replica_count: int) -> tuple[list[ReplicaInfo], SocketDirectory]:
    """Open the local cluster in `folder`, or create one with `replica_count` replicas if there is
    none. Return its replicas, and the folder of its sockets, which is now locked.

    The calling process must have locked `folder`. Raises RefusedError if `replica_count` is neither
    0 nor the size of the existing cluster, or another EngineError.
    """
    try:
        replicas, recorded_identity = read_cluster(folder)
        is_new = False
    except NotFoundError:
        replicas, recorded_identity, is_new = new_cluster(folder, replica_count), None, True
    if replica_count not in (0, len(replicas)):
        raise RefusedError(
            f"{folder} has {len(replicas)} replicas, not {replica_count}: add and remove them with "
            "`engine kv member`, or name another folder."
        )
    wait_for_old_replicas([replica.folder for replica in replicas])
    is_copy = _is_copy(folder, recorded_identity)
    spare = os.path.join(folder, SPARE)
    sockets = None if is_copy else SocketDirectory.acquire(replicas[0].sockets, spare)
    has_moved = sockets is None
    if has_moved and is_marked_as_sharded(folder) and os.path.isdir(replicas[0].sockets):
        raise RefusedError(
            f"{folder} is a part of a sharded store, and a copy of it is up: stop the copy first."
        )
    if sockets is None:
        sockets = SocketDirectory.create()
        former = (*replicas[0].former, replicas[0].sockets)
        replicas = [replica._replace(sockets=sockets.path, former=former) for replica in replicas]
    if has_moved or recorded_identity != read_identity(folder):
        try:
            write_cluster(folder, replicas)
        except OSError as error:
            if has_moved or is_new:  # otherwise the next start writes it
                sockets.remove()
                raise unusable_directory_error(folder, error) from None
    return replicas, sockets


def mark_as_sharded(folder: str) -> None:
    """Write the marker file which records that a folder holds one group, or the controller, of a
    sharded store."""
    if not is_marked_as_sharded(folder):
        write_atomically(os.path.join(folder, SHARDED), _SHARDED_TEXT, mode=0o600)


def is_marked_as_sharded(folder: str) -> bool:
    """Return whether a folder is marked as holding one group, or the controller, of a sharded
    store."""
    return os.path.exists(os.path.join(folder, SHARDED))


def further_groups(folder: str) -> dict[int, str]:
    """Return the folders of groups 2 and up of the sharded store in `folder`, by group number; {}
    if the store is not sharded. Group 1 lives in `folder` itself."""
    shards = os.path.join(folder, "shards")
    try:
        names = os.listdir(shards)
    except OSError:
        return {}
    numbers = sorted([int(name) for name in names if name.isdecimal()])
    return {number: os.path.join(shards, str(number)) for number in numbers if number > 1}


def client_endpoints(folder: str) -> list[str]:
    """Return the client endpoints of all groups of the store in a folder. Groups whose folders are
    missing or belong to another store are left out. Raises EngineError."""
    # Skip groups that are not marked as sharded yet: each would answer as an empty store.
    groups = {n: path for n, path in further_groups(folder).items() if is_marked_as_sharded(path)}
    if is_marked_as_sharded(folder) and os.path.isdir(os.path.join(folder, "shards")):
        groups = {1: folder, **groups}
    if not groups:
        return [replica.client for replica in load_cluster(folder)]
    from engine.kv.part_list import read_part_list
    from engine.kv.sharding import ShardedEndpoints

    parts, endpoints, errors = read_part_list(folder).parts, ShardedEndpoints(), []
    for group, path in groups.items():
        try:
            replicas = load_cluster(path)
        except EngineError as error:  # the other groups know its endpoints
            errors.append(error)
            continue
        if group not in parts or replicas[0].has_used(parts[group].sockets):
            endpoints += [replica.client for replica in replicas]
    if not endpoints:
        reason = f"No group in {folder} has its own folder: see `engine shards status`."
        raise errors[0] if errors else RefusedError(reason)
    return endpoints


def has_log(replica: ReplicaInfo) -> bool:
    """Return whether a replica's folder has a write-ahead log, which shows that the replica has run
    there."""
    try:
        return bool(os.listdir(os.path.join(replica.folder, "log")))
    except OSError:
        return False


def lost_data(replica: ReplicaInfo) -> str:
    """Check whether a replica has lost its data, and return the evidence, such as "its log is
    missing"; "" if nothing is lost. Call it only for a cluster that has run before."""
    try:
        if read_member_id(replica.folder) != replica.member:
            return "its folder has the data of another replica"
    except NotFoundError:
        return (
            "its file `member` is missing" if has_log(replica) else "its folder is missing or empty"
        )
    except EngineError:
        return ""  # the replica reports the problem with its folder
    is_unused = not replica.founder and os.path.isdir(os.path.join(replica.folder, "log"))
    return "" if is_unused or has_log(replica) else "its log is missing"


def check_copy(folder: str) -> None:
    """Raise RefusedError if a folder is a copy of one part of a sharded store. Such a copy must not
    be started, since it would exchange shards with the original."""
    if os.path.exists(os.path.join(folder, "cluster.json")):
        _is_copy(folder, read_cluster(folder)[1])


def _is_copy(folder: str, recorded_identity: DirectoryIdentity | None) -> bool:
    """Return whether a cluster folder is a copy of another one and therefore needs its own sockets.

    Raises RefusedError if it is a copy of a part of a sharded store.
    """
    if recorded_identity is None or recorded_identity.matches(folder):
        return False
    if not is_marked_as_sharded(folder):
        return True
    if recorded_identity.exists:
        raise RefusedError(
            f"{folder} is a copy of a part of a sharded store, and would exchange shards with the "
            "original: copy the whole store with `engine shards backup` and `engine shards "
            "restore`."
        )
    return False  # it was moved to another file system


def wait_for_old_replicas(folders: Sequence[str]) -> None:
    """Wait until the replicas of a killed supervisor have stopped, which they do by themselves.
    Raises RefusedError if one keeps running."""
    deadline = Deadline(SHUTDOWN_SECONDS, poll=0.02)
    for folder in folders:
        while True:
            try:
                DirectoryLock(folder).close()
            except RefusedError:
                if not deadline.wait():
                    raise
                continue
            except OSError:
                pass  # the replica will report the problem with its folder
            break


def new_cluster(folder: str, replica_count: int) -> list[ReplicaInfo]:
    """Create the replica folders and the socket folder of a new cluster, and return the replicas.
    The cluster exists only once the caller has written `cluster.json`. Raises RefusedError if a
    replica has a log already, or if `folder` belongs to a store on several hosts."""
    if has_cluster_file(folder):
        raise RefusedError(
            f"{folder} belongs to a store on several hosts: run `engine kv serve --dir FOLDER` "
            "with the folder of each host."
        )
    replica_count = replica_count or 3
    check_replica_count(replica_count)
    folders = [os.path.join(os.path.abspath(folder), str(n)) for n in range(1, replica_count + 1)]
    members = [create_member_dir(path) for path in folders]
    if any(os.listdir(os.path.join(path, "log")) for path in folders):
        raise RefusedError(
            f"{folder} has replicas, but no cluster.json that lists them: put it back; or, "
            "if a restore was interrupted, restore into a new folder."
        )
    sockets = create_socket_directory()
    return [
        ReplicaInfo(number, path, member, sockets)
        for number, (path, member) in enumerate(zip(folders, members, strict=True), 1)
    ]


def check_replica_count(count: int) -> None:
    """Raise UsageError unless a group can have this many replicas."""
    if not 1 <= count <= REPLICAS_MAX:
        raise UsageError(f"A group has 1 to {REPLICAS_MAX} replicas, not {count}.")


def new_replica(folder: str, replicas: Sequence[ReplicaInfo]) -> ReplicaInfo:
    """Create the folder and the IDs for an additional replica, and return its description. The
    replica is not yet a member of the cluster."""
    number = max(_used_ids(folder) | {replica.id for replica in replicas}) + 1
    path = os.path.join(os.path.abspath(folder), str(number))
    sockets, former = replicas[0].sockets, replicas[0].former
    return ReplicaInfo(number, path, create_member_dir(path), sockets, False, former)


# --- folder ---------------------------------------------------------------------------------------


def lock_directory(folder: str) -> DirectoryLock:
    """Lock the folder of a cluster. Raises RefusedError if another process has locked it, and
    UsageError if it is not writable."""
    try:
        return DirectoryLock(folder)
    except OSError as error:
        raise unusable_directory_error(folder, error) from None


def create_directory(folder: str) -> None:
    """Create the folder of a cluster if it is missing. Raises UsageError."""
    try:
        make_directories(folder, 0o700)
    except OSError as error:
        raise unusable_directory_error(folder, error) from None


def unusable_directory_error(folder: str, error: OSError) -> UsageError:
    """Return the error for a folder that cannot contain a cluster."""
    why = "it is a file" if isinstance(error, FileExistsError) else error.strerror
    return UsageError(f"{folder} cannot be the folder of a store ({why}): name another one.")
