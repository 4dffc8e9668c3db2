"""The lock server, primary or backup, without I/O: see `engine.labs.locks` for an overview.

Roles and their transitions::

    primary ──── no response from the backup until the timeout ──► alone
       └──────── the backup serves by itself ────────────────────► retired
    backup ───── receives a client's request ────────────────────► serving alone
       └──────── the primary serves alone ───────────────────────► retired
    alone, both at once: a partition; both retire when they reach each other again

The network may lose, repeat and reorder messages; forwards are repeated until they are
acknowledged, and applied in the order of their numbers. No disk is needed: both servers start
empty, and a server that restarts has a new `Link.incarnation`, so the other one does not take it
for the old one.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from engine.labs.locks import messages
from engine.labs.locks.messages import Answer, Forward, ForwardAck, ForwardRefused, Operation
from engine.labs.replication_queue import ReplicationQueue
from engine.labs.sessions import EXPIRED as UNKNOWN
from engine.labs.sessions import NEW, REPEATED, SessionTable
from engine.record import Record
from engine.sansio import (
    SECOND,
    Event,
    Link,
    LinkChanged,
    LoopStalled,
    Nanos,
    Ready,
    Received,
    Send,
    earliest,
    peer,
)

PRIMARY, BACKUP, ALONE, RETIRED_ROLE = "primary", "backup", "alone", "retired"


class Config(Record):
    """Configuration: `role` is `PRIMARY` or `BACKUP`; a primary needs the address of its
    `backup`."""

    role: str
    backup: str = ""
    failover_timeout: Nanos = 2 * SECOND
    """Time without a response from the backup after which the primary continues alone."""
    disconnect_grace: Nanos = SECOND // 4
    """Time after a lost connection at which the primary continues without the backup. The loss may
    mean that the backup has died, or only a network error."""
    retry_interval: Nanos = SECOND // 20
    """Time after which an unacknowledged message is sent again."""


class LockServer:
    """State machine of a lock server, in the role primary, backup, alone or retired.

    Invariants: `applied_count` operations have taken effect here, in the order of their numbers.
    `_queue` has the operations that follow them, and is empty except on a primary. A server in the
    role `ALONE` can only become `RETIRED_ROLE`, which is final.
    """

    def __init__(self, config: Config, rng: random.Random) -> None:
        # Every core gets an `rng`; this one needs no random numbers.
        self.config = config
        self.role = config.role
        self.locked_names: set[str] = set()
        self.sessions: SessionTable[bool] = SessionTable()
        self.applied_count = 0
        self._queue = ReplicationQueue(config.retry_interval, _size_of)
        self._primary_incarnation: int | None = None
        self._took_over = False
        """True for a backup that has begun to serve clients itself. It then refuses its primary,
        which must not continue."""
        self._failover_timeout = config.failover_timeout
        self._failover_at: Nanos | None = None
        self._notify_at: Nanos | None = None
        self._sends: list[Send] = []
        if config.role == PRIMARY and not config.backup:
            self.role = ALONE

    # --- core interface --------------------------------------------------------------------------

    def step(self, now: Nanos, events: Sequence[Event]) -> None:
        """Handle events, forward new operations, and fail over after a timeout."""
        for event in events:
            if isinstance(event, Received):
                self._handle(now, event.link, event.message)
            elif isinstance(event, LinkChanged) and event.link == self._backup:
                self._on_link_change(now, event.up)
            elif isinstance(event, LoopStalled) and event.delay > self.config.disconnect_grace:
                self._on_loop_stalled(now)
        if self.role == PRIMARY:
            if self._failover_at is not None and now >= self._failover_at:
                self._serve_alone(now)
            else:
                self._forward(now)
        elif self._notify_at is not None and now >= self._notify_at:
            self._notify_backup(now)

    def ready(self) -> Ready:
        sends, self._sends = tuple(self._sends), []
        wake_at = earliest(self._failover_at, self._notify_at, self._queue.retry_at)
        return Ready(sends=sends, wake_at=wake_at)

    def check(self) -> None:
        """Assert that only a primary has operations waiting for the backup, and check their
        queue."""
        assert self.role == PRIMARY or not self._queue, (self.role, len(self._queue))
        self._queue.check()

    def _handle(self, now: Nanos, link: Link, message: object) -> None:
        if isinstance(message, Operation):
            self._handle_request(now, link, message)
        elif isinstance(message, Forward) and link.role == "server":
            self._apply_forwarded(link, message)
        elif isinstance(message, ForwardAck) and link == self._backup:
            self._on_acknowledged(now, message.applied_count)
        elif isinstance(message, messages.ServingAlone) and link.role == "server":
            self._on_peer_serves_alone(link)
        elif isinstance(message, ForwardRefused) and link == self._backup:
            self._retire()

    # --- clients ---------------------------------------------------------------------------------

    def _handle_request(self, now: Nanos, link: Link, operation: Operation) -> None:
        client, sequence = operation.client, operation.sequence
        duplicate_status = self.sessions.classify(client, sequence)
        if self.role == RETIRED_ROLE:
            self._reply(link, operation, messages.RETIRED, False)
        elif not _is_valid(operation):
            self._reply(link, operation, messages.INVALID, False)
        elif duplicate_status == REPEATED:
            self._reply(link, operation, messages.DONE, self.sessions.last_answer(client))
        elif duplicate_status == UNKNOWN:
            self._reply(link, operation, messages.FORGOTTEN, False)
        elif duplicate_status == NEW and self.role == PRIMARY:
            self._queue.add(operation, link)
        elif duplicate_status == NEW:
            self._take_over()
            self._reply(link, operation, messages.DONE, self._apply(operation))

    def _apply(self, operation: Operation) -> bool:
        """Apply an operation, and return whether it changed the lock."""
        changed = (operation.name in self.locked_names) == (operation.verb == messages.RELEASE)
        if changed:
            self.locked_names ^= {operation.name}
        self.sessions.record(operation.client, operation.sequence, changed)
        self.applied_count += 1
        return changed

    def _reply(self, link: Link, operation: Operation, status: str, changed: bool) -> None:
        response = Answer(operation.client, operation.sequence, status, changed)
        self._sends.append(Send(link, response))

    # --- the primary -----------------------------------------------------------------------------

    @property
    def _backup(self) -> Link:
        return peer(self.config.backup)

    def _forward(self, now: Nanos) -> None:
        if self._queue and self._failover_at is None:
            self._failover_at = now + self._failover_timeout
        for queue_index, operations in self._queue.batches_to_send(now):
            forward = Forward(self.applied_count + queue_index + 1, operations)
            self._sends.append(Send(self._backup, forward))

    def _on_acknowledged(self, now: Nanos, number: int) -> None:
        """Apply the operations up to `number`, which the backup has acknowledged, and answer their
        clients."""
        if self.role == PRIMARY and number > self.applied_count:
            self._apply_acknowledged(number - self.applied_count)
            self._failover_at = now + self._failover_timeout if self._queue else None

    def _apply_acknowledged(self, count: int) -> None:
        for operation, link in self._queue.pop_acknowledged(count):
            self._reply(link, operation, messages.DONE, self._apply(operation))

    def _on_link_change(self, now: Nanos, connected: bool) -> None:
        config = self.config
        self._failover_timeout = config.failover_timeout if connected else config.disconnect_grace
        if self.role == PRIMARY:
            self._failover_at = now + self._failover_timeout if self._queue else None
            self._queue.resend_all()  # messages sent before it connected are lost
        elif self.role == ALONE and connected:
            self._notify_backup(now)

    def _on_loop_stalled(self, now: Nanos) -> None:
        """Restart the wait for the backup after this process was stalled, because the backup may
        have responded, or taken over, meanwhile."""
        if self._failover_at is not None:
            self._failover_at = now + self.config.failover_timeout
            self._queue.resend_all()

    def _serve_alone(self, now: Nanos) -> None:
        self.role, self._failover_at = ALONE, None
        self._apply_acknowledged(len(self._queue))
        self._notify_backup(now)

    def _notify_backup(self, now: Nanos) -> None:
        """Tell the backup, in case it is still alive, that the primary now serves without it, so
        that the backup's state is out of date."""
        if self.role == ALONE and self.config.backup:
            self._sends.append(Send(self._backup, messages.ServingAlone()))
            self._notify_at = now + self.config.failover_timeout
        else:
            self._notify_at = None

    # --- the backup ------------------------------------------------------------------------------

    def _take_over(self) -> None:
        """Serve clients in place of the primary."""
        self._took_over |= self.config.role == BACKUP
        self.role = ALONE

    def _apply_forwarded(self, link: Link, forward: Forward) -> None:
        if self.config.role != BACKUP:
            return
        if self._primary_incarnation is None:
            self._primary_incarnation = link.incarnation
        if self._took_over or link.incarnation != self._primary_incarnation:
            self._sends.append(Send(link, ForwardRefused()))
        elif self.role == BACKUP:
            first_new = self.applied_count + 1 - forward.first
            if first_new >= 0:
                for operation in forward.operations[first_new:]:
                    self._apply(operation)
            self._sends.append(Send(link, ForwardAck(self.applied_count)))

    def _on_peer_serves_alone(self, link: Link) -> None:
        if self.config.role == BACKUP:
            if self._took_over:
                self._sends.append(Send(link, ForwardRefused()))
            self._retire()

    def _retire(self) -> None:
        """Stop serving, and send the waiting clients to the other server."""
        self.role, self._failover_at, self._notify_at = RETIRED_ROLE, None, None
        for operation, link in self._queue.pop_acknowledged(len(self._queue)):
            self._reply(link, operation, messages.RETIRED, False)


def _size_of(operation: Operation) -> int:
    return 64 + 4 * len(operation.name)


def _is_valid(operation: Operation) -> bool:
    is_known = operation.verb in (messages.ACQUIRE, messages.RELEASE)
    return is_known and 0 < len(operation.name) <= messages.NAME_CHARACTERS_MAX
