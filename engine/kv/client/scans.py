"""Scans: reads of several pages that all see one state. This is the I/O-free logic that `Store` and
`AsyncStore` share; `engine.kv.state.scans` has the replicas' side."""

from __future__ import annotations

import os
from typing import TypedDict

from engine.arguments import as_integer
from engine.kv import commands
from engine.kv.client import operations
from engine.kv.client.operations import CheckedRequest, Page, PreparedRequest, Text, as_bytes
from engine.kv.client.reads import Attempt, Steps, as_range_end
from engine.kv.client.response_errors import unwrap
from engine.kv.commands import Answer
from engine.kv.messages import LOCAL, READ, WRITE
from engine.kv.state.event_history import Compacted

WRITE_SECONDS = 30.0
"""Longest wait for the log entry that opens or advances a scan."""
SHORT_SECONDS = 1.0
"""Longest wait for a request that closes a scan, and for a log entry of a local scan, which must
work without a leader."""
EMPTY_RANGE = b"\0", b"\0"  # an end of b"" would be no end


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
        page: Page | None = yield Attempt(self._request(WRITE, start, end, flags), self._seconds)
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
            yield Attempt(self._request(mode, *EMPTY_RANGE, commands.IN_SCAN), SHORT_SECONDS)

    def _request(self, mode: int, start: bytes, end: bytes, flags: int) -> PreparedRequest:
        op = commands.SCAN if mode == WRITE else commands.RANGE
        command = op, start, end, self._id, flags | commands.HOLD | commands.COUNT_ONLY
        return CheckedRequest(mode, command, False, _decode_hold, self._key)


def _decode_hold(answer: Answer, attempts: int) -> Page:
    revision, _, total, *_ = unwrap(answer, attempts)
    return Page(revision, (), False, total)


def _read_answer(request: PreparedRequest) -> Steps[Answer]:
    """Send a read of a scan's revision, and return its raw answer. If a local read finds that its
    replica lacks the revision, ask the leader."""
    request = request._replace(decode=lambda answer, _: answer)
    answers: list[Answer] = yield [request]
    if request.mode == LOCAL and answers[0][0] in (commands.FUTURE, commands.COMPACTED):
        answers = yield [CheckedRequest(READ, *request[1:])]
    return answers[0]


class RangeScan:
    """Read of a range, page by page, at one revision: see `Store.pages`.

    The caller runs `first_request`, and passes its result to `is_complete`. If that is False, it
    runs `open`, then `next_page` until `done`, and `close` in any case. So a range that fits into
    one page takes a single read.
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
        self._start, self._end = as_bytes(start), as_range_end(end)
        self._limit, self._local = as_integer(limit, "limit"), local
        self.revision = None if revision is None else commands.as_revision(revision)
        self._flags = (commands.REVERSE if reverse else 0) | (
            commands.KEYS_ONLY if keys_only else 0
        )
        self.done = False
        if after is not None:
            self._continue_after(as_bytes(after))

    def first_request(self) -> PreparedRequest:
        return self._request(self._flags)

    def is_complete(self, first: Page) -> bool:
        """Return whether no page follows this one."""
        return not first.more or len(first.found) == self._limit

    def open(self, first: Page | None, *, with_members: bool = False) -> Steps[None]:
        """Make the store keep its state. `first` is the result of `first_request`, if it was run.
        With `with_members`, the containers and expiries of the latest page can be read too."""
        self._hold, self._with_members = Hold(local=self._local), with_members
        self._unused = first
        if first is not None and self.revision is not None:
            flags = self.first_request().command[4] & ~self._flags
            yield from self._hold.open(self._start, self._end, flags)
            self._total = first.total
            return
        flags = commands.WITH_MEMBERS if with_members else 0
        held = yield from self._hold.open(self._start, self._end, flags)
        self.revision, self._total = held.revision, held.total
        if first is not None and (first.revision, first.total) != (held.revision, held.total):
            self._unused = None

    def next_page(self) -> Steps[Page]:
        """Read the next page. Raises Compacted."""
        page, self._unused, current = self._unused, None, self._hold.revision
        if page is None:
            request = self._request(self._flags | commands.IN_SCAN)
            answer = yield from _read_answer(request)
            if answer[0] == commands.COMPACTED:
                raise state_lost(answer[2])
            page, current = request.decode(answer, 1), answer[1]
            if page.total != self._total:  # the event history still shows keys that had expired
                raise state_lost(current)
        self.done, unread = self.is_complete(page), (self._start, self._end)
        if not self.done:
            self._total -= len(page.found)
            if self._limit:
                self._limit -= len(page.found)
            self._continue_after(page.found[-1].key)
            if current != self._hold.revision:
                needed = unread if self._with_members else (self._start, self._end)
                yield from self._hold.advance(*needed)
        return page

    def close(self) -> Steps[None]:
        return self._hold.close()

    def _request(self, flags: int) -> PreparedRequest:
        bounds = self._start, self._end, self._limit, flags
        return operations.page(*bounds, local=self._local, revision=self.revision)

    def _continue_after(self, key: bytes) -> None:
        if not self._flags & commands.REVERSE:
            self._start = max(self._start, commands.next_key(key))
        elif key:
            self._end = min(self._end or key, key)
        else:
            self._start, self._end = EMPTY_RANGE
