"""Queue of a lock: its keys (`lock_keys`) in the order of their creation.

The store sorts these keys by lease id, and ids rise from grant to grant. So the two orders agree,
except where a client *overtakes* another: it gets the later lease, but creates its key first. A
waiter therefore finds the key ahead of it just below its own, or among its overtakers above. The
transaction that creates the key also reads the first and the last key above it. No overtaker can
appear later, so a waiter never has to read beyond these two, however many clients join after it.

Other keys may share the prefix. A search skips them with the list of leases, since there may be
millions.
"""

from __future__ import annotations

from math import inf

from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import KeyValue, Page, PreparedRequest, in_shard_of
from engine.kv.commands import KEYS_ONLY, REVERSE, next_key
from engine.kv.locks.lock_keys import is_lock_key, lock_key, lowest_lease_after
from engine.kv.locks.steps import Run, Steps
from engine.record import Record

NEIGHBOUR_KEYS = 4
"""Size of the first page of a search below a waiter's key."""
FIRST_PAGE_KEYS = 32
"""Size of the first page of a search that needs all keys of a range."""
PAGE_KEYS = 1000
"""Maximum size of a page. Each page of a search is four times as large as the one before."""


class SeenKey(Record):
    """Key of a holder or waiter, without its value, and a revision at which it existed."""

    row: KeyValue
    revision: int


class Place(Record):
    """Place of a client in the queue: its key, and the revision that created it."""

    key: bytes
    token: int
    ahead: SeenKey | None
    """Newest neighbour that was in the queue when the client joined, if any."""
    has_keys_below: bool
    overtakers: tuple[bytes, bytes] | None
    """Range that contains all overtakers; None if there are none."""


class KeyRemoved(Exception):
    """A waiter's key is no longer in the queue."""


def _created(entry: SeenKey) -> int:
    return entry.row.created


class LockQueue:
    """Requests to the queue with this `prefix`. They go to the shard of the key `shard`, or with
    None to all shards, and have the timeout `seconds`, or with None that of the store."""

    def __init__(self, prefix: bytes, shard: bytes | None, seconds: float | None = None) -> None:
        self._prefix, self._shard, self._seconds = prefix, shard, seconds
        self._start, self._end = lock_key(prefix, 1), lock_key(prefix, commands.INTEGER_MAX + 1)

    def join(self, lease: int, value: bytes) -> Steps[Place | None]:
        """Create the key of `lease` at the end of the queue. Return None, and change nothing, if
        the program's data has that key. Raises NotFoundError if the lease has ended."""
        key = lock_key(self._prefix, lease)
        is_unused = commands.compare(key, commands.CREATE, commands.EQUAL, 0)
        put_and_read = (
            commands.put(key, value, lease),
            commands.key_range(self._start, key, 1, KEYS_ONLY | REVERSE),
            commands.key_range(next_key(key), self._end, 1, KEYS_ONLY),
            commands.key_range(next_key(key), self._end, 1, KEYS_ONLY | REVERSE),
        )
        # In a sharded store the key must reach its own shard, also if it has the plain prefix.
        txn = yield Run(in_shard_of(key, operations.txn([is_unused], put_and_read)), self._seconds)
        if not txn.succeeded:
            return None
        below, first, last = [
            Page(revision, tuple([KeyValue(*row) for row in rows]), more, total)
            for _, revision, more, total, rows in txn.answers[1:]
        ]
        overtakers = None
        if first.total:  # a row is missing if the response was full
            start = first.found[0].key if first.found else next_key(key)
            overtakers = start, next_key(last.found[0].key) if last.found else self._end
        neighbours = [entry for page in (below, first, last) for entry in self._entries(page)]
        ahead = max(neighbours, key=_created, default=None)
        return Place(key, txn.revision, ahead, below.total > 0, overtakers)

    def first_ahead(self, place: Place) -> Steps[SeenKey | None]:
        """Return the first key for which a client that has just joined has to wait, if any."""
        if place.ahead is None and place.has_keys_below:
            return (yield from self.ahead(place))
        return place.ahead or (yield from self._overtaker(place))

    def ahead(self, place: Place) -> Steps[SeenKey | None]:
        """Return the nearest key that is older than that of `place`; None if the client holds the
        lock. Raises KeyRemoved."""
        end, size = next_key(place.key), NEIGHBOUR_KEYS
        page = yield from self._page(self._start, end, size, REVERSE)
        entries = self._entries(page)
        if not entries or (entries[0].row.key, entries[0].row.created) != place[:2]:
            raise KeyRemoved
        while not (older := [one for one in entries if _created(one) < place.token]) and page.more:
            end, size = page.found[-1].key, 4 * size
            if not entries:  # only a forward search can skip other keys
                newest = yield from self._newest_older(self._start, end, place.token)
                return newest or (yield from self._overtaker(place))
            page = yield from self._page(self._start, end, size, REVERSE)
            entries = self._entries(page)
        return max(older, key=_created) if older else (yield from self._overtaker(place))

    def oldest(self, keys_max: float = inf) -> Steps[SeenKey | None]:
        """Return the holder's key; None if the queue is empty, or longer than `keys_max`. Any key
        may be the oldest, so this reads the whole queue."""
        entries = yield from self._search(self._start, self._end, keys_max)
        return min(entries, key=_created, default=None) if len(entries) <= keys_max else None

    def _overtaker(self, place: Place) -> Steps[SeenKey | None]:
        if place.overtakers is None:
            return None
        return (yield from self._newest_older(*place.overtakers, place.token))

    def _newest_older(self, start: bytes, end: bytes, token: int) -> Steps[SeenKey | None]:
        entries = yield from self._search(start, end, inf)
        return max([one for one in entries if _created(one) < token], key=_created, default=None)

    def _search(self, start: bytes, end: bytes, keys_max: float) -> Steps[list[SeenKey]]:
        """Read the queue's keys in a range, and stop early if there are more than `keys_max`. The
        pages are read at different moments, but no key that exists throughout is missed."""
        found: list[SeenKey] = []
        size = FIRST_PAGE_KEYS
        while start < end and len(found) <= keys_max:
            page = yield from self._page(start, end, size)
            found += self._entries(page)
            if not page.more:
                break
            start, size = (yield from self._next_possible_key(page.found[-1])), 4 * size
        return found

    def _next_possible_key(self, last: KeyValue) -> Steps[bytes]:
        """Return the key at which a search continues after the row `last`."""
        if is_lock_key(self._prefix, last):
            return next_key(last.key)
        highest = commands.INTEGER_MAX - commands.AFTER_ID
        lowest = min(lowest_lease_after(self._prefix, last.key), highest)
        leases, more = yield self._run(operations.leases_after(max(0, lowest - 1)))
        if not leases and more is None:
            return self._end
        return max(next_key(last.key), lock_key(self._prefix, leases[0].id if leases else more))

    def _page(self, start: bytes, end: bytes, size: int, flags: int = 0) -> Steps[Page]:
        request = operations.page(start, end, min(size, PAGE_KEYS), KEYS_ONLY | flags)
        page: Page = yield self._run(request)
        return page

    def _entries(self, page: Page) -> list[SeenKey]:
        return [SeenKey(row, page.revision) for row in page.found if is_lock_key(self._prefix, row)]

    def _run(self, request: PreparedRequest) -> Run:
        return Run(in_shard_of(self._shard, request), self._seconds)
