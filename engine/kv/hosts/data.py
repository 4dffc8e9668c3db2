"""The data directory of a host's replica, which is created at its first start.

A replica that has a log and no file `first-start` has run before, and starts at once. That file is
written when the replica has passed the check of `engine.kv.hosts.first_start`, and removed just
before it runs. Its content has no meaning.

All founding members of a sharded store take part in one common check, so that the other groups
notice when all replicas of one group have lost their data. The founders of a group or controller
that was added later ask the rest of the store instead, through a `Witness`.
"""

from __future__ import annotations

import errno
import os
import secrets
import zlib
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from typing import Protocol

from engine.errors import ConnectionFailed, EngineError, OutcomeUnknown, RefusedError
from engine.kv.cluster_config import REPLICAS_MAX
from engine.kv.cluster_file import ClusterFile, HostReplica
from engine.kv.hosts.first_start import CHECKED, NEW, RUNNING, FirstStart, GetStartState, StartState
from engine.kv.hosts.folders import data_folder, initial_folder
from engine.kv.store_parts import CONTROLLER
from engine.raft.membership import decode_configuration, encode_configuration, initial_configuration
from engine.replica.config import GROUP, ReplicaConfig
from engine.runtime.environment import SocketEnvironment
from engine.runtime.server_loop import new_incarnation
from engine.runtime.stderr_log import log_info, log_warning
from engine.sansio import POLL_BYTES_MAX, POLL_FRAMES_MAX, SECOND, Nanos, Received, Send, peer
from engine.storage.entries import HardState, SnapshotMarker
from engine.storage.files import (
    make_directories,
    sync_directory,
    unlink_if_exists,
    write_atomically,
)
from engine.storage.filesystem import Directory, LocalDirectory
from engine.storage.member_dir import FORCED, MemberDirectory, create_member_dir, read_member_id
from engine.storage.segments import WalConfig
from engine.storage.snapshots import SnapshotStore
from engine.storage.wal import WriteAheadLog
from engine.terminal import quote
from engine.wire.endpoint import Listener

MARKER = "first-start"
COPY_BYTES = 1 << 20
REQUEST_INTERVAL: Nanos = SECOND // 20
FIRST_REPORT, REPORT_INTERVAL = 2 * SECOND, 30 * SECOND


class Witness(Protocol):
    """Interface to the rest of a sharded store, which records whether the founders of a group or
    controller that was added later have ever run.

    Both methods raise ConnectionFailed or OutcomeUnknown if the store does not answer. They raise
    RefusedError until its replicas have loaded a cluster file with this replica's key.
    """

    def has_run(self) -> bool:
        """Return whether any founding member of this replica's group has run before."""

    def record_start(self) -> None:
        """Record in the rest of the store that a founding member of this replica's group is about
        to run."""


def check_data(cluster: ClusterFile, replica: HostReplica) -> None:
    """Raise RefusedError if the data directory of a sharded store's replica belongs to another
    replica, or if the replica has run before and its data is gone. This creates no files, since a
    disk may merely be unmounted."""
    path = data_folder(cluster.folder, replica)
    has_id = os.path.lexists(os.path.join(path, "member"))
    if has_id and (member := read_member_id(path)) != replica.member:
        owners = [one.name for one in cluster.replicas if one.member == member]
        owner = owners[0] if owners else "a replica that was removed or belongs to another store"
        raise RefusedError(
            f"{path} has the data of {owner}, not of {replica.name}: put the right one there."
        )
    log = os.path.join(path, "log")
    has_log = has_id and os.path.isdir(log) and os.listdir(log)
    is_new = (initial_folder(cluster.folder, replica), os.path.join(path, MARKER))
    if not has_log and not any(map(os.path.exists, is_new)):
        raise lost_data_error(replica, path)


def lost_data_error(replica: HostReplica, path: str) -> RefusedError:
    """Return the error for a replica whose data directory is empty although it has run."""
    if replica.group is None:
        whole = ""
    elif replica.group == CONTROLLER:
        whole = "; if a majority is lost, `engine shards rebuild-controller`"
    else:
        whole = f"; if a majority is lost, `engine shards restore FILE --group {replica.group:d}`"
    return RefusedError(
        f"R{replica.name[1:]} has already run, but {path} has none of its data, so it would forget "
        "its votes and acknowledged writes: put the data back, or run `engine kv member replace "
        f"{replica.id:d} {quote(replica.address)}` and use the folder that it creates{whole}."
    )


def needs_first_start(config: ReplicaConfig, replica: HostReplica) -> bool:
    """Create the data directory if it is missing, and return whether the replica has never run.
    Raises RefusedError if the directory belongs to another replica, or UsageError."""
    if (member := create_member_dir(config.folder, replica.member)) != replica.member:
        if os.path.exists(os.path.join(config.folder, FORCED)):
            raise RefusedError(
                f"{config.folder} has begun a new group as member {member}, which the cluster file "
                "does not list: copy the current file here, or repeat --force-new-cluster."
            )
        raise RefusedError(
            f"{config.folder} has the data of member {member}, not of replica {replica.id} (member "
            f"{replica.member}): if this replica replaces that one, move the old data away."
        )
    log = os.path.join(config.folder, "log")
    make_directories(log, 0o700)
    return os.path.exists(os.path.join(config.folder, MARKER)) or not os.listdir(log)


