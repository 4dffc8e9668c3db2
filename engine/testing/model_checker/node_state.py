"""Node state as a value, and the execution of one step of the production core on it.

A `NodeState` contains everything that determines a node's further behaviour: the core's memory, the
durable disk, and the pending groups of writes with the messages that wait for them. A step builds
the core from that value, runs it once, and reads the state back. Anything that only measures time
is left out, in a way that loses no behaviour:

* The model checker decides when a timer expires, at any node, no matter when it was set.
* No follower has recent contact with a leader, and no leader has recent contact with a quorum. Such
  contact would only make a node ignore vote requests. That is the same as losing them, which the
  search tries anyway.
* A node never gives up its pre-vote in favour of a lower ID, so that all nodes are alike. That is
  the same as losing the replies to its pre-vote.
* A leader sends a heartbeat to a follower when the model checker decides so.
* A candidate does not repeat its requests: they would be duplicates.
* Network and disk delays only determine how many messages with entries a leader has in flight to a
  follower. That number is one of the search bounds instead.

A leader that gets no responses steps down when its election timer expires; before that, it would
only stay silent. The model has no snapshots, reads, or membership changes.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any

from engine.kernels.checksum import crc32c
from engine.raft.candidate import Candidate
from engine.raft.config import RaftConfig
from engine.raft.follower import Follower
from engine.raft.leader import Leader
from engine.raft.membership import encode_configuration, initial_configuration
from engine.raft.messages import AppendReply, Message, Propose, VoteReply, VoteRequest, WithEntries
from engine.raft.node import LONG_AGO, Raft
from engine.raft.progress import Progress
from engine.raft.read_index import ReadIndexQueue
from engine.record import Record
from engine.sansio import Nanos, Received, Send, Synced, peer
from engine.storage.entries import Append, Entry, HardState, RecoveredLog, SnapshotMarker

MEMBERS = (1, 2, 3)
GROUP = 1
NOW: Nanos = 1 << 50
LATER: Nanos = 1 << 60
CONFIG = encode_configuration(initial_configuration({n: f"node {n}" for n in MEMBERS}))
FOLLOWER, CANDIDATE, LEADER = "follower", "candidate", "leader"

TIMER, SYNC, DELIVER, PROPOSE, SEND_HEARTBEAT, CRASH = (
    "election timeout",
    "syncs its oldest group of writes",
    "receives",
    "proposes command",
    "sends a heartbeat to follower",
    "loses power; surviving groups of writes:",
)
"""Events that can happen to a node."""

STATE_FIELDS = {
    Raft: "term vote commit_index applied_index synced_index leader write_ticket"
    " synced_ticket state_ticket _unsynced_writes log role",
    Follower: "",
    Candidate: "is_pre_vote votes",
    Leader: "term_start_index progress",
    Progress: "state match next commit_sent paused in_flight",
    ReadIndexQueue: "",
}
"""Attributes of each class of the Raft core whose values a `NodeState` captures."""
IGNORED_FIELDS = {
    Raft: "config node_id rng now membership missing_until disk_full leader_seen_at"
    " heartbeat quiet_until entries_fit yielded_term"
    " failed_campaigns sync_time adaptive_timeout vote_requests snapshots _started"
    " _dirty _writes _sends _sends_after_sync _jobs _applies _reads _results _job",
    Follower: "raft election_deadline _timeout _redraw_at leader_commit _active_at _idle_reply"
    " leader_busy_at _overtaken_at",
    Candidate: "raft is_transfer election_deadline _retry_at",
    Leader: "raft reads deferred membership_change transfer_target _transfer_deadline"
    " _timeout_now_sent _quorum_check_at _elected_at _commit_may_advance _saw_full_disk"
    " _handover_at _offered_index _wake_at",
    Progress: "read_round_acked read_round_sent last_response_at connected_at last_sent_at"
    " control_sent_at overtaken_at round_trip transfer disk_full read_round_due"
    " deferred_until quiet_until",
    ReadIndexQueue: "round _awaited_round _leader _waiting _unconfirmed _index has_pending"
    " ask_all_at",
}
"""Attributes of the Raft core that a `NodeState` leaves out, because they are constant, only
measure time, or are empty between steps."""


class DurableState(Record):
    """Content of a node's disk that survives a power loss."""

    term: int = 0
    vote: int = 0
    entries: tuple[Entry, ...] = ()

    def with_records(self, records: Sequence[object]) -> DurableState:
        """Return the state after these records are written."""
        disk = self
        for record in records:
            if isinstance(record, HardState):
                disk = DurableState(record.term, record.vote, disk.entries)
            else:
                assert isinstance(record, Append), record
                disk = disk._replace(entries=disk.entries[: record.first - 1] + record.entries)
        return disk


