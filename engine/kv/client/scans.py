"""Scans: reads of several pages that all see one state. This is the I/O-free logic that `Store` and
`AsyncStore` share; `engine.kv.state.scans` has the replicas' side."""

from __future__ import annotations

import os
from bisect import bisect_left
from itertools import chain
from operator import itemgetter
from time import monotonic
from typing import TypedDict

from engine.arguments import as_integer
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import (
    CheckedRequest,
    KeyValue,
    Page,
    PreparedRequest,
    Text,
    as_bytes,
)
from engine.kv.client.reads import Attempt, Steps, as_range_end
from engine.kv.client.response_errors import unwrap
from engine.kv.client.shard_operations import (
    ROWS_MIN,
    MergedAnswer,
    routing_keys,
    shard_count_of,
    unpack_revisions,
)
from engine.kv.commands import Answer
from engine.kv.messages import LOCAL, READ, WRITE
from engine.kv.state.event_history import Compacted

WRITE_SECONDS = 30.0
"""Longest wait for the log entry that opens or advances a scan."""
SHORT_SECONDS = 1.0
"""Longest wait for a request that closes a scan, and for a log entry of a local scan, which must
work without a leader."""
PAGES_AT_ONCE, FETCH_SECONDS = 16, 1.5
"""Limits of the pages of large values that are fetched together, which keeps a long link full:
their number, and the time that they are expected to take."""
EMPTY_RANGE = b"\0", b"\0"  # an end of b"" would be no end

type Bounds = tuple[bytes, bytes]


def state_lost(revision: int) -> Compacted:
    """Return the error of a scan whose state the store no longer has."""
    return Compacted(
        revision,
        "The store has dropped the state that this scan was reading, since too much has changed "
        "meanwhile: repeat it, read a smaller range, or continue after the last key.",
    )


class RangeOptions(TypedDict, total=False):
    """Keyword arguments of a range: see `Store.range`."""

    limit: int
    local: bool
    reverse: bool
    keys_only: bool
    after: Text | None
    revision: int | None


class Hold:
    """Client's handle of a scan that the store keeps open. In a sharded store, `key` restricts it
    to the shard of that key.

    The scan is opened by a log entry, so that all replicas keep it. If the group takes no such
    entry, as with full disks, a read opens it on one replica. A replica of the previous release
    ignores that too, and serves the pages from its event history.
    """

    def __init__(self, *, local: bool, key: bytes | None = None) -> None:
        self._id = 1 + (int.from_bytes(os.urandom(8)) >> 2)
        self._read_mode, self._key = LOCAL if local else READ, key
        self._seconds = SHORT_SECONDS if local else WRITE_SECONDS
        self._modes = [WRITE]
        """Modes of the requests that may have opened the scan. The last one has succeeded."""
        self.revision = 0
        """Revision of the store when the scan was last opened or advanced."""

    @property
    def is_local(self) -> bool:
        """Return whether a local read has opened the scan. Otherwise the leader has it."""
        return self._modes[-1] == LOCAL

    def open(self, start: bytes, end: bytes, flags: int) -> Steps[Page]:
        """Open the scan. Return a page without keys, with the store's revision, and with the number
        of keys unless `flags` name an earlier revision."""
        request = self._request(WRITE, start, end, flags)
        page: Page | None = yield Attempt(request, self._seconds, self._closing(WRITE))
        if page is None:
            self._modes.append(self._read_mode)
            (page,) = yield [self._request(self._read_mode, start, end, flags)]
        self.revision = page.revision
        return page

    def advance(self, start: bytes, end: bytes) -> Steps[None]:
        """Tell the store that only this range is still needed."""
        for mode in dict.fromkeys((self._modes[-1], self._read_mode)):
            request = self._request(mode, start, end, commands.IN_SCAN)
            if (page := (yield Attempt(request, self._seconds))) is not None:
                self.revision = page.revision
                return

    def close(self) -> Steps[None]:
        """Close the scan. If that fails, the store drops it later."""
        for mode in self._modes:
            yield self._closing(mode)

    def _closing(self, mode: int) -> Attempt:
        return Attempt(self._request(mode, *EMPTY_RANGE, commands.IN_SCAN), SHORT_SECONDS)

    def _request(self, mode: int, start: bytes, end: bytes, flags: int) -> PreparedRequest:
        op = commands.SCAN if mode == WRITE else commands.RANGE
        command = op, start, end, self._id, flags | commands.HOLD | commands.COUNT_ONLY
        return CheckedRequest(mode, command, False, _decode_hold, self._key)


def _decode_hold(answer: Answer, attempts: int) -> Page:
    revision, _, total, *_ = unwrap(answer, attempts)
    return Page(revision, (), False, total)


