"""Commands that read before they write, at two gateways of one store, in random order."""

from __future__ import annotations

import random
from functools import cache, partial
from typing import Any

import msgpack  # type: ignore[import-untyped]
import pytest
from support import ci_or_full, import_or_skip

from engine.kernels.resp import RequestBuffer
from engine.kv import commands
from engine.kv.commands import KEYS_ONLY, get, key_range, pack_entry, pack_frame, put, request
from engine.kv.messages import READ, WRITE
from engine.kv.state.state_machine import KvStateMachine
from engine.redis.commands.command_table import Command, find_command
from engine.redis.commands.scripts import SCRIPTS
from engine.redis.commands.simple_commands import make_store_request
from engine.redis.commands.transaction import TRANSACTION_KEYS_MAX, Transaction
from engine.redis.lua.jobs import (
    JobResult,
    LuaCall,
    LuaJob,
    pack_job,
    pack_result,
    unpack_job,
    unpack_result,
)
from engine.redis.replies import CommandError, EncodedReply, encode_store_error
from engine.redis.store.expire import KeyLeases
from engine.redis.store.optimistic_batches import OptimisticBatches
from engine.redis.store.store_part import PendingCommand, is_truncated
from engine.sansio import SECOND

INCREMENT = "4d15273b16b10c15e1d9202cbe93c959ab7d250b"
"""The script with which django-redis adds to a counter."""
LUA_SCRIPTS = {
    b"add": b"""
        local count = (redis.call('get', KEYS[1]) or 0) + 1
        redis.call('set', KEYS[1], count)
        return count""",
    b"undeclared": b"return redis.call('incr', ARGV[1])",
    b"register": b"""
        local id = redis.call('incr', KEYS[1])
        redis.call('set', 'item' .. id, id, 'nx', 'ex', 100)
        return id""",
}


def resolve(words: list[bytes]) -> Command | LuaCall:
    """Return the command of a line, in which EVAL has the name of one of `LUA_SCRIPTS`."""
    command = find_command(words)
    if command.name == "eval":
        return LuaCall("eval", words[1].decode(), LUA_SCRIPTS[words[1]], int(words[2]), False, 0)
    if command.name == "evalsha":
        return command._replace(run=partial(SCRIPTS[INCREMENT].call, INCREMENT))
    return command


@cache
def sandbox() -> Any:
    import_or_skip("lupa", "test")
    from engine.redis.lua.sandbox import Sandbox

    return Sandbox()


def run_lua(job: LuaJob) -> JobResult:
    """Run a job as the Lua process does, but in this one."""
    interpreter = sandbox()
    from engine.redis.lua.worker import run_job

    result = run_job(interpreter, unpack_job(pack_job(job)), lambda index: None)
    return unpack_result(pack_result(result))


class SimulatedStore:
    """A state machine, and gateways whose frames reach it in any order, some of them twice."""

    def __init__(self, seed: int, gateways: int = 2) -> None:
        self.rng = random.Random(seed)
        self.machine = KvStateMachine()
        self.now = self.time = 0
        self.request_buffers = [
            RequestBuffer(encode_store_error, self.rng.randbytes, 1000, 1 << 19, 600.0)
            for _ in "ab"
        ]
        self.leases = [
            KeyLeases(one.submit, self.rng.randbytes, lambda: self.now)
            for one in self.request_buffers
        ]
        self.gateways = [
            OptimisticBatches(
                request_buffer.submit,
                leases,
                lambda: self.now,
                lambda: self.now // 1_000_000,
                lambda job, on_done: self.lua_jobs.append((job, on_done)),
            )
            for request_buffer, leases in zip(self.request_buffers, self.leases, strict=True)
        ]
        self.batches: list[Any] = []
        self.lua_jobs: list[Any] = []
        del self.request_buffers[gateways:], self.gateways[gateways:]

    def submit(self, gateway: int, *lines: str, watched: Any = None) -> list[Any]:
        """Submit a transaction; the returned list gets its result once it is finished."""
        replies: list[Any] = []
        requests = [(resolve(words), words) for words in [line.encode().split() for line in lines]]
        self.gateways[gateway].add(Transaction(requests, watched, replies.append, self.now))
        return replies

    def step(self) -> None:
        """Let time pass, start new batches, and answer one frame."""
        self.time += self.rng.randrange(1000)
        for groups, request_buffer in zip(self.gateways, self.request_buffers, strict=True):
            groups.start_batches()
            for mode in (WRITE, READ):
                self.batches += [one for one in request_buffer.take(mode) if len(one)]
        if self.lua_jobs and self.rng.randrange(2):
            job, on_done = self.lua_jobs.pop(0)
            on_done(run_lua(job))
        if self.batches:
            batch = self.batches.pop(self.rng.randrange(len(self.batches)))
            for owner, raw in batch.on_response(self._respond(batch))[1]:
                owner.on_response(raw)

    def _respond(self, batch: Any) -> bytes:
        frame = batch.frame()
        if batch.mode == READ:
            return self.machine.read(frame)
        copies = self.rng.choice((1, 1, 2))
        return self.machine.apply(pack_entry(1, self.time, [(0, frame)] * copies))[0]

    def run_until_idle(self) -> None:
        for _ in range(5000):
            self.step()
            waits = [one.pending(mode) for one in self.request_buffers for mode in (WRITE, READ)]
            waits += [groups.has_unstarted for groups in self.gateways]
            if not self.batches and not self.lua_jobs and not any(waits):
                return
        raise AssertionError("it does not end")

    def run(self, *lines: str, watched: Any = None) -> Any:
        """Return the reply to a command or a transaction."""
        replies = self.submit(0, *lines, watched=watched)
        self.run_until_idle()
        (found,) = replies
        return found[0] if type(found) is list and len(lines) == 1 else found