def run_first_start(
    current_file: Callable[[], ClusterFile],
    member: int,
    config: ReplicaConfig,
    report: Callable[[str], None],
    witness: Witness | None = None,
) -> None:
    """Wait until the other replicas confirm that this one has never run, and create its log.

    The check begins again when the replicas in `current_file()` change. `report` is called with a
    line that says what is being waited for. Raises RefusedError if the replica has run before, or
    another EngineError.
    """
    try:
        with closing(MemberDirectory(config.folder)) as member_dir:
            listener = Listener(config.peers, token=config.token, roles=("replica",))
            environment = SocketEnvironment(
                listener,
                role="replica",
                incarnation=new_incarnation(),
                token=config.token,
                via=config.via,
            )
            with closing(environment):
                has_started = False
                while not has_started:
                    starter = _Starter(current_file(), member, config.log, member_dir, environment)
                    has_started = starter.run(current_file, report, witness)
    except OSError as error:
        raise EngineError(f"{config.folder} cannot be written ({error}): check its disk.") from None


def write_first_log(directory: Directory, config: WalConfig, marker: SnapshotMarker) -> None:
    """Create a replica's write-ahead log, starting after the snapshot that `marker` describes. Do
    nothing if the log exists. Raises DiskFull or OSError."""
    with closing(WriteAheadLog.open(directory, config, lambda: secrets.randbits(64))) as log:
        if GROUP not in log.recovered:
            log.append((marker, HardState(GROUP, marker.term, 0)))
            log.mark_synced(log.sync())


def founding_configuration(replicas: Iterable[HostReplica]) -> bytes:
    """Return the encoded Raft membership with which a new group of these replicas starts."""
    return encode_configuration(initial_configuration({one.member: one.peers for one in replicas}))