def _read_answers(requests: list[PreparedRequest]) -> Steps[list[Answer]]:
    """Send reads of a scan's revision, and return their raw answers. If a local read finds that its
    replica lacks the revision, ask the leader."""
    requests = [request._replace(decode=lambda answer, _: answer) for request in requests]
    answers: list[Answer] = yield requests
    for position, request in enumerate(requests):
        if request.mode == LOCAL and answers[position][0] in (commands.FUTURE, commands.COMPACTED):
            (answers[position],) = yield [CheckedRequest(READ, *request[1:])]
    return answers


def _after(bounds: Bounds, key: bytes, reverse: bool) -> Bounds:
    """Return the part of a range that follows a key, in the direction of reading."""
    start, end = bounds
    if not reverse:
        return max(start, commands.next_key(key)), end
    return (start, min(end or key, key)) if key else EMPTY_RANGE


class _Part:
    """Progress of a scan in one shard, or in a range of a plain store. `key` selects the shard."""

    def __init__(self, key: bytes | None, bounds: Bounds) -> None:
        self.key, self.unfetched = key, bounds
        self.seen = 0
        """Revision of the shard when the scan was last opened or advanced."""
        self.rows: list[KeyValue] = []
        """Keys that were fetched, and wait for those of other shards."""
        self.left: int | None = None
        """Number of keys that are not fetched yet, once it is known."""
        self.page_rows = 0

    @property
    def needs_page(self) -> bool:
        """Return whether to fetch a page. Doing it before `rows` is empty lets the shards fetch
        theirs together."""
        return self.left != 0 and 2 * len(self.rows) <= self.page_rows

    def add(self, page: Page, reverse: bool) -> None:
        self.rows += page.found
        self.left, self.page_rows = page.total - len(page.found), len(page.found)
        if page.found:
            self.unfetched = _after(self.unfetched, page.found[-1].key, reverse)


