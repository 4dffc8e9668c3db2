"""The data directory of a host's replica, which is created at its first start.

A replica that has a log and no file `first-start` has run before, and starts at once. The file is
written when the replica has passed the check of `engine.kv.hosts.first_start`, and removed before
it runs. Its content has no meaning.
"""

from __future__ import annotations

import errno
import os
import secrets
import zlib
from collections.abc import Callable, Iterable
from contextlib import closing
from functools import partial

from engine.errors import EngineError, RefusedError
from engine.kv.cluster_file import ClusterFile, HostReplica
from engine.kv.hosts.first_start import CHECKED, NEW, RUNNING, FirstStart, GetStartState, StartState
from engine.kv.hosts.folders import RESTORED
from engine.raft.membership import encode_configuration, initial_configuration
from engine.replica.config import GROUP, ReplicaConfig
from engine.runtime.environment import SocketEnvironment
from engine.runtime.server_loop import new_incarnation
from engine.runtime.stderr_log import log_info, log_warning
from engine.sansio import POLL_BYTES_MAX, POLL_FRAMES_MAX, SECOND, Nanos, Received, Send, peer
from engine.storage.entries import HardState, SnapshotMarker
from engine.storage.files import sync_directory, write_atomically
from engine.storage.filesystem import Directory, LocalDirectory
from engine.storage.member_dir import FORCED, MemberDirectory, create_member_dir
from engine.storage.snapshots import SnapshotStore
from engine.storage.wal import WalConfig, WriteAheadLog
from engine.wire.endpoint import Listener

MARKER = "first-start"
COPY_BYTES = 1 << 20
REQUEST_INTERVAL: Nanos = SECOND // 20
FIRST_REPORT, REPORT_INTERVAL = 2 * SECOND, 30 * SECOND


def needs_first_start(config: ReplicaConfig, replica: HostReplica) -> bool:
    """Create the data directory if it is missing, and return whether its replica has never run.
    Raises RefusedError if it belongs to another one, or UsageError."""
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
    os.makedirs(log, 0o700, exist_ok=True)
    return os.path.exists(os.path.join(config.folder, MARKER)) or not os.listdir(log)


def run_first_start(
    current_file: Callable[[], ClusterFile],
    member: int,
    config: ReplicaConfig,
    report: Callable[[str], None],
) -> None:
    """Wait until the other replicas confirm that this one has never run, and create its log.

    The check begins again when the replicas in `current_file` change. `report` gets a line about
    what it waits for. Raises RefusedError if it has run before, or another EngineError.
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
                    has_started = starter.run(current_file, report)
    except OSError as error:
        raise EngineError(f"{config.folder} cannot be written ({error}): check its disk.") from None


def write_first_log(directory: Directory, config: WalConfig, marker: SnapshotMarker) -> None:
    """Begin a log after the entries of a snapshot, unless it exists. Raises DiskFull, OSError."""
    with closing(WriteAheadLog.open(directory, config, lambda: secrets.randbits(64))) as log:
        if GROUP not in log.recovered:
            log.append((marker, HardState(GROUP, marker.term, 0)))
            log.mark_synced(log.sync())


def founding_configuration(replicas: Iterable[HostReplica]) -> bytes:
    """Return the first configuration of a group of these replicas."""
    return encode_configuration(initial_configuration({one.member: one.peers for one in replicas}))


def _move(source: str, target: str) -> None:
    """Move a file, also to a data directory on a disk of its own. Raises OSError."""
    try:
        os.rename(source, target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        with open(source, "rb") as file:
            write_atomically(target, iter(partial(file.read, COPY_BYTES), b""), mode=0o600)
        os.unlink(source)


class _Starter:
    """Runs `FirstStart` with the sockets and the data directory of a replica."""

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
        self._others = {one.member: one for one in cluster.replicas if one != replica}
        self._marker = os.path.join(member_dir.path, MARKER)
        self._restored = os.path.join(cluster.folder, RESTORED)
        self._base = self._find_base()
        members = sorted([one.member for one in cluster.replicas])
        self._origin = zlib.crc32(repr((members, self._base.last)).encode())
        stage = CHECKED if replica.founder and os.path.exists(self._marker) else NEW
        self._check = FirstStart(self._others, stage, is_founder=replica.founder)
        self._reported: set[str] = set()

    def _find_base(self) -> SnapshotMarker:
        """Return the beginning of the log: a restored backup, the founders, or nothing."""
        for path in filter(os.path.isdir, (self._restored, f"{self._member_dir.path}/log")):
            with closing(LocalDirectory(path)) as directory:
                store = SnapshotStore(directory, GROUP)
                for snapshot in filter(store.verify, store.find()):
                    return SnapshotMarker(GROUP, snapshot.last, snapshot.term, snapshot.config)
        if os.path.isdir(self._restored):
            raise RefusedError(f"The backup in {self._restored} is incomplete: copy it again.")
        config = founding_configuration(self._cluster.replicas) if self._replica.founder else b""
        return SnapshotMarker(GROUP, 0, 0, config)

    def run(self, current_file: Callable[[], ClusterFile], report: Callable[[str], None]) -> bool:
        """Return True when the replica may run, or False when the cluster file has changed."""
        environment, check = self._environment, self._check
        founders = [one for one in self._cluster.replicas if one.founder]
        # Members are only changed in a group that has run, and with it all of its founders.
        if self._replica.founder and check.stage == NEW:
            check.has_lost_data = len(founders) + 1 != self._cluster.next_id
        request_at, log_at = 0, environment.now() + FIRST_REPORT
        while current_file().replicas == self._cluster.replicas:
            for event in environment.poll(POLL_FRAMES_MAX, POLL_BYTES_MAX):
                if type(event) is Received:
                    self._on_message(event)
            if check.has_lost_data:
                raise self._lost_data_error()
            while (stage := check.next_stage()) != check.stage:
                self._record(stage)
                check.stage = stage
            if check.stage == RUNNING:
                return True
            if (now := environment.now()) >= request_at:
                request_at, request = now + REQUEST_INTERVAL, GetStartState(self._replica.member)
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
        if self._base.last and os.path.isdir(self._restored):
            for name in os.listdir(self._restored):
                _move(os.path.join(self._restored, name), f"{self._member_dir.path}/log/{name}")
            sync_directory(f"{self._member_dir.path}/log")
            os.rmdir(self._restored)
        write_first_log(self._member_dir.log, self._log_config, self._base)
        if stage == RUNNING:
            os.unlink(self._marker)
            sync_directory(self._member_dir.path)

    def _waiting_text(self) -> str:
        silent = [self._others[member] for member in self._check.awaited()]
        names = ", ".join(f"replica {one.id} at {one.address}" for one in silent)
        needed = "all other replicas" if self._replica.founder else "the leader and a majority"
        return f"first start: waiting for {needed}" + (f"; no answer from {names}" if names else "")

    def _lost_data_error(self) -> RefusedError:
        number, address = self._replica.id, self._replica.address
        return RefusedError(
            f"Replica {number} has already run, but {self._member_dir.path} has none of its data, "
            "so it would forget its votes and acknowledged writes: put the data back, or run "
            f"`engine kv member replace {number} {address}` and use the folder that it creates."
        )
