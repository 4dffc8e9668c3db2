"""Stand-in for the Lua process, whose scripts take simulated time, and the executor that uses it.

The text of a script is [pause, [command, …]] in msgpack. It pauses after each command, so that
other writes can change what it has read. Its reply is the replies of the commands.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator

import msgpack  # type: ignore[import-untyped]

from engine.kv.server.request_handler import KvRequestHandler
from engine.redis.executor.executor import Executor
from engine.redis.lua.process import LuaProcess, Serve
from engine.redis.lua.protocol import LuaCall
from engine.redis.replies import EncodedReply
from engine.sansio import Nanos
from engine.testing.simulator.cluster import Cluster
from engine.testing.simulator.event_queue import MILLISECOND


class SimulatedLua(LuaProcess):
    """Runs one script at a time."""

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


def install_executor(handler: KvRequestHandler, cluster: Cluster) -> None:
    """Give a replica the production executor, with simulated scripts and a simulated wall clock."""

    def create(handler: KvRequestHandler) -> Executor:
        executor = Executor(handler)
        executor.lua = SimulatedLua(handler.replica.environment.now, cluster.counters)
        return executor

    handler.create_executor = create
    handler.deadlines.wall_clock_ms = lambda: wall_clock_ms(cluster)
