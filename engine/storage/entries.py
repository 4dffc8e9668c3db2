"""Records of the replicated log, as plain data that protocol logic without I/O can use.

Terms, indexes and votes are those of Raft (Ongaro and Ousterhout, "In Search of an Understandable
Consensus Algorithm", section 5): terms only grow, indexes begin with 1, and an entry is identified
by its index and term.
"""

from __future__ import annotations

from engine.record import Record

NOOP, COMMAND, CONFIG = 0, 1, 2
"""Kinds of log entries: an empty entry, a command for the state machine, and a membership
configuration."""


class Entry(Record):
    """One log entry. `crc` is the CRC32C of `body`, computed once, where the entry is created."""

    term: int
    kind: int
    crc: int
    body: bytes


class Append(Record):
    """Request to write entries to a group's log at the indexes `first`, `first` + 1 and so on. Any
    existing entries from `first` on are replaced.

    There is at least one entry, and `first` is at most one beyond the end of the log.
    """

    group: int
    first: int
    entries: tuple[Entry, ...]


class HardState(Record):
    """Persistent state of a group: current term, and the member voted for, or 0."""

    group: int
    term: int
    vote: int


class SnapshotMarker(Record):
    """Log record that says that a snapshot covers all entries up to index `last`. `term` is the
    term of that entry, and `config` the membership configuration at that index.

    If the log has that entry with that term, or already starts there or later, the entries after it
    stay. Otherwise the group's whole log is dropped, and continues at `last` + 1.
    """

    group: int
    last: int
    term: int
    config: bytes


LogWrite = Append | HardState | SnapshotMarker


class LogEnd(Record):
    """End of a log: the term and index of its last entry.

    Values compare as Raft compares logs (section 5.4.1): term first.
    """

    term: int
    last: int


class RecoveredLog(Record):
    """State of one Raft group, as read from the log at start-up.

    `base` marks the latest snapshot. `terms` and `sizes` (bytes of the body) describe the entries
    after it, and `configs` has (index, body) of those of kind CONFIG. `missing_until` is set if
    durable entries were lost to damage. It is the end that the log is known to have had; the member
    must not vote until its log reaches that end again.
    """

    term: int
    vote: int
    base: SnapshotMarker
    terms: list[int]
    sizes: list[int]
    configs: list[tuple[int, bytes]]
    missing_until: LogEnd | None