class WriteGroup(Record):
    """Group of writes that is not synced yet; once it is, the log is durable up to entry `last`."""

    last: int
    records: tuple[object, ...]
    messages: tuple[Message, ...]
    """Messages to send once the group is durable."""


class NodeState(Record):
    """State of a node.

    `state_group` is the position, from 1, of the pending `WriteGroup` that stores the node's term
    and vote; it is 0 if they are durable. `role` is (FOLLOWER,), (CANDIDATE, is_pre_vote, votes) or
    (LEADER, first entry of the term, progress).
    """

    node_id: int
    term: int
    vote: int
    state_group: int
    commit_index: int
    synced_index: int
    leader: int
    role: tuple[Any, ...]
    disk: DurableState
    pending: tuple[WriteGroup, ...] = ()

    def entries(self) -> tuple[Entry, ...]:
        """Return the log, including entries that are not durable."""
        return self.disk_after_crash(len(self.pending)).entries

    def disk_after_crash(self, groups: int) -> DurableState:
        """Return the disk after a power loss in which only the first `groups` pending groups of
        writes survive."""
        disk = self.disk
        for group in self.pending[:groups]:
            disk = disk.with_records(group.records)
        return disk

    def led_term(self) -> int:
        """Return the term that the node leads, or 0."""
        return self.term if self.role[0] == LEADER else 0

    def __str__(self) -> str:
        return (
            f"{self.role[0]} of term {self.term}, vote {self.vote}, log "
            f"{format_log(self.entries())}, commit {self.commit_index}; on its disk term "
            f"{self.disk.term}, vote {self.disk.vote}, log {format_log(self.disk.entries)}"
        )


def format_log(log: Sequence[Entry]) -> str:
    """Return a log as text, with the term and the command of each entry."""
    return str([f"{e.term}:{e.body.decode()}" if e.body else f"{e.term}" for e in log])


class StepResult(Record):
    """State after a step, the messages sent, and the invariant that was violated."""

    node: NodeState
    sends: tuple[Message, ...]
    problem: str


class StepOptions(Record):
    """Options that are constant during a search."""

    pre_vote: bool = False
    slow_disk: bool = True
    """True if writes stay pending until a sync event. Otherwise each step ends with all writes
    durable."""
    entries_max: int = 1024
    """Maximum number of entries in a message."""
    window: int = 1
    """Maximum number of messages with entries in flight to a follower."""
    check: bool = True
    """True to run the core's own `check` as well."""
    check_promises: bool = True
    """True to check that each sent message mentions only terms, votes and entries that are on the
    sender's disk. If False, such a bug is found only when it breaks another invariant."""


def unknown_fields(part: object) -> set[str]:
    """Return the attributes of a Raft core object that neither `STATE_FIELDS` nor `IGNORED_FIELDS`
    lists, and the listed ones that it lacks. An unlisted attribute could make the search treat two
    different states as equal."""
    kind = type(part)
    names = set(kind.__slots__) if hasattr(kind, "__slots__") else set(vars(part))
    return names ^ {*STATE_FIELDS[kind].split(), *IGNORED_FIELDS[kind].split()}


# --- capturing and restoring the core ------------------------------------------------------------


