"""Simulated replacement for the Lua process, in which scripts take virtual time, and an executor of
Redis commands that uses it.

The text of a script is [pause, [command, …]] in msgpack. It pauses after each command, so that
other writes can change what it has read. Its reply is the replies of the commands.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, cast

import msgpack  # type: ignore[import-untyped]

from engine.kv.server.request_handler import KvRequestHandler
from engine.redis.datatypes.keyspace import Keyspace
from engine.redis.executor import deliveries
from engine.redis.executor.batch import Batch
from engine.redis.executor.executor import Executor
from engine.redis.executor.requests import Words
from engine.redis.executor.shard_queue import ShardQueue
from engine.redis.lua.process import LuaProcess, Serve
from engine.redis.lua.protocol import LuaCall
from engine.redis.replies import EncodedReply
from engine.sansio import Nanos
from engine.testing.simulator.cluster import Cluster
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.mutation import Patch, apply_patches

SWEEP_INTERVAL: Nanos = 50 * MILLISECOND


class SimulatedLua(LuaProcess):
    """Replacement for the Lua process. It runs one script at a time, which is a list of commands
    with a pause after each."""

    def __init__(self, clock: Callable[[], Nanos], counters: Counter[str]) -> None:
        super().__init__()
        self._clock, self._counters = clock, counters
        self._paused_until: Nanos = 0

    @property
    def can_continue(self) -> bool:
        return not self.is_busy or self._clock() >= self._paused_until

    def run(
        self, call: LuaCall, serve: Serve, undo: Callable[[], None]
    ) -> Generator[None, None, EncodedReply]:
        while self.is_busy:
            yield
        (pause, commands), replies, self.is_busy = msgpack.unpackb(call.text), b"", True
        try:
            for words in commands:
                replies += serve(words, False, False)
                self._paused_until = self._clock() + pause
                while not self.can_continue:
                    yield
        except GeneratorExit:
            self._counters["scripts interrupted"] += 1
            raise
        finally:
            self.is_busy = False
        return EncodedReply(replies)


def wall_clock_ms(cluster: Cluster) -> int:
    """Return the simulated Unix time, which all computers share."""
    return 10**12 + cluster.queue.now // MILLISECOND


class SimulatedExecutor(Executor):
    """The production executor of Redis commands, with simulated scripts.

    It waits only briefly for a gateway to confirm a popped element. It reports each pop that it
    tries to undo to the cluster's `on_undo`.
    """

    def __init__(self, cluster: Any, handler: KvRequestHandler) -> None:
        super().__init__(handler)
        self.lua = SimulatedLua(handler.replica.environment.now, cluster.counters)
        self.sweep_interval, self._cluster = SWEEP_INTERVAL, cluster

    def _advance(self, queue: ShardQueue, batch: Batch, deadline: Nanos) -> None:
        undo = deliveries.undo

        def observed(space: Keyspace, words: Words, strings: list[bytes]) -> None:
            self._cluster.on_undo(words, strings)
            undo(space, words, strings)

        with apply_patches((Patch(cast("type", deliveries), "undo", lambda _: observed),)):
            super()._advance(queue, batch, deadline)


def install_executor(handler: KvRequestHandler, cluster: Cluster) -> None:
    """Give a replica a `SimulatedExecutor` and a simulated wall clock."""
    handler.create_executor = partial(SimulatedExecutor, cluster)
    handler.deadlines.wall_clock_ms = lambda: wall_clock_ms(cluster)
