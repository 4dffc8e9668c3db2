"""`--out kv://STORE?prefix=P`: each pair of a job becomes a key of the store.

The key `_manifest/P` has the job's manifest as JSON. It is written first with `"complete": false`,
and last with `"complete": true`. In between, a load only deletes stale keys and puts values, so it
can be repeated from the start.
"""

from __future__ import annotations

import io
import json
import os
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from decimal import Decimal
from typing import Any

from engine.errors import JobFailed, NotFoundError, RefusedError, UsageError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import PreparedRequest
from engine.kv.client.store import Store
from engine.kv.state.limits import Limits
from engine.mapreduce.manifest import inputs_digest
from engine.mapreduce.outputs.output_committer import parse_manifest
from engine.mapreduce.outputs.output_reader import read_output
from engine.mapreduce.outputs.output_rows import cell_text, json_bytes
from engine.mapreduce.request import Request
from engine.mapreduce.sinks.sink import SinkState
from engine.mapreduce.store_url import StoreUrl, is_store_url, parse_store_url
from engine.storage.files import unlink_if_exists

MANIFEST_PREFIX = b"_manifest/"
TIMEOUT_SECONDS = 30.0
"""Timeout for each request to the store while the output is loaded. It is long enough to outlast
several leader elections."""
BATCH_WRITES = 2048
BATCH_BYTES = 1 << 20
"""Writes to the store are sent in batches, each of which ends at this many bytes or at
`BATCH_WRITES` writes."""
_REQUEST_OVERHEAD_BYTES = 64


class StoreSink:
    """Writes a job's pairs to the keys with one prefix in a plain or sharded store. It implements
    `engine.mapreduce.sinks.sink.Sink`."""

    def __init__(self, url: str) -> None:
        self._url = parse_store_url(url)
        self._prefix = prefix = self._url.prefix
        if MANIFEST_PREFIX.startswith(prefix) or prefix.startswith(MANIFEST_PREFIX):
            raise UsageError(
                f"--out {url}: give the job a prefix of its own, as in kv://store?prefix=index/; "
                "it cannot be empty or overlap with _manifest/."
            )
        self.name = url
        cluster = self._url.cluster
        cluster = cluster if "://" in cluster else os.path.realpath(cluster)
        self.identity = str(self._url._replace(cluster=cluster))
        self._manifest_key = MANIFEST_PREFIX + prefix
        self._manifest_value: bytes | None = None
        """Value of the manifest key when this job last read or wrote it."""

    def prepare(self, request: Request) -> Request:
        """Return the request with the output format "pairs", which the load into the store reads.
        Raises UsageError for flags that only apply to files, and for an input that has keys of
        the output."""
        if request.spreadsheet or request.manifest:
            raise UsageError(f"--spreadsheet and --manifest are for files, not for {self.name}.")
        if request.output_format not in ("", "pairs") or request.compress:
            raise UsageError(f"--format and --compress are for files; {self.name} takes the pairs.")
        for name in filter(is_store_url, request.inputs):
            if self._overlaps(parse_store_url(name)):
                raise UsageError(
                    f"--out {self.name} overlaps the input {name}: the job would replace keys that "
                    "it reads; give them two prefixes of which neither begins with the other."
                )
        return request._replace(output_format="pairs")

    def _overlaps(self, source: StoreUrl) -> bool:
        if not (source.prefix.startswith(self._prefix) or self._prefix.startswith(source.prefix)):
            return False
        # A store has many names, so only a new key shows whether these two are the same. If it is
        # left behind, the next load deletes it.
        key = self._manifest_key + os.urandom(8).hex().encode()
        with self._url.connect() as store, source.connect() as other:
            store.put(key, b"")
            try:
                return other.get(key) is not None
            finally:
                store.delete(key)

    def inspect(self) -> SinkState:
        """Read from the store the manifest of an earlier job, if there is one, and whether any key
        has the output's prefix."""
        with self._url.connect() as store:
            found = store.get(self._manifest_key)
            has_keys = store.count(self._prefix, commands.prefix_end(self._prefix)) > 0
        self._manifest_value = None if found is None else found.value
        manifest = None if found is None else parse_manifest(io.BytesIO(found.value))
        if manifest is None:
            return SinkState(None, False, has_keys or found is not None)
        complete = manifest.get("complete") is True
        if complete and manifest.get("pairs") and not has_keys:
            return SinkState()  # the user has deleted the keys
        return SinkState(manifest, complete, has_keys)

    def load(self, folder: str, manifest: dict[str, Any]) -> None:
        """Write the pairs in `folder` to the store, and delete all other keys with the prefix.
        Before anything is changed, all pairs are checked against the store's limits."""
        url = self._url
        with (
            Store(url.cluster, timeout=TIMEOUT_SECONDS, token=url.keys) as store,
            _key_set(f"{folder}.keys") as keys,
        ):
            limits = Limits(*store.run(operations.limits())[: len(Limits._fields)])
            manifest = manifest | {
                "inputs": inputs_digest(manifest["inputs"]),
                "keys": sum(entry["keys"] for entry in manifest["files"]),
                "files": [],
                "pairs": self._check_pairs(folder, limits, keys),
                "load": os.urandom(8).hex(),
            }
            self._write_manifest(store, manifest | {"complete": False})
            self._write_all(store, map(operations.delete, self._stale_keys(store, keys)))
            self._write_all(store, (operations.put(*pair) for pair in self._read_pairs(folder)))
            self._write_manifest(store, manifest | {"complete": True})

    def read_files(self) -> Iterator[tuple[str, Iterator[Any]]]:
        """Yield one item: the store's URL, and an iterator over all its pairs. Keys and values are
        bytes, and the keys lack the prefix."""
        if not self.inspect().complete:
            raise NotFoundError(f"{self.name} holds no complete output of a job.")
        with self._url.connect() as store:
            found = (row for row in store.prefix(self._prefix) if row.kind == "string")
            yield self.name, ((one.key[len(self._prefix) :], one.value) for one in found)

    def _read_pairs(self, folder: str) -> Iterator[tuple[bytes, bytes]]:
        for key, value in read_output(folder):
            try:
                yield self._prefix + _key_bytes(key), _value_bytes(value)
            except (TypeError, ValueError) as error:
                raise self._cannot_load(f"the key {key!r:.200} has no text: {error}") from error

    def _check_pairs(self, folder: str, limits: Limits, keys: sqlite3.Connection) -> int:
        """Check that no key occurs twice and that each pair fits the store's limits; raise
        JobFailed if not. Insert all keys into the database `keys`, and return their number."""
        key, count = b"", 0

        def checked_keys() -> Iterator[tuple[bytes]]:
            nonlocal key, count
            for key, value in self._read_pairs(folder):
                room = limits.request_bytes - _REQUEST_OVERHEAD_BYTES - len(key)
                for what, size, limit in (
                    ("key", len(key), limits.key_bytes),
                    ("value of the key", len(value), min(limits.value_bytes, room)),
                ):
                    if size > limit:
                        raise self._cannot_load(
                            f"the {what} {_shown(key)} has {size:,} bytes, and the limit of the "
                            f"store is {limit:,}; shorten or divide it in `reduce`"
                        )
                count += 1
                yield (key,)

        try:
            keys.executemany("INSERT INTO keys VALUES (?)", checked_keys())
        except sqlite3.IntegrityError:
            raise self._cannot_load(
                f"the job has several pairs for the key {_shown(key)}, and a store keeps only "
                "one; yield one pair for each key, such as a list of the values"
            ) from None
        return count

    def _cannot_load(self, reason: str) -> JobFailed:
        return JobFailed(f"{self.name} was not changed: {reason}.")

    def _stale_keys(self, store: Store, keys: sqlite3.Connection) -> Iterator[bytes]:
        """Yield the keys to delete before the load: first the manifests of outputs whose prefixes
        begin with this one, then the keys under the prefix that the new output lacks."""
        yield from (key for key in _scan(store, self._manifest_key) if key != self._manifest_key)
        for key in _scan(store, self._prefix):
            if keys.execute("SELECT 1 FROM keys WHERE key = ?", (key,)).fetchone() is None:
                yield key

    def _write_all(self, store: Store, writes: Iterable[PreparedRequest]) -> None:
        # The writes need no sessions: one that is carried out twice has the same result.
        for batch in _batches(write._replace(deduplicate=False) for write in writes):
            found = store.run_all([*batch, operations.get(self._manifest_key)])[-1]
            if found is None or found.value != self._manifest_value:
                raise self._overtaken()

    def _write_manifest(self, store: Store, manifest: dict[str, Any]) -> None:
        value = json.dumps(manifest).encode()
        if not store.cas(self._manifest_key, self._manifest_value, value):
            raise self._overtaken()
        self._manifest_value = value

    def _overtaken(self) -> RefusedError:
        return RefusedError(f"Another job has changed {_shown(self._manifest_key)} meanwhile.")


