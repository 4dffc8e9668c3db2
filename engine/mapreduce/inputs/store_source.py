"""The keys of a store as input: reads them as they were at one revision, and writes them to a file.

The store keeps no old values, and a range is read in pages, between which clients may write. The
rows show whether they did: one was modified after the first page, or fewer of the keys of that
moment were found than the first page counted. Then a watch replays the changes since the first
page, up to the last one that the pages have seen, and these replace the rows. In a sharded store,
all of this holds for each shard, since shards have no revision in common.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections.abc import Callable, Iterator
from tempfile import TemporaryFile
from typing import IO, TYPE_CHECKING

import msgpack  # type: ignore[import-untyped]

from engine.errors import ConnectionFailed, JobFailed, OutcomeUnknown
from engine.kv import commands
from engine.kv.client.kinds import key_text
from engine.kv.client.shard_operations import unpack_revisions
from engine.kv.sharding import shard_of
from engine.kv.state.event_history import Compacted
from engine.mapreduce.store_url import StoreUrl

if TYPE_CHECKING:
    from engine.kv.client.operations import KeyValue
    from engine.kv.client.store import Store
    from engine.kv.client.watches.watch import Event

ATTEMPTS = 3
"""Reads of the range, if the store discards its events before they are replayed."""
TIMEOUT_SECONDS = 30.0


def save_keys(url: StoreUrl, file: IO[bytes], folder: str, *, as_pairs: bool) -> bool:
    """Write the keys in their order as pairs or lines; return whether they are of one revision.

    `folder` takes a temporary file of the same size.
    """
    encode = _pair_encoder() if as_pairs else _encode_line
    try:
        with url.connect(TIMEOUT_SECONDS) as store, TemporaryFile(dir=folder) as rows:
            for _ in range(ATTEMPTS):
                changes = _Scan(store, url.prefix, rows).replay_changes()
                if changes is not None:
                    break
            file.writelines(encode(*row) + b"\n" for row in _merge(rows, changes or {}))
    except OutcomeUnknown as error:
        raise ConnectionFailed(f"{url}: the store does not answer; is it up?") from error
    return changes is not None


def _pair(found: KeyValue | Event) -> tuple[bytes, bytes]:
    """Return key and value of a string. Raises JobFailed for a container."""
    if found.kind != "string":
        raise JobFailed(
            f"The key {key_text(found.key)} holds a {found.kind}, and a job reads only strings: "
            "choose a prefix without it, or read the output of `engine kv export`."
        )
    return found.key, found.value


def _encode_line(key: bytes, value: bytes) -> bytes:
    return (key + b" " + value).replace(b"\n", b" ")


def _pair_encoder() -> Callable[[bytes, bytes], bytes]:
    from engine.mapreduce.outputs.pair_files import pair_encoder

    encode = pair_encoder()
    return lambda key, value: encode(_as_text(key), _as_text(value))


def _as_text(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def _merge(rows: IO[bytes], changes: dict[bytes, Event]) -> Iterator[tuple[bytes, bytes]]:
    rows.seek(0)
    unchanged = (row for row in msgpack.Unpacker(rows, use_list=False) if row[0] not in changes)
    written = sorted(_pair(event) for event in changes.values() if not event.deleted)
    return heapq.merge(unchanged, written)


def _shard_revisions(revision: int) -> list[int]:
    """Return the revision of each shard; a store that is not sharded counts as one."""
    if revision <= commands.INTEGER_MAX:
        return [revision]
    return unpack_revisions(revision, revision >> 8 & 0x7FFF)  # see `pack_revisions`


class _Scan:
    """Reads all pages of a range into `rows`, and records the changes that they include."""

    def __init__(self, store: Store, prefix: bytes, rows: IO[bytes]) -> None:
        self._store, self._prefix = store, prefix
        end = commands.prefix_end(prefix)
        page = store.page(prefix, end)
        self._revision, self._first = page.revision, _shard_revisions(page.revision)
        self._page_starts, self._page_revisions = [prefix], [page.revision]
        self._unseen_writes: dict[int, int] = {}
        """Revision up to which each shard must still be replayed."""
        self._unseen_deletions = page.total
        """Number of keys of the first revision that were deleted before their page was read."""
        rows.seek(0)
        rows.truncate()
        pack = msgpack.Packer().pack
        while True:
            rows.writelines([pack(_pair(row)) for row in page.found])
            for row in page.found:
                self._note_row(row.key, row.created, row.modified, page.revision)
            if not page.more:
                break
            self._page_starts.append(commands.next_key(page.found[-1].key))
            page = store.page(self._page_starts[-1], end)
            self._page_revisions.append(page.revision)

    def _note_row(self, key: bytes, created: int, modified: int, page_revision: int) -> None:
        if page_revision == self._revision:
            self._unseen_deletions -= 1
            return
        shard = shard_of(key, len(self._first))
        self._unseen_deletions -= created <= self._first[shard]
        if modified > self._unseen_writes.get(shard, self._first[shard]):
            self._unseen_writes[shard] = modified

    def replay_changes(self) -> dict[bytes, Event] | None:
        """Return the last event of each key that has changed, or None if events are missing."""
        changes: dict[bytes, Event] = {}
        if not self._unseen_writes and not self._unseen_deletions:
            return changes
        if len(_shard_revisions(self._page_revisions[-1])) != len(self._first):
            return None  # the store has become sharded
        is_whole = True
        try:
            with self._store.watch(self._prefix, prefix=True, after=self._revision) as watch:
                while self._unseen_writes or self._unseen_deletions or not is_whole:
                    event = watch.wait(TIMEOUT_SECONDS)
                    delivered = _shard_revisions(watch.after)
                    if event is None or len(delivered) != len(self._first):
                        return None
                    shard = shard_of(event.key, len(self._first))
                    self._note_event(event, changes.get(event.key), shard)
                    changes[event.key] = event
                    is_whole = delivered[shard] >= event.revision  # all events of a transaction
        except Compacted:
            return None
        return changes

    def _note_event(self, event: Event, before: Event | None, shard: int) -> None:
        if event.revision >= self._unseen_writes.get(shard, 0):
            self._unseen_writes.pop(shard, None)
        is_old_key = before is None or (not before.deleted and before.created <= self._first[shard])
        if event.deleted and is_old_key:
            page = bisect_right(self._page_starts, event.key) - 1
            read_at = _shard_revisions(self._page_revisions[page])[shard]
            self._unseen_deletions -= event.revision <= read_at
