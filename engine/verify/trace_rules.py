"""Rules about what the members of a group write to disk (`engine.verify.trace_checker`)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from engine.errors import UsageError
from engine.record import Record
from engine.verify.trace_reader import CONFIG_ENTRY
from engine.verify.trace_state import Config, ExpectedLog, Position, ReplicaState, split_appends

VIOLATIONS_MAX = 100
"""Number of violations after which the check of a trace stops."""
START_ENTRIES_MAX = 100_000_000
"""Maximum number of log entries that a member may have at a start. The check needs about 250 bytes
of memory for each."""


class Violation(Record):
    """A broken rule, and the line of the trace that shows it."""

    rule: str
    what: str
    file: str
    line: int


class TooManyViolations(Exception):
    """Raised to stop the check after `VIOLATIONS_MAX` violations, since further ones would mostly
    follow from these."""


class GroupState:
    """What the trace checker knows about a whole Raft group, with the checks of its members' writes
    and restarts."""

    member: ReplicaState
    """The member whose event is checked now."""
    location: tuple[str, int]
    """File and line of the event that is being checked."""

    def __init__(self) -> None:
        self.violations: list[Violation] = []
        self.members: dict[int, ReplicaState] = {}
        self.entries: dict[tuple[int, int], tuple[int | None, int, int]] = {}
        """Checksum, kind, and the previous entry's term, by index and term."""
        self.votes: dict[tuple[int, int], int] = {}
        """The candidate that each member has voted for, by (member, term)."""
        self.granted_votes: dict[tuple[int, int], set[int]] = {}
        """Members that granted their vote, by candidate and term."""
        self.leaders: dict[int, int] = {}
        self.committed_terms: dict[int, int] = {}
        """Term of each committed entry, by index."""
        self.applied_checksums: dict[int, int] = {}
        """Checksum of each applied entry, by index."""
        self.leader_commits: dict[int, int] = {}
        """Last index that the leader of each term has committed."""
        self.max_commit = 0
        """Last index that any member has committed."""

    def report(self, rule: str, description: str) -> None:
        """Add a violation by the current member."""
        self.violations.append(Violation(rule, f"{self.member} {description}", *self.location))
        if len(self.violations) >= VIOLATIONS_MAX:
            raise TooManyViolations

    def has_untraced_voters(self, config: Config) -> bool:
        """Return whether some voters have no trace."""
        return any(voter not in self.members for voters in config for voter in voters)

    def has_quorum(self, config: Config, agrees: Callable[[int], bool]) -> bool:
        """Return whether `agrees` holds for a majority of the voters and, in a joint configuration,
        also for a majority of the outgoing voters. Members without a trace count as agreeing."""
        return bool(config[0]) and all(
            2 * sum(voter not in self.members or agrees(voter) for voter in voters) > len(voters)
            for voters in config
            if voters
        )

    # --- restarts ---------------------------------------------------------------------------------

    def on_start(self, row: dict[str, Any]) -> ReplicaState:
        """Handle the trace event `row`, in which a member starts or restarts. Check the log that
        the member found on its disk, and return its state."""
        if sum(max(0, count) for _, count in row["terms"]) > START_ENTRIES_MAX:
            path, line = self.location
            raise UsageError(
                f"{path}, line {line} starts with a log of more than {START_ENTRIES_MAX:,} "
                "entries, too many to check: record the trace after a snapshot."
            )
        terms = [term for term, count in row["terms"] for _ in range(count)]
        found = ExpectedLog(row["term"], row["vote"], tuple(row["base"]), terms)
        configs = [(index, (voters, outgoing)) for index, voters, outgoing in row["configs"]]
        found.configs = configs or found.configs
        snapshot_index, lost = row["commit"], row.get("lost") and tuple(row["lost"])
        is_new = row["member"] not in self.members
        member = self.member = self.members.setdefault(row["member"], ReplicaState(row["member"]))
        if not is_new:
            self._check_recovery(member, found, lost)
        else:
            if lost is not None:
                member.promised = ExpectedLog(0, 0, (lost[1], lost[0]), [])
            self.max_commit = max(self.max_commit, snapshot_index)
        previous_term = found.base_term
        for index, term in enumerate(terms, found.base + 1):
            self.entries.setdefault((index, term), (None, 0, previous_term))
            previous_term = term
        snapshot = row.get("snapshot")
        if found.base > (snapshot[0] if snapshot else 0):
            self.report(
                "recovery",
                f"starts with a log after entry {found.base}, but no snapshot has the entries "
                "before",
            )
        if snapshot_index > self.max_commit:
            self.report(
                "recovery",
                f"has a snapshot up to entry {snapshot_index}, which no member has committed",
            )
        member.start(found, snapshot_index)
        return member

    def _check_recovery(
        self, member: ReplicaState, found: ExpectedLog, lost: Position | None
    ) -> None:
        expected, promised = member.durable, member.promised
        end = found.end
        if lost is None:
            if promised is not None and end < promised.end:
                self.report(
                    "recovery", f"no longer knows that it lost entries up to {promised.end}"
                )
            for _, records in member.pending:
                for record in split_appends(records):
                    if expected.matches(found) or found.matches(expected):
                        return
                    expected.apply_record(record)
            if not expected.matches(found):
                self.report("recovery", f"had {expected} on its disk, but starts with {found}")
            return
        if max(end, lost) < expected.end:
            self.report(
                "recovery", f"had {expected} on its disk, but knows only of {max(end, lost)}"
            )
        if (found.term, found.vote) < (expected.term, 0) or (
            found.term == expected.term and expected.vote not in (0, found.vote)
        ):
            self.report("recovery", f"has lost the term or vote of {expected}: {found}")
        if promised is None or promised.end < expected.end:
            member.promised = expected

    # --- writes -----------------------------------------------------------------------------------

    def on_write(self, member: ReplicaState, row: dict[str, Any]) -> None:
        member.written_ticket += 1
        if row["ticket"] != member.written_ticket:
            self.report(
                "tickets", f"writes group {row['ticket']} instead of group {member.written_ticket}"
            )
            member.written_ticket = row["ticket"]
        for record in row["records"]:
            if record[0] == "state":
                self._check_hard_state(member, *record[1:])
            elif record[0] == "append":
                self._check_append(member, *record[1:])
            member.written.apply_record(record)
        member.pending.append((row["ticket"], row["records"]))
        member.configs.append(member.written.config)

    def _check_hard_state(self, member: ReplicaState, term: int, vote: int) -> None:
        log = member.written
        if term < log.term:
            self.report("monotone", f"writes term {term} after term {log.term}")
        if term == log.term and log.vote not in (0, vote):
            self.report("promises", f"voted for {log.vote} in term {term}, now for {vote}")

    def _check_append(self, member: ReplicaState, first: int, entries: list[list[Any]]) -> None:
        log = member.written
        if first <= member.commit:
            self.report(
                "append only", f"overwrites entry {first}, but has committed {member.commit}"
            )
        if member.role == "leader" and first <= log.last:
            self.report("append only", f"leads, but overwrites entry {first}")
        if first <= log.last and log.term_at(first) == entries[0][0]:
            self.report("append only", f"overwrites entry {first} with the same entry")
        if not log.base < first <= log.last + 1:
            self.report("log matching", f"writes entry {first} to a log of {log}")
        previous_term = log.term_at(first - 1)
        for index, (term, kind, crc, *config) in enumerate(entries, first):
            if term < previous_term:
                self.report(
                    "log matching",
                    f"writes entry {index} of term {term} after one of term {previous_term}",
                )
            known = self.entries.get((index, term))
            if known is None:
                self._check_new_entry(member, index, term)
            elif known[0] is None:
                known = None  # it was written before the trace began
            elif known[:2] != (crc, kind) or (
                known[2] != previous_term and min(known[2], previous_term) >= 0
            ):
                self.report(
                    "log matching",
                    f"writes entry {index} of term {term} with other content, or after another "
                    "entry, than other members",
                )
            if known is None:
                self.entries[index, term] = (crc, kind, previous_term)
            if kind == CONFIG_ENTRY and member.role == "leader":
                self._check_config_change(member, index, config)
            previous_term = term

    def _check_config_change(
        self, member: ReplicaState, index: int, new: Sequence[list[int]]
    ) -> None:
        """Check that the quorums of a leader's `new` membership configuration overlap those of the
        previous one. Also note the change, so that its preconditions are checked at the end of the
        loop iteration."""
        previous, current = member.written.configs[-1]
        member.config_change = (index, previous)
        joint_config, plain_config = (current, new) if current[1] else (new, current)
        shares_quorums = (
            plain_config[0] in list(joint_config)
            if joint_config[1]
            else len({*current[0]} ^ {*new[0]}) <= 1
        )
        if not shares_quorums:
            self.report(
                "members", f"changes from {current} to {new}, whose quorums need not overlap"
            )

    def _check_new_entry(self, member: ReplicaState, index: int, term: int) -> None:
        """Check that an entry that no member had before is created by the leader of its term."""
        untraced = self.has_untraced_voters(member.written.config)
        leader = self.leaders.get(term, member.node_id if untraced else None)
        if leader != member.node_id:
            self.report(
                "election safety",
                f"creates entry {index} of term {term}, which "
                f"{f'member {leader}' if leader else 'no member'} leads",
            )

    def on_synced(self, member: ReplicaState, row: dict[str, Any]) -> None:
        ticket = row["ticket"]
        if not member.synced_ticket <= ticket <= member.written_ticket:
            self.report(
                "tickets",
                f"reports group {ticket} as synced, which is not between {member.synced_ticket} "
                f"and {member.written_ticket}",
            )
        member.synced_ticket = ticket
        while member.pending and member.pending[0][0] <= ticket:
            for record in member.pending.popleft()[1]:
                member.durable.apply_record(record)
                if record[0] == "state" and record[2]:
                    self.record_vote(member, *record[1:])
        if member.promised is not None and member.durable.end >= member.promised.end:
            member.promised = None

    def record_vote(self, member: ReplicaState, term: int, candidate: int) -> None:
        known = self.votes.setdefault((member.node_id, term), candidate)
        if known != candidate:
            self.report("promises", f"votes for {candidate} in term {term}, but voted for {known}")
        if term == member.durable.term and member.durable.vote != candidate:
            self.report(
                "promises", f"votes for {candidate} in term {term}, but the vote is not on its disk"
            )
