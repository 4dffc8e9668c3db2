"""Summary of recently deleted keys, which reaches further back than the event history.

An existing key records when it was last written, but a deleted key leaves no trace. With this
summary a replica can prove that a watched range has not changed since a revision whose events are
compacted. The summary is small, and not replicated. For older deletions it keeps only common
prefixes, so it may report a deletion in a range that had none.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from operator import itemgetter

RUN_KEYS = 1024
"""Number of old deletions that are replaced together by one summary, which keeps only prefixes of
their keys."""
RUN_PREFIXES = 32
"""Maximum number of key prefixes that summarize one run of `RUN_KEYS` deletions."""
PREFIX_BYTES_MAX = 128
RUNS_MAX = 64

_revision = itemgetter(0)


class Deletions:
    """Record of the keys that were deleted after the revision `known_after`: recent ones exactly,
    older ones by their prefixes."""

    def __init__(self) -> None:
        self.known_after = 0
        self._recent: list[tuple[int, bytes]] = []
        """Revision and key of the deletions that are not summarized, in order."""
        self._runs: deque[tuple[int, dict[bytes, int]]] = deque()
        """Summaries of older deletions. Each is a pair: the last revision that it covers, and for
        each key prefix the revision of its last deletion."""

    def add(self, revision: int, key: bytes, compacted: int) -> None:
        """Record that `key` was deleted at `revision`. To save memory, keys that were deleted up to
        the revision `compacted` may be replaced by their common prefixes."""
        recent = self._recent
        recent.append((revision, key))
        if len(recent) > RUN_KEYS and recent[RUN_KEYS][0] <= compacted:
            self._runs.append((recent[RUN_KEYS - 1][0], _common_prefixes(recent[:RUN_KEYS])))
            del recent[:RUN_KEYS]
            if len(self._runs) > RUNS_MAX:
                self.known_after = max(self.known_after, self._runs.popleft()[0])

    def count_after(self, revision: int) -> int:
        """Return the number of keys and prefixes recorded after `revision`, as an estimate of the
        cost of `may_include`."""
        recent = len(self._recent) - bisect_right(self._recent, revision, key=_revision)
        return recent + sum([len(run) for last, run in self._runs if last > revision])

    def may_include(self, start: bytes, end: bytes | None, after: int, until: int) -> bool:
        """Return whether a key from `start` to before `end` may have been deleted after the
        revision `after` and up to `until`. False is certain, True is not. `until` must not lie
        before the compacted revision."""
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
    """Summarize deleted keys as at most `RUN_PREFIXES` prefixes, each as long as possible.

    Returns the revision of the last deletion under each prefix.
    """

    def has_too_many(length: int) -> bool:
        return len({key[:length] for _, key in deletions}) > RUN_PREFIXES

    length = bisect_left(range(1, PREFIX_BYTES_MAX + 1), True, key=has_too_many)
    return {key[:length]: revision for revision, key in deletions}