@pytest.mark.parametrize(
    "increment",
    [
        "incr {}",
        f"evalsha {INCREMENT} 1 {{}} 1",
        "eval add 1 {}",
        "eval undeclared 0 {}",
        "eval register 1 {}",
    ],
)
@pytest.mark.parametrize("seed", range(ci_or_full(5, 500)))
def test_concurrent_increments_are_applied_once(seed: int, increment: str) -> None:
    store = SimulatedStore(seed)
    replies: list[list[Any]] = []
    for _ in range(60):
        line = increment.format(store.rng.choice("ab"))
        replies.append(store.submit(store.rng.randrange(2), line))
        for _ in range(store.rng.randrange(4)):
            store.step()
    store.run_until_idle()
    numbers = [found[0] for (found,) in replies]
    values = sorted(one if type(one) is int else int(one[1:]) for one in numbers)
    first, second = int(store.run("get a")), int(store.run("get b"))
    assert values == sorted([*range(1, first + 1), *range(1, second + 1)])
    assert first + second == 60


@pytest.mark.parametrize("seed", range(ci_or_full(5, 500)))
def test_concurrent_transfers_keep_the_total(seed: int) -> None:
    store = SimulatedStore(seed)
    store.run("mset a 100 b 100 c 100")
    for _ in range(40):
        giver, taker = store.rng.sample("abc", 2)
        store.submit(store.rng.randrange(2), f"decrby {giver} 7", f"incrby {taker} 7")
        for _ in range(store.rng.randrange(4)):
            store.step()
    store.run_until_idle()
    assert sum(map(int, store.run("mget a b c"))) == 300


def test_transaction_fails_if_a_watched_key_changed() -> None:
    store = SimulatedStore(1)
    store.run("set k 1")
    mod = store.machine.key_table.head(b"k").mod
    assert store.run("set k 2", "get k", watched={b"k": mod})[1] == b"2"
    assert store.run("set k 3", "get k", watched={b"k": mod}) is None
    assert store.run("get k", watched={b"nope": 0}) == b"2"
    # Two transactions of one gateway share a batch: the first changes what the second watches.
    mod = store.machine.key_table.head(b"k").mod
    one = store.submit(0, "set k 4", watched={b"k": mod})
    two = store.submit(0, "set k 5", watched={b"k": mod})
    store.run_until_idle()
    assert sorted([one[0] is None, two[0] is None]) == [False, True]


def test_rejected_command_does_not_fail_others_in_its_batch() -> None:
    store = SimulatedStore(1)
    store.machine.limits = store.machine.limits._replace(value_bytes=10)
    large, small = store.submit(0, "append k 12345678901"), store.submit(0, "incr c")
    store.run_until_idle()
    assert isinstance(large[0], CommandError)
    assert "longer" in str(large[0])
    assert small == [[1]]