class RangeScan:
    """Read of a range, page by page, at one revision: see `Store.pages`.

    The caller runs `first_request`, and passes its result to `is_complete`. If that is False, it
    runs `open`, then `next_page` until `done`, and `close` in any case. So a range that fits into
    one page takes a single read. Each shard is read at its own pace, so no key is fetched twice.
    """

    def __init__(
        self,
        start: Text,
        end: Text,
        *,
        limit: int = 0,
        local: bool = False,
        reverse: bool = False,
        keys_only: bool = False,
        after: Text | None = None,
        revision: int | None = None,
    ) -> None:
        self._unread = as_bytes(start), as_range_end(end)
        self._limit, self._local, self._reverse = as_integer(limit, "limit"), local, bool(reverse)
        self._revision = None if revision is None else commands.as_revision(revision)
        self._flags = (commands.REVERSE if reverse else 0) | (
            commands.KEYS_ONLY if keys_only else 0
        )
        self._first: Answer | None = None
        self._pages_at_once = 1
        self.done = False
        if after is not None:
            self._unread = _after(self._unread, as_bytes(after), self._reverse)

    def first_request(self) -> PreparedRequest:
        request = self._request(self._unread, self._limit, self._flags)

        def decode(answer: Answer, attempts: int) -> object:
            self._first = answer
            return request.decode(answer, attempts)

        return CheckedRequest(request.mode, request.command, False, decode, None)

    def is_complete(self, page: Page) -> bool:
        """Return whether no page follows this one."""
        return not page.more or len(page.found) == self._limit

    def open(self, *, with_members: bool = False) -> Steps[None]:
        """Make the store keep its state. With `with_members`, which needs no `first_request`, the
        containers and expiries of the latest page can be read too."""
        self._hold, self._with_members = Hold(local=self._local), with_members
        first, self._first = self._first, None
        flags = commands.WITH_MEMBERS if with_members else 0
        request = self._request(self._unread, 0, flags)
        held = yield from self._hold.open(*self._unread, request.command[4])
        self._total = held.total
        if self._revision is None:
            self._revision = held.revision
            if first is not None and (first[1], first[3]) != (held.revision, held.total):
                first = None  # the store has changed since
        elif first is not None:
            self._total = first[3]
        count = shard_count_of(self._revision)
        keys = routing_keys(count) if count > 1 else [None]
        self._parts = [_Part(key, self._unread) for key in keys]
        self._note_revisions()
        if first is not None:
            answers = first.parts if isinstance(first, MergedAnswer) and count > 1 else [first]
            for part, answer in zip(self._parts, answers, strict=True):
                part.add(request.decode(answer, 1), self._reverse)

    def next_page(self) -> Steps[Page]:
        """Read the next page. Raises Compacted."""
        yield from self._divide()
        has_changed = yield from self._fetch([part for part in self._parts if part.needs_page])
        assert self._revision is not None
        total = sum([len(part.rows) + (part.left or 0) for part in self._parts])
        if total != self._total:  # the event history still shows keys that had expired
            raise state_lost(self._hold.revision)
        rows = self._take_rows()
        page, unread = Page(self._revision, tuple(rows), len(rows) < total, total), self._unread
        self.done = self.is_complete(page)
        if not self.done:
            self._total -= len(rows)
            if self._limit:
                self._limit -= len(rows)
            self._unread = _after(unread, rows[-1].key, self._reverse)
            if has_changed:
                yield from self._hold.advance(*(unread if self._with_members else self._unread))
                self._note_revisions()
        return page

    def close(self) -> Steps[None]:
        return self._hold.close()

    def _divide(self) -> Steps[None]:
        """If a plain store has large values, read the next keys alone. Then make a part of each
        page of them, so that these pages are fetched together, as those of several shards are."""
        rest = self._parts[-1]
        if (
            rest.key
            or not rest.left
            or any(p.rows or (p.left and p is not rest) for p in self._parts)
        ):
            return
        rows = max(1, rest.page_rows * 3 // 4)  # fewer, since later values may be larger
        keys_max = min(rest.left, self._limit or rest.left, commands.ROWS_MAX // 4)
        if (pages := min(self._pages_at_once, keys_max // rows)) < 2:
            self._parts = [rest]
            return
        flags = self._flags | commands.IN_SCAN | commands.KEYS_ONLY
        request = self._request(rest.unfetched, (pages - 1) * rows, flags)
        (answer,) = yield from _read_answers([request])
        if answer[0] != commands.OK:
            return  # the next page reports it
        self._parts, bounds = [], rest.unfetched
        for last in request.decode(answer, 1).found[rows - 1 :: rows]:
            (start, end), bounds = bounds, _after(bounds, last.key, self._reverse)
            self._parts.append(
                _Part(None, (bounds[1], end) if self._reverse else (start, bounds[0]))
            )
        self._parts.append(_Part(None, bounds))
        for part in self._parts:
            part.seen = rest.seen

    def _fetch(self, parts: list[_Part]) -> Steps[bool]:
        """Fetch a page of each part, and return whether one of their shards has changed."""
        if not parts:
            return False
        limit = max(ROWS_MIN, commands.ROWS_MAX // len(self._parts))
        limit, flags = min(limit, self._limit or limit), self._flags | commands.IN_SCAN
        requests = [
            operations.in_shard_of(part.key, self._request(part.unfetched, limit, flags))
            for part in parts
        ]
        began = monotonic()
        answers = yield from _read_answers(requests)
        expected = len(parts) * FETCH_SECONDS / max(monotonic() - began, 0.001)
        self._pages_at_once = min(int(expected), PAGES_AT_ONCE)
        for part, request, answer in zip(parts, requests, answers, strict=True):
            if answer[0] == commands.COMPACTED:
                raise state_lost(self._hold.revision if part.key else answer[2])
            part.add(request.decode(answer, 1), self._reverse)
        return any(answer[1] != part.seen for part, answer in zip(parts, answers, strict=True))

    def _take_rows(self) -> list[KeyValue]:
        """Remove and return the fetched keys that no unfetched key can precede, in order."""
        reverse, parts = self._reverse, self._parts

        def count_until(rows: list[KeyValue], last: bytes) -> int:
            return bisect_left(
                rows, True, key=lambda row: row.key < last if reverse else row.key > last
            )

        rows = sorted(chain(*[part.rows for part in parts]), key=itemgetter(0), reverse=reverse)
        if ends := [part.rows[-1].key for part in parts if part.left]:
            del rows[count_until(rows, max(ends) if reverse else min(ends)) :]
        del rows[min(self._limit or commands.ROWS_MAX, commands.ROWS_MAX) :]
        for part in parts if rows else ():
            del part.rows[: count_until(part.rows, rows[-1].key)]
        return rows

    def _note_revisions(self) -> None:
        """Give each part the revision at which the scan was last opened or advanced."""
        revision, count = self._hold.revision, len(self._parts)
        revisions = unpack_revisions(revision, count) if self._parts[0].key else [revision] * count
        for part, seen in zip(self._parts, revisions, strict=True):
            part.seen = seen

    def _request(self, bounds: Bounds, limit: int, flags: int) -> PreparedRequest:
        return operations.page(*bounds, limit, flags, local=self._local, revision=self._revision)
