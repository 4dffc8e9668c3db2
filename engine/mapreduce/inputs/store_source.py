"""Reads the keys of a store as a job's input: writes them to a file as they were at one revision.

A range of keys is read in pages, and clients may write between two pages. The rows reveal such a
write: either a row was modified after the first page was read, or fewer of the original keys are
found than the first page counted. In that case a watch replays the changes from the first page up
to the last change that any page has seen, and these changes replace the rows.

In a sharded store, all this is done for each shard, since shards have no common revision.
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
"""Maximum number of attempts to read a consistent snapshot of a store's keys. An attempt fails if
the store has already discarded the events of the writes that happened during the read."""
TIMEOUT_SECONDS = 30.0


def save_keys(url: StoreUrl, file: IO[bytes], folder: str, *, as_pairs: bool) -> None:
    """Write the keys and values under a store URL to `file`, in key order, as encoded pairs or as
    lines. Raises JobFailed if they cannot be read as they were at one revision.

    A temporary file of the same size is created in `folder`.
    """
    encode = _pair_encoder() if as_pairs else _encode_line
    try:
        with url.connect(TIMEOUT_SECONDS) as store, TemporaryFile(dir=folder) as rows:
            for _ in range(ATTEMPTS):
                changes = _Scan(store, url.prefix, rows).replay_changes()
                if changes is not None:
                    break
            else:
                raise JobFailed(
                    f"{url} changes faster than its keys can be read at one revision; run the job "
                    "when fewer of them are written, or on a store restored from a backup."
                )
            file.writelines(encode(*row) + b"\n" for row in _merge(rows, changes))
    except OutcomeUnknown as error:
        raise ConnectionFailed(f"{url}: the store does not answer; is it up?") from error


def _pair(found: KeyValue | Event) -> tuple[bytes, bytes]:
    """Return the key and value of a row or event. Raises JobFailed if the key holds a Redis
    container, such as a list, and not a string."""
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
    """Split a store's revision into one revision for each shard. A store that is not sharded counts
    as one shard."""
    if revision <= commands.INTEGER_MAX:
        return [revision]
    return unpack_revisions(revision, revision >> 8 & 0x7FFF)  # see `pack_revisions`


class _Scan:
    """One read of all keys with a prefix. The constructor writes them to the file `rows` page by
    page, and notes signs of concurrent writes for `replay_changes`."""

    def __init__(self, store: Store, prefix: bytes, rows: IO[bytes]) -> None:
        self._store, self._prefix = store, prefix
        end = commands.prefix_end(prefix)
        page = store.page(prefix, end)
        self._revision, self._first = page.revision, _shard_revisions(page.revision)
        self._page_starts, self._page_revisions = [prefix], [page.revision]
        self._unseen_writes: dict[int, int] = {}
        """For each shard that was written while its keys were being read, the revision up to which
        its changes must still be fetched and applied to the saved keys."""
        self._unseen_deletions = page.total
        """Number of keys that existed when the scan began, but were deleted before the scan reached
        them. `replay_changes` must still find these deletions."""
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
        if created <= self._first[shard]:
            self._unseen_deletions -= 1
        if modified > self._unseen_writes.get(shard, self._first[shard]):
            self._unseen_writes[shard] = modified

    def replay_changes(self) -> dict[bytes, Event] | None:
        """Fetch the changes that happened during the scan, and return the last event of each
        changed key. Returns None if they cannot all be fetched, as when the store has discarded
        them."""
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
            if event.revision <= read_at:
                self._unseen_deletions -= 1
