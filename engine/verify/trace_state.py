"""State of each member as the trace checker expects it (`engine.verify.trace_checker`)."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Any

from engine.verify.trace_reader import CONFIG_ENTRY

Position = tuple[int, int]
"""Term and index of a log entry. Some uses have the index first, such as the base of a log."""
Config = tuple[list[int], list[int]]
"""Voters, and outgoing voters while a joint configuration is in effect."""


class ExpectedLog:
    """The log that a member is expected to have: its term and vote, the last entry that its
    snapshot covers (the base), and the terms of the entries after that."""

    def __init__(self, term: int, vote: int, base: Position, terms: list[int]) -> None:
        self.term, self.vote, self.terms = term, vote, terms
        self.base, self.base_term = base
        self.configs: list[tuple[int, Config]] = [(self.base, ([], []))]

    def copy(self) -> ExpectedLog:
        other = ExpectedLog(self.term, self.vote, (self.base, self.base_term), self.terms[:])
        other.configs = self.configs[:]
        return other

    @property
    def last(self) -> int:
        return self.base + len(self.terms)

    @property
    def end(self) -> Position:
        """Term and index of the last entry. Of two logs, the one with the greater pair is more up
        to date."""
        return (self.terms[-1] if self.terms else self.base_term), self.last

    @property
    def config(self) -> Config:
        return self.configs[-1][1]

    def term_at(self, index: int) -> int:
        """Return the term of an entry, -1 if it is unknown."""
        if index == self.base:
            return self.base_term
        if index < self.base:
            return 0 if index == 0 else -1
        return self.terms[index - self.base - 1] if index <= self.last else -1

    def apply_record(self, record: list[Any]) -> None:
        """Update the log with a record that the member has written: a term and vote, appended
        entries, or a snapshot. The record is applied even if it breaks a rule of Raft."""
        kind, first = record[:2]
        if kind == "state":
            self.term, self.vote = record[1:]
        elif kind == "append":
            if not self.base < first <= self.last + 1:
                self._reset(first - 1, -1, self.config)
            del self.terms[first - self.base - 1 :]
            while len(self.configs) > 1 and self.configs[-1][0] >= first:
                self.configs.pop()
            for index, entry in enumerate(record[2], first):
                self.terms.append(entry[0])
                if entry[1] == CONFIG_ENTRY:
                    self.configs.append((index, (entry[3], entry[4])))
        elif first > self.base:
            config = (record[3], record[4])
            if self.term_at(first) == record[2]:
                later_configs = [config_ for config_ in self.configs if config_[0] > first]
                del self.terms[: first - self.base]
                self.base, self.base_term = first, record[2]
                self.configs = [(first, config), *later_configs]
            else:
                self._reset(first, record[2], config)

    def _reset(self, base: int, term: int, config: Config) -> None:
        self.base, self.base_term, self.terms = base, term, []
        self.configs = [(base, config)]

    def __str__(self) -> str:
        return f"term {self.term}, vote {self.vote}, entries {self.base + 1} to {self.end}"

    def matches(self, other: ExpectedLog) -> bool:
        """Return whether two logs have the same term, vote and entries. Entries that either log has
        compacted into a snapshot are not compared."""
        if (self.term, self.vote, self.end) != (other.term, other.vote, other.end):
            return False
        first = max(self.base, other.base)
        return self.terms[first - self.base :] == other.terms[first - other.base :]


class ReplicaState:
    """State of one member since its last start."""

    def __init__(self, node_id: int) -> None:
        self.node_id = node_id
        self.written = ExpectedLog(0, 0, (0, 0), [])
        self.durable = self.written.copy()
        self.promised: ExpectedLog | None = None
        """The member's log as it was before its disk was damaged; None if nothing is missing. The
        member does not vote until it has all of that log again."""
        self.pending: deque[tuple[int, list[list[Any]]]] = deque()
        self.start(self.written, 0)

    def start(self, found: ExpectedLog, commit: int) -> None:
        self.durable, self.written = found, found.copy()
        self.pending.clear()
        self.synced_ticket = self.written_ticket = 0
        self.role, self.term, self.commit, self.applied = "", found.term, commit, 0
        self.term_received = self.first_own_entry = 0
        """`term_received` is the highest term that the member has received in a message. If it
        leads, `first_own_entry` is the index of the first entry of its term."""
        self.config_change: tuple[int, int] | None = None
        """If the member has appended a configuration in this loop iteration: its index, and the
        index of the previous configuration."""
        self.read_commit_indexes: dict[int, int] = {}
        """Commit index of the group when each read was requested, by the read's context."""
        self.snapshot_index: int | None = None
        """Last entry of the snapshot that is being taken."""
        self.iteration_at = -1
        self.led_term = 0
        """Term that the member led earlier in this loop iteration, if it has stepped down since;
        otherwise 0."""
        self.configs = [found.config]
        """Configurations that were in effect during this loop iteration."""

    def start_iteration(self, time: int) -> None:
        self.iteration_at, self.led_term, self.config_change = time, 0, None
        self.configs = [self.written.config]

    def leads_term(self, term: int) -> bool:
        return (self.role == "leader" and self.term == term) or 0 < self.led_term == term

    def has_entry(self, index: int, term: int) -> bool:
        """Return whether the entry is on the member's disk or in its snapshot, or was there before
        the disk was damaged."""
        logs = (self.durable, self.promised) if self.promised else (self.durable,)
        return any(index <= log.base or log.term_at(index) == term for log in logs)

    def __str__(self) -> str:
        return f"member {self.node_id}"


def split_appends(records: Iterable[list[Any]]) -> Iterable[list[Any]]:
    """Yield the log records, with each append of several entries split into one append per entry,
    since a crash may keep only the first entries."""
    for record in records:
        if record[0] == "append":
            for index, entry in enumerate(record[2], record[1]):
                yield ["append", index, [entry]]
        else:
            yield record
