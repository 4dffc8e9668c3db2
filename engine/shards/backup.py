"""Backups of a whole sharded store, in a file that contains each shard once.

The snapshot of a group contains the shards that the group serves at one moment. Snapshots are taken
until each shard was found in one of them, so shards may move meanwhile. Each shard has all writes
that were acknowledged before the backup began.

Grammar: a file of `engine.storage.snapshots` with these chunks, each of which is one byte for its
kind, and a msgpack array::

    backup = head (shard store)* end
    head   = 32 [version, configuration]     the newest one: the body of its message
    shard  = 33 [number]
    store  = head leases* … end              a snapshot of `engine.kv.state.snapshot_codec`
    end    = 34 [shards]                     their number

Shards are in any order. `engine.shards.restore` creates a new store from the file.
"""

from __future__ import annotations

import os
import secrets
import select
from collections.abc import Callable, Container, Iterator
from contextlib import closing, contextmanager
from math import inf
from time import monotonic

from engine.errors import (
    ConnectionFailed,
    DamagedData,
    EngineError,
    OutcomeUnknown,
    RefusedError,
    UsageError,
)
from engine.kv.admin.backup import existing_file_error, fetch_snapshot, open_backup, publish_file
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.client.shard_operations import unpack_revisions
from engine.kv.client.store import Store
from engine.kv.sharding import ShardConfiguration, decode_sharding, encode_sharding
from engine.kv.state.snapshot_codec import HEAD as STORE_HEAD
from engine.kv.state.snapshot_codec import pack_chunk, unpack_chunk
from engine.record import Record
from engine.replica.config import GROUP
from engine.shards.controller import ShardController
from engine.shards.group_client import GroupClient
from engine.shards.group_snapshot import read_served_shards, store_chunks
from engine.shards.local_store import (
    controllers_folder,
    endpoints_of,
    group_folder,
    group_numbers,
    is_sharded,
)
from engine.storage.files import remove_tree
from engine.storage.filesystem import LocalDirectory, LocalFile
from engine.storage.snapshots import Snapshot, SnapshotStore, read_file_chunks

VERSION = 1
HEAD, SHARD, END = 32, 33, 34
WAIT_SECONDS = 60.0
"""Time limit for shards that no group serves, because they are being moved."""
POLL_MS = 50


class SavedBackup(Record):
    """Backup that was written: its number of shards, and the size of the file."""

    shards: int
    size: int


# --- saving ---------------------------------------------------------------------------------------


def save(folder: str, path: str, *, timeout: float | None = 60.0) -> SavedBackup:
    """Write a backup of the sharded store in a folder to a new file. `timeout` is that of a group's
    snapshot. Raises EngineError."""
    if os.path.lexists(path):
        raise existing_file_error(path)
    group_numbers(folder)  # raises NotFoundError without a store
    if not is_sharded(folder):
        raise RefusedError(
            f"The store in {folder} is not sharded: back it up with `engine kv snapshot`."
        )
    with ShardController(endpoints_of(controllers_folder(folder)).clients) as controller:
        configuration = controller.query()
    count = len(configuration.owners)
    with Store(folder) as store:
        revision = store.info().revision
    revisions = unpack_revisions(revision, count) if count > 1 else [revision]
    with _scratch_folder(path) as scratch, closing(LocalDirectory(scratch)) as directory:
        writer = SnapshotStore(directory, GROUP).writer(0, 0, b"")
        writer.write(pack_chunk(HEAD, (VERSION, encode_sharding(configuration))))
        collector = ShardCollector(writer.write, dict(enumerate(revisions)))
        _collect_shards(folder, collector, scratch, timeout)
        writer.write(pack_chunk(END, (count,)))
        written = writer.finish()  # reads the file back and verifies it
        publish_file(os.path.join(scratch, written.name), path)
    return SavedBackup(count, written.size)


@contextmanager
def _scratch_folder(path: str) -> Iterator[str]:
    """Create a folder beside a new file while the block runs."""
    scratch = f"{path}.{secrets.token_hex(4)}"
    try:
        os.mkdir(scratch, 0o700)
    except OSError as error:
        raise UsageError(f"{path} cannot be created: {error.strerror}.") from None
    try:
        yield scratch
    except OSError as error:
        raise EngineError(f"{path} cannot be written: {error.strerror}.") from None
    finally:
        remove_tree(scratch)


def _collect_shards(
    folder: str, collector: ShardCollector, scratch: str, timeout: float | None
) -> None:
    """Take snapshots of the groups until no shard is missing. Raises EngineError."""
    deadline = monotonic() + WAIT_SECONDS
    while collector.missing:
        count = len(collector.missing)
        for group in group_numbers(folder):
            path = group_folder(folder, group)
            try:
                if _serves_any(path, collector.missing):
                    _add_group(path, collector, os.path.join(scratch, f"group-{group}"), timeout)
            except (ConnectionFailed, OutcomeUnknown):
                pass  # its leader has stopped: the next round asks the new one
        if len(collector.missing) < count:
            deadline = monotonic() + WAIT_SECONDS
        elif monotonic() > deadline:
            raise ConnectionFailed(
                f"No group serves {count} of the shards, so there is no backup: see `engine shards "
                "status`."
            )
        else:
            select.poll().poll(POLL_MS)


def _serves_any(folder: str, shards: Container[int]) -> bool:
    """Return whether the group in a folder serves one of these shards."""
    with GroupClient(endpoints_of(folder).clients, timeout=2.0) as client:
        answer = client.shards()
    found = () if answer is None else answer.shards
    return any(one.state == "serving" and one.shard in shards for one in found)


def _add_group(
    folder: str, collector: ShardCollector, snapshot: str, timeout: float | None
) -> None:
    """Take a snapshot of the group in a folder, and copy the missing shards."""
    fetch_snapshot(resolve_cluster(folder), snapshot, 0, timeout)
    file, header = open_backup(snapshot)
    with closing(file):
        collector.add_group(read_file_chunks(file, header._replace(name=f"snapshot of {folder}")))
    os.unlink(snapshot)


class ShardCollector:
    """Copies each shard from the snapshot of a group into a backup. `missing` has the shards that
    were not found yet, each with its revision when the backup began."""

    def __init__(self, write: Callable[[bytes], None], missing: dict[int, int]) -> None:
        self._write, self.missing = write, missing

    def add_group(self, chunks: Iterator[bytes]) -> None:
        """Copy missing shards from the snapshot of a group. Raises DamagedData."""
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
    except (ValueError, TypeError):  # DecodeError is a ValueError
        pass
    raise DamagedData(backup.name, 0, "it is not a backup of a sharded store")


def read_shards(file: LocalFile, backup: Snapshot) -> Iterator[tuple[int, Iterator[bytes]]]:
    """Yield each shard of a backup with the chunks of its snapshot, which must be read before the
    next shard. Raises DamagedData, also if a shard is missing, or RefusedError."""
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