def start_core(node_id: int, disk: DurableState, options: StepOptions) -> Raft:
    """Create a Raft core that has just recovered from this disk."""
    terms, sizes = [e.term for e in disk.entries], [len(e.body) for e in disk.entries]
    base = SnapshotMarker(GROUP, 0, 0, CONFIG)
    recovered = RecoveredLog(disk.term, disk.vote, base, terms, sizes, [], None)
    config = RaftConfig(
        node_id, GROUP, entries_max=options.entries_max, inflight_max=options.window
    )
    raft = Raft(config, recovered, (), random.Random(node_id))
    raft.yielded_term = 1 << 60  # no term is later, so it never gives way
    return raft


def restore_core(node: NodeState, options: StepOptions) -> Raft:
    """Create a Raft core that is in the state `node`."""
    raft = start_core(node.node_id, node.disk_after_crash(len(node.pending)), options)
    raft.term, raft.vote, raft._started = node.term, node.vote, True
    raft.commit_index = raft.applied_index = node.commit_index
    raft.synced_index, raft.leader = node.synced_index, node.leader
    raft.write_ticket, raft.synced_ticket = len(node.pending), 0
    raft.state_ticket = node.state_group
    raft._unsynced_writes = deque([[n, group.last, NOW] for n, group in enumerate(node.pending, 1)])
    kind, *rest = node.role
    if kind == CANDIDATE:
        raft.role = Candidate(raft, pre_vote=rest[0], transfer=False)
        raft.role.votes = dict(rest[1])
    elif kind == LEADER:
        raft.role = leader = Leader(raft)
        leader.term_start_index = rest[0]
        leader.progress = {values[0]: _restore_progress(values) for values in rest[1]}
    return raft


def _restore_progress(values: tuple[Any, ...]) -> Progress:
    progress = Progress(0, NOW)
    (
        _,
        progress.state,
        progress.match,
        progress.next,
        progress.commit_sent,
        progress.paused,
        in_flight_indexes,
    ) = values
    progress.in_flight = deque([(last, NOW) for last in in_flight_indexes])
    return progress


def _capture_progress(member: int, p: Progress) -> tuple[Any, ...]:
    in_flight_indexes = tuple([last for last, _ in p.in_flight])
    return member, p.state, p.match, p.next, p.commit_sent, p.paused, in_flight_indexes


def capture_state(raft: Raft, disk: DurableState, pending: tuple[WriteGroup, ...]) -> NodeState:
    """Return the state of a Raft core, with its disk and its unsynced writes, as an immutable
    value. Call it between two loop iterations."""
    last_indexes = [last for _, last, _ in raft._unsynced_writes]
    pending = tuple([g._replace(last=last) for last, g in zip(last_indexes, pending, strict=True)])
    assert not raft._dirty, raft
    assert raft.applied_index == raft.commit_index, raft
    role: tuple[Any, ...] = (FOLLOWER,)
    if type(raft.role) is Candidate:
        role = (CANDIDATE, raft.role.is_pre_vote, tuple(sorted(raft.role.votes.items())))
    elif type(raft.role) is Leader:
        progress = [_capture_progress(n, p) for n, p in sorted(raft.role.progress.items())]
        role = (LEADER, raft.role.term_start_index, tuple(progress))
    state_group = max(0, raft.state_ticket - raft.synced_ticket)
    return NodeState(
        raft.node_id,
        raft.term,
        raft.vote,
        state_group,
        raft.commit_index,
        raft.synced_index,
        raft.leader,
        role,
        disk,
        pending,
    )


def started_node(node_id: int, disk: DurableState, options: StepOptions) -> NodeState:
    """Return the state of a node that has just started with this disk."""
    raft = start_core(node_id, disk, options)
    raft.step(NOW, ())
    raft.ready()
    return capture_state(raft, disk, ())


def freeze_timers(raft: Raft, options: StepOptions) -> None:
    """Reset all timestamps of a Raft core, so that no timer expires by itself and no other node
    counts as recently heard from."""
    raft.now, raft.leader_seen_at, raft.sync_time = NOW, LONG_AGO, 0
    role: Any = raft.role
    if type(role) is Leader:
        role._quorum_check_at = LATER
        for progress in role.progress.values():
            progress.last_response_at, progress.last_sent_at = LONG_AGO, NOW - 1
            progress.round_trip = options.window * 1_000_000
    else:
        role.election_deadline = LATER
        if type(role) is Candidate:
            role._retry_at = LATER


