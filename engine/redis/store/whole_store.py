"""Access of the gateway to a store that is not sharded: all requests go to the leader of the
replica's own group."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, cast

from engine.kernels.resp import CommandBatch, RequestBuffer
from engine.kernels.zmq_frames import FrameSocket
from engine.redis.lua.jobs import RunJob
from engine.redis.store.expire import KeyLeases
from engine.redis.store.leader_forwarder import LeaderForwarder
from engine.redis.store.request_buffers import SESSION_IDLE_SECONDS
from engine.redis.store.store_access import BatchCallback
from engine.redis.store.store_part import StorePart
from engine.sansio import SECOND, Nanos, earliest

if TYPE_CHECKING:
    from engine.kv.server.request_handler import KvRequestHandler
    from engine.redis.cluster_nodes import ClusterNodes
    from engine.redis.commands.command_table import Command
    from engine.redis.store.store_part import ReplyCallback
    from engine.replica.replica_process import ReplicaProcess


class WholeStore:
    """Implements `engine.redis.store.store_access.StoreAccess`; see `LeaderForwarder` and
    `StorePart` for the arguments."""

    is_sharded = False
    nodes: ClusterNodes | None = None
    replica: ReplicaProcess

    def __init__(
        self,
        request_buffer: RequestBuffer,
        member_endpoints: Callable[[], Mapping[int, str]],
        token: str | None,
        on_batch_done: BatchCallback,
        run_lua: RunJob,
    ) -> None:
        self._buffer = request_buffer
        self._forwarder = LeaderForwarder(request_buffer, member_endpoints, token, on_batch_done)
        self._leases = KeyLeases(request_buffer.submit, os.urandom, time.monotonic_ns)
        self._part = StorePart(request_buffer.submit, self._leases, run_lua)

    def attach(self, replica: ReplicaProcess) -> None:
        """Set the replica that the gateway serves for."""
        self.replica = self._forwarder.replica = replica

    @property
    def counts(self) -> dict[str, int]:
        counts = {"leases": len(self._leases), "revoked": self._leases.revoked}
        return {**counts, **self._forwarder.counts}

    def pollables(self) -> tuple[FrameSocket | int, ...]:
        return self._forwarder.pollables()

    @property
    def next_wakeup(self) -> Nanos | None:
        now, leases_at = time.monotonic_ns(), self._leases.next_wakeup
        leases_due = leases_at is not None and leases_at <= now
        if leases_due or self._part.batches.has_unstarted or not self._forwarder.is_idle(now):
            return 0
        return earliest(self._forwarder.next_wakeup, leases_at)

    def on_client_connected(self) -> None:
        self._forwarder.connect_all(time.monotonic_ns())

    def receive(self, now: Nanos) -> None:
        handler = cast("KvRequestHandler", self.replica.request_handler)
        buffer, state_machine = self._buffer, handler.state_machine
        idle_max = state_machine.limits.session_timeout / SECOND / 4
        buffer.now, buffer.session_idle_max = now / SECOND, min(SESSION_IDLE_SECONDS, idle_max)
        buffer.session_created_at = max(state_machine.time, self._forwarder.replicated_time)
        self._forwarder.receive(now)
        self._forwarder.fail_expired(now)

    def send_due(self, now: Nanos) -> list[bytes]:
        handler = cast("KvRequestHandler", self.replica.request_handler)
        self._leases.revoke_unused(handler.state_machine)
        self._part.batches.start_batches()
        return self._forwarder.send_due(now)

    def handle_message(self, message: object, now: Nanos) -> None:
        self._forwarder.handle_message(message, now)

    def on_input_handled(self) -> None:
        """Do nothing: the plain commands of all clients share frames."""

    def add_batch(self, batch: CommandBatch) -> None:
        self._forwarder.add_batch(batch, time.monotonic_ns())

    def find_part(self, keys: Collection[bytes]) -> StorePart:
        return self._part

    def part_of_slot(self, slot: int) -> StorePart:
        return self._part

    def run_command(self, command: Command, args: Sequence[bytes], on_reply: ReplyCallback) -> None:
        self._part.run_command(command, args, on_reply)

    def scanned_parts(self) -> Sequence[StorePart]:
        return (self._part,)

    def close(self) -> None:
        self._forwarder.close()
