"""Orderly stop of a gateway. Before the replica exits, the gateway finishes its commands, and
confirms to the leader that popped elements have reached their clients. Otherwise the leader would
put them back, and they would be delivered twice.

A confirmation is a log entry, so it needs a majority, even when all replicas are stopped together.
Therefore a voter keeps running while its log has a pop that is not confirmed. The majority that
committed a pop is then still there for its confirmation, in whichever order the stop signals
arrive.

A voter also keeps running while a shard moves into or out of its group, since no group accepts
confirmations for a shard during its handover.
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
"""Time for which a stopping gateway waits for running commands. After it, connections are closed
even if their commands are unanswered."""
NEW_POPS_TIME: Nanos = 2 * SECOND
"""Time during which a voter that is shutting down also waits for pops, such as LPOP, that newly
arrive in its log to be confirmed as delivered. It counts from the stop signal, or from the end of
the last shard move. Pops that arrive later must come from gateways that keep running, so the voter
does not wait for them."""
STOP_TIME: Nanos = 5 * SECOND
"""Time limit for the whole orderly stop. It is well below the 10 s after which supervisors and
containers kill a process."""


class OrderlyStop:
    """Orderly stop of one gateway: it finishes running commands, and waits until popped elements
    are confirmed. Its time limits count from the creation of this object."""

    def __init__(self, gateway: CommandGateway) -> None:
        self._gateway, self._replica = gateway, gateway.replica
        self._began_at = self._moved_at = gateway.store.clock()
        self._awaited_index = 0
        self._awaited_pops: set[tuple[bytes, int]] = set()

    def steps(self, *, is_restart: bool) -> Iterator[None]:
        """Carry out the stop step by step, yielding for as long as the replica has to keep running.
        With `is_restart`, do not wait for other gateways to confirm their pops, since the other
        replicas keep running."""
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
        """Mark the connections that are blocked or have no unread commands, so that they are closed
        once their pending replies are sent. The others are left open for now: their clients are
        still sending pipelined commands, and would discard the replies so far if the connection
        closed."""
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
        """Return whether this stopping replica must keep running, because its group may need it for
        a majority to log that popped elements have reached their clients."""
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
