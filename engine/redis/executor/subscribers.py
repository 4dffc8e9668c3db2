"""Numbers of pub/sub subscribers in the whole store. Each gateway reports its own to the leader of
every group (see `requests`). The numbers are not replicated: after an election, the gateways report
them again."""

from __future__ import annotations

import re
from typing import Any

from engine.redis.commands.command_table import unknown_subcommand
from engine.redis.datatypes.command import Args
from engine.redis.datatypes.patterns import PATTERN_BYTES_MAX, check_pattern, compile_glob
from engine.redis.executor.requests import ABANDONED_AFTER, Request
from engine.redis.replies import Reply
from engine.sansio import Link, Nanos

CHANNELS, PATTERNS = 0, 1


class _Reported:
    """Subscriber counts that one gateway has reported. `sequence` is the number of its last
    report."""

    def __init__(self, now: Nanos) -> None:
        self.sequence, self.renewed_at = 0, now
        self.counts: dict[tuple[int, bytes], int] = {}


class Subscribers:
    """Numbers of subscribers per channel and pattern, summed over the reports of all gateways."""

    def __init__(self) -> None:
        self._gateways: dict[Link, _Reported] = {}
        self._totals: tuple[dict[bytes, int], dict[bytes, int]] = {}, {}
        self._globs: dict[bytes, re.Pattern[bytes]] = {}

    def count(self, channel: bytes) -> int:
        """Return the number of subscriptions that match a channel, by name or by pattern. This is
        the reply to PUBLISH."""
        count, by_pattern = self._totals[CHANNELS].get(channel, 0), self._totals[PATTERNS]
        for pattern, glob in self._globs.items():
            if glob.fullmatch(channel):
                count += by_pattern[pattern]
        return count

    def describe(self, args: Args) -> Reply:
        """Return the reply to PUBSUB. Raises CommandError."""
        subcommand, (by_channel, by_pattern) = args[1].upper(), self._totals
        if subcommand == b"CHANNELS" and len(args) <= 3:
            glob = compile_glob(check_pattern(args[2]) if len(args) == 3 else b"*")
            return list(filter(glob.fullmatch, by_channel))
        if subcommand == b"NUMSUB":
            return [one for name in args[2:] for one in (name, by_channel.get(name, 0))]
        if subcommand == b"NUMPAT" and len(args) == 2:
            return len(by_pattern)
        raise unknown_subcommand("pubsub", args, ("CHANNELS", "NUMSUB", "NUMPAT", "HELP"))

    def add_report(self, report: Request) -> bool:
        """Apply a gateway's report of its subscriber counts, a `SUBSCRIPTIONS` request. Return
        False if it is invalid or an earlier report is missing; the gateway must then report
        everything again."""
        if report.sequence == 1:
            self.forget(report.link)
            self._gateways[report.link] = _Reported(report.renewed_at)
        known = self._gateways.get(report.link)
        if known is None or not all(map(_is_count, report.tasks)):
            return False
        if known.sequence == report.sequence - 1:
            known.sequence, known.renewed_at = report.sequence, report.renewed_at
            counts: Any = report.tasks
            for kind, name, count in counts:
                self._set(known, kind, name, count)
        return known.sequence == report.sequence

    def renew(self, link: Link, sequence: int, now: Nanos) -> bool:
        """Keep the subscriber counts of the gateway at `link` from expiring, and return whether all
        its reports of those counts up to number `sequence` have been received."""
        known = self._gateways.get(link) or _Reported(now)
        known.renewed_at = now
        return known.sequence >= sequence

    def forget(self, link: Link) -> None:
        if (known := self._gateways.pop(link, None)) is not None:
            for kind, name in list(known.counts):
                self._set(known, kind, name, 0)

    def forget_abandoned(self, now: Nanos) -> None:
        for link, known in list(self._gateways.items()):
            if now - known.renewed_at > ABANDONED_AFTER:
                self.forget(link)

    def _set(self, known: _Reported, kind: int, name: bytes, count: int) -> None:
        totals = self._totals[kind]
        total = totals.pop(name, 0) + count - known.counts.pop((kind, name), 0)
        if count:
            known.counts[kind, name] = count
        if total:
            totals[name] = total
        if kind == PATTERNS and not total:
            self._globs.pop(name, None)
        elif kind == PATTERNS and name not in self._globs:
            self._globs[name] = compile_glob(name)


def _is_count(item: Any) -> bool:
    if type(item) is not tuple or tuple(map(type, item)) != (int, bytes, int):
        return False
    return item[0] in (CHANNELS, PATTERNS) and len(item[1]) <= PATTERN_BYTES_MAX and item[2] >= 0
