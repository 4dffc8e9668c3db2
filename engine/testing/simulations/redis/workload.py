"""Redis clients of simulated gateways, and the checks of what they observe.

* R1: The operations on the keys of each hash tag are linearizable (`engine.verify`).
* R2: An element whose push was acknowledged reaches a client or is still in a list, unless a script
  that pops has an unknown outcome. It is never in the lists twice. It reaches a second client only
  if it was put back, and it is not put back without a fault.
* R3: Between two reports of a gap, a subscriber receives each acknowledged message exactly once.
* R4: A command fails only if there is no leader or no disk space, or its session has expired.
* R5: Once all faults have ended, every command gets its reply, even a slow script whose key is in
  constant use.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any, cast

import msgpack  # type: ignore[import-untyped]

from engine.kv.client import operations
from engine.kv.commands import SESSION_EXPIRED
from engine.kv.format_level import CURRENT_LEVEL
from engine.redis.executor.deliveries import SWEEPS_MAX
from engine.redis.executor.requests import Result
from engine.redis.replies import (
    CLUSTER_DOWN,
    NO_DISK_SPACE,
    NULL_ARRAY,
    OK,
    EncodedReply,
    Reply,
    encode_error,
    encode_reply,
    store_error,
)
from engine.redis.store.jobs import Job, Pipeline
from engine.redis.store.message_feeds import MessageFeeds
from engine.sansio import SECOND, Nanos
from engine.testing.simulations.kv.invariants import check_linearizability
from engine.testing.simulations.kv.simulated_replica import KvNode, StoreGroup
from engine.testing.simulations.redis.consumer_groups import GroupTraffic, Wait, has_consumer_groups
from engine.testing.simulations.redis.model import KEY_PREFIX, NO_SUCH_KEY, RedisModel
from engine.testing.simulations.redis.scripts import SWEEP_INTERVAL, wall_clock_ms
from engine.testing.simulations.redis.simulated_gateway import SimulatedGateway
from engine.testing.simulator.counters import count_if
from engine.testing.simulator.event_queue import MILLISECOND
from engine.testing.simulator.runner import InvariantViolation
from engine.verify.history import History

REDIS_SEEDS = 4
"""One in this many seeds has Redis traffic."""
POLL_INTERVAL: Nanos = 20 * MILLISECOND
GATEWAYS, CLIENTS = 2, 5

_KEYS = ("RENAME a b", "RENAME b a", "DEL b", "plain DEL a", "PEXPIRE a ttl", "PEXPIREAT b at")
_QUEUE = (
    *("RPUSH a token", "RPUSH a token token", "RPUSH b token; PUBLISH channel token"),
    *("LPOP a", "LPOP b", "BLPOP a b timeout", "BLPOP b a timeout"),
    *("BLMOVE a b LEFT RIGHT timeout", "script LPOP a; PUBLISH channel token"),
    "script RPUSH a token; RPUSH b token",
)
OPERATIONS = {
    "counters": (
        *("GET a; GET b", "INCR a", "INCR a; INCR b", "script INCR a; INCR b", "plain GET a"),
        *("plain SET a number", "PEXPIRE a ttl", "PEXPIREAT a at", "PUBLISH channel token"),
    ),
    "hashes": (
        *("HGETALL a; HGETALL b", "HSET a f token", "HSET a g token; HDEL b f", "HSET a many"),
        *("script HSET a f token; HGETALL a", *_KEYS),
    ),
    "lists": ("LRANGE a 0 -1; LRANGE b 0 -1", "RPUSH b many", *_QUEUE, *_KEYS),
    "jobs": ("LRANGE a 0 -1; LRANGE b 0 -1", *_QUEUE),
}
"""Templates of the operations on the keys `a` and `b`, by hash tag. The first operation of each tag
reads both keys.

