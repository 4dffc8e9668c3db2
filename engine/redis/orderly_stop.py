"""Orderly stop of a gateway: it finishes its commands and confirms its pops before the replica
exits, since the leader would put unconfirmed elements back.

A confirmation needs a majority, also if all replicas stop together. So a voter stays while its log
has a pop that is not confirmed. Then the majority that has committed a pop outlasts its
confirmation, in whichever order the signals arrive. A voter also stays while a shard enters or
leaves its group, since no group takes confirmations for a frozen shard.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from engine.redis.executor.deliveries import answers_with_pops
from engine.runtime.stderr_log import log_warning
from engine.sansio import SECOND, Nanos

if TYPE_CHECKING:
    from engine.redis.command_gateway import CommandGateway

COMMANDS_TIME: Nanos = 3 * SECOND // 2
"""Time after which connections are closed although their commands are not answered."""
NEW_POPS_TIME: Nanos = 2 * SECOND
"""Time after which a voter no longer waits for new pops: their gateways are not stopping. It counts
from the signal, or from the end of the last move."""
STOP_TIME: Nanos = 5 * SECOND
"""Limit of the whole stop. Supervisors and containers kill a process after 10 s."""


class OrderlyStop:
    """Stop of a gateway, which begins now."""

    def __init__(self, gateway: CommandGateway) -> None:
        self._gateway, self._replica = gateway, gateway.replica
        self._began_at = self._moved_at = gateway.store.clock()
        self._awaited_index = 0
        self._awaited_pops: set[tuple[bytes, int]] = set()

    def steps(self, *, is_restart: bool) -> Iterator[None]:
        """Yield as long as the replica has to run. A replica that restarts does not wait for the
        pops of other gateways, since those keep running."""
        gateway, listener = self._gateway, self._gateway.listener
        listener.stop_listening()
        gateway.store.is_stopping = True
        while listener.clients and self._elapsed() < COMMANDS_TIME and self._has_majority():
            self._close_after_replies()
            yield
        for client in list(listener.clients.values()):
            listener.drop(client, graceful=True)
        while self._elapsed() < STOP_TIME:
            if not gateway.store.owes_confirmations and (is_restart or not self._is_needed()):
                return
            yield
        if gateway.store.owes_confirmations:
            log_warning(
                "no leader has taken the last confirmations, so popped elements may be delivered "
                "twice"
            )

    def _elapsed(self) -> Nanos:
        return self._gateway.store.clock() - self._began_at

    def _close_after_replies(self) -> None:
        """Stop reading from clients that wait, or whose commands have all begun. The others are in
        the middle of a pipeline, whose replies their library would discard."""
        gateway = self._gateway
        for client in list(gateway.listener.clients.values()):
            if not client.close_after_reply and (client.is_waiting or not client.stream.unread):
                client.close_after_reply = True
                gateway.process_input(client)  # ends its wait
                gateway.listener.mark_writable(client)
        gateway.listener.flush()

    def _is_connected(self, member: int) -> bool:
        raft = self._replica.raft
        link = raft.membership.links.get(member)
        if member == raft.node_id or link is None:
            return member == raft.node_id
        return self._replica.sockets.is_connected(link.principal)

    def _has_majority(self) -> bool:
        return self._replica.raft.membership.has_quorum(self._is_connected)

    def _is_needed(self) -> bool:
        """Return whether the group may need this replica to commit a confirmation."""
        raft = self._replica.raft
        if not (raft.membership.is_voter and self._has_majority()):
            return False
        handler, now = self._gateway.request_handler, self._gateway.store.clock()
        if handler.moving_machines():
            self._moved_at = now
            return True
        machines = handler.served_machines().values()
        pops = {answer for machine in machines for answer in answers_with_pops(machine)}
        if now - self._moved_at < NEW_POPS_TIME:
            self._awaited_index, self._awaited_pops = raft.log.last, pops
        if pops & self._awaited_pops:
            return True
        return self._replica.applied_index < self._awaited_index and self._is_connected(raft.leader)
