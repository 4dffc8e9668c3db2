"""Import of the keys of a Redis server into a store.

Small keys are read many at a time, each in a transaction of its own. A large hash, list or other
container is copied in pages, and the copy is kept only if the key has not changed in Redis
meanwhile. If it has, it is read again with a single command, since paging through a busy list would
miss elements.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from engine.kv.client.json_bytes import bytes_to_json
from engine.kv.client.key_import import KeyImport, Unsupported
from engine.kv.client.key_records import KeyRecord
from engine.kv.client.kinds import key_text
from engine.kv.client.members import Rows
from engine.kv.client.store import Store
from engine.kv.state.leases import DATABASE_MARK
from engine.record import Record
from engine.redis.databases import DATABASES, key_prefix
from engine.redis.transfer.source import KeyChanged, KeyInfo, RedisSource

ATTEMPTS = 3
AT_ONCE_PAGES_MAX = 500
"""Largest size, in pages, of a container that is read with a single command after it changed during
a paged copy. Such a command blocks the Redis server while it runs."""


class Omission(Record):
    """Data that an import could not copy, with the reason. It is a key or part of one, a whole
    database (`key` is None), or the server's Redis functions (`database` is None too)."""

    database: int | None
    key: bytes | None
    reason: str

    def __str__(self) -> str:
        what = "the functions" if self.database is None else f"database {self.database}"
        what = what if self.key is None else f"{key_text(self.key)} of {what}"
        return f"{what}: {self.reason}"

    def to_json(self) -> dict[str, object]:
        key = None if self.key is None else bytes_to_json(self.key)
        return {"database": self.database, "key": key, "reason": self.reason}


class RedisImport:
    """Import of one Redis server into a store. `report` is called with an `Omission` for everything
    that cannot be copied."""

    def __init__(
        self, store: Store, source: RedisSource, report: Callable[[Omission], None]
    ) -> None:
        self._keys, self._source, self._report = KeyImport(store, "Redis"), source, report
        self._database = 0
        self.count = 0
        """Number of keys that were read, including those that have `expired`."""

    @property
    def expired(self) -> int:
        return self._keys.expired

    def run(self) -> None:
        source = self._source
        for self._database in source.databases():
            if self._database < DATABASES:
                for keys in source.scan():
                    self._copy_keys(keys)
            elif count := source.count_keys():
                reason = f"the store has only databases 0 to {DATABASES - 1} (keys: {count:,})"
                self._report(Omission(self._database, None, reason))
        if source.function_libraries:
            self._report(Omission(None, None, "the store has no FUNCTION"))

    def _leave_out(self, key: bytes, reason: str) -> None:
        self._report(Omission(self._database, key, reason))

    def _describe(self, keys: list[bytes]) -> Iterator[KeyInfo]:
        """Yield the type and size of each of `keys` that still exists in Redis. A key that the
        store cannot hold, for example because it is too large, is reported and skipped."""
        for found in self._source.describe(keys):
            name = key_prefix(self._database) + found.key
            try:
                if found.problem:
                    raise Unsupported(found.problem)
                if not self._database and name.startswith(DATABASE_MARK):
                    raise Unsupported("the store reserves its prefix for another database")
                self._keys.check_size(name, found.size if found.kind == "string" else 0)
            except Unsupported as error:
                self._leave_out(found.key, str(error))
            else:
                yield found

    def _copy_keys(self, keys: list[bytes]) -> None:
        batch: list[KeyInfo] = []
        others, pages = [], 0.0
        for found in self._describe(keys):
            if found.pages > 1:
                others.append(found.key)
                continue
            batch.append(found)
            if (pages := pages + found.pages) >= 1:
                others += self._copy_at_once(batch)
                batch, pages = [], 0.0
        for key in others + self._copy_at_once(batch):
            self._copy_alone(key)

    def _copy_at_once(self, batch: list[KeyInfo]) -> list[bytes]:
        """Copy keys by reading each one whole, in a single transaction. Return the keys for which
        that failed: those that have vanished or changed their type, and streams with consumer
        groups."""
        read, records = self._source.read(batch), []
        for record in filter(None, read):
            try:
                self._keys.check_record(self._in_store(record))
            except Unsupported as error:
                self._leave_out(record.key, str(error))
            else:
                records.append(record)
        hashes = [(one.key, one.rows) for one in records if one.rows and one.kind == "hash"]
        for (key, _), count in zip(hashes, self._source.count_expiring_fields(hashes), strict=True):
            self._report_expiring_fields(key, count)
        self._keys.write(enumerate(map(self._in_store, records)))
        self.count += len(records)
        return [found.key for found, record in zip(batch, read, strict=True) if record is None]

    def _copy_alone(self, key: bytes) -> None:
        for attempt in range(ATTEMPTS):
            found = next(self._describe([key]), None)
            if found is None:
                return
            is_busy = attempt > 0 and found.kind != "stream" and found.pages <= AT_ONCE_PAGES_MAX
            if found.kind == "string" or is_busy:
                if not self._copy_at_once([found]):
                    return
            elif self._copy_in_pages(found):
                return
        self._leave_out(key, "it changes faster than it can be read; stop its writers")

    def _copy_in_pages(self, found: KeyInfo) -> bool:
        """Copy a large hash, list or other container page by page, or report it as omitted if the
        store cannot hold it. Return False only if it changed in Redis meanwhile, so that it must be
        copied again."""
        expiring = 0

        def counted(pages: Iterable[Rows]) -> Iterator[Rows]:
            nonlocal expiring
            for rows in pages:
                if rows and found.kind == "hash":
                    expiring += sum(self._source.count_expiring_fields([(found.key, rows)]))
                yield rows

        try:
            record, pages = self._source.read_in_pages(found)
            self._keys.write_pages(self._in_store(record), counted(pages))
        except KeyChanged:
            self._source.unwatch()
            return False
        except Unsupported as error:
            self._source.unwatch()
            self._leave_out(found.key, str(error))
        else:
            self._report_expiring_fields(found.key, expiring)
            self.count += 1
        return True

    def _report_expiring_fields(self, key: bytes, count: int) -> None:
        if count:
            reason = f"only the expiry of {count:,} of its fields, which are permanent in the store"
            self._leave_out(key, reason)

    def _in_store(self, record: KeyRecord) -> KeyRecord:
        if not self._database:
            return record
        moved: KeyRecord = record._replace(key=key_prefix(self._database) + record.key)
        return moved
