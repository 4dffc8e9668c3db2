"""Invariants of a simulated Raft cluster, checked from outside after every event.

The checker keeps its own records: the durable content of each disk, all appended, applied and
committed entries, and the leader of each term. It does not rely on the nodes' view of these.

1. A term has at most one leader.
2. A leader only appends to its log.
3. Logs with an entry of equal index and term are equal up to that entry.
4. A leader has all committed entries.
5. All nodes apply the same entries.
6. Committed entries are on the disks of a quorum.
7. Messages promise only durable state.
8. Acknowledged entries are never lost.
9. There is one membership change at a time, and its quorums overlap.
10. A snapshot equals a replay of the log.
11. A read sees everything that was acknowledged before it (checked in `simulation`).

Invariants 1 to 5 are those of figure 3.2 in Ongaro's thesis.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from engine.kernels.checksum import crc32c
from engine.raft.leader import Leader
from engine.raft.membership import Configuration, decode_configuration
from engine.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    Message,
    VoteReply,
    VoteRequest,
)
from engine.storage.entries import (
    COMMAND,
    CONFIG,
    Append,
    Entry,
    HardState,
    LogEnd,
    LogWrite,
    RecoveredLog,
    SnapshotMarker,
)
from engine.testing.simulations.raft.simulated_node import NodeCluster, SimulatedNode
from engine.testing.simulator.counters import count_if
from engine.testing.simulator.runner import InvariantViolation


class ExpectedLog:
    """The log that a node is expected to have: its term and vote, the last entry that its snapshot
    covers (the base), and the terms of the entries after that."""

    def __init__(
        self, term: int, vote: int, base: int, base_term: int, terms: Iterable[int]
    ) -> None:
        self.term, self.vote = term, vote
        self.base, self.base_term = base, base_term
        self.terms = list(terms)

    @classmethod
    def found(cls, log: RecoveredLog) -> ExpectedLog:
        """Convert the log that a node has recovered from its disk into an `ExpectedLog`."""
        return cls(log.term, log.vote, log.base.last, log.base.term, log.terms)

    @property
    def last(self) -> int:
        return self.base + len(self.terms)

    def term_at(self, index: int) -> int:
        if index <= self.base:
            return self.base_term if index == self.base else -1
        return self.terms[index - self.base - 1] if index <= self.last else -1

    def end(self) -> LogEnd:
        return LogEnd(self.terms[-1] if self.terms else self.base_term, self.last)

    def copy(self) -> ExpectedLog:
        return ExpectedLog(**vars(self))

    def apply(self, record: Append | HardState | SnapshotMarker) -> None:
        if isinstance(record, HardState):
            self.term, self.vote = record.term, record.vote
        elif isinstance(record, Append):
            del self.terms[record.first - self.base - 1 :]
            self.terms += [entry.term for entry in record.entries]
        elif record.last > self.base and self.term_at(record.last) == record.term:
            del self.terms[: record.last - self.base]
            self.base, self.base_term = record.last, record.term
        elif record.last > self.base:
            self.terms = []
            self.base, self.base_term = record.last, record.term


class ExpectedDisk:
    """Expected disk of a node: its durable content, and the records that are being written."""

    def __init__(self) -> None:
        self.durable = ExpectedLog(0, 0, 0, 0, ())
        self.pending: list[tuple[int, list[LogWrite]]] = []
        self.damaged = False
        """True if bits were flipped since the last recovery."""
        self.promised: ExpectedLog | None = None
        """The node's log as it was before its disk was damaged; None if nothing is missing. The
        node does not vote until it has all of that log again, so its earlier acknowledgements still
        count."""

    def has_entry(self, index: int, term: int) -> bool:
        """Return whether the disk has this entry or a snapshot that covers it. An entry that was
        lost through damage counts too, since the node must restore it before it votes."""
        logs = [log for log in (self.durable, self.promised) if log is not None]
        return any(index <= log.base or log.term_at(index) == term for log in logs)


class InvariantChecker:
    """Invariant checker of one cluster."""

    def __init__(self, cluster: NodeCluster) -> None:
        self.cluster = cluster
        self.disks: dict[int, ExpectedDisk] = {}
        self.leaders: dict[int, int] = {}
        self.campaigns: set[tuple[int, int]] = set()
        self.appended: dict[tuple[int, int], tuple[int, int]] = {}
        """For each entry that any node has appended, by (index, term): its checksum, and the term
        of the entry before it."""
        self.applied_log: list[tuple[int, int, int]] = [(0, 0, 0)]
        """Applied entries by index: term, checksum of the body, digest of all commands up to it."""
        self.commit_index = self.commit_term = 0
        """Index and term of the last entry that any node has committed."""

    def disk(self, member: int) -> ExpectedDisk:
        disk = self.disks.get(member)
        if disk is None:
            disk = self.disks[member] = ExpectedDisk()
        return disk

    # --- disk ------------------------------------------------------------------------------------

    def on_write(self, node: SimulatedNode, records: list[LogWrite]) -> None:
        """Note that a node has begun to write these log records, which are not durable until they
        are synced."""
        disk = self.disk(node.member_id)
        ticket = disk.pending[-1][0] + 1 if disk.pending else node.raft.write_ticket
        disk.pending.append((ticket, records))
        replaced_from = 1 << 62
        for record in reversed(records):
            if type(record) is Append:
                self._check_applied_kept(node, record, replaced_from)
                replaced_from = min(replaced_from, record.first)
        for at, record in enumerate(records):
            if type(record) is Append:
                self._check_append(node, record)
            elif type(record) is SnapshotMarker and self._discards_log(disk, records[:at], record):
                node.last_written_index = record.last

    def _discards_log(
        self, disk: ExpectedDisk, previous: list[LogWrite], base: SnapshotMarker
    ) -> bool:
        """Return whether the snapshot `base` replaces the whole log. It does if the log lacks the
        snapshot's last entry, or has an entry of another term at that index."""
        log = disk.durable.copy()
        earlier = [record for _, records in disk.pending[:-1] for record in records]
        for record in earlier + previous:
            log.apply(record)
        return log.base < base.last and log.term_at(base.last) != base.term

    def _check_applied_kept(self, node: SimulatedNode, record: Append, replaced_from: int) -> None:
        """Check that an append does not overwrite a committed and applied entry with one of another
        term (invariant 5). Entries from the index `replaced_from` on are exempt, because a later
        record of the same write replaces them again."""
        applied = self.applied_log
        for index, entry in enumerate(record.entries, record.first):
            if index >= min(replaced_from, node.raft.commit_index + 1, len(applied)):
                break
            if applied[index][0] != entry.term:
                raise InvariantViolation(f"5: {node} replaces entry {index}, which was committed")

    def _check_append(self, node: SimulatedNode, record: Append) -> None:
        """Check invariants 3 (index and term identify an entry and all before it) and 2 (leaders
        only append)."""
        raft = node.raft
        counters = self.cluster.counters
        if raft.leader == node.member_id and record.first <= node.last_written_index:
            raise InvariantViolation(f"2: {node} is leader, but replaces entry {record.first}")
        count_if(counters, "truncated", record.first <= node.last_written_index)
        node.last_written_index = record.first + len(record.entries) - 1
        previous = raft.log.term(record.first - 1)
        for index, entry in enumerate(record.entries, record.first):
            key = (entry.crc, previous)
            if self.appended.setdefault((index, entry.term), key) != key and previous >= 0:
                raise InvariantViolation(f"3: two different entries {index} of term {entry.term}")
            previous = entry.term
            if entry.kind == CONFIG and raft.leader == node.member_id:
                self._check_configuration_change(node, index, entry)

    def _check_configuration_change(self, node: SimulatedNode, index: int, entry: Entry) -> None:
        """Check that a leader makes one membership change at a time, with overlapping quorums, and
        only after it has committed an entry of its own term (invariant 9)."""
        current = node.raft.membership.configuration_at(index - 1)
        new = decode_configuration(entry.body)
        self.cluster.counters["change appended"] += 1
        count_if(self.cluster.counters, "joint", new.joint)
        if not _quorums_overlap(current, new):
            raise InvariantViolation(
                f"9: {current.voters} and {new.voters} have quorums that do not overlap"
            )
        role = node.raft.role
        assert type(role) is Leader
        if node.raft.membership.index_before(index) > node.raft.commit_index:
            raise InvariantViolation("9: two membership changes at once")
        if node.raft.commit_index < role.term_start_index:
            raise InvariantViolation(
                f"9: {node} changes members before it has committed an entry of its own term"
            )

    def on_synced(self, node: SimulatedNode, ticket: int) -> None:
        """Record that a node's groups of writes up to the number `ticket` are durable."""
        disk = self.disk(node.member_id)
        while disk.pending and disk.pending[0][0] <= ticket:
            for record in disk.pending.pop(0)[1]:
                disk.durable.apply(record)
        if disk.promised is not None and disk.durable.end() >= disk.promised.end():
            disk.promised = None
            self.cluster.counters["repaired"] += 1

    def on_recovered(self, node: SimulatedNode, recovered: RecoveredLog) -> None:
        """Check the log that a restarted node has read from its disk. It must have all synced
        records, possibly followed by the first of those that were still being written. If the disk
        was damaged, the node must know that entries may be missing."""
        for finding in node.log.findings:
            self.cluster.counters["damage found" if finding.damage else "torn"] += 1
        disk = self.disk(node.member_id)
        log = disk.durable.copy()
        node.last_written_index = recovered.base.last + len(recovered.terms)
        if recovered.missing_until is not None or disk.damaged:
            self._check_damaged_recovery(node, recovered)
            return
        found = ExpectedLog.found(recovered)
        pending = [record for _, records in disk.pending for record in _split_entries(records)]
        for record in pending:
            if vars(log) == vars(found):
                break
            log.apply(record)
        if vars(log) != vars(found):
            raise InvariantViolation(
                f"8: {node.name} recovered {recovered}, but had {vars(disk.durable)}"
            )
        disk.durable, disk.pending = log, []

    def _check_damaged_recovery(self, node: SimulatedNode, recovered: RecoveredLog) -> None:
        disk = self.disk(node.member_id)
        durable_end = disk.durable.end()
        log, found = disk.durable, ExpectedLog.found(recovered)
        end = found.end()
        if max(end, recovered.missing_until or end) < durable_end:
            raise InvariantViolation(
                f"8: {node.name} dropped {durable_end} silently; its log ends at {end}"
            )
        if (recovered.term, recovered.vote) < (log.term, 0) or (
            recovered.term == log.term and log.vote not in (0, recovered.vote)
        ):
            raise InvariantViolation(f"7: {node.name} forgot {log.term, log.vote}: {recovered}")
        for index, term in enumerate(recovered.terms, recovered.base.last + 1):
            if (index, term) not in self.appended:
                raise InvariantViolation(f"8: {node.name} invents entry {index} of term {term}")
        if recovered.missing_until is not None:
            self.cluster.counters["lost"] += 1
            if disk.promised is None or disk.promised.end() < disk.durable.end():
                disk.promised = disk.durable
        disk.damaged = False
        disk.durable, disk.pending = found, []

    # --- messages --------------------------------------------------------------------------------

    def on_sent(self, node: SimulatedNode, message: object) -> None:
        """Check invariant 7: terms, votes and acknowledgements are durable before the sender
        mentions them."""
        assert isinstance(message, Message), message
        log = self.disk(node.member_id).durable
        self.cluster.counters[type(message).__name__] += 1
        if isinstance(message, (VoteRequest, VoteReply)) and message.pre:
            return
        if type(message) in (AppendEntries, InstallSnapshot) and message.term < node.replied_term:
            raise InvariantViolation(
                f"1: {node} still leads after a reply with term {node.replied_term}"
            )
        if message.term > log.term:
            raise InvariantViolation(
                f"7: {node} sends a message in term {message.term}, but its disk has {log.term}"
            )
        if message.term < log.term:
            return  # it was true when the message was created
        if type(message) is VoteRequest:
            self._check_campaign(node, message, log)
        if type(message) is VoteReply and message.granted:
            self.cluster.last_voter = node.name
            if log.vote != message.to:
                raise InvariantViolation(f"7: {node} grants a vote that is not durable")
        if type(message) is AppendReply and message.accepted and message.match > log.last:
            raise InvariantViolation(f"7: {node} acknowledges {message.match}, but has {log.last}")

    def _check_campaign(self, node: SimulatedNode, request: VoteRequest, log: ExpectedLog) -> None:
        if log.vote != node.member_id:
            raise InvariantViolation(f"7: {node} is a candidate, but its own vote is not durable")
        if (request.term, node.member_id) not in self.campaigns:
            self.campaigns.add((request.term, node.member_id))
            self.cluster.counters["campaigns"] += 1

    # --- nodes -----------------------------------------------------------------------------------

    def check_node(self, node: SimulatedNode) -> None:
        """Check Raft's invariants for a node that has just become leader or advanced its commit
        index. Call it after each of the node's loop iterations."""
        raft = node.raft
        if type(raft.role) is Leader and self.leaders.get(raft.term) != node.member_id:
            self._check_leader(node)
        if raft.commit_index > node.checked_commit:
            self._check_commit(node)
        node.configuration = raft.membership.current

    def _check_leader(self, node: SimulatedNode) -> None:
        raft = node.raft
        leader = self.leaders.setdefault(raft.term, node.member_id)
        if leader != node.member_id:
            raise InvariantViolation(f"1: {leader} and {node.member_id} lead term {raft.term}")
        self.cluster.counters["leaders elected"] += 1
        self.cluster.on_leader_elected(node)
        index = self.commit_index
        if index > raft.log.base and raft.log.term(index) != self.commit_term:
            raise InvariantViolation(f"4: {node} is leader without committed entry {index}")

    def _check_commit(self, node: SimulatedNode) -> None:
        """Record a node's new commit index. If the node is a leader and the first to commit that
        entry, check that the entry is on the disks of a quorum (invariant 6)."""
        raft = node.raft
        node.checked_commit = index = raft.commit_index
        if index <= self.commit_index:
            return
        term = raft.log.term(index)
        if type(raft.role) is Leader:
            # Either configuration may have been active at the time of counting; it may be older
            # than the last entry of the log.
            configurations = (raft.membership.current, node.configuration)
            if not any(self._is_on_quorum(c, index, term) for c in configurations):
                raise InvariantViolation(f"6: {node} commits {index}, which is on too few disks")
            self.cluster.on_commit(node)
            first_term = raft.log.term(self.commit_index + 1)
            count_if(self.cluster.counters, "committed indirectly", first_term not in (term, -1))
        self.commit_index, self.commit_term = index, term

    def _is_on_quorum(self, configuration: Configuration, index: int, term: int) -> bool:
        for half in (configuration.voters, configuration.outgoing):
            holders = [member for member in half if self.disk(member).has_entry(index, term)]
            if half and 2 * len(holders) <= len(half):
                return False
        return True

    # --- state machines --------------------------------------------------------------------------

    def on_applied(self, node: SimulatedNode, index: int, entry: Entry) -> None:
        """Check that a node applies the same entry at this index as all other nodes (invariants 5
        and 8)."""
        applied = self.applied_log
        if index < len(applied):
            expected = applied[index]
            if expected[:2] != (entry.term, entry.crc):
                raise InvariantViolation(f"5: {node} applies {entry} at {index}, not {expected}")
            return
        assert index == len(applied), (index, len(applied))
        digest = applied[-1][2]
        if entry.kind == COMMAND:
            digest = crc32c(entry.body, digest)
        count_if(self.cluster.counters, "change committed", entry.kind == CONFIG)
        applied.append((entry.term, entry.crc, digest))
        self.cluster.counters["applied"] += 1

    def on_snapshot_loaded(
        self, node: SimulatedNode, previous: int, index: int, digest: int
    ) -> None:
        """Check that a loaded snapshot equals a replay of the log (invariant 10), and is not older
        than the entry `previous`, which the node had applied."""
        if index < previous:
            raise InvariantViolation(
                f"10: {node.name} goes back from {previous} to a snapshot of {index}"
            )
        if index >= len(self.applied_log) or self.applied_log[index][2] != digest:
            raise InvariantViolation(
                f"10: {node.name} loads a snapshot of {index} that differs from a replay"
            )
        count_if(self.cluster.counters, "installed", node.raft.log.base == index)


def _split_entries(
    records: Iterable[Append | HardState | SnapshotMarker],
) -> Iterator[Append | HardState | SnapshotMarker]:
    """Yield the log records, with each append of several entries split into one append per entry. A
    crash may leave any prefix of the result on the disk."""
    for record in records:
        if isinstance(record, Append):
            for index, entry in enumerate(record.entries, record.first):
                yield record._replace(first=index, entries=(entry,))
        else:
            yield record


def _quorums_overlap(current: Configuration, new: Configuration) -> bool:
    """Return whether every quorum of one configuration overlaps every quorum of the other."""
    if current.joint or new.joint:
        joint, plain = (current, new) if current.joint else (new, current)
        return plain.voters in (joint.voters, joint.outgoing)
    return len(set(current.voters) ^ set(new.voters)) <= 1