def test_contended_increment_fails_with_tryagain() -> None:
    store = SimulatedStore(1, gateways=1)
    replies = store.submit(0, "incr k")
    for n in range(2000):
        store.machine.apply(
            pack_entry(1, 0, [(0, pack_frame(1, request(b"", 1, put(b"k", b"%d" % n))))])
        )
        store.now += SECOND // 100
        store.step()
        if replies:
            break
    assert "TRYAGAIN" in str(replies[0])


def test_contended_key_does_not_fail_others_in_its_batch() -> None:
    store = SimulatedStore(1, gateways=1)
    store.submit(0, "incr k")
    others = [store.submit(0, *lines) for lines in (["incr a"], ["incr b"], ["incr a", "incr b"])]
    for n in range(100):
        store.machine.apply(
            pack_entry(1, 0, [(0, pack_frame(1, request(b"", 1, put(b"k", b"%d" % n))))])
        )
        store.step()
    assert others == [[[1]], [[1]], [[2, 2]]]


def test_lost_frame_fails_every_command_in_its_batch() -> None:
    store = SimulatedStore(1, gateways=1)
    one, two = store.submit(0, "incr k"), store.submit(0, "incr k")
    store.gateways[0].start_batches()
    (batch,) = store.request_buffers[0].take(READ)
    for owner, _ in batch.fail(b"-GONE\r\n")[1]:
        owner.on_error(EncodedReply(b"-GONE\r\n"))
    assert one == two == [b"-GONE\r\n"]
    assert store.run("incr k") == 1


def test_leases_without_keys_are_revoked() -> None:
    store = SimulatedStore(1)
    leases = store.leases[0]
    assert store.run("getex k ex 9") is None
    store.run("set k v nx ex 9")
    assert 0 < store.run("pttl k") <= 9000
    assert store.run("expire k 99") == 1
    assert store.run("ttl k") == 99
    assert store.run("persist k") == 1
    assert store.run("ttl k") == -1
    made = make_store_request("setex", [b"setex", b"k", b"50", b"w"], leases, 0)
    assert made is not None
    packed = [msgpack.packb(one) for one in made.requests]
    store.request_buffers[0].submit(WRITE, PendingCommand(2, lambda answers: None), packed)
    store.run_until_idle()
    assert len(store.machine.leases.by_id) == len(leases) == 3
    leases.revoke_unused(store.machine)
    store.run_until_idle()
    assert len(store.machine.leases.by_id) == len(leases) == 1
    assert store.run("get k") == b"w"
    store.time += 60 * SECOND
    assert store.run("ttl k") == -2


def test_oversized_reply_is_refused_and_nothing_is_written() -> None:
    store = SimulatedStore(1, gateways=1)
    frame = pack_frame(1, request(b"", 1, put(b"k", bytes(1 << 20))))
    store.machine.apply(pack_entry(1, 0, [(0, frame)]))
    long = store.submit(0, "set other x", *["get k"] * 65)
    short = store.submit(0, "incr c")
    store.run_until_idle()
    assert "longer" in str(long[0])
    assert short == [[1]]
    assert store.run("get other") is None


def test_batch_respects_the_key_limit_of_a_transaction() -> None:
    store = SimulatedStore(1)
    replies = [store.submit(0, f"incr k{n}") for n in range(TRANSACTION_KEYS_MAX + 10)]
    store.run_until_idle()
    assert replies == [[[1]]] * len(replies)


def test_truncated_responses_are_detected() -> None:
    """A range that does not fit is shorter, and would look like a missing key."""
    machine = KvStateMachine()
    for key in (b"a", b"b"):
        frame = pack_frame(1, request(b"", 1, put(key, bytes(1 << 20))))
        machine.apply(pack_entry(1, 0, [(0, frame)]))
    requests = [
        get(b"a"),
        get(b"b"),
        key_range(b"b", None, 1, 0),
        key_range(b"b", None, 1, KEYS_ONLY),
    ]
    requests += [key_range(b"nope", None, 1, KEYS_ONLY), get(b"nope")]
    _, answers = commands.unpack_answers(machine.read(pack_frame(1, *requests)))
    truncated = [is_truncated(*pair) for pair in zip(requests, answers, strict=True)]
    assert truncated == [False, True, True, True, False, False]