# --- steps ---------------------------------------------------------------------------------------


def can_campaign(node: NodeState) -> bool:
    """Return whether a node's election timer can expire. A candidate's timer cannot until its vote
    for itself is durable."""
    kind, *rest = node.role
    return kind != CANDIDATE or rest[0] or any(number == node.node_id for number, _ in rest[1])


def run_event(before: NodeState, kind: str, value: Any, options: StepOptions) -> StepResult:
    """Run one event, such as a timeout or the arrival of a message, on a node. Return its new state
    and the messages that it sent."""
    if kind == CRASH:
        disk = before.disk_after_crash(value)
        return StepResult(started_node(before.node_id, disk, options), (), "")
    result = run_step(restore_core(before, options), before, kind, value, options)
    sends = result.sends
    while not options.slow_disk and result.node.pending and not result.problem:
        result = run_step(restore_core(result.node, options), result.node, SYNC, None, options)
        sends += result.sends
    return StepResult(result.node, sends, result.problem)


def run_step(
    raft: Raft, before: NodeState, kind: str, value: Any, options: StepOptions
) -> StepResult:
    """Let the Raft core `raft`, whose state is `before`, handle one event in one loop iteration, as
    a real server would. `kind` and `value` describe the event, such as the delivery of a message.
    """
    freeze_timers(raft, options)
    disk, pending = before.disk, before.pending
    released_messages: tuple[Message, ...] = ()
    if kind == SYNC:
        oldest, pending = pending[0], pending[1:]
        disk, released_messages = disk.with_records(oldest.records), oldest.messages
    _step(raft, kind, value, options)
    ready = raft.ready()
    if options.check:
        raft.check()
    if ready.writes:
        pending += (WriteGroup(0, tuple([write.record for write in ready.writes]), ()),)
    log = disk
    for group in pending:
        log = log.with_records(group.records)
    sends = tuple([_attach_entries(send, log) for send in ready.sends]) + released_messages
    delayed = tuple([_attach_entries(send, log) for send in ready.sends_after_sync])
    if pending:
        last = pending[-1]
        pending = (*pending[:-1], last._replace(messages=sort_messages(last.messages + delayed)))
    else:
        sends += delayed
    node = capture_state(raft, disk, pending)
    promises = sends if options.check_promises else ()
    return StepResult(node, sends, _find_problem(raft, before, node, log, promises))


def _step(raft: Raft, kind: str, value: Any, options: StepOptions) -> None:
    role: Any = raft.role
    if kind == TIMER:
        if type(role) is Leader:
            role._quorum_check_at = NOW
            raft.step(NOW, ())
        if options.pre_vote:
            raft.role.election_deadline = NOW  # type: ignore[attr-defined]
            raft.step(NOW, ())
        else:
            raft.campaign(pre_vote=False)
    elif kind == SYNC:
        raft.step(NOW, (Synced(raft.synced_ticket + 1),))
    elif kind == DELIVER:
        raft.step(NOW, [Received(peer(f"node {m.sender}"), m) for m in value])
    elif kind == PROPOSE:
        body = b"%d" % value
        raft.step(NOW, (Propose(value, ((crc32c(body), body),)),))
    else:
        assert kind == SEND_HEARTBEAT, kind
        role.progress[value].last_sent_at = NOW - raft.config.timeouts.heartbeat
        raft.step(NOW, ())


def _attach_entries(send: Send, log: DurableState) -> Message:
    """Return the message of `send` as it goes onto the network. The Raft core only names the
    entries that an AppendEntries request must carry, so they are filled in from `log`."""
    message = send.message
    if type(message) is not WithEntries:
        assert isinstance(message, Message), message
        return message
    request, last = message
    return request._replace(entries=log.entries[request.previous : last])


