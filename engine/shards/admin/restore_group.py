"""Restoring of lost groups from a backup, while the other groups keep their data.

1. The controller gives each lost group's number to a new identity, and writes a configuration that
   assigns the group's shards anew. Once the other groups have adopted it, they hand nothing over
   to the old group. If the old group ever comes back, it stops serving.
2. The shards that no other group serves at that point are lost. Each is taken from its newest
   copy. That may be the backup, a copy that a group froze to hand it to a lost group, or a copy
   that a group was fetching from a lost group.
3. The new group starts with these shards, with their revisions bumped. It counts all earlier moves
   to it as complete, so the other groups delete their frozen copies instead of serving them again.
   Moves that were in progress then continue as usual.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import chain
from time import time_ns

from engine.errors import ConnectionFailed, NotFoundError, RefusedError
from engine.kv.admin.backup import fetch_snapshot, open_backup, scratch_folder
from engine.kv.admin.revision_bump import CLOCK_MIN, bump_revisions
from engine.kv.cluster_file import HostAddress
from engine.kv.sharding import GroupEndpoints, ShardConfiguration
from engine.kv.state.snapshot_codec import unpack_chunk
from engine.kv.store_parts import CONTROLLER
from engine.record import Record
from engine.sansio import SECOND, Nanos
from engine.shards.admin.backup import (
    BackupOrigin,
    open_snapshot,
    read_configuration,
    read_origin,
    read_shards,
)
from engine.shards.admin.group_records import (
    WAIT_SECONDS,
    format_groups,
    has_leader,
    shards_in_state,
)
from engine.shards.admin.group_reports import GroupReport
from engine.shards.admin.part_replacement import Replacement
from engine.shards.controller import ShardController
from engine.shards.deployments.deployment import Deployment
from engine.shards.deployments.first_snapshots import (
    GroupWriter,
    NewPart,
    endpoints_of_new,
    first_state,
)
from engine.shards.group.group_snapshot import read_stored_shards
from engine.shards.group.group_state import GroupState
from engine.shards.registry import Registry, new_identity
from engine.waiting import Deadline, wait_until

BACKUP = 0
"""Value that stands in place of a group number when a shard is restored from the backup file."""


class RestoredShard(Record):
    """Shard that was restored into `group`. `source` is `BACKUP` if it came from the backup file,
    and otherwise the number of the group whose copy was used."""

    shard: int
    group: int
    source: int


class RestoredGroups(Record):
    """Result of `restore_groups`.

    `time` is when the backup was made, in nanoseconds since 1970. If the backup does not record
    that, it is the file's modification time and `is_time_exact` is False. `former` lists the
    folders to which old files were moved.
    """

    shards: tuple[RestoredShard, ...]
    time: Nanos
    is_time_exact: bool
    former: tuple[str, ...]
    is_up: bool


def restore_groups(
    store: Deployment,
    path: str,
    groups: Collection[int],
    addresses: Sequence[HostAddress] = (),
    replica_count: int = 0,
    *,
    force: bool = False,
) -> RestoredGroups:
    """Replace lost groups by new ones with the shards that they held. `force` accepts the backup of
    another store; see `Replacement` for the other arguments. Raises RefusedError if one of the
    groups is alive, or another EngineError."""
    lost = sorted(set(groups))
    file, header = open_backup(path)
    with closing(file):
        saved, origin = read_configuration(file, header), read_origin(file, header)
    for _, chunks in _read_source(BACKUP, path, range(len(saved.owners))):
        for _ in bump_revisions(chunks, time_ns()):
            pass  # check the whole backup and the clock before changing anything
    with (
        Replacement(store, lost, addresses, replica_count) as replacement,
        _connect_controller(store) as controller,
    ):
        _check_backup(path, saved, origin, controller, force=force)
        restore = _Restore(store, controller, lost)
        restore.check_groups(replacement)
        counts = {group: len(restore.endpoints[group].peers) for group in lost}
        # Shard transfers are numbered by the Raft term. Derive the first term from the clock, so
        # that the new group repeats no number of the lost one.
        with replacement.new_parts(counts, (time_ns() - CLOCK_MIN) // SECOND) as parts:
            shards = restore.write_groups(parts, path)
        time = origin.time if origin else os.stat(path).st_mtime_ns
        former = tuple(replacement.former)
        return RestoredGroups(shards, time, origin is not None, former, replacement.store_was_up)


@contextmanager
def _connect_controller(store: Deployment) -> Iterator[ShardController]:
    if not has_leader(store, CONTROLLER):
        raise ConnectionFailed(
            f"The shard controller of {store.location} does not answer: start it, or if it is lost "
            "too, run `engine shards rebuild-controller` first."
        )
    with store.connect_controller() as controller:
        yield controller


def _check_backup(
    path: str,
    saved: ShardConfiguration,
    origin: BackupOrigin | None,
    controller: ShardController,
    *,
    force: bool,
) -> None:
    """Raise RefusedError if the backup at `path` was made of another store. `force` accepts such a
    backup, unless it has a different number of shards."""
    registry, then = controller.registry(), controller.query(saved.number)
    if len(saved.owners) != len(then.owners):
        raise RefusedError(
            f"{path} has {len(saved.owners)} shards and the store {len(then.owners)}, so it is a "
            "backup of another store: name the right file."
        )
    if origin is not None and origin.store:
        is_own = registry is not None and registry.store == origin.store
    else:  # only the endpoints identify a store of release 0.2
        known = chain(then.groups.values(), controller.all_groups().values())
        is_own = not set(saved.groups.values()).isdisjoint(known)
    if not is_own and not force:
        raise RefusedError(
            f"{path} is a backup of another store: name the right file, or add --force if this "
            "store was restored from that one."
        )


class _Restore:
    """Restore of the groups numbered `lost` from a backup, with one method for each stage.
    `endpoints` has the endpoints of all groups that have ever joined."""

    def __init__(self, store: Deployment, controller: ShardController, lost: list[int]) -> None:
        self._store, self._controller, self._lost = store, controller, lost
        self.endpoints: dict[int, GroupEndpoints] = controller.all_groups()
        members = controller.query().groups
        self._groups = sorted({*members, *(self.endpoints.keys() & set(store.group_numbers()))})
        self._others = [group for group in self._groups if group not in lost]

    def _registry(self) -> Registry:
        """Return the controller's registry of group identities. A store that was just upgraded from
        release 0.2 creates it within moments, so wait for it. Raises RefusedError if there is none.
        """
        registry = wait_until(self._controller.registry, WAIT_SECONDS if self._others else 0.0)
        if registry is None:
            raise RefusedError(
                "The store has no identities yet: start its controller and another group with "
                "this release, or restore the whole store."
            )
        return registry

    def check_groups(self, replacement: Replacement) -> None:
        """Raise an EngineError unless all groups that are to be restored are really lost, and all
        other groups are working."""
        store = self._store
        for group in self._lost:
            if group not in self._groups:
                known = format_groups(self._groups)
                raise NotFoundError(f"{store.location} has no group {group}, but {known}.")
        for group in self._groups:
            leads = has_leader(store, group)
            report = store.group_reports([group])[group] if leads else None
            is_alive = report is not None and self._is_member(group, report)
            if group in self._others and not is_alive:
                raise ConnectionFailed(
                    f"Group {group} is down too, and may hold shards: start it, or restore it in "
                    f"the same command with a further --group {group}."
                )
            if group in self._lost and is_alive:
                raise RefusedError(
                    f"Group {group} of {store.location} is intact, and a restore would discard its "
                    "newer data: replace single replicas with `engine kv member replace`; or, if "
                    f"it was restored from the wrong backup, {replacement.how_to_give_up(group)}, "
                    "and repeat the command."
                )
            if group in self._lost and not leads:
                replacement.check_is_lost(group)
        if conflict := self._registry().conflict:
            raise RefusedError(f"Nothing was restored, since {conflict}.")

    def _is_member(self, group: int, report: GroupReport) -> bool:
        return report.configuration is not None and report.is_of(group, self._controller.registry())

    def write_groups(self, parts: Mapping[int, NewPart], path: str) -> tuple[RestoredShard, ...]:
        """Register the new groups with the controller in place of the lost ones, and write their
        first snapshots. Each lost shard is taken from the backup at `path`, or from a newer copy in
        another group."""
        changes = [
            self._controller.replace_group(group, new_identity(os.urandom), endpoints_of_new(part))
            for group, part in parts.items()
        ]
        configuration, registry = changes[-1], self._registry()
        reports = self._settled_reports(configuration.number)
        holders = shards_in_state(reports, "serving")
        missing = [shard for shard in range(len(configuration.owners)) if shard not in holders]
        holders |= {shard: self._heir(shard, configuration, reports) for shard in missing}
        location = self._store.location
        with scratch_folder(os.path.join(location, "copies"), location) as scratch:
            files = {BACKUP: path, **self._fetch_copies(reports, missing, scratch)}
            sources, clock = _choose_sources(files, missing), time_ns()
            writers, known = {}, {group: self.endpoints[group] for group in self._groups}
            for group, part in parts.items():
                state = first_state(group, configuration, registry, holders, clock)
                add_earlier_moves(state, changes[0].number, known)
                writers[group] = GroupWriter(part, state)
            for source in sorted(set(sources.values())):
                pending = {shard for shard in missing if sources[shard] == source}
                for shard, chunks in _read_source(source, files[source], pending):
                    writers[holders[shard]].write_shard(shard, bump_revisions(chunks, clock))
        for writer in writers.values():
            writer.finish()
        return tuple([RestoredShard(shard, holders[shard], sources[shard]) for shard in missing])

    def _settled_reports(self, number: int) -> dict[int, GroupReport]:
        """Wait until the surviving groups have adopted configuration `number` and finished the
        handovers among themselves, and return their reports.

        The groups answer at different moments, so a moving shard may be missing from all answers. A
        shard moves only once per configuration, so the groups are asked until two rounds agree.
        Raises ConnectionFailed.
        """
        deadline, previous = Deadline(WAIT_SECONDS), None
        while True:
            answers = self._store.group_reports(self._others).items()
            reports = {group: one for group, one in answers if one and one.shards.leads}
            waiting = [
                group
                for group in self._others
                if group not in reports or not self._is_settled(reports[group], number)
            ]
            numbers = {report.shards.configuration for report in reports.values()}
            view = None if waiting else (numbers, shards_in_state(reports, "serving"))
            if view is not None and view == previous and len(numbers) <= 1:
                return reports
            if not deadline.wait():
                raise ConnectionFailed(
                    f"The moves of {format_groups(waiting or self._others)} do not end: see "
                    "`engine shards status`, and repeat the command."
                )
            previous = view

    def _is_settled(self, report: GroupReport, number: int) -> bool:
        """Return whether the group of `report` has adopted configuration `number` or a later one,
        and is not in the middle of handing a shard over to another group that has survived."""
        frozen_for = {one.group for one in report.shards.shards if one.state == "frozen"}
        return report.shards.configuration >= number and frozen_for.isdisjoint(self._others)

    def _heir(
        self, shard: int, configuration: ShardConfiguration, reports: Mapping[int, GroupReport]
    ) -> int:
        """Return the number of the group into which a lost shard should be restored, which is one
        of the groups being replaced. It is the shard's owner if that is among them, otherwise one
        that owned the shard earlier, and otherwise any of them."""
        owner = configuration.owners[shard]
        history = reports[owner].owner_history[shard] if owner in reports else ()
        return next(one for one in (owner, *history, *self._lost) if one in self._lost)

    def _fetch_copies(
        self, reports: Mapping[int, GroupReport], shards: Collection[int], scratch: str
    ) -> dict[int, str]:
        """Download into the folder `scratch` the snapshot of each group that has a copy of one of
        `shards`. Return the paths of the files by group number."""
        files = {}
        for group, report in reports.items():
            if any(one.shard in shards for one in report.shards.shards):
                files[group] = os.path.join(scratch, str(group))
                fetch_snapshot(self._store.admin(group), files[group], 0, WAIT_SECONDS)
        return files


def add_earlier_moves(
    state: GroupState, replaced_by: int, groups: Mapping[int, GroupEndpoints]
) -> None:
    """Adjust the state of a restored group for the fact that the history of the lost group is
    unknown. All shard moves to it before configuration `replaced_by` count as complete, and each of
    `groups` counts as a possible holder of every shard."""
    state.endpoints = {**groups, **state.endpoints}
    for shard, history in enumerate(state.owner_history):
        state.received[shard] = replaced_by - 1
        state.owner_history[shard] = tuple(dict.fromkeys((*history, *groups)))


def _choose_sources(files: Mapping[int, str], shards: Collection[int]) -> dict[int, int]:
    """Return, for each shard, the source whose file has its newest copy. A source is a group number
    or `BACKUP`. Copies are compared by revision, then by time."""
    copies: dict[int, list[tuple[int, Nanos, int]]] = {shard: [] for shard in shards}
    for source, path in files.items():
        for shard, chunks in _read_source(source, path, shards):
            _, _, revision, time, *_ = unpack_chunk(next(chunks))
            copies[shard].append((revision, time, source))
    return {shard: max(found)[2] for shard, found in copies.items()}


def _read_source(
    source: int, path: str, shards: Collection[int]
) -> Iterator[tuple[int, Iterator[bytes]]]:
    """Yield the number and the snapshot chunks of each of `shards` that is stored completely in the
    file `path`. The file is the backup if `source` is `BACKUP`, and otherwise a snapshot of group
    `source`.

    Raises DamagedData. Raises ConnectionFailed if the snapshot shows that its group serves one of
    `shards`, since the caller has assumed that no group does.
    """
    if source == BACKUP:
        file, header = open_backup(path)
        with closing(file):
            yield from (one for one in read_shards(file, header) if one[0] in shards)
        return
    with open_snapshot(path, source) as snapshot:
        for head, _, chunks in read_stored_shards(snapshot):
            if head.shard in shards and head.is_served:
                raise ConnectionFailed(
                    f"Group {source} has changed its leader meanwhile: repeat the command."
                )
            if head.shard in shards and head.is_complete:
                yield head.shard, chunks
