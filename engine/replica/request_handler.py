"""Request handler: turns client requests into proposals, and applied entries into replies.

All commands that arrive together form one entry. A command is answered when its entry has been
applied on this replica. If another entry is applied at the same index, the command was not
executed. If this member loses leadership first, the outcome is unknown.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from engine.kernels.checksum import crc32c
from engine.raft.messages import (
    Appended,
    ChangeMembers,
    Propose,
    RaftEvent,
    RequestRefused,
    TransferLeadership,
)
from engine.record import Record
from engine.replica import rights
from engine.replica.batching import AdaptiveBatching
from engine.replica.client_messages import (
    CLIENT_ROLES,
    AdminReply,
    GetStatus,
    Reconfigure,
    Rejected,
    RequestTransfer,
)
from engine.sansio import (
    NEVER,
    Link,
    LinkChanged,
    Nanos,
    ReadState,
    Received,
    RequestBatch,
    Send,
)

if TYPE_CHECKING:
    from engine.raft.node import Raft
    from engine.replica.client_messages import Status
    from engine.replica.disk_space import SpaceKeeper
    from engine.replica.snapshots import SnapshotTaker
    from engine.sansio import Environment
    from engine.storage.entries import Entry
    from engine.storage.wal import WriteAheadLog

INFLIGHT_ENTRIES_MAX = 1
"""Maximal number of log entries with client commands that are proposed but not applied yet."""
ENTRY_BYTES_MAX = 4 << 20
LEADERSHIP_LOST = "this member is no longer the leader"

Origin = tuple[Link, int]
"""Connection and number of a request."""


class PendingProposal(Record):
    """Client requests that were appended to the log as the entry with `entry_index` and `term`, and
    are answered when it is applied."""

    entry_index: int
    term: int
    requests: Any


class Replica(Protocol):
    """Part of `engine.replica.replica_server.ReplicaServer` that request handlers use."""

    raft: Raft
    environment: Environment
    log: WriteAheadLog
    space: SpaceKeeper
    taker: SnapshotTaker
    group: int
    reserved_level: int

    @property
    def applied_index(self) -> int: ...
    @property
    def has_backlog(self) -> bool: ...
    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None: ...
    def status(self, number: int, commands: int, digest: int) -> Status: ...
    def log_entries(self, first: int, last: int) -> tuple[Entry, ...]: ...
    def read_snapshot_chunk(self, last: int, offset: int, size: int) -> bytes: ...
    def reserve_level(self, level: int) -> None: ...


class RequestHandler:
    """Base class of request handlers, which implement `StateMachine`.

    Subclasses define how requests become entries (`build_proposals`), how an entry is applied
    (`apply_entry`), and how clients are answered (`reply_applied`, `reply_rejected`). A snapshot
    passed to `restore` may or may not contain the effects of pending requests, so subclasses report
    their outcome as unknown with `fail_pending`.
    """

    replica: Replica
    bulk_kinds: tuple[int, ...] = ()
    """Kind numbers of the frequent client messages that the socket layer delivers undecoded and in
    batches, to `add_requests`."""
    peer_message_classes = frozenset[type]()
    """Classes of the messages that request handlers of different replicas exchange."""

    def __init__(self) -> None:
        self.malformed = 0
        self.outcomes = {"submitted": 0, "rejected": 0, "unknown": 0}
        self.batching = AdaptiveBatching()
        self.holds_writes = False
        """True while new writes are held back, for example because they would use up the disk space
        that the snapshot in progress needs."""
        self.last_write_batch = 0
        """Number of requests in the last log entry that this handler has proposed."""
        self.last_batch = 0
        """Number of requests in the last batch: the last proposed log entry or the last round of
        reads, whichever came later."""
        self.member_endpoints: dict[int, str] = {}
        """Client endpoints that members have announced: see `engine.replica.address_publisher`."""
        self._sends: list[Send] = []
        self._context = 0
        self._callbacks: dict[int, tuple[Callable[..., None], Any]] = {}
        """Callback and argument of each pending request to the Raft node, by the request's context
        number. The callback receives the result: `Appended`, `RequestRefused` or `ReadState`."""
        self._queued_requests: list[tuple[Link, bytes]] = []
        self._pending_proposals: deque[PendingProposal] = deque()
        self._pending_changes: set[Origin] = set()
        """Unanswered membership changes and leadership transfers."""
        self._pending_transfers: list[int] = []
        """Numbers that identify the leadership transfers requested from the Raft node in this
        iteration of the event loop. A transfer counts as accepted unless the Raft node refuses it
        in the same iteration."""

    # --- for subclasses --------------------------------------------------------------------------

    def add_requests(self, batch: Iterable[tuple[Link, bytes]]) -> None:
        """Queue a batch of client requests, each as (connection, undecoded body), for the next log
        entry."""
        self._queued_requests += batch

    def handle_request(self, link: Link, request: object) -> list[RaftEvent]:
        """Handle a client or admin request that the base class does not handle itself, and return
        events for the Raft node. The sender's rights have already been checked."""
        return []

    def periodic_events(self, now: Nanos) -> list[RaftEvent]:
        """Return additional events for the Raft node. This hook is called in every iteration of the
        event loop."""
        return []

    def on_peer_message(self, link: Link, message: object) -> None:
        """Handle a message from another replica's request handler."""

    def on_connect(self, link: Link) -> None:
        """Handle a newly opened connection. Subclasses resend the messages that were lost while it
        was closed."""

    def on_disconnect(self, link: Link) -> None:
        """Release what belongs to a closed connection."""

    def shard_groups(self) -> tuple[int, object]:
        """In a sharded store, return the number of the shard configuration that this replica
        follows, and the groups that it lists. Return (-1, None) if the replica has no shard
        configuration."""
        return -1, None

    def filter_sends(self, sends: Iterable[Send]) -> Iterable[Send]:
        """Return those of the Raft node's outgoing messages that may be sent. A subclass can
        withhold some."""
        return sends

    def build_proposals(self, batch: list[tuple[Link, bytes]]) -> Iterator[Propose]:
        """Turn a batch of client requests into proposals of log entries. Subclasses create each
        with `make_proposal`."""
        raise NotImplementedError

    def apply_entry(self, index: int, entry: Entry) -> Any:
        """Apply a committed entry, and return its results."""
        raise NotImplementedError

    def reply_applied(self, requests: Any, answers: Any) -> int:
        """Send the `answers` of an applied entry to the clients whose `requests` it contained.
        Return the number of replies; the handler waits briefly for as many new requests before it
        builds the next entry."""
        raise NotImplementedError

    def reply_rejected(self, requests: Any, reason: str, leader: int, *, unknown: bool) -> None:
        """Reply that the requests were not executed, or that their outcome is unknown."""
        raise NotImplementedError

    def status(self, number: int) -> Status:
        """Return the status for administrators."""
        raise NotImplementedError

    def next_snapshot_bytes(self) -> int:
        """Return an estimate of the size of a snapshot that is taken now."""
        snapshots = self.replica.raft.snapshots.retained
        return snapshots[0].size if snapshots else 0

    def snapshot_chunks(self) -> Iterator[bytes]:
        raise NotImplementedError

    def read_snapshot(self, chunks: Iterator[bytes]) -> object:
        raise NotImplementedError

    def restore(self, state: Any) -> None:
        raise NotImplementedError

    # --- requests --------------------------------------------------------------------------------

    def translate_events(self, events: Sequence[RaftEvent], now: Nanos) -> list[RaftEvent]:
        """Handle the messages of clients among `events`, and return the events for the Raft node:
        all other input, and proposals for the queued requests if an entry is due."""
        translated: list[RaftEvent] = []
        for event in events:
            if type(event) is RequestBatch:
                self.add_requests(event.requests)
            elif type(event) is Received:
                kind = type(event.message)
                if event.link.role in CLIENT_ROLES:
                    translated += self._handle_request(event.link, event.message)
                elif kind.__name__ not in rights.PEER_MESSAGES:
                    self.malformed += 1
                    self._refuse_message(event.link, event.message, rights.PEER)
                elif kind in self.peer_message_classes:
                    self.on_peer_message(event.link, event.message)
                else:
                    translated.append(event)
            else:
                if type(event) is LinkChanged and event.up:
                    self.on_connect(event.link)
                elif type(event) is LinkChanged:
                    self.on_disconnect(event.link)
                translated.append(event)
        if self._queued_requests and self.batch_ready(now):
            batch, self._queued_requests = self._queued_requests, []
            self.last_write_batch = self.last_batch = len(batch)
            translated += self.build_proposals(batch)
        translated += self.periodic_events(now)
        return translated

    def has_work(self, now: Nanos) -> bool:
        """Return whether an iteration of the event loop would do any work without new input."""
        return bool(self._queued_requests) and self.batch_ready(now)

    def batch_ready(self, now: Nanos) -> bool:
        """Return whether to build the next entry from the queued requests.

        Each entry costs every member a disk sync and several loop iterations, whatever its size. So
        requests are queued while an entry is in flight. After that entry is applied, the handler
        waits briefly for new requests from the clients that it has just answered
        (`AdaptiveBatching`).
        """
        return self.can_propose and self.batching.should_send(len(self._queued_requests), now)

    @property
    def can_propose(self) -> bool:
        """Return whether the next entry can be built: requests are queued, no entry is in flight,
        and writes are not held back. All committed entries must also be applied, since a new
        entry's timestamp continues from that of the last one."""
        return (
            bool(self._queued_requests)
            and len(self._pending_proposals) < INFLIGHT_ENTRIES_MAX
            and not self.replica.has_backlog
            and not self.holds_writes
        )

    @property
    def next_wakeup(self) -> Nanos | None:
        """Return the time at which the handler needs the next iteration of the event loop even if
        no input arrives, or None."""
        return self.batching.deadline if self.can_propose else None

    def make_proposal(self, body: bytes, callback: Callable[..., None], argument: Any) -> Propose:
        return Propose(self.add_callback(callback, argument), ((crc32c(body), body),))

    def add_callback(self, callback: Callable[..., None], argument: Any) -> int:
        """Register `callback(result, argument)` for a request to the Raft node, and return the
        context number to put into that request."""
        self._context += 1
        self._callbacks[self._context] = callback, argument
        return self._context

    def _handle_request(self, link: Link, request: object) -> list[RaftEvent]:
        if rights.refusal(role := rights.role_of(link), type(request).__name__):
            self._refuse_message(link, request, role)
            return []
        if type(request) is GetStatus:
            self.send(link, self.status(request.number))
            return []
        if isinstance(request, Reconfigure | RequestTransfer):
            origin = link, request.number
            if origin in self._pending_changes:
                return []  # a retry of a pending request
            self._pending_changes.add(origin)
            context = self.add_callback(self._on_admin_result, origin)
            if isinstance(request, Reconfigure):
                return [ChangeMembers(context, request.members)]
            self._pending_transfers.append(context)
            return [TransferLeadership(context, request.target)]
        return self.handle_request(link, request)

    def _refuse_message(self, link: Link, message: object, role: str) -> None:
        if type(message) is not Rejected:  # or two replicas would refuse each other for ever
            number = getattr(message, "number", None)
            numbers = (number,) if type(number) is int else ()
            reason = rights.refusal(role, type(message).__name__)
            self.send(link, Rejected(self.replica.raft.node_id, numbers, reason, 0, False))

    # --- short iterations: see `engine.replica.replica_server` -----------------------------------

    def on_requests(self, batch: Iterable[tuple[Link, bytes]], now: Nanos) -> None:
        """Queue a batch of client requests that has arrived in an iteration of the event loop which
        does not run the Raft node, and so does not call `translate_events`."""
        self.add_requests(batch)

    @property
    def has_responses(self) -> bool:
        """Return whether responses are queued. Only a full iteration of the event loop, which runs
        the Raft node, sends them."""
        return bool(self._sends)

    def writes_due_at(self, now: Nanos) -> Nanos:
        """Return the time at which to build a log entry from the queued requests, unless further
        requests fill the batch earlier. Return `NEVER` if none are queued, or no entry can be
        proposed now."""
        if not self._queued_requests or not self.can_propose:
            return NEVER
        return now if self.batch_ready(now) else self.batching.deadline

    def reads_due_at(self, now: Nanos) -> Nanos:
        """Return the time at which to start the leadership check for the waiting reads; `NEVER` if
        none is planned."""
        return NEVER

    def start_read_round(self) -> int:
        """Put all waiting reads into one round, which a single check of leadership will confirm.
        Return the number that identifies the round in the result of that check
        (`ReadState.context`)."""
        raise NotImplementedError

    def on_reads_probed(self, read: ReadState, now: Nanos) -> None:
        """Answer the waiting reads that `read` identifies, after a quorum has replied to the
        heartbeats (read probes) which confirm that this member is still the leader."""
        self.on_read_ready(read)

    # --- results ---------------------------------------------------------------------------------

    def on_proposal_result(self, answer: Appended | RequestRefused) -> None:
        callback, argument = self._callbacks.pop(answer.context)
        callback(answer, argument)

    def on_read_ready(self, read: ReadState) -> None:
        callback, argument = self._callbacks.pop(read.context)
        callback(read, argument)

    def on_batch_appended(self, answer: Appended | RequestRefused, requests: Any) -> None:
        """Handle the Raft node's `answer` to the proposal of a log entry with these `requests`. If
        the entry was appended, keep the requests until it is applied; otherwise reject them."""
        if isinstance(answer, Appended):
            self._pending_proposals.append(PendingProposal(answer.first, answer.term, requests))
        else:
            self.reply_rejected(requests, answer.reason, answer.leader, unknown=False)

    def _on_admin_result(self, answer: Appended | RequestRefused | None, origin: Origin) -> None:
        link, number = origin
        self._pending_changes.discard(origin)
        if isinstance(answer, RequestRefused):
            self.send(link, AdminReply(number, answer.reason, answer.leader))
        else:
            self.send(link, AdminReply(number, "", 0))

    # --- the state machine -----------------------------------------------------------------------

    def apply(self, first: int, entries: tuple[Entry, ...]) -> None:
        pending = self._pending_proposals
        for index, entry in enumerate(entries, first):
            answers = self.apply_entry(index, entry)
            while pending and pending[0].entry_index <= index:
                proposal = pending.popleft()
                if (proposal.entry_index, proposal.term) == (index, entry.term):
                    replies = self.reply_applied(proposal.requests, answers)
                    now = self.replica.environment.now()
                    self.batching.on_replies_sent(replies, len(self._queued_requests), now)
                else:  # an entry of another leader is at this index
                    leader = self.replica.raft.leader
                    self.reply_rejected(proposal.requests, LEADERSHIP_LOST, leader, unknown=False)

    # --- end of an iteration ---------------------------------------------------------------------

    def send(self, link: Link, message: object) -> None:
        self._sends.append(Send(link, message))

    def take_sends(self) -> list[Send]:
        """Return the replies of this iteration."""
        raft = self.replica.raft
        if self._pending_proposals and (
            raft.leader != raft.node_id
            or raft.term != self._pending_proposals[-1].term
            or raft.role.is_blocked  # later writes would wait instead of being refused
        ):
            self.fail_pending()
        while self._pending_transfers:
            context = self._pending_transfers.pop(0)
            if context in self._callbacks:
                self._on_admin_result(None, self._callbacks.pop(context)[1])
        sends, self._sends = self._sends, []
        return sends

    def fail_pending(self) -> None:
        """Reply to all requests whose entries are appended but not yet applied that their outcome
        is unknown, for example after the loss of leadership."""
        while self._pending_proposals:
            requests = self._pending_proposals.popleft().requests
            self.reply_rejected(requests, LEADERSHIP_LOST, self.replica.raft.leader, unknown=True)
