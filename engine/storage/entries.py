"""Records of the replicated log, as plain data that protocol logic without I/O can use.

Terms, indexes and votes are those of Raft (Ongaro and Ousterhout, "In Search of an Understandable
Consensus Algorithm", section 5): terms only grow, indexes begin with 1, and an entry is identified
by its index and term.
"""

from __future__ import annotations

from engine.record import Record

NOOP, COMMAND, CONFIG = 0, 1, 2
"""Kinds of entries."""


class Entry(Record):
    """One log entry. `crc` is the CRC32C of `body`, computed once, where the entry is created."""

    term: int
    kind: int
    crc: int
    body: bytes


class Append(Record):
    """Entries with the indexes `first`, `first` + 1 …; they replace existing entries from `first`
    on.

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
    """A snapshot covers all entries up to index `last`, which has this `term`; `config` is the one
    at that index.

    If the log has that entry with that term, or already starts there or later, the entries behind
    it stay; otherwise the group's whole log is dropped and continues at `last` + 1.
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
    """Recovered state of one group.

    `terms` and `sizes` (bytes of the body) are those of the entries after `base`; `configs` are
    (index, body) of entries of kind CONFIG. `missing_until` is set if durable entries were damaged:
    the log is known to have reached this end, and the member must not vote before its log reaches
    it again.
    """

    term: int
    vote: int
    base: SnapshotMarker
    terms: list[int]
    sizes: list[int]
    configs: list[tuple[int, bytes]]
    missing_until: LogEnd | None
