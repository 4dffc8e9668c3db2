"""Checks event traces of a Raft group against the safety rules of consensus.

The traces of all members of one group on one machine (the grammar is in
`engine.replica.event_trace`) are merged by their clock and processed once. The checker keeps a
state of its own: what each member wrote and what of that is synced, who voted for whom, who leads,
what is committed. It depends only on the trace format, not on the program that wrote it. This is
smart casual verification ("Smart Casual Verification of the Confidential Consortium Framework",
Howard and others, NSDI 2025).

The rules, by the names that violations have (figure 3 of the Raft paper, and more):

* *election safety*: there is one leader a term; only it sends messages as a leader and creates
  entries of this term;
* *promises*: a member votes once a term, across restarts, and it sends terms, votes and
  acknowledgements only after they are on its disk;
* *quorum*: a leader has the votes of a majority of the voters in its configuration;
* *log matching*: entries with the same index and term are the same and follow the same entry; a log
  has no gap;
* *append only*: a leader never overwrites entries, and no member overwrites committed ones;
* *leader completeness*: a leader has all entries that were committed in earlier terms before its
  election;
* *state machine safety*: all members apply the same entries, in order, once, and only committed
  ones;
* *commit*: a leader commits entries of its own term that are on the disks of a majority; followers
  commit only what a leader has committed;
* *monotone*: terms and commit indexes never decrease, and a later term that is received is adopted;
* *recovery*: after a restart a member has what was synced, and possibly more of what was being
  written;
* *tickets*: groups of writes are numbered in order, and a message that waits for one is not sent
  before it is synced;
* *members*: each member uses the last configuration in its log; a new one shares a voter with each
  quorum of the previous one, and is created only after that one and an entry of the leader's term
  are committed;
* *reads*: a read is confirmed at an index that includes everything committed when it was requested;
* *snapshots*: a snapshot ends with the last entry that was applied when it was taken.

Members without a trace are assumed to be correct, and so is everything before the first start in a
trace.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from engine.record import Record
from engine.verify.trace_reader import merge_traces
from engine.verify.trace_rules import GroupState, TooManyViolations, Violation
from engine.verify.trace_state import ReplicaState

__all__ = ["TraceReport", "Violation", "check_traces"]

LEADER_MESSAGES = ("AppendEntries", "InstallSnapshot", "TimeoutNow")
"""Messages that only a leader sends."""


class TraceReport(Record):
    """The violations that were found in the traces of a group, and counts of what the traces
    contain. `lives` is the number of times that a member was started."""

    violations: list[Violation]
    events: int
    members: int
    lives: int
    elections: int
    entries: int
    commit: int = 0
    """Last index that any member has committed."""


def check_traces(paths: Iterable[str]) -> TraceReport:
    """Check the traces of one group.

    Raises UsageError or NotFoundError if a file is not a trace.
    """
    paths = list(dict.fromkeys(paths))
    checker = _TraceChecker()
    try:
        for _, _, file, line, row in merge_traces(paths):
            checker.handle_event(paths[file], line, file, row)
    except TooManyViolations:
        pass
    return TraceReport(
        checker.violations,
        checker.events,
        len(checker.members),
        checker.lives,
        len(checker.leaders),
        len(checker.entries),
        checker.max_commit,
    )


class _TraceChecker(GroupState):
    """Processes the events of all members."""

    def __init__(self) -> None:
        super().__init__()
        self.events = self.lives = 0
        self._replicas_by_file: dict[int, ReplicaState] = {}

    def handle_event(self, path: str, line: int, file: int, row: dict[str, Any]) -> None:
        """Process one event of the member whose trace this file is."""
        self.events += 1
        self.location = (path, line)
        event = row["event"]
        if event == "life":
            self.lives += 1
            self._replicas_by_file[file] = self.on_start(row)
            return
        member = self.member = self._replicas_by_file[file]
        if row["at"] != member.iteration_at:
            self._check_iteration(member)
            member.start_iteration(row["at"])
        HANDLERS[event](self, member, row)

    def _check_iteration(self, member: ReplicaState) -> None:
        """Check two rules at the end of a member's loop iteration. It must have adopted the highest
        term that it has received. If it has changed the membership, the previous configuration and
        an entry of its own term must be committed."""
        if member.term < member.term_received:
            self.report(
                "monotone", f"received term {member.term_received}, but stays in term {member.term}"
            )
        if member.config_change is not None:
            index, previous = member.config_change
            if member.commit < previous or member.commit < member.first_own_entry:
                self.report(
                    "members",
                    f"created the configuration of entry {index} with commit index "
                    f"{member.commit}, before entries {previous} and {member.first_own_entry} were "
                    "committed",
                )

    # --- messages ---------------------------------------------------------------------------------

    def _on_send(self, member: ReplicaState, row: dict[str, Any]) -> None:
        message, term, to = row["what"], row["term"], row["to"]
        if row["after"] > member.synced_ticket:
            self.report("tickets", f"sends {message} before group {row['after']} is synced")
        if row.get("pre"):
            return  # a pre-vote promises nothing
        disk = member.durable
        if term > disk.term:
            self.report(
                "promises", f"sends a message of term {term}, but its disk has term {disk.term}"
            )
        if message == "VoteRequest":
            self.record_vote(member, term, member.node_id)
        elif message == "VoteReply" and row["granted"]:
            self.record_vote(member, term, to)
            self.granted_votes.setdefault((to, term), set()).add(member.node_id)
        elif message == "AppendReply" and row["accepted"] and term == disk.term:
            self._check_acknowledgement(member, to, row["match"])
        elif message in LEADER_MESSAGES and not member.leads_term(term):
            self.report(
                "election safety", f"sends {message} in term {term}, which it does not lead"
            )

    def _check_acknowledgement(self, member: ReplicaState, to: int, match: int) -> None:
        disk, leader = member.durable, self.members.get(to)
        if match > disk.last:
            self.report(
                "promises", f"acknowledges entry {match}, but its disk ends with entry {disk.last}"
            )
        elif leader is not None and leader.leads_term(disk.term):
            own_term, leader_term = disk.term_at(match), leader.written.term_at(match)
            if min(own_term, leader_term) >= 0 and own_term != leader_term:
                self.report(
                    "promises",
                    f"acknowledges entry {match} of term {leader_term}, but has one of term "
                    f"{own_term}",
                )

    # --- roles ------------------------------------------------------------------------------------

    def _on_role_change(self, member: ReplicaState, row: dict[str, Any]) -> None:
        role, term = row["role"], row["term"]
        if term < member.term:
            self.report("monotone", f"goes from term {member.term} back to {term}")
        leader = row["leader"]
        is_unchecked = leader == member.node_id or leader not in self.members
        if not is_unchecked and self.leaders.get(term) != leader:
            self.report(
                "election safety", f"follows member {leader}, which does not lead term {term}"
            )
        if member.role == "leader":
            member.led_term = member.term
        member.role, member.term = role, term
        if role == "leader":
            self._check_election(member, term)

    def _check_election(self, member: ReplicaState, term: int) -> None:
        leader = self.leaders.setdefault(term, member.node_id)
        if leader != member.node_id:
            self.report(
                "election safety", f"leads term {term}, which member {leader} leads as well"
            )
        disk, log = member.durable, member.written
        member.first_own_entry = log.last + 1
        if (disk.term, disk.vote) != (term, member.node_id):
            self.report("promises", f"leads term {term} without its own vote on its disk")
        voters = self.granted_votes.get((member.node_id, term), set()) | {member.node_id}
        if not self.has_quorum(log.config, voters.__contains__):
            self.report(
                "quorum", f"leads term {term} with the votes of {sorted(voters)} among {log.config}"
            )
        commits = (last for earlier, last in self.leader_commits.items() if earlier < term)
        index = max(commits, default=0)
        if (
            index > log.base
            and index in self.committed_terms
            and log.term_at(index) != self.committed_terms[index]
        ):
            self.report(
                "leader completeness",
                f"leads term {term} without entry {index}, which was committed before",
            )

    def _on_term_received(self, member: ReplicaState, row: dict[str, Any]) -> None:
        member.term_received = max(member.term_received, row["term"])

    def _on_config(self, member: ReplicaState, row: dict[str, Any]) -> None:
        if (row["voters"], row["outgoing"]) != tuple(member.written.config):
            self.report(
                "members",
                f"uses the voters {row['voters']}, but its log has {member.written.config}",
            )

    # --- commit and apply -------------------------------------------------------------------------

    def _on_commit(self, member: ReplicaState, row: dict[str, Any]) -> None:
        before, to, log = member.commit, row["to"], member.written
        member.commit = to
        if to < before:
            self.report("monotone", f"goes from commit index {before} back to {to}")
        if to > log.last:
            self.report("commit", f"commits entry {to}, but has only {log}")
        leads = member.role == "leader"
        was_committed = to <= self.max_commit or self.has_untraced_voters(log.config)
        if leads or (member.led_term and not was_committed):
            self._check_leader_commit(member, member.term if leads else member.led_term, to)
        elif not was_committed:
            self.report("commit", f"commits entry {to}, which no leader has committed")
        self.max_commit = max(self.max_commit, to)
        for index in range(max(before, log.base - 1) + 1, min(to, log.last) + 1):
            term = log.term_at(index)
            if term >= 0 and self.committed_terms.setdefault(index, term) != term:
                self.report(
                    "state machine safety",
                    f"commits entry {index} of term {term}, not {self.committed_terms[index]}",
                )

    def _check_leader_commit(self, member: ReplicaState, term: int, to: int) -> None:
        if member.written.term_at(to) != term:
            self.report(
                "commit",
                f"commits entry {to} of term {member.written.term_at(to)} as the leader of term "
                f"{term}",
            )
        holders = [node_id for node_id, other in self.members.items() if other.has_entry(to, term)]
        if not any(self.has_quorum(config, holders.__contains__) for config in member.configs):
            self.report(
                "commit",
                f"commits entry {to} of term {term}, which only {holders} have on their disks",
            )
        self.leader_commits[term] = max(to, self.leader_commits.get(term, 0))

    def _on_snapshot_loaded(self, member: ReplicaState, row: dict[str, Any]) -> None:
        last, term = row["last"], row["term"]
        if last < member.applied:
            self.report("state machine safety", f"goes from entry {member.applied} back to {last}")
        if self.committed_terms.get(last, term) != term:
            self.report(
                "state machine safety",
                f"loads a snapshot up to entry {last} of term {term}, not "
                f"{self.committed_terms[last]}",
            )
        member.applied = last

    def _on_apply(self, member: ReplicaState, row: dict[str, Any]) -> None:
        first, entries = row["first"], row["entries"]
        last = first + len(entries) - 1
        if first != member.applied + 1:
            self.report(
                "state machine safety", f"applies entry {first} after entry {member.applied}"
            )
        if last > member.commit:
            self.report(
                "state machine safety",
                f"applies entry {last}, but has committed only {member.commit}",
            )
        for index, (term, crc) in enumerate(entries, first):
            applied = (
                self.committed_terms.setdefault(index, term),
                self.applied_checksums.setdefault(index, crc),
            )
            written_crc = self.entries.get((index, term), (None,))[0]
            if applied != (term, crc) or written_crc not in (None, crc):
                self.report(
                    "state machine safety",
                    f"applies entry {index} with other content than other members, or than was "
                    "written",
                )
        member.applied = last

    # --- reads and snapshots ---------------------------------------------------------------------

    def _on_read_requested(self, member: ReplicaState, row: dict[str, Any]) -> None:
        member.read_commit_indexes[row["context"]] = self.max_commit

    def _on_read_confirmed(self, member: ReplicaState, row: dict[str, Any]) -> None:
        commit_index = member.read_commit_indexes.pop(row["context"], 0)
        if row["last"] < commit_index:
            self.report(
                "reads",
                f"confirms a read at entry {row['last']}, but entry {commit_index} was committed "
                "before the request",
            )

    def _on_snapshot_started(self, member: ReplicaState, row: dict[str, Any]) -> None:
        member.snapshot_index = member.applied

    def _on_snapshot_saved(self, member: ReplicaState, row: dict[str, Any]) -> None:
        if member.snapshot_index not in (None, row["last"]):
            self.report(
                "snapshots",
                f"has a snapshot that ends with entry {row['last']}, but contains the state after "
                f"entry {member.snapshot_index}",
            )


HANDLERS: dict[str, Callable[[_TraceChecker, ReplicaState, dict[str, Any]], None]] = {
    "write": _TraceChecker.on_write,
    "durable": _TraceChecker.on_synced,
    "say": _TraceChecker._on_send,
    "role": _TraceChecker._on_role_change,
    "commit": _TraceChecker._on_commit,
    "config": _TraceChecker._on_config,
    "load": _TraceChecker._on_snapshot_loaded,
    "apply": _TraceChecker._on_apply,
    "ask": _TraceChecker._on_read_requested,
    "read": _TraceChecker._on_read_confirmed,
    "take": _TraceChecker._on_snapshot_started,
    "taken": _TraceChecker._on_snapshot_saved,
    "hear": _TraceChecker._on_term_received,
    "end": lambda checker, member, row: None,
}
"""Method for each event."""
