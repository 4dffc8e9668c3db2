"""Memory of scripts in the compiled executor, which this suite loads."""

from __future__ import annotations

import gc
from contextlib import closing

from support import import_or_skip

from engine.kv.containers import ID_MIN
from engine.kv.state.state_machine import KvStateMachine
from engine.redis.datatypes.keyspace import ANY_SLOT, Keyspace
from engine.redis.executor.requests import WRITES
from engine.redis.executor.subscribers import Subscribers
from engine.redis.executor.tasks import TaskRunner
from engine.redis.lua.process import LuaProcess
from engine.redis.lua.protocol import LuaCall
from engine.sansio import NEVER


def count_calls():
    gc.collect()
    return sum(type(one) is LuaCall for one in gc.get_objects())


def result_of(steps):
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


def test_scripts_that_have_ended_are_freed():
    import_or_skip("lupa", "test")
    digest, before = b"0" * 40, count_calls()
    task = 0, False, ANY_SLOT, [(b"eval", digest, b"0")], None
    scripts = {digest: b"return redis.call('incr', 'n')"}
    with closing(LuaProcess()) as lua:
        lua.wait_until = NEVER
        runner = TaskRunner(Keyspace(KvStateMachine(), 0, 0, ID_MIN), lua, Subscribers(), None)
        replies = [result_of(runner.run(task, scripts, WRITES)) for _ in range(20)]
    assert replies[-1] == b":20\r\n"
    assert count_calls() <= before