# --- invariants of a single node -----------------------------------------------------------------


def _find_problem(
    raft: Raft,
    before: NodeState,
    delayed: NodeState,
    log: DurableState,
    promises: Sequence[Message],
) -> str:
    """Check one node's step from the state `before` to the state `delayed`. Return a description of
    the first violated invariant, or "".

    `log` is the node's disk with all writes applied, synced or not. `promises` are sent messages
    whose terms, votes and acknowledgements must already be durable.
    """
    old_log, new_log = before.entries(), log.entries
    committed, synced = before.commit_index, delayed.synced_index
    still_leads = 0 < before.led_term() == delayed.led_term()
    for message in promises:
        if problem := _check_promise(message, delayed.disk):
            return problem
    violations = {
        "the term falls": delayed.term < before.term,
        "the term on the disk falls": delayed.disk.term < before.disk.term,
        "a second vote in one term": _votes_twice(before, delayed),
        "a second vote in one term, on the disk": _votes_twice(before.disk, delayed.disk),
        "the commit index falls": delayed.commit_index < committed,
        "a committed entry is replaced": new_log[:committed] != old_log[:committed],
        "a leader drops entries of its own log": (
            still_leads and new_log[: len(old_log)] != old_log
        ),
        "the log differs from the written entries": (
            [entry.term for entry in new_log] != raft.log.terms
        ),
        "entries count as durable that are not": new_log[:synced] != delayed.disk.entries[:synced],
    }
    return next((problem for problem, is_violated in violations.items() if is_violated), "")


def _votes_twice(before: NodeState | DurableState, delayed: NodeState | DurableState) -> bool:
    return delayed.term == before.term and before.vote not in (0, delayed.vote)


def _check_promise(message: Message, disk: DurableState) -> str:
    """Check that the term, vote or acknowledged entries in a message are on its sender's `disk`.
    Return a description of the problem, or ""."""
    if (type(message) is VoteRequest or type(message) is VoteReply) and message.pre:
        return ""
    if message.term > disk.term:
        return "a message has a term that is not durable"
    same_term = message.term == disk.term
    if type(message) is VoteReply and message.granted and same_term and disk.vote != message.to:
        return "a granted vote is not durable"
    if type(message) is VoteRequest and same_term and disk.vote != message.sender:
        return "votes are requested before the candidate's own vote is durable"
    if type(message) is AppendReply and message.accepted and message.match > len(disk.entries):
        return "acknowledged entries are not durable"
    return ""


# --- renaming nodes ------------------------------------------------------------------------------


def rename_message(message: Message, names: Sequence[int]) -> Message:
    """Return the message with each node ID n replaced by `names[n]`."""
    return message._replace(sender=names[message.sender], to=names[message.to])


def rename_node(node: NodeState, names: Sequence[int]) -> NodeState:
    """Return the node's state with each node ID n replaced by `names[n]`. `names[0]` must be 0,
    which means no node."""
    kind, *rest = node.role
    if kind != FOLLOWER:
        rest[1] = tuple(sorted([(names[values[0]], *values[1:]) for values in rest[1]]))
    pending = [_rename_group(group, names) for group in node.pending]
    return node._replace(
        node_id=names[node.node_id],
        vote=names[node.vote],
        leader=names[node.leader],
        role=(kind, *rest),
        disk=node.disk._replace(vote=names[node.disk.vote]),
        pending=tuple(pending),
    )


def _rename_group(group: WriteGroup, names: Sequence[int]) -> WriteGroup:
    records = [
        record._replace(vote=names[record.vote]) if isinstance(record, HardState) else record
        for record in group.records
    ]
    delayed = [rename_message(message, names) for message in group.messages]
    return WriteGroup(group.last, tuple(records), sort_messages(delayed))


def sort_messages(messages: Iterable[Message]) -> tuple[Message, ...]:
    """Sort messages that leave together: the network is unordered, so their order does not
    matter."""
    return tuple(sorted(messages, key=lambda message: (type(message).__name__, message)))
