"""Checks of a store besides linearizability: exactly-once writes and complete watches.

Every write has a unique token such as `<c3.17>`, and the value that it writes ends with that token.
So a watcher of all changes sees the outcome of each write, and a text that is only appended to
lists its writes.

This module has no sockets, threads or clock. All checks raise `WrongData` with an explanation;
`Undecided` means that a check has no result.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Collection, Mapping

from engine.errors import EngineError, OutcomeUnknown

UNMATCHED_MAX = 100_000
"""Maximum number of watch events that are kept until their write is acknowledged. Beyond that, the
oldest are forgotten."""


class Violation(EngineError):
    """The store has broken a guarantee."""


class WrongData(Violation):
    """A response, an event or a replica's state contradicts the writes.

    Unlike a timeout, this cannot be caused by a slow machine.
    """


class Undecided(EngineError):
    """The run has no verdict: a part of the history could not be checked, or there were too few
    operations or faults."""

    exit_code = OutcomeUnknown.exit_code


def token_of(value: str) -> str:
    """Return the token, such as `<c3.17>`, at the end of a value. It identifies the last write."""
    return value[value.rfind("<") :]


def check_append_only(
    name: str,
    text: str,
    acknowledged: Collection[str],
    unknown: Collection[str],
    refused: Collection[str],
) -> None:
    """Check a text that was only appended to. Raises WrongData.

    Each acknowledged token must be there exactly once, each token of unknown outcome at most once,
    and no other token.
    """
    counts = Counter(f"<{part}" for part in text.split("<")[1:])
    twice = [token for token, count in counts.items() if count > 1]
    if twice:
        raise WrongData(f"{name}: {twice[0]} is there {counts[twice[0]]} times.")
    lost = [token for token in acknowledged if token not in counts]
    if lost:
        raise WrongData(f"{name}: {lost[0]} was acknowledged and is lost.")
    unexpected = counts.keys() - set(acknowledged) - set(unknown)
    if unexpected:
        token = min(unexpected)
        why = "was refused" if token in refused else "was never written"
        raise WrongData(f"{name}: {token} {why}, and is there.")


class WatchChecker:
    """Checks that a watcher of all keys receives every acknowledged change once, in revision order.

    Call `on_event` for each event and `on_acknowledged` for each acknowledged write; either may
    come first. Call `forget_tokens` to free the memory for writes that cannot appear again.
    """

    def __init__(self, name: str = "a watcher") -> None:
        self.name = name
        self.revision = 0
        """Revision of the last event."""
        self.events = 0
        self._keys: set[str] = set()
        """Keys that have changed at the revision of the last event."""
        self._unmatched: dict[tuple[int, str], str] = {}
        self._expected: dict[tuple[int, str], str] = {}
        self._order: list[tuple[int, str]] = []
        self._write_revisions: dict[str, int] = {}
        self._refused_tokens: set[str] = set()

    def on_event(self, revision: int, key: str, value: str | None) -> None:
        """Handle an event; the value is None for a deleted key. Raises WrongData."""
        self.events += 1
        if revision < self.revision or (revision == self.revision and key in self._keys):
            raise WrongData(
                f"{self.name} received an event of {key} at revision {revision} after revision "
                f"{self.revision}: duplicated, or out of order."
            )
        if revision > self.revision:
            self._check_skipped(revision)
            self.revision, self._keys = revision, set()
        self._keys.add(key)
        if value is not None:
            self._record_write(token_of(value), revision)
        token = self._expected.pop((revision, key), None)
        if token is not None:
            self._check_value(revision, key, value, token)
            return
        self._unmatched[revision, key] = value or ""
        if len(self._unmatched) > UNMATCHED_MAX:
            del self._unmatched[next(iter(self._unmatched))]

    def on_acknowledged(self, revision: int, key: str, token: str) -> None:
        """Handle an acknowledged write at this revision; the token is "" for a deletion.

        Raises WrongData if the watcher has missed the write, or has seen another value for it.
        """
        if (revision, key) in self._unmatched:
            self._check_value(revision, key, self._unmatched.pop((revision, key)), token)
        elif revision < self.revision:
            raise self._missed_event(revision, key)
        else:
            self._expected[revision, key] = token
            heapq.heappush(self._order, (revision, key))

    def on_refused(self, token: str) -> None:
        """Handle a write that was certainly not executed. Raises WrongData if the watcher has seen
        it."""
        if token in self._write_revisions:
            raise self._refused_but_done(token)
        self._refused_tokens.add(token)

    def on_compacted(self, revision: int) -> None:
        """Skip all events up to this revision, which were compacted while the watcher was
        disconnected."""
        self._expected = {at: token for at, token in self._expected.items() if at[0] > revision}
        self.revision, self._keys = max(self.revision, revision), set()

    def finish(self) -> None:
        """Check that no acknowledged change is missing at the end. Raises WrongData."""
        self._check_skipped(1 << 63)

    def forget_tokens(self, tokens: Collection[str]) -> None:
        """Free the memory for these writes, given by their unique tokens. The tokens must not
        appear in any later event."""
        self._refused_tokens.difference_update(tokens)
        for token in tokens:
            self._write_revisions.pop(token, None)

    def _record_write(self, token: str, revision: int) -> None:
        if token in self._refused_tokens:
            raise self._refused_but_done(token)
        first = self._write_revisions.setdefault(token, revision)
        if first != revision:
            raise WrongData(f"{token} was executed at revision {first}, and again at {revision}.")

    def _refused_but_done(self, token: str) -> WrongData:
        return WrongData(f"{token} was refused, but executed.")

    def _check_skipped(self, revision: int) -> None:
        while self._order and self._order[0][0] < revision:
            missed = heapq.heappop(self._order)
            if missed in self._expected:
                raise self._missed_event(*missed)

    def _missed_event(self, revision: int, key: str) -> WrongData:
        return WrongData(
            f"{self.name} missed the event of {key} at revision {revision}, which was acknowledged."
        )

    def _check_value(self, revision: int, key: str, value: str | None, token: str) -> None:
        if not (value or "").endswith(token) or (not token and value):
            raise WrongData(
                f"{self.name} received {key} with {value!a:.80} at revision {revision}, at which "
                f"{token or 'its deletion'} was acknowledged."
            )


class MinimumTraffic:
    """The traffic that a run needs to be meaningful, which grows with its duration."""

    OPERATIONS_PER_SECOND = 20
    """Minimum rate of acknowledged operations in a run with faults: a tenth of the rate on an idle
    machine."""
    SECONDS_PER_FAULT_KIND = 4.0
    """A run must inject one more kind of fault for each period of this length, until it has used
    all kinds."""

    def __init__(self, seconds: float, fault_kind_count: int) -> None:
        self.seconds, self.fault_kind_count = seconds, fault_kind_count

    def shortfall(
        self,
        acknowledged: Mapping[str, int],
        operation_kinds: Collection[str],
        injected: Mapping[str, int],
        partitioned_reads: int | None,
    ) -> list[str]:
        """Return the reasons why a run had too few operations or faults to be meaningful; [] if it
        had enough.

        `acknowledged` and `injected` count the operations and the faults by kind. In a run of 10 s
        or more, each of `operation_kinds` must have been acknowledged. `partitioned_reads` is the
        number of reads answered during partitions, or None if none are required.
        """
        shortfalls = []
        count, minimum = sum(acknowledged.values()), int(self.OPERATIONS_PER_SECOND * self.seconds)
        if count < minimum:
            shortfalls.append(f"only {count} operations were acknowledged, of {minimum}")
        never = [kind for kind in operation_kinds if not acknowledged.get(kind)]
        if never and self.seconds >= 10:
            shortfalls.append(f"never acknowledged: {', '.join(never)}")
        minimum = max(1, int(self.seconds / self.SECONDS_PER_FAULT_KIND))
        minimum = min(self.fault_kind_count, minimum)
        if len(injected) < minimum:
            shortfalls.append(f"only {len(injected)} kinds of faults were injected, of {minimum}")
        if partitioned_reads == 0:
            shortfalls.append("no read was answered during a partition")
        return shortfalls
