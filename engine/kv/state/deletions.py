"""Summary of recent deletions, which outlasts the event history.

A key that exists shows when it was last written; a deleted one leaves no trace. With this summary a
replica can tell that a range has not changed since a revision whose events are compacted. It is not
replicated, and small: of older deletions only common prefixes are kept, so it may suspect a range
that had none.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from operator import itemgetter

RUN_KEYS = 1024
"""Number of compacted deletions that are summarized together."""
RUN_PREFIXES = 32
"""Maximum number of prefixes that stand for them."""
PREFIX_BYTES_MAX = 128
RUNS_MAX = 64

_revision = itemgetter(0)


class Deletions:
    """Deleted keys of a store after the revision `known_after`."""

    def __init__(self) -> None:
        self.known_after = 0
        self._recent: list[tuple[int, bytes]] = []
        """Revision and key of the deletions that are not summarized, in order."""
        self._runs: deque[tuple[int, dict[bytes, int]]] = deque()
        """Last revision of each summarized run, and that of each of its prefixes."""

    def add(self, revision: int, key: bytes, compacted: int) -> None:
        """Record a deletion. Those up to `compacted` may be summarized."""
        recent = self._recent
        recent.append((revision, key))
        if len(recent) > RUN_KEYS and recent[RUN_KEYS][0] <= compacted:
            self._runs.append((recent[RUN_KEYS - 1][0], _common_prefixes(recent[:RUN_KEYS])))
            del recent[:RUN_KEYS]
            if len(self._runs) > RUNS_MAX:
                self.known_after = max(self.known_after, self._runs.popleft()[0])

    def count_after(self, revision: int) -> int:
        """Return the number of keys and prefixes that `may_include` examines at most."""
        recent = len(self._recent) - bisect_right(self._recent, revision, key=_revision)
        return recent + sum([len(run) for last, run in self._runs if last > revision])

    def may_include(self, start: bytes, end: bytes | None, after: int, until: int) -> bool:
        """Return whether a key of a range may have been deleted after one revision and up to
        another, which is not a compacted one."""
        if after < self.known_after:
            return True
        end = start + b"\0" if end is None else end
        first, last = (bisect_right(self._recent, at, key=_revision) for at in (after, until))
        if any(start <= key and (key < end or not end) for _, key in self._recent[first:last]):
            return True
        return any(
            revision > after and start[: len(prefix)] <= prefix and (prefix < end or not end)
            for last, run in self._runs
            if last > after
            for prefix, revision in run.items()
        )


def _common_prefixes(deletions: list[tuple[int, bytes]]) -> dict[bytes, int]:
    """Return at most `RUN_PREFIXES` prefixes of these keys, as long as possible, each with the last
    revision of its keys."""

    def has_too_many(length: int) -> bool:
        return len({key[:length] for _, key in deletions}) > RUN_PREFIXES

    length = bisect_left(range(1, PREFIX_BYTES_MAX + 1), True, key=has_too_many)
    return {key[:length]: revision for revision, key in deletions}