Commands that are separated by ";" form a transaction, or a script after the word "script". A
command after "plain" bypasses the executor. Elements of the lists with the tag "jobs" are removed
only by pops.
"""
READS = (b"GET", b"HGETALL", b"LRANGE")
POPS = (b"LPOP", b"BLPOP")
READS_REPLY, CLOSES, STALLS = range(3)
"""What a simulated client does when the reply to its pop is ready: read it, disconnect, or stop
reading."""
_RETURN_TIME: Nanos = 3 * SWEEPS_MAX * SWEEP_INTERVAL
"""Time within which a store without faults puts an undelivered element back into its list."""
_MANY_FIELDS = [b"%d" % (number // 2) for number in range(80)]
"""Fields and values for a hash that is too large to be stored packed, or to be removed in one step
together with its key."""
_TOKEN = re.compile(rb"<\d+>")
_NOTHING = encode_reply(NULL_ARRAY, False)
_SESSION_EXPIRED = encode_error(store_error((SESSION_EXPIRED,)))

Commands = tuple[tuple[bytes, ...], ...]


def has_redis_traffic(seed: int) -> bool:
    return seed % REDIS_SEEDS == 2


class RedisTraffic:
    """The simulated Redis gateways and clients of a store, and the checks of their results. They
    start once all `groups` are ready."""

    def __init__(self, groups: Sequence[StoreGroup], *, is_sharded: bool) -> None:
        self._groups, self._is_sharded, self.cluster = groups, is_sharded, groups[0]
        self.queue, self.counters, self.history = groups[0].queue, groups[0].counters, History()
        self.tags = self.queue.rng.sample(list(OPERATIONS), self.queue.rng.randint(1, 3))
        self.gateways: list[SimulatedGateway] = []
        self.clients: list[RedisClient] = []
        self._subscribers: list[Subscriber] = []
        self._consumers: GroupTraffic | None = None
        self.token_count = 0
        self._pushed: set[bytes] = set()
        self._popped, self._returned = Counter[bytes](), Counter[bytes]()
        self._may_lose = bool(self.cluster.plan.get("session_timeout"))
        """True if a pushed element may legitimately be missing at the end: a script with an unknown
        outcome may have popped it, or a session may expire before its undelivered pops are put
        back."""
        self.published: dict[bytes, Nanos] = {}
        """Acknowledged messages, each with the time of its request."""
        for group in groups:
            group.on_undo = self._on_undo
        self._start()

    def _start(self) -> None:
        leaders = [cast("KvNode | None", group.leader()) for group in self._groups]
        homes = [leader for leader in leaders if leader and self._is_ready(leader.handler)]
        if len(homes) < len(leaders):
            self.queue.schedule(POLL_INTERVAL, self._start)
            return
        for number in range(GATEWAYS):
            home = self.queue.rng.choice(homes)
            gateway = SimulatedGateway(f"gateway {number}", home.cluster, home, _on_returned)
            self.gateways.append(gateway)
            self._subscribers.append(Subscriber(self, gateway))
        self.clients = [RedisClient(self, n, self.gateways[n % GATEWAYS]) for n in range(CLIENTS)]
        if has_consumer_groups(self.queue.seed):
            self._consumers = GroupTraffic(self.cluster, self.gateways)

    def _is_ready(self, handler: Any) -> bool:
        if self._is_sharded and not (handler.is_sharded and handler.store.configuration.groups):
            return False
        return bool(handler.store.format_level >= CURRENT_LEVEL)

    # --- checks ----------------------------------------------------------------------------------

    def _on_undo(self, words: Sequence[bytes], strings: list[bytes]) -> None:
        """Record that a leader is putting an undelivered element back into its list. This takes
        effect only if its entry commits, so the outcome is recorded as unknown."""
        key, element = strings[0] if words[0] == b"BLPOP" else words[1], strings[-1]
        command = b"UNDO", key, element, *(words[2:3] if words[0] == b"BLMOVE" else ())
        tag = key.removeprefix(KEY_PREFIX).partition(b"}")[0].decode()
        self.history.call(self.queue.now, "leader", "UNDO", tag, (command,))
        self.history.abandon("leader")
        self._returned[element] += 1
        self.counters["elements returned"] += 1

    def on_reply(self, tag: str, commands: Commands, reply: bytes | None, called_at: Nanos) -> None:
        """Record the pushes, pops and messages of a finished operation, and check that no element
        is duplicated. `reply` is None for a script whose outcome is unknown."""
        is_pop = commands[0][0] in POPS
        if reply is None:
            self._may_lose |= is_pop and tag == "jobs"
            return
        if tag == "jobs" and len(elements := _TOKEN.findall(reply)) > len(set(elements)):
            raise InvariantViolation(f"R2: an element is there twice: {elements}")
        for name, _, *args in commands:
            if name == b"PUBLISH":
                self.published[args[0]] = called_at
            elif name == b"RPUSH" and tag == "jobs":
                self._pushed.update(args)
        for element in _TOKEN.findall(reply) if is_pop else ():
            self._popped[element] += 1
            if self._popped[element] > 1 + self._returned[element]:
                raise InvariantViolation(f"R2: {element!r} is popped twice")
            self.counters["elements popped"] += 1

    def check_liveness(self, wait_until: Wait) -> None:
        """After the faults, check that all commands get replies (R5), that no pushed element is
        lost (R2), and that subscribers have all messages (R3)."""
        # The clients never start if a lost member keeps the store at an old format level.
        if not self.clients:
            return
        wait_until("all Redis commands have replies", self._all_idle)
        if self._consumers is not None:
            self._consumers.check_liveness(wait_until)
        first, writer, reader, *_ = self.clients
        if not self._is_sharded and not self.counters["no faults"]:
            self._pop_at_isolated_leader(first, wait_until)
        self._pop_in_settled_store(first, wait_until)
        for tag, (read, *_) in OPERATIONS.items():
            self._complete(first, tag, read, wait_until)
            lost = self._pushed - self._popped.keys() - set(_TOKEN.findall(first.reply or b""))
            if tag == "jobs" and lost and not self._may_lose:
                raise InvariantViolation(f"R2: {sorted(lost)} are lost")
        writer.repeat("plain SET a number", first)
        reader.repeat("GET a; GET b", first)
        self._complete(first, "counters", "script INCR a; INCR b", wait_until)
        wait_until(
            "subscribers have received all messages",
            lambda: not any(subscriber.is_behind for subscriber in self._subscribers),
        )

    def _pop_at_isolated_leader(self, client: RedisClient, wait_until: Wait) -> None:
        """Pop from a list while the leader is cut off and cannot commit, and pop again after the
        partition has healed."""
        cluster = self.cluster
        self._complete(client, "jobs", "RPUSH a token", wait_until)
        if (leader := cluster.leader()) is not None:
            cluster.block_links([leader.name], cluster.member_ids)
            client.submit("jobs", "LPOP a")
            self.queue.run_until(self.queue.now + 2 * cluster.plan["timing"].election_max)
            cluster.heal()
            wait_until("the pop has its reply", self._all_idle)
        self._complete(client, "jobs", "LPOP a", wait_until)

    def _pop_in_settled_store(self, client: RedisClient, wait_until: Wait) -> None:
        """Push and pop two elements. The client never reads the first reply, but reads the second.
        In a seed without faults, check that the store does not put the second element back into its
        list."""
        for behaviour in STALLS, READS_REPLY:
            self._complete(client, "jobs", "RPUSH a token", wait_until)
            self._complete(client, "jobs", "LPOP a", wait_until, behaviour)
        before = self._returned.copy()
        self.queue.run_until(self.queue.now + _RETURN_TIME)
        for element in _TOKEN.findall(client.reply or b""):
            if self.counters["no faults"] and self._returned[element] > before[element]:
                raise InvariantViolation(f"R2: {element!r} is put back after a client has got it")

    def _complete(
        self,
        client: RedisClient,
        tag: str,
        operation: str,
        wait_until: Wait,
        behaviour: int = READS_REPLY,
    ) -> None:
        """Let a client run an operation, and wait for its reply. Retry once, because the client's
        session may have expired, and raise InvariantViolation if that fails too."""
        for _ in range(2):
            client.submit(tag, operation, 2 * POLL_INTERVAL, behaviour)
            wait_until(f"{operation} has its reply", self._all_idle)
            if client.reply is not None:
                return
        raise InvariantViolation(f"R5: {operation} fails in a store that has settled")

    def _all_idle(self) -> bool:
        return not any(client.commands for client in self.clients)

    def check_history(self) -> None:
        """Check that the Redis commands, including those of consumer groups, are linearizable (R1
        and G1)."""
        check_linearizability(self.history, self.counters, RedisModel(), "R1")
        if self._consumers is not None:
            self._consumers.check_history()


def _on_returned(pipeline: Pipeline) -> None:
    """Resend the commands of a pipeline that the store did not run because its batch was full."""
    if pipeline.unsent:
        gateway = cast("RedisClient", pipeline.client).gateway
        gateway.process.cluster.counters["jobs sent again"] += 1
        gateway.store.send_jobs(pipeline)


class _Connection:
    """Fake client socket for one pop. `Job.was_passed_on` reads it to decide whether the client
    received the reply."""

    def __init__(self, behaviour: int) -> None:
        self.sent_bytes, self.is_closed = int(behaviour == READS_REPLY), behaviour == CLOSES


class RedisClient:
    """Simulated Redis client that sends random operations through a gateway, one at a time."""

    def __init__(self, traffic: RedisTraffic, number: int, gateway: SimulatedGateway) -> None:
        self._traffic, self._queue, self.gateway = traffic, traffic.queue, gateway
        self.name, self._tag, self._called_at = f"redis {number}", "", 0
        self.commands: Commands = ()
        """Commands that have no reply yet."""
        self.reply: bytes | None = None
        """Reply to the last operation, unless it has failed."""
        self._repeated: tuple[str, RedisClient] | None = None
        self._is_cancelled = self._has_failed = self._is_script = False
        self._behaviour = READS_REPLY
        self._queue.schedule_within(POLL_INTERVAL, self._send_next)

    # --- requests --------------------------------------------------------------------------------

    def _send_next(self) -> None:
        rng = self._queue.rng
        if not self._traffic.cluster.faults_ended:
            tag, pause = rng.choice(self._traffic.tags), rng.choice((0, 2, 15)) * MILLISECOND
            (behaviour,) = rng.choices((READS_REPLY, CLOSES, STALLS), (40, 1, 1))
            self.submit(tag, rng.choice(OPERATIONS[tag]), pause, behaviour)

    def submit(
        self, tag: str, operation: str, pause: Nanos = 0, behaviour: int = READS_REPLY
    ) -> None:
        """Send `operation`, a template from `OPERATIONS`, for the keys with this hash tag. A script
        waits for `pause` after each of its commands. For a pop, `behaviour` says whether the client
        reads the reply, disconnects or stalls."""
        text = operation.removeprefix("plain ").removeprefix("script ")
        self.commands = tuple(
            tuple([word for one in command.split() for word in self._expand(tag, one)])
            for command in text.split(";")
        )
        self._tag, self._called_at, self._is_cancelled = tag, self._queue.now, False
        self._has_failed, self._is_script = False, operation.startswith("script")
        is_pop = self.commands[0][0] in (*POPS, b"BLMOVE") and not self._is_script
        self._behaviour = behaviour if is_pop else READS_REPLY
        self._queue.log(self.name, "requests", operation, self.commands)
        self._traffic.history.call(self._called_at, self.name, operation, tag, self.commands)
        if operation.startswith("plain"):
            self.gateway.call(self._send_plain)
        else:
            self.gateway.call(partial(self._send_job, pause if text != operation else None))

    def repeat(self, operation: str, other: RedisClient) -> None:
        """Send an operation on the keys with the tag "counters" again and again, until the client
        `other` has its reply."""
        self._repeated = operation, other
        self.submit("counters", operation)

    def _expand(self, tag: str, word: str) -> list[bytes]:
        """Return the command arguments for one word of an operation's template, such as a key for
        "a" or a unique value for "token"."""
        traffic, rng = self._traffic, self._queue.rng
        match word:
            case "a" | "b":
                return [KEY_PREFIX + f"{tag}}}{word}".encode()]
            case "token" | "number":
                traffic.token_count += 1
                return [(b"<%d>" if word == "token" else b"%d000") % traffic.token_count]
            case "ttl" | "at":
                start = wall_clock_ms(traffic.cluster) if word == "at" else 0
                return [b"%d" % (start + rng.choice((5, 30, 200)))]
            case "timeout":
                return [rng.choice((b"0", b"0.01", b"0.05", b"0.2"))]
            case "many":
                return _MANY_FIELDS
        return [word.encode()]

    def _send_plain(self) -> None:
        (name, key, *value), store = self.commands[0], self.gateway.store
        make: Any = {b"GET": operations.get, b"SET": operations.put, b"DEL": operations.delete}
        request = make[name](key, *value)

        def on_done(responses: list[Any] | EncodedReply) -> None:
            if isinstance(responses, EncodedReply):
                self._finish(responses)
            elif responses[0][0] == SESSION_EXPIRED:
                self._finish(_SESSION_EXPIRED)
            else:
                result = request.decode(tuple(responses[0]), 1)
                reply: Reply
                if name == b"SET":
                    reply = OK
                elif name == b"DEL":
                    reply = int(result)
                else:
                    reply = None if result is None else result.value
                self._finish(encode_reply(reply, False))

        store.part(store.locate(0, [key])[0]).call(request.mode, [request.command], on_done)

    def _send_job(self, pause: Nanos | None) -> None:
        store, commands, name = self.gateway.store, self.commands, self.commands[0][0]
        pipeline = Pipeline(cast("Any", self), self._queue.now)
        shard, slot = store.locate(0, self._expand(self._tag, "a"))
        if pause is not None:
            (digest,) = self._expand("", "token")
            pipeline.scripts[digest] = msgpack.packb((pause, commands))
            commands = ((b"EVAL", digest, b"0"),)
        task = 0, False, slot, commands, () if len(commands) > 1 else None
        job = Job(task, shard, 0, name not in READS)
        job.on_result = self._finish
        if name in (*POPS, b"BLMOVE") and pause is None:
            pipeline.add_pop(job)
            job.client, job.end = _Connection(self._behaviour), 1
        if name.startswith(b"BL"):
            job.timeout = round(float(commands[0][-1]) * 1000)
            if not job.timeout:
                limit = self._queue.rng.choice((SECOND // 50, SECOND // 5, 3 * SECOND // 2))
                cancel = partial(self._cancel, pipeline)
                self._queue.schedule_within(limit, self.gateway.call, cancel)
        pipeline.add(job)
        store.send_jobs(pipeline)

    def _cancel(self, pipeline: Pipeline) -> None:
        self._is_cancelled |= pipeline.wait is not None
        self.gateway.store.end_wait(pipeline)

    # --- results ---------------------------------------------------------------------------------

    def on_attempt_failed(self) -> None:
        """Record that an attempt of a blocking command has an unknown outcome. The gateway will
        retry the command or end it."""
        history, self._has_failed = self._traffic.history, True
        self._traffic.counters["waits interrupted"] += 1
        history.abandon(self.name)
        history.call(self._queue.now, self.name, "again", self._tag, self.commands)

    def _finish(self, result: Result) -> None:
        traffic, history = self._traffic, self._traffic.history
        reply = result if isinstance(result, bytes) else b"".join(cast("list[bytes]", result))
        self._queue.log(self.name, "result", reply)
        commands, self.commands, self.reply = self.commands, (), None
        if reply in (CLUSTER_DOWN, NO_DISK_SPACE) or (
            reply == _NOTHING and (self._is_cancelled or self._has_failed)
        ):
            count_if(traffic.counters, "waits cancelled", reply == _NOTHING)
            history.fail(self.name)
        elif reply.startswith(b"-UNKNOWN") and b"internal error" not in reply:
            traffic.counters["replies unknown"] += 1
            if self._is_script:
                traffic.on_reply(self._tag, commands, None, self._called_at)
            history.abandon(self.name)
        elif b"\r\n-" in b"\r\n" + reply and reply != encode_reply(NO_SUCH_KEY, False):
            raise InvariantViolation(f"R4: {self.name} gets {reply!r} for {commands}")
        else:
            self.reply = reply
            traffic.counters["replies"] += 1
            count_if(traffic.counters, "waits timed out", reply == _NOTHING)
            if self._behaviour == READS_REPLY:
                traffic.on_reply(self._tag, commands, reply, self._called_at)
            history.finish(self._queue.now, self.name, reply)
        if self._repeated is not None and self._repeated[1].commands:
            self._queue.schedule(POLL_INTERVAL // 8, self.repeat, *self._repeated)
        else:
            self._queue.schedule_random(traffic.cluster.plan["think"], self._send_next)


class Subscriber:
    """Receives all published messages at a gateway, and checks that each arrives exactly once
    unless a gap is reported (R3)."""

    def __init__(self, traffic: RedisTraffic, gateway: SimulatedGateway) -> None:
        self._traffic, self._gateway, store = traffic, gateway, gateway.store
        self._feeds = MessageFeeds(store.forwarder, store.connections, self._receive, self._on_gap)
        self._received: set[bytes] = set()
        self._since: Nanos | None = None
        """Time of the subscription or of the last gap: all later messages must arrive."""
        gateway.call(self._subscribe)

    @property
    def is_behind(self) -> bool:
        since, published = self._since, self._traffic.published
        return since is None or any(published[m] > since for m in published.keys() - self._received)

    def _subscribe(self) -> None:
        self._gateway.store.connections.refresh(self._traffic.queue.now)
        self._feeds.start(self._on_subscribed, self._traffic.queue.now)

    def _on_subscribed(self, error: bytes) -> None:
        if error:
            self._gateway.call(self._subscribe)
        elif 0 in self._feeds._sequences.values():  # a leaving group has not answered yet
            self._traffic.queue.schedule(POLL_INTERVAL, self._gateway.call, self._subscribe)
        else:
            self._since = self._traffic.queue.now

    def _on_gap(self) -> None:
        self._traffic.counters["message gaps"] += 1
        if self._since:
            self._since = self._traffic.queue.now
        self._received.clear()

    def _receive(self, messages: Sequence[tuple[bytes, bytes]]) -> None:
        for _, message in messages:
            if message in self._received:
                raise InvariantViolation(f"R3: {self._gateway.clients} gets {message!r} twice")
            self._received.add(message)
            self._traffic.counters["messages received"] += 1
