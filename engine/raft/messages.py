"""Messages between members, and the events exchanged between a server and its Raft node.

Every message between members has a term, a sender and a receiver. A message to a former member at
the same address is ignored.
"""

from __future__ import annotations

from typing import get_args

from engine.record import Record
from engine.sansio import Event
from engine.storage.entries import Entry
from engine.wire.codec import register_message

NOT_LEADER = "this member is not the leader"
DISKS_FULL = "the disks of too many members are full"
"""Reason for refusing a proposal or a read when too many disks are full. Trying another leader
would not help."""
IDLE = 1
NO_QUORUM = "too few for a quorum"
"""Phrase in the error message when a membership change is refused because too few of the remaining
voters respond."""

# --- between members -----------------------------------------------------------------------------


@register_message(128)
class VoteRequest(Record):
    """RequestVote (Raft, 5.2 and 5.4.1), or a pre-vote request (Ongaro's thesis, 9.6), which
    changes no state."""

    term: int
    """Term in which the sender is a candidate, or would be."""
    sender: int
    to: int
    last_term: int
    last_index: int
    """Last index of the sender's log."""
    pre: bool
    transfer: bool
    """True if the leader has asked the sender to start this election, to transfer leadership to it.
    Members then consider the request even if they are in contact with a leader."""


@register_message(129)
class VoteReply(Record):
    """Reply to a vote request. `term` is the requested term if the vote is granted, and otherwise
    the voter's current term."""

    term: int
    sender: int
    to: int
    pre: bool
    granted: bool


@register_message(130)
class AppendEntries(Record):
    """AppendEntries (Raft, 5.3); a heartbeat if it has no entries."""

    term: int
    sender: int
    to: int
    previous: int
    previous_term: int
    """Index and term of the entry before `entries`. Index 0 precedes all entries and has term 0."""
    commit: int
    round: int
    """Number of the leader's latest round of heartbeats that confirms reads (ReadIndex). The reply
    repeats it."""
    entries: tuple[Entry, ...]


@register_message(131)
class AppendReply(Record):
    """Reply to `AppendEntries`.

    If `accepted`, the sender has the leader's log up to `match` on its disk. This may be less than
    was sent, since replies to heartbeats do not wait for the disk. In the reply to a heartbeat, a
    `hint` of `IDLE` allows the leader to send the next heartbeat late.

    If not `accepted`, the sender lacks the entry that precedes the new ones. `hint` is then the
    last index at which its log may match the leader's, and `hint_term` the term of that entry.
    """

    term: int
    sender: int
    to: int
    previous: int
    """The `previous` index of the `AppendEntries` that this reply answers."""
    round: int
    accepted: bool
    match: int
    hint: int
    hint_term: int
    lost: bool
    """True if the sender's log was damaged: entries that it acknowledged before may be missing."""
    full: bool
    """True if the sender's disk has no space for entries."""


@register_message(132)
class InstallSnapshot(Record):
    """InstallSnapshot (Raft, 7): one chunk of a snapshot file. `last` and `last_term` are the index
    and term of the last entry that the snapshot covers."""

    term: int
    sender: int
    to: int
    last: int
    last_term: int
    size: int
    """Size of the whole file in bytes."""
    offset: int
    data: bytes


@register_message(133)
class SnapshotReply(Record):
    """Reply to `InstallSnapshot`, which requests the chunk at `offset` next. Once all chunks have
    arrived, `offset` is the size of the file."""

    term: int
    sender: int
    to: int
    last: int
    offset: int


@register_message(134)
class TimeoutNow(Record):
    """Request of the leader that this follower starts an election at once (thesis, 3.10)."""

    term: int
    sender: int
    to: int


Message = (
    VoteRequest
    | VoteReply
    | AppendEntries
    | AppendReply
    | InstallSnapshot
    | SnapshotReply
    | TimeoutNow
)
MESSAGES = frozenset(get_args(Message))


# --- messages without payload: the server attaches it --------------------------------------------


class WithEntries(Record):
    """`AppendEntries` to which the server must attach the log entries before it sends the message:
    those after `message.previous`, up to index `last`. The Raft node does not keep the data of
    entries."""

    message: AppendEntries
    last: int


class WithChunk(Record):
    """`InstallSnapshot` whose data the server must attach before sending it: `size` bytes of the
    snapshot file, from `message.offset` on."""

    message: InstallSnapshot
    size: int


# --- events: from the server to its node ---------------------------------------------------------


class Propose(Record):
    """Request to append commands to the log, each given as (CRC32C, bytes). The result is
    `Appended` or `RequestRefused`."""

    context: int
    commands: tuple[tuple[int, bytes], ...]


class RequestReadIndex(Record):
    """Request to confirm that there is no newer leader, so that a read can be served. The result is
    `ReadState` or `RequestRefused`."""

    context: int


class ChangeMembers(Record):
    """Request to change the group's members to `members`, each given as (ID, address, whether it
    votes). The result is `Appended` or `RequestRefused`.

    A new voter starts as a learner, and is promoted once it has caught up.
    """

    context: int
    members: tuple[tuple[int, str, bool], ...]


class TransferLeadership(Record):
    """Request to transfer leadership to the member `target`, or with 0 to the most up-to-date
    voter. The request is refused if the member cannot lead. Otherwise the transfer is attempted for
    an election timeout."""

    context: int
    target: int


Request = Propose | RequestReadIndex | ChangeMembers | TransferLeadership
"""Requests that only a leader can handle."""


class SnapshotSaved(Record):
    """Event: a snapshot of `size` bytes is on disk; its last entry is `last`."""

    last: int
    size: int
    replaces_all: bool = False
    """True if the previous snapshot is damaged or deleted, so that the leader must no longer send
    it to followers."""


class DiskSpace(Record):
    """Event: the disk has space for entries, or has none."""

    available: bool
    entries_fit: bool = False
    """True if the node may still append the entries that the leader has just sent, although
    `available` is False. The server has reserved space for them, and passes their messages to the
    node right after this event."""


class LeaderMissed(Record):
    """Event: a request that this member has forwarded to the leader got no response in time."""


RaftEvent = Event | Request | SnapshotSaved | DiskSpace | LeaderMissed


# --- results: from the node to its server --------------------------------------------------------


class Appended(Record):
    """Result of `Propose` or `ChangeMembers`: the request's entries were appended in `term`,
    starting at index `first`. The request has no effect if an entry of another term is committed at
    that index."""

    context: int
    first: int
    term: int


class RequestRefused(Record):
    """Result: the request had no effect. `leader` is the member to try instead, 0 if unknown."""

    context: int
    reason: str
    leader: int


class StoreChunk(Record):
    """Request of the Raft node that the server store a chunk of the snapshot that is being
    received. The result is the offset of the next chunk."""

    last: int
    term: int
    size: int
    offset: int
    data: bytes


class FinishSnapshot(Record):
    """Request of the Raft node that the server verify and keep a received snapshot. The result is
    its `SnapshotMetadata`, or an error if the snapshot was damaged and has been deleted."""

    last: int
    term: int
    size: int
