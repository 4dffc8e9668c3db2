"""Start of a replica: opens its log, and compares the members in it with the start parameters."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from engine.errors import EngineError, RefusedError
from engine.raft.membership import decode_configuration, encode_configuration, initial_configuration
from engine.replica.config import GROUP, ReplicaConfig
from engine.runtime.stderr_log import log_event
from engine.storage.entries import HardState, RecoveredLog, SnapshotMarker
from engine.storage.member_dir import MemberDirectory
from engine.storage.wal import DiskFull, WriteAheadLog

if TYPE_CHECKING:
    pass


def open_log(member_dir: MemberDirectory, config: ReplicaConfig) -> WriteAheadLog:
    """Open the log; a new one starts with the founding members, if this member is one of them."""
    random_bits = random.SystemRandom().getrandbits
    try:
        log = WriteAheadLog.open(member_dir.log, config.log, lambda: random_bits(64))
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
            log = WriteAheadLog.open(member_dir.log, config.log, lambda: random_bits(64))
    except DiskFull as error:
        raise EngineError(f"{member_dir.path}: {error}.") from None
    return log


def check_members(
    member_dir: MemberDirectory, config: ReplicaConfig, recovered: RecoveredLog
) -> None:
    """Refuse to start if entries are missing and no other member can supply them. Warn if addresses
    in `--initial` differ from those in the log.

    The log takes precedence; without a route to its members no leader can be elected.
    """
    bodies = [recovered.base.config, *(body for _, body in recovered.configs)]
    configuration = decode_configuration(bodies[-1])
    if recovered.missing_until is not None and configuration.voters == (member_dir.member,):
        raise RefusedError(
            f"{member_dir.path}: a part of the log that was durable is damaged, and its member is "
            "the only voter: no other member has the missing entries up to "
            f"{recovered.missing_until.last}. Restore a backup into a new folder."
        )
    for number, address in config.initial_members.items():
        member = configuration.member(number)
        if member is not None and member.address not in (address, *config.via):
            log_event(
                f"member {number} is known at {member.address}, since --initial only counts when a "
                f"group is created: if it has moved, add --via {member.address}={address}"
            )