def _key_bytes(key: Any) -> bytes:
    if isinstance(key, bytes):
        return key
    return b"null" if key is None else cell_text(key).encode("utf-8", "surrogateescape")


def _value_bytes(value: Any) -> bytes:
    is_text = isinstance(value, str | bytes | int | float | Decimal)
    return _key_bytes(value) if is_text else json_bytes(value)


def _shown(key: bytes) -> str:
    return repr(key[:200].decode("utf-8", "replace"))


def _batches(writes: Iterable[PreparedRequest]) -> Iterator[list[PreparedRequest]]:
    batch, size = [], 0
    for write in writes:
        batch.append(write)
        size += sum(map(len, write.command[1:3]))  # the key, and the value of a put
        if len(batch) >= BATCH_WRITES or size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _scan(store: Store, prefix: bytes) -> Iterator[bytes]:
    """Yield the keys with a prefix, without reading their values."""
    start, end = prefix, commands.prefix_end(prefix)
    while True:
        page = store.page(start, end, flags=commands.KEYS_ONLY)
        yield from (found.key for found in page.found)
        if not page.more:
            return
        start = commands.next_key(page.found[-1].key)


@contextmanager
def _key_set(path: str) -> Iterator[sqlite3.Connection]:
    """Yield a temporary database with the table `keys`, which may be larger than the memory."""
    unlink_if_exists(path)
    try:
        with closing(sqlite3.connect(path)) as database:
            database.executescript(
                "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -32768;"
                "CREATE TABLE keys (key BLOB PRIMARY KEY) WITHOUT ROWID"
            )
            yield database
    except sqlite3.OperationalError as error:
        raise RefusedError(f"{path} cannot be written: {error}.") from error
    finally:
        unlink_if_exists(path)
