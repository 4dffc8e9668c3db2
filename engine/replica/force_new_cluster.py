"""`--force-new-cluster`: makes the survivor of a lost majority the only voter of a new group.

The new group begins with a snapshot of everything in the survivor's log, committed or not: the
survivor cannot know which entries the lost majority has committed. The survivor gets a new member
ID. Every message of Raft names its receiver, so old members that come back cannot affect the new
group, even with a higher term or a longer log.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from time import monotonic_ns

from engine.closeable import Closeable
from engine.errors import EngineError, RefusedError
from engine.raft.log import LogView
from engine.raft.membership import Configuration, Membership, decode_configuration
from engine.replica.address_messages import FindMember, MemberFound
from engine.replica.apply_loop import APPLY_ENTRIES, snapshot_chunks
from engine.replica.bootstrap import (
    draw_salt,
    latest_configuration,
    own_address,
    write_first_snapshot,
)
from engine.replica.command_log import CommandLog, decode_commands
from engine.replica.config import GROUP, ReplicaConfig
from engine.replica.server import recover
from engine.runtime.environment import SocketEnvironment
from engine.runtime.server_loop import new_incarnation
from engine.runtime.stderr_log import log_info, log_warning
from engine.sansio import POLL_BYTES_MAX, POLL_FRAMES_MAX, SECOND, Nanos, Received, Send, peer
from engine.storage.entries import COMMAND, Entry, LogEnd
from engine.storage.member_dir import FORCED, MemberDirectory, draw_member_id
from engine.storage.segments import WalConfig
from engine.storage.snapshots import SnapshotStore
from engine.storage.wal import WriteAheadLog

REPLY_TIMEOUT: Nanos = 2 * SECOND
"""Time to wait for replies from the other members of the old group. Members that have not replied
by then count as lost."""
PROBE_INTERVAL: Nanos = SECOND // 10
READ_BYTES = 16 << 20

Rebuild = Callable[[Iterator[bytes] | None, Iterable[Entry]], Iterable[bytes]]
"""Type of a function that builds the first snapshot of the new group, and returns its chunks. Its
arguments are the chunks of the survivor's snapshot (None if it has none) and the log entries after
that snapshot. It raises RefusedError if it cannot use the data."""


def rebuild_commands(chunks: Iterator[bytes] | None, entries: Iterable[Entry]) -> Iterator[bytes]:
    """Apply `entries` to the `CommandLog` in the snapshot `chunks`, and return a snapshot of the
    result. This is the `Rebuild` function of `engine raft`."""
    state = CommandLog()
    other_service = RefusedError("This is not a member of `engine raft`: use `engine kv serve`.")
    try:
        if chunks is not None:
            state.restore(chunks)
    except struct.error:
        raise other_service from None
    for entry in entries:
        if entry.kind == COMMAND and not decode_commands(entry.body):
            raise other_service
        state.apply(entry)
    return state.snapshot_chunks()


def force_new_cluster(config: ReplicaConfig, rebuild: Rebuild = rebuild_commands) -> int:
    """Make the member of a data directory the only voter of a new group, and return its new ID. If
    that was done before, change nothing.

    The switch is atomic: after a crash, the directory holds either the old or the new member.
    Raises NotFoundError, RefusedError, UsageError, or EngineError if the disk fails.
    """
    try:
        with closing(MemberDirectory(config.folder)) as member_dir:
            if member_dir.former_member:
                log_info(
                    f"--force-new-cluster ignored: {member_dir.path} has begun a new group before. "
                    f"Remove the flag; to force another group, delete {member_dir.path}/{FORCED}"
                )
            else:
                _replace_group(member_dir, config, rebuild)
            return member_dir.member
    except OSError as error:
        raise EngineError(
            f"--force-new-cluster failed on the disk of {config.folder} ({error}): it needs space "
            "for one more snapshot. Repeat it when the disk works."
        ) from error


def no_data_error(path: str) -> RefusedError:
    """Return the error for a member that has never received an entry."""
    return RefusedError(
        f"{path} has no data: --force-new-cluster is for the surviving member of a group, so start "
        "this one without it."
    )


class SurvivorLog(Closeable):
    """Log and snapshot of a stopped member, opened to start a new group from them. `end` is the
    term and index of its last entry, and `members` its latest configuration."""

    def __init__(self, member_dir: MemberDirectory, settings: WalConfig) -> None:
        """Open the log and the snapshots in `member_dir`. Raises RefusedError if the log is damaged
        or empty, or OSError."""
        self._log = WriteAheadLog.open(member_dir.log, settings, draw_salt)
        self._snapshots = SnapshotStore(member_dir.log, GROUP)
        try:
            self._recover(member_dir.path)
        except BaseException:
            self.close()
            raise

    def _recover(self, path: str) -> None:
        recovered, retained, _ = recover(GROUP, self._log, self._snapshots)
        if recovered.missing_until is not None:
            raise RefusedError(
                f"The log in {path} is damaged and lacks entries up to "
                f"{recovered.missing_until.last}: use --force-new-cluster on another survivor, or "
                "restore a backup."
            )
        log = LogView(recovered.base.last, recovered.base.term, recovered.terms, recovered.sizes)
        self.end, self.members = log.end, latest_configuration(recovered)
        self._snapshot_index = 0
        if retained:
            self._snapshot_index, term, members, _ = retained[0]
            if log.term(self._snapshot_index) != term:
                # The process ended while it replaced its log by a snapshot from the leader.
                self.end = LogEnd(term, self._snapshot_index)
                self.members = decode_configuration(members)
        if not self.end.last:
            raise no_data_error(path)

    def snapshot_chunks(self) -> Iterator[bytes] | None:
        """Return the chunks of the newest snapshot; None if there is none."""
        index = self._snapshot_index
        return snapshot_chunks(self._snapshots, index) if index else None

    def entries(self) -> Iterator[Entry]:
        """Yield all entries after the newest snapshot."""
        first, last = self._snapshot_index + 1, self.end.last
        while first <= last:
            entries = self._log.entries(GROUP, first, min(last, first + APPLY_ENTRIES), READ_BYTES)
            yield from entries
            first += len(entries)

    def close(self) -> None:
        self._log.close()


def _replace_group(member_dir: MemberDirectory, config: ReplicaConfig, rebuild: Rebuild) -> None:
    former = member_dir.member
    with SurvivorLog(member_dir, config.log) as log:
        end, members = log.end, log.members
        _check_majority_is_lost(former, end, members, config)
        state = rebuild(log.snapshot_chunks(), log.entries())
        member = draw_member_id()
        address = own_address(member_dir, config, members)
        write_first_snapshot(member_dir.begin_next_log(), end, {member: address}, state, config.log)
    former_path = member_dir.switch_member(member)
    lost = ", ".join([str(one.id) for one in members.members if one.id != former])
    log_warning(
        f"new cluster forced: member {former} is now member {member}, the only voter, with its log "
        f"up to entry {end.last} of term {end.term}. Acknowledged writes that only the members "
        f"{lost} had are lost, writes that were never acknowledged may have taken effect, and a "
        "lock may be granted while a client of the old group holds it. Never start those members "
        "again; add new ones with empty data directories. Where a key is allowed with --member "
        f"{former}, allow it with --member {member}. The old log is kept in {former_path}"
    )


def _check_majority_is_lost(
    member: int, end: LogEnd, members: Configuration, config: ReplicaConfig
) -> None:
    """Raise RefusedError if a majority of the old group can still be reached, or if a running
    member has an intact log that is more recent than this member's, which ends at `end`."""
    running = _find_running(member, members, config)
    if Membership(member, members).has_quorum(lambda one: one == member or one in running):
        who = ", ".join(map(str, sorted({member, *running})))
        raise RefusedError(
            f"The group has not lost its majority (members {who} can be reached): start member "
            f"{member} without --force-new-cluster."
        )
    for other, reply in running.items():
        if not reply.is_damaged and LogEnd(reply.last_term, reply.last_index) > end:
            raise RefusedError(
                f"Member {other} is running and has more of the log than member {member}: stop it, "
                "and use --force-new-cluster there."
            )


def _find_running(
    member: int, members: Configuration, config: ReplicaConfig
) -> dict[int, MemberFound]:
    """Probe the other members, and return the `MemberFound` reply of each one that is running."""
    others = [one for one in members.members if one.id != member]
    probes = [
        Send(peer(address), FindMember(member, one.id))
        for one in others
        for address in sorted({one.address, config.initial_members.get(one.id, one.address)})
    ]
    running: dict[int, MemberFound] = {}
    environment = SocketEnvironment(
        role="replica", incarnation=new_incarnation(), token=config.token, via=config.via
    )
    with closing(environment):
        deadline, probe_at = monotonic_ns() + REPLY_TIMEOUT, 0
        while len(running) < len(others) and (now := monotonic_ns()) < deadline:
            if now >= probe_at:
                probe_at = now + PROBE_INTERVAL
                environment.send(probes)
            environment.wait(probe_at)
            for event in environment.poll(POLL_FRAMES_MAX, POLL_BYTES_MAX):
                reply = event.message if type(event) is Received else None
                if type(reply) is MemberFound:
                    running[reply.sender] = reply
        for error in environment.connection_errors.values():
            log_warning(f"member not checked: {error}")
    return running
