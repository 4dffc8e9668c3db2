"""Request handling of a store replica: batches client requests into log entries and read-index
rounds, and sends the responses.

Request frames are not decoded before they are applied: the leader appends them to the log as
received, behind a header with the replicated time. All reads that arrive together are confirmed by
one read-index round.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import msgpack  # type: ignore[import-untyped]

from engine.kernels.request_frames import (
    answer_frames,
    encode_entry,
    pack_responses,
    shard_of_frame,
    split_requests,
)
from engine.kv.format_level import FORMAT_LEVEL
from engine.kv.hosts.first_start import GetStartState, running_state
from engine.kv.messages import (
    CLIENT_REQUEST,
    CLIENT_REQUESTS,
    CLIENT_RESPONSE,
    EXECUTE,
    FRAME_BYTES_MAX,
    LOCAL,
    READ,
    WRITE,
    ClientRequest,
    ClientRequests,
    ClientResponse,
    GetRedisAddress,
    GetTime,
    GetWatchStatus,
    RedisAddress,
    StateDigest,
    Time,
    Watch,
    WatchEvents,
    WatchStatus,
    WrongShard,
)
from engine.kv.server.admission import Admission
from engine.kv.server.corruption_check import DIGEST_INTERVAL, CorruptionChecker
from engine.kv.server.deadlines import Deadlines
from engine.kv.server.deletion_reserve import DeletionReserve, OpenReserve
from engine.kv.server.disk_watch import DiskReport
from engine.kv.server.frame_rights import (
    CLIENT_OPERATIONS,
    CONTROLLER_OPERATIONS,
    check_frame,
    newer_operation_refusal,
)
from engine.kv.server.level_negotiation import LevelNegotiation, LevelSupport, ReserveLevel
from engine.kv.server.limit_figures import add_limit_figures
from engine.kv.server.limit_use import limit_use_figures
from engine.kv.server.maintenance import Maintenance
from engine.kv.server.memory_watch import MemoryReport
from engine.kv.server.published import PublishedMessages
from engine.kv.server.replicated_store import (
    EXECUTOR,
    CommandExecutor,
    ReplicatedStore,
    WatchServer,
)
from engine.kv.server.revocations import Revocations
from engine.kv.server.slowlog import SlowLog
from engine.kv.server.watchers import Watchers, WatchMessage
from engine.kv.sharding import NO_GROUP, UNSHARDED
from engine.kv.state.state_machine import KvStateMachine
from engine.kv.state.store_state import ReadClock
from engine.raft.messages import (
    DISKS_FULL,
    ChangeMembers,
    Propose,
    RaftEvent,
    RequestReadIndex,
    RequestRefused,
)
from engine.raft.node import NO_NODE
from engine.replica.batching import AdaptiveBatching
from engine.replica.client_messages import (
    Forward,
    ForwardedReply,
    ForwardedRequest,
    Rejected,
    Status,
)
from engine.replica.disk_recovery import MAJORITY_LOST, AnnounceMember, DiskRecovery
from engine.replica.forwarding import Forwarding
from engine.replica.request_handler import ENTRY_BYTES_MAX, RequestHandler
from engine.replica.rights import role_of
from engine.runtime.histogram import READ_DURATION, WRITE_DURATION
from engine.sansio import NEVER, PEER, SECOND, Link, Nanos, ReadState, Send, earliest
from engine.storage.entries import COMMAND, Entry
from engine.wire.key_roles import ReaderLink

EXPIRY_INTERVAL: Nanos = SECOND // 20
"""Interval between the log entries that the leader appends only to make leases expire."""
EXPIRY_BACKLOG_INTERVAL: Nanos = SECOND // 200
"""Interval that replaces `EXPIRY_INTERVAL` while more keys have expired than one log entry can
delete."""
CLOCK_INTERVAL: Nanos = SECOND // 2
"""Longest time without a log entry while leases exist. A new leader continues the store's clock
from the last entry, so a change of leader extends leases by up to this much, in addition to the
outage."""
NOTIFY_PAUSE: Nanos = SECOND // 1000
"""Pause between batches of watch events while an entry or a read-index round is in flight: other
replicas may need the processor."""

NO_LEADER_TIMEOUT: Nanos = SECOND
"""Time without a known leader after which a replica rejects watches, so that clients move them
elsewhere. Such a replica receives no events, and it never will if it is not a member of the group.
"""
NEW_LEADER = "the leader has not applied the entries of earlier terms yet"
SHARD_MOVED = "the shard has moved"
NO_LEADER = "this replica has no leader"
BEHIND_WITH_FULL_DISK = "this replica is behind the others, since its disk is full"
ANSWER_BYTES_MAX = FRAME_BYTES_MAX
"""Maximum total size of the answers in one message. The transport does not accept much larger
messages."""

ITERATION_ANSWER_BYTES = 2 << 20
"""Limit on the total size of the answers to reads in one loop iteration; the last answer may exceed
it. Copying large values takes long, and the replica must continue to send heartbeats."""

Frames = list[tuple[Link, bytes]]


class KvRequestHandler(RequestHandler):
    """Handles the client requests of a store replica, and connects the store's state machine to
    Raft."""

    bulk_kinds = (CLIENT_REQUEST, CLIENT_REQUESTS)
    peer_message_classes = frozenset(
        {StateDigest, AnnounceMember, GetStartState, ReserveLevel, LevelSupport}
        | {MemoryReport, DiskReport, OpenReserve, ForwardedRequest, ForwardedReply}
    )
    digest_interval = DIGEST_INTERVAL
    """Number of entries between two comparisons of state digests."""

    def __init__(self, state_machine: KvStateMachine, quarantine: Callable[[str], None]) -> None:
        """Create the handler. `quarantine` stops this replica for good, with a reason."""
        super().__init__()
        self.state_machine, self.quarantine = state_machine, quarantine
        self.store: ReplicatedStore = state_machine
        """The replicated state: `state_machine` in an unsharded store, or else the object that
        holds all shards of this group."""
        self.is_sharded = False
        """Set if the store is a group of a sharded one."""
        self.corruption_checker = CorruptionChecker()
        self.disk_recovery = DiskRecovery()
        self.watchers: WatchServer = Watchers(state_machine)
        self.redis_address = ""
        """Address for Redis clients, if the replica has one; its gateway sets it."""
        self.maintenance = Maintenance(self)
        self.levels = LevelNegotiation(self)
        self.admission = Admission(self)
        self.reserve = DeletionReserve(self)
        self.revocations = Revocations()
        self.forwarding = Forwarding()
        self.deadlines = Deadlines(self)
        self.published, state_machine.outbox = PublishedMessages(), []
        self.create_executor: Callable[[KvRequestHandler], CommandExecutor] | None = None
        self.executor: CommandExecutor | None = None
        """Executor of Redis commands. It is created at the first such command, since most stores
        never need its code."""
        self.slowlog = SlowLog()
        self.read_batching = AdaptiveBatching()
        self.outcomes |= {"reads": 0, "local_reads": 0, "watched_events": 0}
        self.outcomes |= {"write_requests": 0, "read_requests": 0, "slow_requests": 0}
        self._pending_reads: Frames = []
        self._read_round_active = False
        """Set while a read-index round is unconfirmed or its reads are not all answered."""
        self._confirmed_reads: Frames = []
        """Reads of a confirmed round that the next iterations answer."""
        self._read_ticket = 0
        """Nonzero while the confirmed reads wait for a log entry that expires a key which they have
        found overdue. It is the number that `Deadlines.request_entry` has returned for that entry.
        """
        self._response_header = b""
        self._time_base: tuple[int, Nanos, Nanos] = (0, 0, 0)
        """Reference point for `replicated_time`: (term, replicated time, local time at that
        moment)."""
        self._expiry_at: Nanos = 0
        self._expiry_pending = False
        self._leader_seen_at: Nanos | None = None
        """Local time at which a leader was last known, or at which the process started."""
        self._watch_refusal = ""
        """Reason to reject watches while this replica does not learn of new events, else ""."""

    # --- requests ---------------------------------------------------------------------------------

    def translate_events(self, events: Sequence[RaftEvent], now: Nanos) -> list[RaftEvent]:
        self.slowlog.now = now
        return RequestHandler.translate_events(self, events, now)

    def on_requests(self, batch: Iterable[tuple[Link, bytes]], now: Nanos) -> None:
        self.slowlog.now = now
        self.add_requests(batch)

    def add_requests(self, batch: Iterable[tuple[Link, bytes]]) -> None:
        writes, reads, sharded = self._queued_requests, self._pending_reads, self.is_sharded
        unchecked = CONTROLLER_OPERATIONS if self.is_controller() else CLIENT_OPERATIONS
        others = split_requests(batch, writes, reads, FRAME_BYTES_MAX, sharded, unchecked)
        for link, body in others:
            try:
                mode, frame = msgpack.unpackb(body, use_list=False, max_ext_len=0)
            except ValueError, TypeError:
                self.malformed += 1
                continue
            if type(frame) is not bytes:
                self.malformed += 1
            elif len(frame) > FRAME_BYTES_MAX:
                reason = f"a frame has at most {FRAME_BYTES_MAX} bytes, not {len(frame)}"
                self.reply_rejected([(link, frame)], reason, 0, unknown=False)
            elif not sharded and shard_of_frame(frame) != UNSHARDED:
                number = frame_number(frame) or 0
                self.send(link, WrongShard(self.replica.raft.node_id, (number,), NO_GROUP, -1))
            elif (frame := self._allowed_frame(link, mode, frame)) is None:
                continue
            elif mode == WRITE:
                self._queued_requests.append((link, frame))
            elif mode == READ:
                self._pending_reads.append((link, frame))
            elif mode == LOCAL:
                self.outcomes["local_reads"] += 1
                self._answer("read_requests", [(link, frame)], [self.store.read(frame)])
            elif mode == EXECUTE and (executor := self.start_executor()) is not None:
                executor.add(link, frame)
            else:
                self.malformed += 1
        self.slowlog.on_arrivals(len(self._queued_requests), len(self._pending_reads))

    def is_controller(self) -> bool:
        """Return whether this store is the controller of a sharded store."""
        return False

    def _allowed_frame(self, link: Link, mode: object, frame: bytes) -> bytes | None:
        """Check the sender's rights for a request frame, and return the frame to carry out. If it
        is not allowed, send the refusal and return None."""
        verdict = check_frame(role_of(link), mode, frame, is_controller=self.is_controller())
        if verdict.answer is not None:
            self.outcomes["rejected"] += 1
            self.send(link, ClientResponse(self.replica.raft.node_id, (verdict.answer,)))
        elif verdict.frame is None:
            self.malformed += 1
        return verdict.frame

    def start_executor(self) -> CommandExecutor | None:
        """Return the executor of Redis commands, which is created at the first call; None if this
        replica does not support them."""
        if self.executor is None and self.create_executor is not None:
            self.executor = self.create_executor(self)
        return self.executor

    def queue_writes(self, frames: Frames) -> None:
        """Queue frames of writes for the next log entry. The executor of Redis commands submits its
        changes this way."""
        self._queued_requests += frames

    def build_proposals(self, batch: Frames) -> Iterator[Propose]:
        self.slowlog.entry_proposed()
        if self.executor is not None and self.executor.has_writes:
            batch = self.executor.prepare(batch)
        if self.replica.environment.now() >= self.deadlines.passes_at and self._is_leader:
            yield from self.deadlines.step(self.replica.environment.now())
        if self.reserve.is_open and self._is_leader:
            batch = self.reserve.admit(batch)
        admission, position = self.admission, 0
        while position < len(batch):
            time = self.replicated_time(self.replica.environment.now())
            body, end = encode_entry(self.replica.group, time, batch, position, ENTRY_BYTES_MAX)
            frames = batch[position:end] if end - position < len(batch) else batch
            if not position:
                size = len(body) if frames is batch else sum([len(frame) for _, frame in batch])
                admission.credit -= size
                if admission.credit < 0 and self._is_leader and admission.needs_guard(size):
                    yield from self._propose_guarded(batch, time)
                    return
            yield self.make_proposal(body, self.on_batch_appended, frames)
            position = end

    def _propose_guarded(self, batch: Frames, time: Nanos) -> Iterator[Propose]:
        """Propose a log entry that enforces the quota (`Admission.guard`), with as many requests of
        `batch` as fit. Put the others back into the queue. A new leader that has not yet applied an
        entry of its own term rejects the whole batch instead."""
        raft = self.replica.raft
        if raft.log.term(self.replica.applied_index) != raft.term:
            self.reply_rejected(batch, NEW_LEADER, raft.node_id, unknown=False)
            return
        frames, count = self.admission.guard(batch)
        body, _ = encode_entry(self.replica.group, time, frames, 0, 2 * FRAME_BYTES_MAX)
        self._queued_requests += batch[count:]
        yield self.make_proposal(body, self.on_batch_appended, batch[:count])

    def handle_request(self, link: Link, request: object) -> list[RaftEvent]:
        node_id = self.replica.raft.node_id
        if type(request) is GetTime:
            self.send(link, Time(node_id, request.number, self.store.time))
        elif type(request) is Watch:
            if request.credit > 0 and self._watch_refusal:
                self._reject_watches(link, [request.number])
            else:
                self.watchers.handle_request(link, request)
        elif type(request) is GetWatchStatus:
            status = self.watchers.get_status(link, request.number)
            self.send(link, WatchStatus(node_id, request.number, *status))
        elif type(request) is GetRedisAddress:
            leads = self.replica.raft.leader == node_id
            self.send(link, RedisAddress(node_id, leads, self.redis_address))
        elif isinstance(request, (ClientRequest, ClientRequests)):
            self._add_checked(link, request)
        elif type(request) is Forward:
            self._forward(link, request.request)
        else:
            self.maintenance.handle_request(link, request)
        return []

    def _forward(self, link: Link, request: object) -> None:
        if type(request) is not ClientRequest:
            self.malformed += 1
        elif self.may_forward(link) and (
            send := self.forwarding.forward(self.replica.raft, link, request)
        ):
            self.send(*send)
        else:
            self._add_checked(link, request)

    def may_forward(self, link: Link) -> bool:
        """Return False if this replica itself has to reject the requests on a connection."""
        return True

    def _add_checked(self, link: Link, request: ClientRequest | ClientRequests) -> None:
        """Queue decoded requests. Those of a reader are checked here, since `add_requests` does not
        check ordinary writes."""
        frames = request.frames if isinstance(request, ClientRequests) else (request.frame,)
        if type(link) is ReaderLink:
            checked = [self._allowed_frame(link, request.mode, frame) for frame in frames]
            frames = tuple(filter(None, checked))
        pack = msgpack.Packer().pack
        self.add_requests([(link, pack((request.mode, frame))) for frame in frames])

    def on_connect(self, link: Link) -> None:
        if link.role == PEER:
            self.levels.ask_again()
            self.admission.memory.report_again()

    def filter_sends(self, sends: Iterable[Send]) -> Iterable[Send]:
        return self.levels.hold_back(sends)

    def on_disconnect(self, link: Link) -> None:
        self.watchers.on_disconnect(link)
        self.forwarding.on_disconnect(link)
        self.maintenance.on_disconnect(link)
        if self.executor is not None:
            self.executor.on_disconnect(link)

    def periodic_events(self, now: Nanos) -> list[RaftEvent]:
        """Do the work that is due in this iteration, such as checking the quota, starting a
        read-index round, or proposing an entry that expires leases. Return the resulting events for
        the Raft node."""
        raft_events: list[RaftEvent] = []
        if now >= self.admission.check_at:
            self.admission.check(now)
            raft_events += self.reserve.step(now)
        if not self.maintenance.is_idle:
            for link, answer in self.maintenance.pop_answers():
                self.send(link, answer)
        if self.disk_recovery.is_needed:
            raft_events += self._recover_disks(now)
        if self._confirmed_reads and self._can_answer_reads:
            self._answer_reads()
        if self._pending_reads and self.reads_due_at(now) <= now:
            raft_events.append(RequestReadIndex(self.start_read_round()))
        if self.executor is not None:
            raft_events += self.executor.step(now)
        if now >= self.levels.due_at:
            raft_events += self.levels.step(now)
        raft = self.replica.raft
        if raft.leader != raft.node_id:
            return raft_events
        if now >= self.deadlines.check_at or self.deadlines.caught_up_term != raft.term:
            raft_events += self.deadlines.step(now)
        if self._expiry_due(now):
            self._expiry_pending = True
            self._expiry_at = now + EXPIRY_INTERVAL
            body, _ = encode_entry(self.replica.group, self.replicated_time(now), [], 0, 0)
            raft_events.append(self.make_proposal(body, self._on_expiry_applied, None))
        return raft_events

    def _recover_disks(self, now: Nanos) -> list[Any]:
        """Run `DiskRecovery`: announce this member's ID and address to the others if the group may
        not know them. On the leader, return the membership change that replaces a member which has
        lost its disk, if one is due."""
        raft = self.replica.raft
        for link, message in self.disk_recovery.announcements(raft, now):
            self.send(link, message)
        members = self.disk_recovery.replacement(raft, now)
        if members is None:
            return []
        return [ChangeMembers(self.add_callback(self._on_replacement_result, None), members)]

    def _on_replacement_result(self, answer: Any, _: None) -> None:
        """Ignore the result of a membership change that replaces a member which has lost its disk.
        The change is requested again until it succeeds."""

    @property
    def has_responses(self) -> bool:
        if self.executor is not None and not self.executor.wake_at:
            return True
        return bool(self._sends or (self._confirmed_reads and self._can_answer_reads))

    @property
    def _can_answer_reads(self) -> bool:
        return not self._read_ticket or self.deadlines.is_served(self._read_ticket)

    def reads_due_at(self, now: Nanos) -> Nanos:
        if not self._pending_reads or self._read_round_active:
            return NEVER
        batching = self.read_batching
        return now if batching.should_send(len(self._pending_reads), now) else batching.deadline

    def start_read_round(self) -> int:
        batch, self._pending_reads = self._pending_reads, []
        self._read_round_active, self.last_batch = True, len(batch)
        self.slowlog.read_round_started()
        return self.add_callback(self._on_reads_confirmed, batch)

    def on_reads_probed(self, read: ReadState, now: Nanos) -> None:
        self.slowlog.now = now
        self.on_read_ready(read)

    @property
    def next_wakeup(self) -> Nanos | None:
        if self._confirmed_reads and self._can_answer_reads:
            return 0
        raft = self.replica.raft
        wakeup = super().next_wakeup if self._queued_requests else None
        if self.deadlines.is_entry_wanted and raft.leader == raft.node_id:
            wakeup = earliest(wakeup, self.deadlines.check_at)
        if self.disk_recovery.is_needed:
            wakeup = earliest(wakeup, self.disk_recovery.next_wakeup(raft))
        if self._pending_reads and not self._read_round_active:
            wakeup = earliest(wakeup, self.read_batching.deadline)
        if self.watchers.busy or (not self.maintenance.is_idle and self.maintenance.busy):
            busy = self._pending_proposals or self._read_round_active
            wakeup = earliest(wakeup, self.replica.environment.now() + NOTIFY_PAUSE if busy else 0)
        if raft.leader == raft.node_id and (deadline := self._next_deadline()) is not None:
            _, start_time, local_start = self._time_base
            due_at = max(self._next_expiry(deadline), local_start + deadline - start_time)
            wakeup = earliest(wakeup, min(due_at, self.deadlines.wake_at))
        if self.executor is not None and self.executor.wake_at != NEVER:
            wakeup = earliest(wakeup, self.executor.wake_at)
        if (levels_at := self.levels.wake_at) != NEVER:
            wakeup = earliest(wakeup, levels_at)
        return wakeup

    def has_work(self, now: Nanos) -> bool:
        if self._queued_requests and self.batch_ready(now):
            return True
        return bool(self._pending_reads) and self.reads_due_at(now) <= now

    # --- watches ----------------------------------------------------------------------------------

    def _check_watches(self) -> None:
        """Cancel and reject all watches while this replica receives no new events, because it has
        no leader or its disk is full. Their clients then move them to another replica."""
        raft, now = self.replica.raft, self.replica.environment.now()
        if raft.leader != NO_NODE or self._leader_seen_at is None:
            self._leader_seen_at = now
        was_refusing = bool(self._watch_refusal)
        if now - self._leader_seen_at > NO_LEADER_TIMEOUT:
            self._watch_refusal = NO_LEADER
        elif raft.disk_full and raft.role.is_behind():
            self._watch_refusal = BEHIND_WITH_FULL_DISK
        else:
            self._watch_refusal = ""
        if self._watch_refusal and not was_refusing:
            for link, numbers in self.watchers.cancel_all():
                self._reject_watches(link, numbers)

    def _send_notifications(self, messages: Iterable[tuple[Link, WatchMessage]]) -> None:
        for link, message in messages:
            if type(message) is WatchEvents:
                self.outcomes["watched_events"] += len(message.events)
            self.send(link, message._replace(sender=self.replica.raft.node_id))

    def _reject_watches(self, link: Link, numbers: Sequence[int]) -> None:
        node_id = self.replica.raft.node_id
        self.send(link, Rejected(node_id, tuple(numbers), self._watch_refusal, NO_NODE, False))

    # --- replicated time --------------------------------------------------------------------------

    @property
    def _is_leader(self) -> bool:
        raft = self.replica.raft
        return raft.leader == raft.node_id

    def replicated_time(self, now: Nanos) -> Nanos:
        """Return the current value of the store's replicated clock, by which leases expire.

        It is the value at the start of this term plus the local time that has passed since. The
        clock stands still while there is no leader, so a lease can expire late but never early.
        """
        term = self.replica.raft.term
        base_term, start_time, local_start = self._time_base
        time = start_time + now - local_start
        # Entries of earlier terms may be applied after this one has begun.
        if base_term != term or time < self.store.time:
            time = self.store.time
            self._time_base = term, time, now
        return time

    def _next_deadline(self) -> Nanos | None:
        """Return the replicated time at which the next entry is needed for leases: to end one, or
        to record the passing time (`CLOCK_INTERVAL`). Return None if there are no leases, or if the
        leader cannot append an entry now."""
        if self._expiry_pending or self._pending_proposals or self.replica.has_backlog:
            return None
        deadline = self.store.next_deadline()
        return None if deadline is None else min(deadline, self.store.time + CLOCK_INTERVAL)

    def _expiry_due(self, now: Nanos) -> bool:
        deadline = self._next_deadline()
        if deadline is None:
            return False
        return deadline <= self.replicated_time(now) and now >= self._next_expiry(deadline)

    def _next_expiry(self, deadline: Nanos) -> Nanos:
        if deadline > self.store.time:
            return self._expiry_at
        return self._expiry_at - EXPIRY_INTERVAL + EXPIRY_BACKLOG_INTERVAL

    def _on_expiry_applied(self, answer: Any, _: None) -> None:
        self._expiry_pending = False

    # --- results ----------------------------------------------------------------------------------

    def _on_reads_confirmed(self, answer: ReadState | RequestRefused, frames: Frames) -> None:
        if isinstance(answer, RequestRefused):
            self._read_round_active = False
            self.slowlog.on_reads_ended(frames, None, self.replica.environment.now())
            self.reply_rejected(frames, answer.reason, answer.leader, unknown=False)
            return
        self._confirmed_reads, self._read_ticket = frames, 0
        self._answer_reads()

    def _answer_reads(self) -> None:
        """Answer the reads that a read-index round has confirmed, up to `ITERATION_ANSWER_BYTES`.
        If one of them finds a key whose time to live has run out since the last log entry, request
        an entry that expires the key, and answer once that is applied."""
        store, clock = self.store, None
        if store.next_deadline() is not None and self._is_leader:
            if self.deadlines.are_overdue():
                return
            # Reads that have already waited for an entry need no later time, and do not wait again.
            clock = ReadClock()
            if not self._read_ticket:
                idle_time = self.replicated_time(self.replica.environment.now()) - store.time
                clock = ReadClock(idle_time, self.deadlines.wall_clock_ms())
        store.read_clock = clock
        answers = self._read_frames(self._confirmed_reads, ITERATION_ANSWER_BYTES)
        store.read_clock = None
        if clock is not None and clock.needs_entry:
            self._read_ticket = self.deadlines.request_entry()
            return
        count = len(answers)
        batch, self._confirmed_reads = self._confirmed_reads[:count], self._confirmed_reads[count:]
        self._read_round_active = bool(self._confirmed_reads)
        self.outcomes["reads"] += len(batch)
        answered = self._answer("read_requests", batch, answers)
        now = self.replica.environment.now()
        self.slowlog.on_reads_ended(batch, answers, now, answered)
        self.read_batching.on_replies_sent(len(batch), len(self._pending_reads), now)

    def _read_frames(self, frames: Frames, bytes_max: int) -> list[bytes]:
        """Carry out frames of reads in order, and return their answers. Stop once the answers reach
        `bytes_max` bytes."""
        return answer_frames(self.store.read, frames, bytes_max)

    def _answer(self, counter: str, frames: Frames, answers: list[bytes]) -> int:
        """Send the answers to request frames, with all answers for one client in a single message
        if they fit. Add the number of requests to the metric named `counter`, and return that
        number."""
        header = self._response_header or self._encode_response_header()
        messages, requests, malformed = pack_responses(header, frames, answers, ANSWER_BYTES_MAX)
        self.outcomes[counter] += requests
        if followers := self.forwarding.followers:
            for link, body in messages:
                if link.node in followers:
                    self.send(
                        *self.forwarding.reply(self.replica.raft, link, CLIENT_RESPONSE, body)
                    )
            messages = [message for message in messages if message[0].node not in followers]
        self.replica.send_encoded(CLIENT_RESPONSE, messages)
        if malformed:
            self._on_dropped(
                [one for one, answer in zip(frames, answers, strict=True) if not answer]
            )
        return requests

    def answer_frames(self, frames: Frames, answers: list[bytes], *, are_writes: bool) -> None:
        """Send the `answers` to request `frames` that the executor of Redis commands has
        handled."""
        self._answer("write_requests" if are_writes else "read_requests", frames, answers)

    def _on_dropped(self, frames: Frames) -> None:
        """Handle `frames` (batches of requests) that the state machine has not carried out because
        it could not accept their format. Send a refusal if a frame has an operation too new for the
        group's format level, and count the others as malformed."""
        for link, frame in frames:
            if (refusal := newer_operation_refusal(frame)) is None:
                self.malformed += 1
            else:
                self.send(link, ClientResponse(self.replica.raft.node_id, (refusal,)))

    def _encode_response_header(self) -> bytes:
        """Return the encoded beginning of a `ClientResponse`."""
        packer = msgpack.Packer(autoreset=False)
        packer.pack_array_header(2)
        packer.pack(self.replica.raft.node_id)
        self._response_header = packer.bytes()
        return self._response_header

    def reply_rejected(self, requests: Frames, reason: str, leader: int, *, unknown: bool) -> None:
        if reason == DISKS_FULL:
            requests = self.reserve.on_refused(requests, self.replica.environment.now())
        if self.executor is not None and self.executor.has_writes:
            for link, _ in requests:
                if link.role == EXECUTOR:
                    self.executor.on_rejected(link, reason, leader, unknown=unknown)
            requests = [request for request in requests if request[0].role != EXECUTOR]
        self.outcomes["unknown" if unknown else "rejected"] += len(requests)
        now = self.replica.environment.now()
        if self.disk_recovery.majority_is_lost(self.replica.raft, now):
            reason = MAJORITY_LOST
        by_client: dict[Link, list[int]] = {}
        for link, frame in requests:
            number = frame_number(frame)
            if number is not None:
                by_client.setdefault(link, []).append(number)
        node_id = self.replica.raft.node_id
        for link, numbers in by_client.items():
            self.send(link, Rejected(node_id, tuple(numbers), reason, leader, unknown))

    # --- the state machine ------------------------------------------------------------------------

    def apply_entry(self, index: int, entry: Entry) -> list[bytes]:
        answers = self.store.apply(entry.body) if entry.kind == COMMAND else []
        if self.store.outbox or self.published.has_gap:
            self.published.add(index, self.store.outbox, self.replica.environment.now())
        if index % self.digest_interval == 0:
            self._exchange_digests(index)
        return answers

    def _exchange_digests(self, index: int) -> None:
        """Send our state digest to the other members and compare it with theirs."""
        raft, digest = self.replica.raft, self.store.digest
        self.corruption_checker.record(raft.node_id, index, digest)
        for member, link in raft.membership.links.items():
            if member != raft.node_id:
                self.send(link, StateDigest(raft.node_id, index, digest))
        self._check_corruption()

    def on_peer_message(self, link: Link, message: object) -> None:
        if type(message) is AnnounceMember:
            self.disk_recovery.on_announced(message, self.replica.environment.now())
        elif type(message) is ReserveLevel or type(message) is LevelSupport:
            self.levels.on_message(link, message)
        elif type(message) is MemoryReport:
            if message.sender in self.replica.raft.membership.peers:
                self.admission.memory.on_report(message, self.replica.environment.now())
        elif type(message) is DiskReport:
            if message.sender in self.replica.raft.membership.peers:
                self.admission.disk.on_report(message, self.replica.environment.now())
        elif type(message) is ForwardedRequest:
            if type(message.request) is ClientRequest:
                self._add_checked(self.forwarding.client_of(link, message), message.request)
        elif type(message) is ForwardedReply:
            if (send := self.forwarding.pass_back(self.replica.raft, message)) is not None:
                self.send(*send)
        elif type(message) is OpenReserve:
            self.reserve.open(self.replica.environment.now())
        elif type(message) is GetStartState:
            self.send(link, running_state(self.replica.raft, message))
        elif type(message) is StateDigest:
            self.corruption_checker.record(message.sender, message.entry_index, message.digest)
            self._check_corruption()

    def _check_corruption(self) -> None:
        raft = self.replica.raft
        index = self.corruption_checker.find_mismatch(raft.node_id, raft.membership.voters)
        if index:
            self.quarantine(
                f"the state after entry {index} differs from that of a majority of the "
                "replicas: its memory, its disk or its program is faulty"
            )

    def reply_applied(self, requests: Frames, answers: list[bytes]) -> int:
        self.outcomes["submitted"] += len(requests)
        if len(answers) != len(requests):
            answers = self.admission.client_answers(answers, len(requests))
        frames, replies, executed = requests, answers, 0
        if self.executor is not None and self.executor.has_writes:
            frames, replies = [], []
            for request, answer in zip(requests, answers, strict=True):
                if request[0].role == EXECUTOR:
                    executed += self.executor.on_applied(request[0], answer)
                else:
                    frames.append(request)
                    replies.append(answer)
        add_limit_figures(self, frames, replies)
        deadline = self.store.next_deadline()
        if deadline is not None and deadline <= self.store.time:  # a lease is ending
            ready = self.revocations.hold(frames, replies, self.served_machines())
            self._answer("write_requests", *ready)
            answered = -1
        else:
            answered = self._answer("write_requests", frames, replies) + executed
        synced_index, now = self.replica.raft.synced_index, self.replica.environment.now()
        self.slowlog.on_writes_ended(requests, answers, synced_index, now, answered)
        return len(frames) + executed

    def fail_pending(self) -> None:
        for proposal in self._pending_proposals:
            synced_index, now = self.replica.raft.synced_index, self.replica.environment.now()
            self.slowlog.on_writes_ended(proposal.requests, None, synced_index, now)
        super().fail_pending()

    def served_machines(self) -> Mapping[int, KvStateMachine]:
        """Return the state machines that serve requests, by shard."""
        return {UNSHARDED: self.state_machine}

    def served_shard(self, shard: int) -> tuple[KvStateMachine, Nanos] | None:
        """Return the state machine of a shard, and the offset of its replicated time from that of
        the group. Return None if this group does not serve the shard."""
        return self.state_machine, 0

    def moving_machines(self) -> Sequence[KvStateMachine]:
        """Return the state machines of shards that this group holds but does not serve: those being
        received, and those handed over to another group."""
        return ()

    def snapshot_chunks(self) -> Iterator[bytes]:
        return self.state_machine.snapshot_chunks()

    def read_snapshot(self, chunks: Iterator[bytes]) -> KvStateMachine:
        state_machine = KvStateMachine(self.state_machine.group)
        state_machine.restore(self.admission.memory.guard_snapshot(chunks))
        return state_machine

    def restore(self, state: KvStateMachine) -> None:
        self.state_machine.replace_state(state)
        self.on_restored()

    def on_restored(self) -> None:
        """Update the handler after a snapshot has replaced the state. Pending writes get an unknown
        outcome, and the buffer of pub/sub messages is marked as having a gap."""
        self.admission.memory.is_reading_snapshot, self.published.has_gap = False, True
        self.fail_pending()

    def status(self, number: int) -> Status:
        self.outcomes["slow_requests"] = self.slowlog.count
        status = self.replica.status(number, self.store.revision, self.store.digest)
        slow = self.slowlog.recent(self.replica.environment.now())
        figures = self.figures() | dict(status.figures) | self.maintenance.figures()
        figures |= self.slowlog.write_durations.as_figures(WRITE_DURATION)
        figures |= self.slowlog.read_durations.as_figures(READ_DURATION)
        return status._replace(figures=tuple(figures.items()), slow=slow)

    def next_snapshot_bytes(self) -> int:
        return self.replica.taker.state_bytes or 0

    def figures(self) -> dict[str, int]:
        """Return the store's current values for `Status.figures`: keys, bytes, sessions, leases,
        watches, quota and format level."""
        info = self.store.info()
        return {
            FORMAT_LEVEL: self.store.format_level,
            "keys": info.keys,
            "state_bytes": self.store.size,
            "sessions": info.sessions,
            "leases": info.leases,
            "watchers": self.watchers.watch_count,
            **self.admission.figures()._asdict(),
            **limit_use_figures(self),
        }

    # --- end of an iteration ----------------------------------------------------------------------

    def take_sends(self) -> list[Send]:
        raft = self.replica.raft
        self.holds_writes = self.holds_writes or self.levels.holds_writes
        self._check_watches()
        if self._pending_proposals:
            index = self._pending_proposals[-1].entry_index
            self.slowlog.on_entry_progress(index, raft.synced_index)
        if self.revocations.held:
            frames, answers, moved = self.revocations.release(self.served_machines())
            self._answer("write_requests", frames, answers)
            self.reply_rejected(moved, SHARD_MOVED, self.replica.raft.leader, unknown=True)
        if self.watchers.busy:
            self._send_notifications(self.watchers.notifications())
        sends = RequestHandler.take_sends(self)
        return self.forwarding.route(raft, sends) if self.forwarding.followers else sends


def frame_number(frame: bytes) -> int | None:
    """Return the number that the client gave to a frame, or None if it is malformed."""
    try:
        number = msgpack.unpackb(frame, use_list=False, max_ext_len=0)[0]
    except ValueError, TypeError, IndexError:
        return None
    return number if type(number) is int and 0 <= number < 1 << 63 else None
