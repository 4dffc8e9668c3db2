"""Mutants for the executor of Redis commands, each as a small patch. The simulation of the plain
store has to find `MUTANTS`, and that of the sharded store `MOVE_MUTANTS`."""

from __future__ import annotations

from typing import Any

from engine.kv.state.row_table import FIRST_CONTAINER
from engine.kv.state.state_machine import KvStateMachine
from engine.redis.executor.batch import Batch
from engine.redis.executor.deliveries import Unconfirmed
from engine.redis.executor.executor import Executor
from engine.redis.executor.feeds import Feeds
from engine.redis.executor.requests import Request
from engine.redis.executor.shard_queue import ShardQueue
from engine.redis.store.jobs import Job
from engine.redis.store.task_sessions import TaskSessions
from engine.shards.group.group_state import GroupState
from engine.testing.simulations.redis.group_mutants import GROUP_MUTANTS
from engine.testing.simulator.mutation import MutantTable

MUTANTS, MOVE_MUTANTS = MutantTable(GROUP_MUTANTS), MutantTable()


@MUTANTS.patch(Batch, "effects")
def effects_without_guards(original: Any, self: Batch, **options: Any) -> Any:
    """Apply the writes of a batch even if the keys that its commands read have changed since."""
    operation, _, *others = original(self, **options)
    return operation, ((), ()), *others


@MUTANTS.patch(Batch, "effects")
def effects_without_sessions(original: Any, self: Batch, **options: Any) -> Any:
    """Do not store the replies to Redis commands in the log, so that a retried command is executed
    again."""
    *before, _, messages, growth = original(self, **options)
    return *before, (), messages, growth


@MUTANTS.patch(Executor, "_propose")
def pop_served_twice(original: Any, self: Executor, queue: ShardQueue, batch: Batch) -> Any:
    """Hand out an element before its pop is committed: the next leader still has it."""
    self._answer([one for one in batch.taken if "LPOP', b'{redis jobs}" in repr(one.tasks)])
    return original(self, queue, batch)


@MUTANTS.patch(ShardQueue, "holds_writes")
def script_starved(*_: object) -> bool:
    """Let other writes overtake a slow script, however often they have already forced it to
    restart."""
    return False


@MUTANTS.patch(Feeds, "add")
def feed_skips_messages(original: Any, self: Feeds, request: Request, applied_index: int) -> Any:
    """Resume a gateway's feed of published messages at the latest entry, instead of where it
    stopped."""
    if request.sequence:
        request.sequence = applied_index + 1
    return original(self, request, applied_index)


@MUTANTS.patch(Unconfirmed, "sweep")
def silent_gateway_keeps_element(*_: object) -> dict[bytes, int]:
    """Lose an element that was popped from a list if the gateway that should pass it to the client
    goes silent. Only elements that a gateway reports as undelivered are put back."""
    return {}


@MUTANTS.patch(Unconfirmed, "__init__")
def new_leader_forgets_deliveries(original: Any, self: Unconfirmed, machine: Any) -> None:
    """Let a new leader ignore the elements that earlier leaders popped from lists, so that it never
    puts back one that did not reach its client."""
    original(self, machine)
    self._sweeps.clear()


@MUTANTS.patch(Job, "was_passed_on")
def closed_client_counts_as_served(original: Any, self: Job) -> Any:
    """Confirm a popped element as delivered once its reply has left the queue, even if the client
    had disconnected."""
    return None if original(self) is None else True


@MUTANTS.patch(TaskSessions, "_owe")
def idle_gateway_never_confirms(original: Any, self: Any, *arguments: Any) -> None:
    """Send the confirmation of a delivered element only along with the gateway's next request,
    which may never come."""
    if arguments[2] is not None:
        original(self, *arguments)


@MUTANTS.patch(Batch, "_put_back")
def element_returns_twice(original: Any, *arguments: Any) -> None:
    """Put an undelivered element back into its list twice, as if both the gateway and the leader
    had asked for it."""
    original(*arguments)
    original(*arguments)


@MOVE_MUTANTS.patch(GroupState, "_serve")
def rows_left_behind(
    original: Any, self: GroupState, shard: int, machine: KvStateMachine, since: int
) -> None:
    """Move the keys of a shard without the elements of its lists, hashes and other containers."""
    if shard in self.arriving:
        for key in machine.row_table.keys_between(FIRST_CONTAINER, b"\xff" * 9):
            machine.row_table.remove(key)
    original(self, shard, machine, since)
