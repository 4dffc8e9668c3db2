"""Producers and consumers of a Redis stream with two consumer groups, and the checks of what they
observe.

* G1: Their commands are linearizable, including final reads of all pending and new entries. So each
  group delivers each entry to one consumer, and keeps it until it is acknowledged.
* G2: A command fails only if there is no leader, its session has expired, or its group is missing.
* G3: Once all faults have ended, a new entry wakes a blocked consumer in each group. Destroying the
  group wakes it too.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, cast

from engine.redis.executor.requests import Result
from engine.redis.replies import CLUSTER_DOWN, NO_DISK_SPACE, NULL_ARRAY, encode_reply
from engine.redis.store.jobs import Job, Pipeline
from engine.sansio import Nanos
from engine.testing.simulations.kv.invariants import check_linearizability
from engine.testing.simulations.kv.simulated_replica import StoreGroup
from engine.testing.simulations.redis.group_model import BUSY_GROUP, NO_GROUP, GroupModel
from engine.testing.simulations.redis.model import KEY_PREFIX
from engine.testing.simulations.redis.simulated_gateway import SimulatedGateway
from engine.testing.simulator.counters import count_if
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.runner import InvariantViolation
from engine.verify.history import History

KEY = KEY_PREFIX + b"stream}"
GROUPS, CONSUMERS = ("g", "h"), 3
ADD, CREATE = "XADD key 1-* f token", "XGROUP CREATE key group 0 MKSTREAM"
DESTROY, SUMMARY = "XGROUP DESTROY key group", "XPENDING key group"
_READ = "XREADGROUP GROUP group consumer"
OPERATIONS = {
    ADD: 25,
    f"{_READ} COUNT count STREAMS key >": 10,
    f"{_READ} COUNT count BLOCK timeout STREAMS key >": 25,
    f"{_READ} STREAMS key 0": 5,
    "XACK key group ids": 20,
    "XAUTOCLAIM key group consumer 0 0 COUNT count": 5,
    SUMMARY: 5,
    DESTROY: 1,
}
"""Templates of the commands that clients send, each with its weight in the random choice. A client
that finds its group missing sends `CREATE` instead."""
_TIME_TO_BLOCK: Nanos = 100 * MILLISECOND
_ID = re.compile(rb"\n(1-\d+)\r")
_NOTHING = encode_reply(NULL_ARRAY, False)
_NO_GROUP, _BUSY_GROUP = encode_reply(NO_GROUP, False), encode_reply(BUSY_GROUP, False)

Wait = Callable[[str, Callable[[], bool]], None]
"""Function that runs the simulation until a condition holds. If a deadline passes first, it raises
an error with the given description."""


def has_consumer_groups(seed: int) -> bool:
    """Return whether a seed has clients of consumer groups. Every second seed with Redis traffic
    does."""
    return seed % 8 == 6


class GroupTraffic:
    """The simulated clients that produce and consume a Redis stream through gateways, and their
    history."""

    def __init__(self, cluster: StoreGroup, gateways: Sequence[SimulatedGateway]) -> None:
        self.cluster, self.history, self.token_count = cluster, History(), 0
        self._clients = [Consumer(self, n, gateways[n % len(gateways)]) for n in range(CONSUMERS)]

    def check_liveness(self, wait_until: Wait) -> None:
        """After the faults, read all remaining entries, and check that blocked consumers are woken
        by a new entry and by the end of their group (G3)."""
        producer, *waiters = self._clients

        def run(client: Consumer, operation: str, group: str) -> None:
            for _ in range(2):  # the first attempt may find its session expired
                client.submit(operation, group)
                wait_until(f"{operation} has its reply", lambda: not client.words)
                if client.reply is not None:
                    return
            raise InvariantViolation(f"G3: {operation} fails in a store that has settled")

        def all_idle() -> bool:
            return not any(client.words for client in self._clients)

        wait_until("all commands of consumers have replies", all_idle)
        for group in GROUPS:
            for operation in (CREATE, SUMMARY, f"{_READ} COUNT 100000 STREAMS key >"):
                run(producer, operation, group)
        for operation, groups in ((ADD, GROUPS[:1]), (DESTROY, GROUPS)):
            for waiter, group in zip(waiters, GROUPS, strict=True):
                run(waiter, f"{_READ} COUNT 100000 STREAMS key >", group)
                waiter.submit(f"{_READ} COUNT 1 BLOCK 0 STREAMS key >", group)
            self.cluster.queue.run_until(self.cluster.queue.now + _TIME_TO_BLOCK)
            for group in groups:
                run(producer, operation, group)
            wait_until(f"G3: {operation} has ended a wait in each group", all_idle)

    def check_history(self) -> None:
        """Check that the commands on the stream are linearizable (G1)."""
        check_linearizability(self.history, self.cluster.counters, GroupModel(), "G1")


class Consumer:
    """Simulated Redis client that sends random stream commands through a gateway, one at a time."""

    def __init__(self, traffic: GroupTraffic, number: int, gateway: SimulatedGateway) -> None:
        self._traffic, self._cluster, self._queue = traffic, traffic.cluster, traffic.cluster.queue
        self.gateway, self.name, self._group = gateway, f"consumer {number}", GROUPS[0]
        self.words: tuple[bytes, ...] = ()
        """Words of the command that is waiting for its reply."""
        self.reply: bytes | None = _NO_GROUP
        """Reply to the last command, unless it has failed."""
        self._received: dict[str, list[bytes]] = {group: [] for group in GROUPS}
        """IDs that this consumer has yet to acknowledge."""
        self._has_failed, self._has_stream = False, False
        self._queue.schedule_random(self._cluster.plan["think"], self._send_next)

    def _send_next(self) -> None:
        if self._cluster.faults_ended:
            return
        if self.reply == _NO_GROUP or not self._has_stream:
            self.submit(CREATE, self._group)
        else:
            (operation,) = self._queue.rng.choices(list(OPERATIONS), list(OPERATIONS.values()))
            self.submit(operation, self._queue.rng.choice(GROUPS))

    def submit(self, operation: str, group: str) -> None:
        """Send a Redis stream command for the consumer group `group`. `operation` is the command's
        template, whose lower-case words are replaced by real arguments."""
        self._group, self._has_failed = group, False
        self.words = tuple([word for one in operation.split() for word in self._expand(one)])
        self._queue.log(self.name, "requests", self.words)
        self._traffic.history.call(self._queue.now, self.name, operation, "stream", self.words)
        self.gateway.call(self._send)

    def _expand(self, word: str) -> list[bytes]:
        match word:
            case "key":
                return [KEY]
            case "group" | "consumer":
                return [(self._group if word == "group" else self.name).encode()]
            case "token":
                self._traffic.token_count += 1
                return [b"<%d>" % self._traffic.token_count]
            case "count" | "timeout":
                return [b"%d" % self._queue.rng.choice((1, 3) if word == "count" else (10, 200))]
            case "ids":
                ids, self._received[self._group] = self._received[self._group], []
                return ids or [b"1-0"]
        return [word.encode()]

    def _send(self) -> None:
        store, words = self.gateway.store, self.words
        pipeline, (shard, slot) = (
            Pipeline(cast("Any", self), self._queue.now),
            store.locate(0, [KEY]),
        )
        job = Job((0, False, slot, (words,), None), shard, 0, words[0] != b"XPENDING")
        job.on_result = self._finish
        if b"BLOCK" in words:
            job.timeout = int(words[words.index(b"BLOCK") + 1])
        pipeline.add(job)
        store.send_jobs(pipeline)

    def on_attempt_failed(self) -> None:
        """Note that an attempt of a blocking command got no answer. An empty reply may then mean
        that the command timed out without ever running."""
        self._has_failed = True

    def _finish(self, reply: Result) -> None:
        assert isinstance(reply, bytes)
        history, counters = self._traffic.history, self._cluster.counters
        self._queue.log(self.name, "result", reply)
        words, self.words, self.reply = self.words, (), None
        if reply in (CLUSTER_DOWN, NO_DISK_SPACE) or (reply == _NOTHING and self._has_failed):
            history.fail(self.name)
        elif reply.startswith(b"-UNKNOWN") and b"internal error" not in reply:
            history.abandon(self.name)
        else:
            self.reply = reply.split()[0] + b"\r\n" if reply.startswith(b"-") else reply
            if reply.startswith(b"-") and self.reply not in (_NO_GROUP, _BUSY_GROUP):
                raise InvariantViolation(f"G2: {self.name} gets {reply!r} for {words}")
            history.finish(self._queue.now, self.name, self.reply)
            self._has_stream = True
            count_if(counters, "waits without a group", b"was blocked on" in reply)
            if words[0] in (b"XREADGROUP", b"XAUTOCLAIM"):
                self._received[self._group] += (ids := _ID.findall(reply))
                counters["entries delivered"] += len(ids)
        self._queue.schedule_random(self._cluster.plan["think"], self._send_next)
