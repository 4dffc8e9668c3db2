"""Mutants for consumer groups, which the simulation of the plain store has to find."""

from __future__ import annotations

from typing import Any, cast

from engine.kv.containers import STREAM
from engine.redis.datatypes import stream_consumers
from engine.redis.datatypes.command import WouldBlockError
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.datatypes.stream_group_rows import Group, Pending
from engine.redis.executor.batch import Batch
from engine.redis.executor.executor import Executor
from engine.redis.executor.shard_queue import ShardQueue
from engine.redis.replies import NULL_ARRAY, CommandError
from engine.testing.simulator.mutation import MutantTable

GROUP_MUTANTS = MutantTable()


@GROUP_MUTANTS.patch(Executor, "_propose")
def entry_delivered_twice(original: Any, self: Executor, queue: ShardQueue, batch: Batch) -> Any:
    """Deliver an entry to a consumer before the delivery is committed, so that the next leader
    delivers it again."""
    for request in batch.taken:
        if {task[3][0][0] for task in request.tasks} == {b"XREADGROUP"}:
            self._answer([request])
    return original(self, queue, batch)


@GROUP_MUTANTS.patch(Group, "set_pending")
def claimed_entry_has_two_owners(original: Any, self: Group, pending: Pending, _: object) -> None:
    """Leave a claimed entry in the list of its former consumer."""
    original(self, pending, None)


@GROUP_MUTANTS.patch(cast("type", stream_consumers), "_deliver_new")
def entry_of_a_wait_is_not_pending(original: Any, group: Group, options: Any, now: int) -> Any:
    """Treat a blocking read as one with NOACK, so that its entries are lost with the consumer."""
    return original(group, options._replace(needs_ack=options.timeout is None), now)


@GROUP_MUTANTS.patch(cast("type", stream_consumers), "_group_to_read")
def consumer_outwaits_its_group(original: Any, space: Keyspace, key: bytes, name: bytes) -> Any:
    """Let a consumer go on waiting when its group is destroyed."""
    try:
        return original(space, key, name)
    except CommandError:
        if not space.awaited:
            raise
        raise WouldBlockError(STREAM, [key], NULL_ARRAY) from None
