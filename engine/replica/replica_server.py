"""Replica server: a Raft server that also handles the requests of clients and administrators.

Most of the cost of a lone request is that of the loop iterations that it needs. A *short iteration*
skips the Raft node and all timers. There are two kinds:

* Only requests, read probes and their replies have arrived (`engine.raft.read_probes`), and no
  entry is due.
* Only a disk sync has finished, and it cannot commit an entry. The replies that waited for it are
  sent. The node gets the event with the next ones, as if the sync had taken a little longer.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from engine.raft.leader import Leader
from engine.raft.messages import AppendEntries, AppendReply, RaftEvent
from engine.raft.read_probes import FIRST_ROUND, ReadProbes
from engine.replica.client_messages import CLIENT_ROLES
from engine.replica.config import ServerLimits
from engine.replica.server import RaftServer
from engine.sansio import (
    NEVER,
    POLL_BYTES_MAX,
    POLL_FRAMES_MAX,
    SECOND,
    Environment,
    Event,
    Link,
    Nanos,
    Ready,
    Received,
    RequestBatch,
    Send,
    Synced,
)

if TYPE_CHECKING:
    from engine.raft.node import Raft
    from engine.replica.client_messages import Status
    from engine.replica.request_handler import RequestHandler
    from engine.storage.snapshots import SnapshotStore
    from engine.storage.wal import WriteAheadLog

SYNCED_DELAY_MAX: Nanos = SECOND // 500
"""Longest time by which the server may delay reporting a finished disk sync to the Raft node, to
save an iteration."""


class ReplicaServer(RaftServer):
    """Raft server with a `RequestHandler` as its state machine.

    `ReplicaProcess` runs it as a process; simulations use other subclasses.
    """

    def __init__(
        self,
        raft: Raft,
        environment: Environment,
        log: WriteAheadLog,
        snapshots: SnapshotStore,
        request_handler: RequestHandler,
        limits: ServerLimits,
    ) -> None:
        super().__init__(raft, environment, log, snapshots, request_handler, limits)
        self.request_handler = request_handler
        request_handler.replica = self
        self.probes = ReadProbes(raft)
        self.short_iterations = 0
        self.reserved_level = 1
        """Lowest format level that a release must support to open this data directory;
        `reserve_level` raises it."""
        self._idle_until: Nanos = 0
        """Time at which the next full iteration is due: one that runs the Raft node and its
        timers."""
        self._postponed: list[RaftEvent] = []

    def run_once(self) -> Nanos | None:
        environment, handler, probes = self.environment, self.request_handler, self.probes
        events: list[Event] = environment.poll(POLL_FRAMES_MAX, POLL_BYTES_MAX)
        now = environment.now()
        if (
            len(events) == 1
            and type(events[0]) is Synced
            and now < self._idle_until
            and self._can_postpone_synced()
        ):
            return self._postpone_synced(events[0], now)
        others: list[RaftEvent] = []
        only_requests = self._handle_probes(events, others, now)
        if now >= probes.deadline:
            others.append(probes.expire(now))
        elif events and only_requests and now < self._idle_until:
            for batch in others:
                handler.on_requests(batch.requests, now)  # type: ignore[union-attr]
            others = []
            writes_due_at = handler.writes_due_at(now)
            if writes_due_at > now and (wake_at := self._start_reads(now)) is not None:
                self.short_iterations += 1
                return min(wake_at, writes_due_at)
        if self._postponed:
            others, self._postponed = self._postponed + others, []
        wake_at = self.iterate(others)
        if handler.has_work(environment.now()):  # the next entry can start
            wake_at = self.iterate([])
        self._idle_until = NEVER if wake_at is None else wake_at
        if (wake_at := handler.next_wakeup) is not None and wake_at < self._idle_until:
            self._idle_until = wake_at
        due_at = min(self._idle_until, probes.deadline)
        return None if due_at == NEVER else due_at

    def post(self, event: RaftEvent) -> None:
        """Queue an event for the Raft node, and make sure that the next iteration of the event loop
        passes it on."""
        self._postponed.append(event)
        self._idle_until = 0

    def _can_postpone_synced(self) -> bool:
        """Return whether the Raft node may learn of a finished disk sync later, because the sync
        cannot make it commit an entry or do anything else."""
        raft, role = self.raft, self.raft.role
        if not raft.state_is_synced():
            return False
        if type(role) is Leader:
            for progress in role.progress.values():
                if progress.match > raft.commit_index:
                    return False
            return len(raft.membership.voters) > 1
        return True

    def _postpone_synced(self, synced: Synced, now: Nanos) -> Nanos:
        """Handle a finished disk sync without running the Raft node: send the messages that waited
        for the sync, and queue the event for later. Return the time of the next iteration."""
        self.log.write_watermark()  # must precede messages that depend on the sync
        self._release_sends(synced.ticket)
        self._postponed.append(synced)
        self.short_iterations += 1
        self._idle_until = min(self._idle_until, now + SYNCED_DELAY_MAX)
        return min(self._idle_until, self.probes.deadline)

    def _handle_probes(self, events: list[Event], others: list[RaftEvent], now: Nanos) -> bool:
        """Handle the read probes (heartbeats that confirm reads) and their replies among `events`,
        and append all other events to `others`. Return True if those other events are nothing but
        client requests."""
        only_requests = True
        for event in events:
            if type(event) is RequestBatch:
                others.append(event)
                continue
            if type(event) is Received:
                link, message = event.link, event.message
                if (
                    (type(message) is AppendEntries or type(message) is AppendReply)
                    and message.round >= FIRST_ROUND
                    and link.role not in CLIENT_ROLES
                ):
                    if self._handle_probe(link, message, now):
                        continue
                    if type(message) is AppendReply:  # the node does not know the rounds of probes
                        event = Received(link, message._replace(round=0))
            others.append(event)
            only_requests = False
        return only_requests

    def _handle_probe(self, link: Link, message: AppendEntries | AppendReply, now: Nanos) -> bool:
        """Handle a read probe (a heartbeat that confirms reads) or the reply to one. Return False
        if the message must also go to the Raft node."""
        if isinstance(message, AppendEntries):
            if (reply := self.probes.reply_to(message)) is not None:
                self.environment.send((Send(link, reply),))
            return reply is not None
        self.probes.on_reply(message)
        if (read := self.probes.result()) is not None:
            self.request_handler.on_reads_probed(read, now)
        return message.term <= self.raft.term

    def _start_reads(self, now: Nanos) -> Nanos | None:
        """If the waiting reads are due, send the heartbeats (read probes) that confirm this
        member's leadership for them. Return the time of the next iteration of the event loop, or
        None if the Raft node has to run now."""
        handler, probes = self.request_handler, self.probes
        if handler.has_responses:
            return None
        due_at = handler.reads_due_at(now)
        if due_at > now:
            return min(due_at, self._idle_until, probes.deadline)
        if not probes.can_start(self.applier.applied_index, now):
            return None
        self.environment.send(probes.start(handler.start_read_round(), now))
        if (read := probes.result()) is not None:
            handler.on_reads_probed(read, now)
        return None if handler.has_responses else min(self._idle_until, probes.deadline)

    def filter_events(self, events: list[RaftEvent]) -> list[RaftEvent]:  # type: ignore[override]
        now = self.environment.now()
        return RaftServer.filter_events(self, self.request_handler.translate_events(events, now))

    def apply_ready(self, ready: Ready) -> None:
        RaftServer.apply_ready(self, ready)
        handler, raft = self.request_handler, self.raft
        handler.holds_writes = self.taker.is_outrun and raft.leader == raft.node_id
        sends = handler.take_sends()
        if sends:
            self.environment.send(sends)

    def filter_sends(self, sends: Iterable[Send]) -> Iterable[Send]:
        return self.request_handler.filter_sends(sends)

    def reserve_level(self, level: int) -> None:
        """Mark the data directory with format level `level`, so that releases which do not know
        that level refuse to open it. If the disk is full, the old mark stays."""
        self.reserved_level = max(level, self.reserved_level)

    def send_encoded(self, kind: int, messages: list[tuple[Link, bytes]]) -> None:
        """Send replies of one message kind whose bodies are already encoded, each to its client's
        connection."""
        raise NotImplementedError

    def status(self, number: int, commands: int, digest: int) -> Status:
        """Return the reply to the `GetStatus` request with this `number`. The request handler
        supplies the state machine's count of `commands` and its checksum `digest`."""
        raise NotImplementedError
