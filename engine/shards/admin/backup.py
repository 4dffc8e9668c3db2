"""Backups of a whole sharded store, in a file that contains each shard once.

The snapshot of a group contains the shards that the group serves at one moment. Snapshots are taken
until each shard was found in one of them, so shards may move meanwhile. Each shard has all writes
that were acknowledged before the backup began. The shard controller is not needed.

Grammar: a file of `engine.storage.snapshots` with these chunks, each of which is one byte for its
kind, and a msgpack array::

    backup = head (shard store)* origin? end
    head   = 32 [version, configuration]     the newest one: the body of its message
    shard  = 33 [number]
    store  = head leases* … end              a snapshot of `engine.kv.state.snapshot_codec`
    origin = 35 [store, time]                see `BackupOrigin`; not in backups of 0.2
    end    = 34 [shards]                     their number

Shards are in any order. `engine.shards.admin.restore` creates a new store from the file.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from math import inf
from time import monotonic, time_ns

from engine.errors import (
    ConnectionFailed,
    DamagedData,
    OutcomeUnknown,
    RefusedError,
)
from engine.kv.admin.backup import fetch_snapshot, open_backup, scratch_folder
from engine.kv.client.shard_operations import unpack_revisions
from engine.kv.client.store import Store
from engine.kv.sharding import ShardConfiguration, decode_sharding, encode_sharding
from engine.kv.state.snapshot_codec import HEAD as STORE_HEAD
from engine.kv.state.snapshot_codec import pack_chunk, unpack_chunk
from engine.record import Record
from engine.replica.config import GROUP
from engine.sansio import Nanos
from engine.shards.admin.group_records import (
    WAIT_SECONDS,
    GroupRecords,
    collect_records,
    shards_in_state,
)
from engine.shards.admin.shard_map import format_shards
from engine.shards.deployments.deployment import Deployment
from engine.shards.deployments.lookup import open_deployment
from engine.shards.group.group_snapshot import read_served_shards, store_chunks
from engine.storage.filesystem import LocalDirectory, LocalFile
from engine.storage.result_file import ResultFile
from engine.storage.snapshots import Snapshot, SnapshotStore, read_file_chunks
from engine.terminal import quote_path
from engine.waiting import Deadline

VERSION = 1
HEAD, SHARD, END, ORIGIN = 32, 33, 34, 35
READ_SECONDS = 10.0
"""Timeout for reading the revisions of all shards at the start of a backup. After it, the backup
checks whether the shards that did not answer are only moving."""


class SavedBackup(Record):
    """Backup that was written: its number of shards, and the size of the file."""

    shards: int
    size: int


class BackupOrigin(Record):
    """Where and when a backup was made. `store` is the identity of the store, or "" if it had none.
    `time` is the start of the backup, in nanoseconds since 1970."""

    store: str
    time: Nanos


# --- saving ---------------------------------------------------------------------------------------


def save(
    folder: str | Deployment, file: ResultFile, *, timeout: float | None = 60.0
) -> SavedBackup:
    """Write a backup of a sharded store to a file. `folder` is the store's folder or cluster file.

    An existing file is replaced only once the backup is complete. `timeout` limits the wait for
    each group's snapshot. Raises EngineError.
    """
    store = open_deployment(folder) if isinstance(folder, str) else folder
    began, records = time_ns(), collect_records(store)
    origin = BackupOrigin(records.registry.store if records.registry else "", began)
    revisions = _revisions(store, records, timeout)
    count = len(revisions)
    with (
        scratch_folder(file.name, file.folder) as scratch,
        closing(LocalDirectory(scratch)) as directory,
    ):
        writer = SnapshotStore(directory, GROUP).writer(0, 0, b"")
        writer.write(pack_chunk(HEAD, (VERSION, encode_sharding(records.configuration))))
        collector = ShardCollector(writer.write, dict(enumerate(revisions)))
        _collect_shards(store, records, collector, scratch, timeout)
        writer.write(pack_chunk(ORIGIN, tuple(origin)))
        writer.write(pack_chunk(END, (count,)))
        written = writer.finish()  # reads the file back and verifies it
        file.publish(os.path.join(scratch, written.name))
    return SavedBackup(count, written.size)


def _revisions(store: Deployment, records: GroupRecords, timeout: float | None) -> list[int]:
    """Return the current revision of each shard. If a shard is being handed from one group to
    another, wait until it is served again. Raises ConnectionFailed."""
    count, deadline = len(records.configuration.owners), monotonic() + WAIT_SECONDS
    servers = [server for group in records.reports for server in store.endpoints(group).clients]
    seconds = min(timeout or inf, READ_SECONDS)
    while True:
        try:
            with Store(servers, timeout=seconds, **store.connection_options) as client:
                return unpack_revisions(client.info().revision, count)
        except ConnectionFailed:
            reports = collect_records(store).reports
            leading = {group: one for group, one in reports.items() if one.shards.leads}
            served, frozen, arriving = [
                shards_in_state(leading, state).keys()
                for state in ("serving", "frozen", "arriving")
            ]
            missing, is_late = set(range(count)) - served, monotonic() > deadline
            if missing - (frozen & arriving) or (missing and is_late):
                raise _unserved_error(store, missing) from None
            if is_late:
                raise


def _unserved_error(store: Deployment, shards: Iterable[int]) -> ConnectionFailed:
    return ConnectionFailed(
        f"No group serves {format_shards(shards)}, so there is no backup: see `engine shards "
        f"status --cluster {quote_path(store.location)}`."
    )


def _collect_shards(
    store: Deployment,
    records: GroupRecords,
    collector: ShardCollector,
    scratch: str,
    timeout: float | None,
) -> None:
    """Fetch snapshots from the groups and pass them to `collector`, until it has a copy of every
    shard. Raises EngineError."""
    deadline, reports = Deadline(WAIT_SECONDS), records.reports
    while True:
        count = len(collector.missing)
        for group, report in reports.items():
            if collector.missing.keys() & shards_in_state({group: report}, "serving").keys():
                path = os.path.join(scratch, f"group-{group}")
                # If its leader stops, the next round asks the new one.
                with suppress(ConnectionFailed, OutcomeUnknown):
                    fetch_snapshot(store.admin(group), path, 0, timeout)
                    with open_snapshot(path, group) as chunks:
                        collector.add_group(chunks)
                    os.unlink(path)
        if not collector.missing:
            return
        if len(collector.missing) < count:
            deadline.renew()
        if not deadline.wait():
            raise _unserved_error(store, collector.missing)
        reports = collect_records(store).reports


@contextmanager
def open_snapshot(path: str, group: int) -> Iterator[Iterator[bytes]]:
    """Open a file that contains a group's snapshot, and yield an iterator over its chunks. Raises
    EngineError."""
    file, header = open_backup(path)
    with closing(file):
        yield read_file_chunks(file, header._replace(name=f"snapshot of group {group}"))


class ShardCollector:
    """Copies shards from the snapshots of groups into a backup, each shard once. `missing` maps
    each shard that has not been copied yet to its revision at the start of the backup; an older
    copy is not accepted."""

    def __init__(self, write: Callable[[bytes], None], missing: dict[int, int]) -> None:
        self._write, self.missing = write, missing

    def add_group(self, chunks: Iterator[bytes]) -> None:
        """Copy shards from the `chunks` of a group's snapshot into the backup. A shard is copied if
        the backup still lacks it, the group was serving it, and it is at least as new as it was
        when the backup began. Raises DamagedData."""
        for shard, time, store in read_served_shards(chunks):
            version, raft_group, revision, _, *rest = unpack_chunk(next(store))
            # A replica that does not know yet that it no longer leads may have an old state.
            if revision >= self.missing.get(shard, inf):
                del self.missing[shard]
                self._write(pack_chunk(SHARD, (shard,)))
                self._write(pack_chunk(STORE_HEAD, (version, raft_group, revision, time, *rest)))
                for chunk in store:
                    self._write(chunk)


# --- reading --------------------------------------------------------------------------------------


def is_sharded_backup(path: str) -> bool:
    """Return whether a backup is that of a sharded store. Raises EngineError if the file is not a
    backup."""
    file, backup = open_backup(path)
    with closing(file):
        return next(read_file_chunks(file, backup), b"")[:1] == bytes((HEAD,))


def read_configuration(file: LocalFile, backup: Snapshot) -> ShardConfiguration:
    """Return the configuration in a backup. Raises DamagedData or RefusedError."""
    first = next(read_file_chunks(file, backup), b"")
    if first[:1] == bytes((STORE_HEAD,)):
        raise RefusedError(
            f"{backup.name} is a backup of a store that is not sharded: restore it with `engine kv "
            "restore`."
        )
    try:
        if first[:1] == bytes((HEAD,)):
            version, configuration = unpack_chunk(first)
            if version == VERSION:
                return decode_sharding(configuration)
    except ValueError, TypeError:  # DecodeError is a ValueError
        pass
    raise DamagedData(backup.name, 0, "it is not a backup of a sharded store")


def read_origin(file: LocalFile, backup: Snapshot) -> BackupOrigin | None:
    """Return the identity of the store that a backup was made of, and the time of the backup.
    Return None for a backup written by release 0.2, which records neither. Raises DamagedData."""
    found = [chunk for chunk in read_file_chunks(file, backup) if chunk[0] == ORIGIN]
    return BackupOrigin(*unpack_chunk(found[0])) if found else None


def read_shards(file: LocalFile, backup: Snapshot) -> Iterator[tuple[int, Iterator[bytes]]]:
    """Yield the number of each shard in a backup, with an iterator over the chunks of its snapshot.
    Read those chunks before advancing to the next shard.

    Raises RefusedError if the backup is not of a sharded store, and DamagedData if it is damaged or
    lacks a shard.
    """
    shard_count = len(read_configuration(file, backup).owners)
    missing, chunks = set(range(shard_count)), read_file_chunks(file, backup)
    for chunk in chunks:
        if chunk[0] == SHARD:
            (shard,) = unpack_chunk(chunk)
            if shard not in missing:
                raise DamagedData(backup.name, 0, f"shard {shard} is not expected")
            missing.remove(shard)
            yield shard, store_chunks(chunks)
    if missing:
        raise DamagedData(backup.name, 0, f"{len(missing)} of {shard_count} shards are missing")
