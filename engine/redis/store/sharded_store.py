"""Access of the gateway to a sharded store: each command goes to the shard of its keys, whichever
group serves it."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING

from engine.kernels.request_frames import slot_of
from engine.kernels.resp import CommandBatch, RequestBuffer
from engine.kernels.zmq_frames import FrameSocket
from engine.kv.commands import SLOTS
from engine.kv.messages import READ, WRITE
from engine.redis.cluster_nodes import ClusterNodes
from engine.redis.lua.jobs import RunJob
from engine.redis.replies import CommandError
from engine.redis.store.divided_batch import DividedBatches
from engine.redis.store.divided_command import DIVISIBLE, run_divided
from engine.redis.store.group_connections import GroupConnections
from engine.redis.store.shard_forwarder import ShardForwarder
from engine.redis.store.shard_leases import LeasesOfShard, ShardLeases
from engine.redis.store.store_access import BatchCallback
from engine.redis.store.store_part import StorePart
from engine.sansio import Nanos, earliest
from engine.shards.messages import RedisAddress

if TYPE_CHECKING:
    from engine.redis.commands.command_table import Command
    from engine.redis.store.store_part import ReplyCallback
    from engine.replica.replica_process import ReplicaProcess
    from engine.shards.group.request_handler import ShardRequestHandler

CROSS_SLOT = "CROSSSLOT Keys in request don't hash to the same slot"


class ShardedStore:
    """Implements `engine.redis.store.store_access.StoreAccess` for a group of a sharded store.

    `address` is that of this replica for Redis clients. With `redirects`, clients are sent to the
    nodes that serve their keys. Otherwise all commands are forwarded.
    """

    is_sharded = True

    def __init__(
        self,
        replica: ReplicaProcess,
        request_buffer: RequestBuffer,
        token: str | None,
        on_batch_done: BatchCallback,
        run_lua: RunJob,
        address: str,
        *,
        redirects: bool,
    ) -> None:
        handler: ShardRequestHandler = replica.request_handler  # type: ignore[assignment]
        assert handler.group_state is not None
        self._replica, self._shard_count = replica, handler.group_state.shard_count
        handler.redis_address = address
        self._buffer, self._on_batch_done = request_buffer, on_batch_done
        self._run_lua = run_lua
        self._connections = GroupConnections(replica, token)
        self._forwarder = ShardForwarder(replica, self._connections, on_batch_done)
        self.nodes: ClusterNodes | None = None
        if redirects:
            self.nodes = ClusterNodes(replica, self._connections, address)
        self._leases = ShardLeases(self._forwarder.submit, os.urandom, replica.environment.now)
        self._parts: dict[int, StorePart] = {}
        self._unstarted: set[int] = set()
        """Shards with commands that have to be started."""
        self._plain = DividedBatches(self._find_shard)

    @property
    def counts(self) -> dict[str, int]:
        counts = {"leases": len(self._leases), "revoked": self._leases.revoked}
        return {**counts, **self._forwarder.counts}

    # --- event loop -------------------------------------------------------------------------------

    def pollables(self) -> tuple[FrameSocket | int, ...]:
        return self._connections.pollables()

    @property
    def next_wakeup(self) -> Nanos | None:
        if self._unstarted or self._plain.has_work:
            return 0
        refresh_at = None if self.nodes is None else self.nodes.refresh_at
        return earliest(self._forwarder.next_wakeup, self._leases.next_wakeup, refresh_at)

    def on_client_connected(self) -> None:
        """Do nothing: the connections to all groups are always open."""

    def receive(self, now: Nanos) -> None:
        for event in self._forwarder.receive(now):
            if self.nodes is not None and isinstance(event.message, RedisAddress):
                self.nodes.on_address(event.link.principal, event.message)
        if self.nodes is not None:
            self.nodes.refresh(now)

    def send_due(self, now: Nanos) -> list[bytes]:
        self._leases.check()
        self._finish_batches()
        unstarted, self._unstarted = self._unstarted, set()
        for shard in unstarted:
            self._parts[shard].batches.start_batches()
        self._plain.send(self._forwarder.submit)
        return self._forwarder.send_due(now)

    def handle_message(self, message: object, now: Nanos) -> None:
        self._forwarder.handle_message(self._replica.clients, message, now)
        self._finish_batches()

    # --- plain commands ---------------------------------------------------------------------------

    def on_input_handled(self) -> None:
        """Take the plain commands of one client out of the buffer. They do not share a batch with
        those of others, which would otherwise wait for the slowest of all shards."""
        for mode in (WRITE, READ):
            for batch in self._buffer.take(mode):
                if len(batch):
                    self.add_batch(batch)

    def add_batch(self, batch: CommandBatch) -> None:
        self._plain.add(batch)

    def _finish_batches(self) -> None:
        """Write the replies to plain commands, which lets their clients continue."""
        for divided in self._plain.take_answered():
            self._on_batch_done(*divided.finish(), b"")

    # --- commands ---------------------------------------------------------------------------------

    def _find_shard(self, key: bytes) -> int | CommandError:
        """Return the shard of a key, or an error if the client must use another node."""
        slot = slot_of(key)
        shard = slot * self._shard_count // SLOTS
        if self.nodes is not None and (node := self.nodes.redirect(shard)) is not None:
            return CommandError(f"MOVED {slot} {node.host}:{node.port}")
        return shard

    def _part(self, shard: int) -> StorePart:
        part = self._parts.get(shard)
        if part is None:
            part = self._parts[shard] = StorePart(
                partial(self._forwarder.submit, shard),
                LeasesOfShard(self._leases, shard),
                self._run_lua,
                partial(self._on_unstarted, shard),
                lambda keys: self.find_part(keys).batches,
            )
        return part

    def _on_unstarted(self, shard: int) -> None:
        self._unstarted.add(shard)

    def find_part(self, keys: Collection[bytes]) -> StorePart:
        if not keys:
            return self._part(0)  # a script without keys sends no request
        if len({slot_of(key) for key in keys}) > 1:
            raise CommandError(CROSS_SLOT)
        shard = self._find_shard(next(iter(keys)))
        if isinstance(shard, CommandError):
            raise shard
        return self._part(shard)

    def part_of_slot(self, slot: int) -> StorePart:
        return self._part(slot * self._shard_count // SLOTS)

    def run_command(self, command: Command, args: Sequence[bytes], on_reply: ReplyCallback) -> None:
        keys = command.keys(args)
        if command.name in DIVISIBLE and len(keys) > 1 and self.nodes is None:
            run_divided(command, args, lambda key: self.find_part([key]), on_reply)
        else:
            self.find_part(keys).run_command(command, args, on_reply)

    def scanned_parts(self) -> Sequence[StorePart]:
        nodes = self.nodes
        shards = range(self._shard_count)
        return [self._part(one) for one in shards if nodes is None or nodes.owner_of(one) is None]

    def close(self) -> None:
        self._connections.close()