def _move(source: str, target: str) -> None:
    """Move a file. If the target is on another disk, copy the file and delete the source. Raises
    OSError."""
    try:
        os.rename(source, target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        with open(source, "rb") as file:
            write_atomically(target, iter(partial(file.read, COPY_BYTES), b""), mode=0o600)
        os.unlink(source)


class _Starter:
    """Runs the check that a replica without data has never run before (`FirstStart`), with the
    replica's sockets and data directory."""

    def __init__(
        self,
        cluster: ClusterFile,
        member: int,
        log_config: WalConfig,
        member_dir: MemberDirectory,
        environment: SocketEnvironment,
    ) -> None:
        replica = next((one for one in cluster.replicas if one.member == member), None)
        if replica is None:
            raise RefusedError(f"{cluster.path} no longer lists this replica: it was removed.")
        self._cluster, self._replica, self._log_config = cluster, replica, log_config
        self._member_dir, self._environment = member_dir, environment
        self._own_group = cluster.replicas_of(replica.group)
        together = cluster.replicas if replica.founder and not replica.later else self._own_group
        self._others = {one.member: one for one in together if one != replica}
        self._marker = os.path.join(member_dir.path, MARKER)
        self._restored = initial_folder(cluster.folder, replica)
        self._base = self._find_base()
        members = sorted([one.member for one in together])
        self._origin = zlib.crc32(repr((members, self._base.last)).encode())
        stage = CHECKED if replica.founder and os.path.exists(self._marker) else NEW
        self._check = FirstStart(self._others, stage, is_founder=replica.founder)
        self._reported: set[str] = set()
        self._witness_problem = ""

    def _find_base(self) -> SnapshotMarker:
        """Return the first record of the replica's new log: the position after which it continues,
        and the members at that point. If the host's folder has an initial snapshot, such as a
        restored backup, they come from that. Otherwise the position is 0, and the members are the
        founders, or none for a replica that was added later."""
        for path in filter(os.path.isdir, (self._restored, f"{self._member_dir.path}/log")):
            with closing(LocalDirectory(path)) as directory:
                store = SnapshotStore(directory, GROUP)
                for snapshot in filter(store.verify, store.find()):
                    if decode_configuration(snapshot.config).member(self._replica.member) is None:
                        raise RefusedError(
                            f"{path} has the data of another group than that of "
                            f"{self._replica.name}: copy the folder again."
                        )
                    return SnapshotMarker(GROUP, snapshot.last, snapshot.term, snapshot.config)
        if os.path.isdir(self._restored):
            raise RefusedError(f"The backup in {self._restored} is incomplete: copy it again.")
        config = founding_configuration(self._own_group) if self._replica.founder else b""
        return SnapshotMarker(GROUP, 0, 0, config)

    def _file_shows_earlier_run(self) -> bool:
        """Return whether the cluster file proves that this founding member has run before. It does
        if it shows a change of membership: that can happen only in a group that has run, and a
        group runs only after all its founders have started."""
        cluster, own = self._cluster, self._replica
        if not own.later:
            founders = [one for one in cluster.replicas if one.founder and not one.later]
            return len(founders) + 1 != cluster.next_id
        # A controller that is younger than the group cannot know whether the group has run.
        controllers = cluster.replicas_of(CONTROLLER) if own.group != CONTROLLER else ()
        is_younger = any(one.later and one.id > own.id for one in controllers)
        return is_younger or not all(one.founder for one in self._own_group)

    def _is_witnessed(self, witness: Witness, stage: str) -> bool:
        """Return whether the rest of the sharded store, reached through `witness`, lets this
        replica advance to `stage` of its first start; False if it cannot be reached yet. For
        RUNNING, record the start there. For an earlier stage, raise RefusedError if this group has
        run before, which means that the replica has lost its data."""
        try:
            if stage == RUNNING:
                witness.record_start()
            has_run = stage != RUNNING and witness.has_run()
        except (ConnectionFailed, OutcomeUnknown, RefusedError) as error:
            self._witness_problem = str(error)
            return False
        if has_run:
            raise lost_data_error(self._replica, self._member_dir.path)
        return True

    def run(
        self,
        current_file: Callable[[], ClusterFile],
        report: Callable[[str], None],
        witness: Witness | None,
    ) -> bool:
        """Ask the other replicas how far they are in their first start, until their replies allow
        this one to run, and return True. Return False if the replicas in the cluster file change
        first. Raises RefusedError if this replica has run before and lost its data."""
        environment, check = self._environment, self._check
        if self._replica.founder and check.stage == NEW:
            check.has_lost_data = self._file_shows_earlier_run()
        request_at, log_at = 0, environment.now() + FIRST_REPORT
        while current_file().replicas == self._cluster.replicas:
            for event in environment.poll(POLL_FRAMES_MAX, POLL_BYTES_MAX):
                if type(event) is Received:
                    self._on_message(event)
            if check.has_lost_data:
                raise lost_data_error(self._replica, self._member_dir.path)
            while (stage := check.next_stage()) != check.stage:
                if witness is not None and not self._is_witnessed(witness, stage):
                    break
                self._record(stage)
                check.stage = stage
            if check.stage == RUNNING:
                return True
            if (now := environment.now()) >= request_at:
                request_at = now + REQUEST_INTERVAL * (1 + len(self._others) // REPLICAS_MAX)
                request = GetStartState(self._replica.member)
                environment.send([Send(peer(one.peers), request) for one in self._others.values()])
                report(self._waiting_text())
            if now >= log_at:
                log_at = now + REPORT_INTERVAL
                log_info(self._waiting_text())
            for error in {*map(str, environment.connection_errors.values())} - self._reported:
                self._reported.add(error)
                log_warning(error)
            environment.wait(request_at)
        return False

    def _on_message(self, event: Received) -> None:
        link, message = event
        if type(message) is GetStartState:
            reply = StartState(self._replica.member, self._check.stage, self._origin)
            self._environment.send([Send(link, reply)])
        elif type(message) is StartState and message.sender in self._others:
            differs = message.stage != RUNNING and message.origin != self._origin
            if differs and self._replica.founder and self._check.stage == NEW:
                raise RefusedError(
                    f"{self._cluster.folder} has other replicas or another backup than the folder "
                    f"of replica {self._others[message.sender].id}: copy both folders again."
                )
            self._check.on_reply(message)

    def _record(self, stage: str) -> None:
        write_atomically(self._marker, b"This replica has not run yet.\n", mode=0o600)
        sync_directory(self._cluster.folder)
        if self._base.last and os.path.isdir(self._restored):
            for name in os.listdir(self._restored):
                _move(os.path.join(self._restored, name), f"{self._member_dir.path}/log/{name}")
            sync_directory(f"{self._member_dir.path}/log")
            os.rmdir(self._restored)
        write_first_log(self._member_dir.log, self._log_config, self._base)
        if self._replica.group is not None:
            unlink_if_exists(self._restored)
            with suppress(FileNotFoundError):  # the operator has deleted the empty folder
                sync_directory(os.path.dirname(self._restored))
        if stage == RUNNING:
            os.unlink(self._marker)
            sync_directory(self._member_dir.path)

    def _waiting_text(self) -> str:
        silent = [self._others[member] for member in self._check.awaited()]
        if self._witness_problem and not silent:
            return f"first start: waiting for the rest of the store; {self._witness_problem}"
        names = ", ".join(f"replica {one.id} at {one.address}" for one in silent)
        needed = "all other replicas" if self._replica.founder else "the leader and a majority"
        return f"first start: waiting for {needed}" + (f"; no answer from {names}" if names else "")
