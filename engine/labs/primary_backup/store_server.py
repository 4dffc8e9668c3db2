"""A server of the primary/backup store without I/O: see `engine.labs.primary_backup` for an
overview.

What the server does in each role that a view can give it::

    primary   serves once the view service has acknowledged its ping of this view, and its backup,
              if there is one, has the whole table (`CopyChunk`, one at a time) and every operation
    backup    receives the table, then applies forwarded operations, and only then pings the view
    neither   has no data: it may become backup at any time, and receives everything then

The network may lose, repeat and reorder messages: chunks and operations are repeated until they are
acknowledged, and every message has the number of its view, so messages of another view are ignored.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence

from engine.labs.primary_backup import messages
from engine.labs.primary_backup.key_table import KeyTable
from engine.labs.primary_backup.messages import (
    Answer,
    CopyAck,
    CopyChunk,
    Forward,
    ForwardAck,
    Operation,
)
from engine.labs.replication_queue import ReplicationQueue
from engine.labs.sessions import EXPIRED as UNKNOWN
from engine.labs.sessions import NEW, REPEATED
from engine.labs.views.messages import NO_SERVER, PING_INTERVAL, Ping, View
from engine.record import Record
from engine.sansio import SECOND, Event, Link, LinkChanged, Nanos, Ready, Received, Send, peer

PINGS_MAX = 64
"""Maximum number of unanswered pings that a server remembers; older ones count as lost."""
NUMBER_MAX = 1 << 62
"""Limit for operation numbers received from the network. A higher number could overflow the 64 bits
of a message when it is incremented."""


class Config(Record):
    """Settings of a store server. `name` is the address at which clients reach it, and `views` that
    of the view service. `incarnation` must differ from that of every earlier process."""

    name: str
    views: str
    incarnation: int
    ping_interval: Nanos = PING_INTERVAL
    retry_interval: Nanos = SECOND // 20
    """Time after which an unacknowledged message is sent again."""


class StoreServer:
    """State machine of a store server, which is primary, backup or spare as the current view says.

    Invariants:

    * `complete_view` is the number of the view for which `key_table` has all the data, or 0. It is
      `view.number` for a primary, and for a backup once it has received the whole copy.
    * Only a primary has operations waiting.
    * `acting_view` is the view number in the server's pings. It never decreases, and reaches
      `view.number` before the server answers clients.
    """

    def __init__(self, config: Config, rng: random.Random) -> None:
        # Every core gets an `rng`; this one needs no random numbers.
        self.config = config
        self.view = View(0, 0, NO_SERVER, 0, NO_SERVER, 0)
        self.key_table = KeyTable()
        self.complete_view = self.acting_view = 0
        self.acknowledged_view = 0
        """The last view for which the view service has acknowledged this server's ping."""
        self._queue = ReplicationQueue(config.retry_interval, _size_of)
        self._transfer: Iterator[CopyChunk] | None = None
        self._current_chunk: CopyChunk | None = None
        self._chunk_retry_at: Nanos = 0
        self._incoming: tuple[int, int, KeyTable] = (0, 0, self.key_table)
        self._sent_pings: dict[int, int] = {}
        self._last_ping = -1
        self._ping_at: Nanos = 0
        self._sends: list[Send] = []

    # --- core interface --------------------------------------------------------------------------

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        """Handle events, replicate the waiting operations if this server is the serving primary,
        and ping the view service when that is due."""
        for event in events:
            if isinstance(event, Received):
                self._handle(event.link, event.message)
            elif isinstance(event, LinkChanged) and event.up:
                self._on_connected(event.link)
        if self._is_serving:
            self._replicate(now)
        if now >= self._ping_at:
            self._send_ping(now)

    def ready(self) -> Ready:
        sends, self._sends = tuple(self._sends), []
        retry_at = self._queue.retry_at if self._current_chunk is None else self._chunk_retry_at
        if retry_at is None or not self._is_serving:
            return Ready(sends=sends, wake_at=self._ping_at)
        return Ready(sends=sends, wake_at=min(self._ping_at, retry_at))

    def check(self) -> None:
        """Assert that this server's role, data, view numbers and waiting operations are consistent
        with each other."""
        assert self.primary or not self._queue, len(self._queue)
        complete = self.complete_view
        assert not self.primary or complete == self.view.number, (complete, self.view)
        assert self.acting_view <= self.view.number, (self.acting_view, self.view)
        self._queue.check()

    def _handle(self, link: Link, message: object) -> None:
        if isinstance(message, Operation):
            self._handle_request(link, message)
        elif isinstance(message, View) and link == peer(self.config.views):
            self._on_view(message)
        elif isinstance(message, CopyChunk) and link.role == "server":
            self._receive_chunk(link, message)
        elif isinstance(message, Forward) and link.role == "server":
            self._apply_forwarded(link, message)
        elif isinstance(message, CopyAck) and link == peer(self.view.backup):
            self._on_copy_ack(message)
        elif isinstance(message, ForwardAck) and link == peer(self.view.backup):
            self._on_forward_ack(message)

    def _on_connected(self, link: Link) -> None:
        """When the view service or the backup becomes connected, repeat the messages to it, because
        those that were sent without a connection are lost."""
        if link == peer(self.config.views):
            self._ping_at = 0
        elif self.view.backup != NO_SERVER and link == peer(self.view.backup):
            self._queue.resend_all()
            self._chunk_retry_at = 0

    # --- views -----------------------------------------------------------------------------------

    def _is_self(self, name: str, incarnation: int) -> bool:
        return (name, incarnation) == (self.config.name, self.config.incarnation)

    @property
    def primary(self) -> bool:
        """Return whether this server is the primary of the current view and has the data."""
        view = self.view
        return self._is_self(view.primary, view.primary_incarnation) and self.complete_view > 0

    @property
    def _is_serving(self) -> bool:
        """Return whether the view service has acknowledged this server as the primary."""
        return self.primary and self.acknowledged_view == self.view.number

    @property
    def backup(self) -> bool:
        return self._is_self(self.view.backup, self.view.backup_incarnation)

    def _send_ping(self, now: Nanos) -> None:
        self._ping_at = now + self.config.ping_interval
        self._last_ping = max(now, self._last_ping + 1)
        self._sent_pings[self._last_ping] = self.acting_view
        while len(self._sent_pings) > PINGS_MAX:
            del self._sent_pings[next(iter(self._sent_pings))]
        ping = Ping(self._last_ping, self.config.name, self.config.incarnation, self.acting_view)
        self._sends.append(Send(peer(self.config.views), ping))

    def _on_view(self, view: View) -> None:
        if view.number > self.view.number:
            self._enter_view(view)
        acting_view = self._sent_pings.pop(view.request_id, 0)
        if acting_view == view.number == self.view.number:
            self.acknowledged_view = acting_view

    def _enter_view(self, view: View) -> None:
        """Take the role of a new view. Waiting requests are kept if this server remains the
        primary."""
        has_data, self.view = self.complete_view > 0, view
        self._transfer = self._current_chunk = None
        self._queue.resend_all()
        is_primary = self._is_self(view.primary, view.primary_incarnation)
        if is_primary and (has_data or view.number == 1):
            self.complete_view = self.acting_view = view.number
            if view.backup != NO_SERVER:
                self._transfer = self.key_table.export_chunks(view.number)
                self._next_chunk()
        else:
            self.complete_view = 0
            self._reject_pending()
            if not self.backup:
                self.acting_view, self.key_table = view.number, KeyTable()
        self._ping_at = 0

    def _reject_pending(self) -> None:
        for operation, link in self._queue.pop_acknowledged(len(self._queue)):
            self._reply(link, operation, messages.WRONG_SERVER)

    # --- the primary -----------------------------------------------------------------------------

    def _handle_request(self, link: Link, operation: Operation) -> None:
        duplicate_status = self.key_table.sessions.classify(operation.client, operation.sequence)
        if not self.primary:
            self._reply(link, operation, messages.WRONG_SERVER)
        elif duplicate_status == NEW:
            self._queue.add(operation, link)
        elif duplicate_status == REPEATED:
            self._sends.append(Send(link, self.key_table.sessions.last_answer(operation.client)))
        elif duplicate_status == UNKNOWN:
            self._reply(link, operation, messages.FORGOTTEN)

    def _reply(self, link: Link, operation: Operation, status: str) -> None:
        response = Answer(operation.client, operation.sequence, status, "")
        self._sends.append(Send(link, response))

    def _replicate(self, now: Nanos) -> None:
        """Process the client operations that wait at the primary. Without a backup, apply them at
        once. With one, first finish copying all data to it, and then forward the operations."""
        if self.view.backup == NO_SERVER:
            self._apply_acknowledged(len(self._queue))
        elif self._current_chunk is not None:
            if now >= self._chunk_retry_at:
                self._chunk_retry_at = now + self.config.retry_interval
                self._sends.append(Send(peer(self.view.backup), self._current_chunk))
        else:
            for queue_index, operations in self._queue.batches_to_send(now):
                first = self.key_table.applied_count + queue_index + 1
                forward = Forward(self.view.number, first, operations)
                self._sends.append(Send(peer(self.view.backup), forward))

    def _apply_acknowledged(self, count: int) -> None:
        for operation, link in self._queue.pop_acknowledged(count):
            self._sends.append(Send(link, self.key_table.apply(operation)))

    def _on_copy_ack(self, ack: CopyAck) -> None:
        chunk = self._current_chunk
        if self.primary and chunk is not None and ack == (chunk.view, chunk.chunk):
            self._next_chunk()

    def _next_chunk(self) -> None:
        assert self._transfer is not None
        self._current_chunk, self._chunk_retry_at = next(self._transfer, None), 0

    def _on_forward_ack(self, ack: ForwardAck) -> None:
        if self.primary and ack.view == self.view.number and self._current_chunk is None:
            count = ack.applied_count - self.key_table.applied_count
            if count > 0:
                self._apply_acknowledged(count)

    # --- the backup ------------------------------------------------------------------------------

    def _is_for_current_view(self, view: int) -> bool:
        """Return whether `view`, the number in a primary's message, is the current view and this
        server is its backup. If `view` is newer, ping the view service at once to learn it."""
        if view > self.view.number:
            self._ping_at = 0
        return view == self.view.number and self.backup

    def _receive_chunk(self, link: Link, chunk: CopyChunk) -> None:
        if not self._is_for_current_view(chunk.view) or not 0 <= chunk.applied_count < NUMBER_MAX:
            return
        if self.complete_view != chunk.view:
            view, expected, table = self._incoming
            if view != chunk.view:
                view, expected, table = chunk.view, 0, KeyTable()
            if chunk.chunk == expected:
                table.import_chunk(chunk)
                expected += 1
                if chunk.last:
                    self.key_table = table
                    self.complete_view = self.acting_view = chunk.view
                    self._ping_at = 0
            self._incoming = view, expected, table
            if chunk.chunk >= expected:
                return  # an earlier chunk is missing
        self._sends.append(Send(link, CopyAck(chunk.view, chunk.chunk)))

    def _apply_forwarded(self, link: Link, forward: Forward) -> None:
        if not self._is_for_current_view(forward.view) or self.complete_view != forward.view:
            return
        first_new = self.key_table.applied_count + 1 - forward.first
        if first_new >= 0:
            for operation in forward.operations[first_new:]:
                self.key_table.apply(operation)
        self._sends.append(Send(link, ForwardAck(forward.view, self.key_table.applied_count)))


def _size_of(operation: Operation) -> int:
    return 64 + len(operation.key) + len(operation.value)
