"""Start of a replica: opens or creates its log, and checks the members in it."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterable
from contextlib import closing

from engine.errors import EngineError, RefusedError
from engine.raft.membership import (
    Configuration,
    decode_configuration,
    encode_configuration,
    initial_configuration,
)
from engine.replica.config import GROUP, ReplicaConfig
from engine.storage.entries import HardState, LogEnd, RecoveredLog, SnapshotMarker
from engine.storage.filesystem import LocalDirectory
from engine.storage.member_dir import MemberDirectory
from engine.storage.recovery import Recovery
from engine.storage.segments import WalConfig, find_segments
from engine.storage.snapshots import SnapshotStore
from engine.storage.wal import DiskFull, WriteAheadLog


def draw_salt() -> int:
    """Return a random 64-bit salt for a new segment of the write-ahead log."""
    return secrets.randbits(64)


def is_wildcard(address: str) -> bool:
    """Return whether an address is a TCP wildcard (0.0.0.0 or [::]). A server can listen on it, but
    has to advertise another address."""
    return address.startswith(("tcp://0.0.0.0:", "tcp://[::]:"))


def own_address(member_dir: MemberDirectory, config: ReplicaConfig, members: Configuration) -> str:
    """Return the address at which peers can reach the member in `member_dir`, without opening a
    socket. If it listens on a wildcard such as 0.0.0.0, return its address from `--initial`, or
    else from `members`."""
    default = f"ipc://{os.path.join(member_dir.path, 'peers')}"
    address = config.advertised[0] or config.peers or default
    if not is_wildcard(address):
        return address
    recorded = members.member(member_dir.member)
    return config.initial_members.get(member_dir.member, recorded.address if recorded else address)


def open_log(member_dir: MemberDirectory, config: ReplicaConfig) -> WriteAheadLog:
    """Open the member's write-ahead log. If the log is new and `config` lists founding members,
    write them into it as the first configuration."""
    try:
        log = WriteAheadLog.open(member_dir.log, config.log, draw_salt)
        if config.has_log and GROUP not in log.recovered:
            log.close()
            raise RefusedError(
                f"The files in {member_dir.path}/log were deleted or emptied, so the replica would "
                "forget its votes and acknowledged writes: put them back, or replace it (`engine "
                "kv member replace`)."
            )
        if config.initial_members and GROUP not in log.recovered:
            if member_dir.member not in config.initial_members:
                raise RefusedError(
                    f"{member_dir.path} is of member {member_dir.member}, which is not a founding "
                    "member: the leader must add it to the group."
                )
            first = encode_configuration(initial_configuration(dict(config.initial_members)))
            log.append((SnapshotMarker(GROUP, 0, 0, first), HardState(GROUP, 0, 0)))
            log.mark_synced(log.sync())
            log.close()  # reopen it, as after a restart
            log = WriteAheadLog.open(member_dir.log, config.log, draw_salt)
    except DiskFull as error:
        raise EngineError(f"{member_dir.path}: {error}.") from None
    return log


def write_first_snapshot(
    directory: LocalDirectory,
    end: LogEnd,
    members: dict[int, str],
    chunks: Iterable[bytes],
    settings: WalConfig,
) -> None:
    """Create the snapshot and the log with which a new group of `members` starts. The snapshot
    consists of `chunks`, and covers all entries up to `end`. Raises OSError."""
    first = encode_configuration(initial_configuration(members))
    writer = SnapshotStore(directory, GROUP).writer(end.last, end.term, first)
    for chunk in chunks:
        writer.write(chunk)
    writer.finish()
    with closing(WriteAheadLog.open(directory, settings, draw_salt)) as log:
        marker = SnapshotMarker(GROUP, end.last, end.term, first)
        log.append((marker, HardState(GROUP, end.term, 0)))
        log.mark_synced(log.sync())


def latest_configuration(recovered: RecoveredLog) -> Configuration:
    """Return the last configuration in a log, committed or not."""
    body = recovered.configs[-1][1] if recovered.configs else recovered.base.config
    return decode_configuration(body)


def read_members(folder: str) -> dict[int, str]:
    """Return the peer addresses of the members in the log of a data directory, by ID, without
    changing or locking it. Raises DamagedData, RefusedError or OSError."""
    segments = find_segments(LocalDirectory(os.path.join(folder, "log")))
    if (group := Recovery(segments).groups.get(GROUP)) is None:
        return {}
    return {one.id: one.address for one in latest_configuration(group.to_recovered_log()).members}


def check_members(member_dir: MemberDirectory, recovered: RecoveredLog) -> None:
    """Raise RefusedError if the log has lost entries and this member is the only voter, so that no
    other member can supply them."""
    voters = latest_configuration(recovered).voters
    if recovered.missing_until is not None and voters == (member_dir.member,):
        raise RefusedError(
            f"{member_dir.path}: a part of the log that was durable is damaged, and its member is "
            "the only voter: no other member has the missing entries up to "
            f"{recovered.missing_until.last}. Restore a backup into a new folder."
        )
