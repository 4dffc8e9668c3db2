"""Reads that take several requests, or look at an earlier revision: the I/O-free logic that `Store`
and `AsyncStore` share."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from typing import Any

from engine.arguments import as_list, invalid_argument
from engine.errors import UsageError
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.kinds import NoValue, WrongKind
from engine.kv.client.operations import KeyValue, PreparedRequest, Text, as_bytes
from engine.kv.sharding import shard_of
from engine.record import Record
from engine.runtime.forks import process_identity
from engine.sansio import SECOND, Nanos


class Attempt(Record):
    """Step of a read that may fail: its result is that of `request`, or None after an error or
    after `seconds`. If `request` opens a scan, `closing` is the step that closes it."""

    request: PreparedRequest
    seconds: float
    closing: Attempt | None = None

    def timeout(self, limit: Nanos | None) -> float:
        """Return the timeout in seconds for a client whose own timeout is `limit`."""
        return self.seconds if limit is None else min(self.seconds, limit / SECOND)


class OpenScans:
    """Steps that close the scans which a client has open. The client runs them before it closes
    its connections, since an iterator may outlive it. A copy starts empty."""

    def __init__(self) -> None:
        self._process_of: dict[Attempt, int] = {}

    def __reduce__(self) -> tuple[object, ...]:
        return OpenScans, ()

    def before(self, step: Attempt) -> None:
        if step.closing is not None:
            self._process_of[step.closing] = process_identity()

    def after(self, step: Attempt) -> None:
        self._process_of.pop(step, None)

    def close(self) -> Steps[None]:
        """Close the scans of this process, unless the store does not answer."""
        for step, process in [*self._process_of.items()]:
            if process == process_identity() and (yield step) is None:
                return


type Steps[Result] = Generator[list[PreparedRequest] | Attempt, Any, Result]
"""Type of a generator for a read that takes several rounds. It yields a list of requests to run
concurrently, or an `Attempt`. It is sent the results, and finally returns the result of the
read."""

GETS_AT_ONCE = 256
"""Number of gets that `get_many` sends together. They fit into one message, and so are answered at
one revision."""
OLD_GETS_AT_ONCE = 32
"""Number of gets at an earlier revision that are sent together. It is small, since each may have to
search the event history."""
PASSES_MAX = 4
"""Maximum number of times that `get_many` reads its keys. It reads them again if one has expired
during the read."""


def as_range_end(end: Text) -> bytes:
    """Convert the `end` argument of a client's method to bytes. Raises UsageError for None, which
    means "only the key `start`" in a command, but looks like "no end"."""
    if end is None:
        raise UsageError('The end of a range cannot be None: pass b"" for a range without end.')
    return as_bytes(end)


def check_steps(steps: object) -> None:
    """Raise UsageError unless `steps` is a generator, as `Store.run_steps` requires."""
    if not isinstance(steps, Generator):
        raise invalid_argument("steps", "a generator of lists of requests", steps)


def get_at(key: Text, revision: int, *, local: bool = False) -> PreparedRequest:
    """Read a key as it was at a revision; the result is that of `operations.get`."""
    request = row_of(key, revision, local=local)
    return request._replace(decode=lambda *answer: _string(request.decode(*answer)))


def _string(row: KeyValue | None) -> KeyValue | None:
    if row is not None and type(row.value) is NoValue:
        raise WrongKind(row.key, row.kind)
    return row


def row_of(key: Text, revision: int | None, *, local: bool = False) -> PreparedRequest:
    """Build a read of one key, of any kind, as a range with only that key. The result is a
    `KeyValue`, or None if the key does not exist."""
    request = operations.page(key, None, local=local, revision=revision)
    return request._replace(decode=lambda *answer: next(iter(request.decode(*answer).found), None))


def get_many(
    keys: Iterable[Text], revision: int | None, shard_count: Callable[[], int], *, local: bool
) -> Steps[list[KeyValue | None]]:
    """Read keys for `Store.get_many`, with `get_rows`. Raises WrongKind if one of them holds a
    container."""
    return list(map(_string, (yield from get_rows(keys, revision, shard_count, local=local))))


def get_rows(
    keys: Iterable[Text], revision: int | None, shard_count: Callable[[], int], *, local: bool
) -> Steps[list[KeyValue | None]]:
    """Read keys of any kind, all at the same revision; in a sharded store, at one revision for each
    shard. `shard_count()` is called only after the first response, since it is unknown before."""
    if isinstance(keys, str | bytes):
        raise UsageError("get_many takes a list of keys: use get for one key.")
    names = [as_bytes(key) for key in as_list(keys, "keys", "a list of keys")]
    if revision is None:
        return (yield from _get_current(names, shard_count, local=local))
    revision = commands.as_revision(revision)
    requests = [row_of(name, revision, local=local) for name in names]
    first: list[KeyValue | None] = yield requests[:1]
    shards = {shard_of(name, shard_count()) for name in names}
    if len(shards) > 1 and 0 < revision <= commands.INTEGER_MAX:
        raise UsageError(
            "These keys are in different shards, each with revisions of its own: use the revision "
            "of a range or of `info`."
        )
    return first + (yield from _in_batches(requests[1:], OLD_GETS_AT_ONCE))


def _get_current(
    names: list[bytes], shard_count: Callable[[], int], *, local: bool
) -> Steps[list[KeyValue | None]]:
    """Read the current values of keys, all at the same revision within each shard.

    To achieve that, some keys are read again at an earlier revision. Such a read still shows a key
    that has expired but is not deleted yet. If that may have happened, all keys are read once more,
    and the expired key is left out.
    """
    missing_before: dict[bytes, int] = {}
    for _ in range(PASSES_MAX):
        rows, missing = yield from _get_at_earliest(names, shard_count, local=local)
        if missing_before:
            rows = [None if _has_vanished(row, missing_before) else row for row in rows]
        if not missing or not any(_has_vanished(row, missing) for row in rows):
            break
        missing_before |= missing
    return rows


def _has_vanished(row: KeyValue | None, missing: dict[bytes, int]) -> bool:
    """Return whether the key of `row` must have expired. That is so if it has a lease, and another
    read has found it missing at or after the revision of its last write. `missing` maps each key
    that was found missing to the revision of that read."""
    return row is not None and row.lease != 0 and row.modified <= missing.get(row.key, -1)


def _get_at_earliest(
    names: list[bytes], shard_count: Callable[[], int], *, local: bool
) -> Steps[tuple[list[KeyValue | None], dict[bytes, int]]]:
    """Read keys in batches, and make the results consistent. Each batch is answered at one
    revision, and a key that may have changed since the earliest of them is read again at that
    revision.

    Return the results, and the keys that were missing at their first read, each with the revision
    of that read.
    """
    requests = [_get_with_revision(name, local=local) for name in names]
    results = yield from _in_batches(requests, GETS_AT_ONCE)
    shards = [shard_of(name, shard_count()) for name in names]
    earliest: dict[int, int] = {}
    for shard, (revision, _) in zip(shards, results, strict=True):
        earliest[shard] = min(revision, earliest.get(shard, revision))
    repeats = {
        index: row_of(names[index], earliest[shard], local=local)
        for index, (shard, (revision, found)) in enumerate(zip(shards, results, strict=True))
        if type(found) is WrongKind
        or (revision if found is None else found.modified) > earliest[shard]
    }
    answers = yield from _in_batches(list(repeats.values()), OLD_GETS_AT_ONCE)
    repeated = dict(zip(repeats, answers, strict=True))
    missing = {
        name: revision
        for name, (revision, found) in zip(names, results, strict=True)
        if found is None
    }
    return [repeated.get(index, found) for index, (_, found) in enumerate(results)], missing


def _get_with_revision(key: bytes, *, local: bool) -> PreparedRequest:
    request = operations.get_or_kind(key, local=local)
    return request._replace(decode=lambda answer, tries: (answer[1], request.decode(answer, tries)))


def _in_batches(requests: list[PreparedRequest], size: int) -> Steps[list[Any]]:
    results: list[Any] = []
    for first in range(0, len(requests), size):
        results += yield requests[first : first + size]
    return results
