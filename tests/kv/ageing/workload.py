"""`workload.py DOSE FOLDER REDIS…`: a client that sends every kind of request, on a fixed set of
keys. It runs a round for each line on its stdin, and prints the number of operations so far."""

from __future__ import annotations

import asyncio
import resource
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count, islice
from time import time_ns
from typing import Any

from kv.ageing.doses import DESCRIPTORS_MAX, DOSES, STRETCHES, Dose
from random_commands import KINDS, RandomCommands
from raw_redis_client import RawRedisClient, encode_command
from support import WATCHDOG

from engine.kv import commands
from engine.kv.aio import AsyncStore
from engine.kv.client import Store, operations
from engine.kv.client.members import read_in_scan
from engine.kv.client.routing_core import RoutingCore
from engine.kv.client.scans import Hold
from engine.kv.locks.fenced import FencedLock
from engine.kv.locks.fenced_aio import AsyncFencedLock
from engine.kv.messages import WRITE
from engine.kv.sharding import shard_of
from engine.redis.commands.command_table import COMMANDS

DAY = 86_400
BULK_KEYS = 256
NEW_SCRIPTS = 4
VARIANTS = 4
"""Number of lists of Redis commands, whose arguments are random."""
OTHER_COMMANDS = """
    RESET; ACL WHOAMI; ASKING; AUTH secret; CLIENT LIST; CLUSTER SLOTS; COMMAND COUNT; CONFIG GET x;
    INFO; HELLO 3; READONLY; READWRITE; ROLE; SENTINEL MASTERS; SENTINEL REPLICAS mymaster;
    SCAN 0 COUNT 1; HSET {t}hash a b; SET {t}cached a EX 86400; SET {t}short a PX 1; NOSUCHCOMMAND;
    MULTI; INCR {t}count; HSET {t}hash c d; EXEC; SELECT 1; SET {t}a a; FLUSHDB"""
NOT_SENT = {commands.EFFECTS, commands.EXPIRE, "flushall"}
"""The leader writes the first two for Redis commands. FLUSHALL would hide what keys leave."""
ABANDONED = (
    "BLPOP {t}nothing 0",
    "XREAD BLOCK 0 STREAMS {t}nothing $",
    "WATCH {t}a; MULTI; SET {t}a b",
)
"""Commands whose clients leave without a reply, or in a transaction."""

Words = list[bytes]


def split_commands(text: str) -> list[Words]:
    return [command.encode().split() for command in text.split(";")]


def keys_of_all_shards(shard_count: int) -> Iterator[bytes]:
    """Yield `BULK_KEYS` keys, equally many of each shard."""
    for shard in range(shard_count):
        keys = (b"bulk/%d" % number for number in count())
        own = (key for key in keys if shard_of(key, shard_count) == shard)
        yield from islice(own, BULK_KEYS // shard_count)


class Workload:
    """Some connections last as long as the workload, and others for one round."""

    def __init__(self, dose: Dose, folder: str, gateways: list[tuple[str, int]]) -> None:
        self._dose, self._folder, self._gateways = dose, folder, gateways
        self.sent: Counter[int | str] = Counter()
        """Number of requests by op code, and of Redis commands by name."""
        self._store = Store(folder, timeout=WATCHDOG)
        self._async_store = AsyncStore(folder, timeout=WATCHDOG)
        self._first_revision = self._store.info().revision
        self._watch = self._store.watch("watched/", prefix=True)
        self._clients = [RawRedisClient(address) for address in gateways]
        self._subscriber = RawRedisClient(gateways[0])
        self._subscriber.call("SUBSCRIBE", "lasting")
        generator = RandomCommands(1, sharded=True, kinds=[*KINDS])
        self._redis_commands = [
            generator.every_command() + split_commands(OTHER_COMMANDS) for _ in range(VARIANTS)
        ]
        self._bulk_keys = list(keys_of_all_shards(dose.shards))
        groups = len(self._store.configuration.groups) if self._store.is_sharded else 1
        self._value = bytes(1 + groups * dose.log_bytes // (STRETCHES * dose.rounds * BULK_KEYS))
        self._grow_log()
        self._count_requests()

    def _grow_log(self) -> None:
        """Write until the log's segments have their full size, which takes several snapshots."""
        self._store.run(operations.configure(self._dose.limits))
        for _ in range(3 * self._dose.rounds):
            self._store.put_many((key, self._value) for key in self._bulk_keys)

    def _count_requests(self) -> None:
        submit = RoutingCore.submit

        def count_and_submit(
            core: RoutingCore, mode: int, command: Any, *others: Any, **named: Any
        ):
            self.sent[command[0]] += 1
            return submit(core, mode, command, *others, **named)

        RoutingCore.submit = count_and_submit

    def run_round(self, number: int) -> None:
        self._use_redis(number)
        self._use_scripts(number)
        self._use_subscriptions(number)
        self._use_keys(self._store)
        self._use_leases(self._store, None)
        self._use_new_connection()
        asyncio.run(self._use_asyncio())

    def read(self) -> None:
        """Use both long-lived clients, without a change of the store."""
        assert self._store.get("cached") == asyncio.run(self._async_store.get("cached"))

    def check_coverage(self) -> None:
        missing = {*commands.OPERATIONS, *COMMANDS} - NOT_SENT - self.sent.keys()
        assert not missing, f"the workload lacks {missing}"

    # --- native clients ---------------------------------------------------------------------------

    def _use_keys(self, store: Store) -> None:
        store.run(operations.configure(self._dose.limits))
        store.run(operations.limits())
        store.put_many((key, self._value) for key in self._bulk_keys)
        for _ in range(2):
            store.put("cached", "value", ttl=DAY)
        store.put("watched/key", "value")
        assert self._watch.wait(WATCHDOG) is not None
        store.put_version("key", "a", 0)
        store.append("key", "b")
        store.cas("key", "ab", "c")
        store.cas_revision("key", 0, "d")
        store.txn([], [commands.put(b"{t}first", b"a"), commands.get(b"{t}second")])
        store.get_many(["key", "cached"], local=True)
        assert store.members("{t}hash")
        list(store.prefix("bulk/", limit=10, keys_only=True))
        store.compact(self._first_revision)
        store.delete("key")
        with store.pipeline() as pipeline:
            for number in range(110):
                pipeline.put(f"piped/{number}", "a").get(f"absent/{number}")
        store.delete_prefix("piped/1")

    def _use_leases(self, store: Store, key: str | None) -> None:
        with store.lease(DAY, key=key) as lease:
            store.put("leased", "value", lease=lease.id)
            lease.keep_alive()
            store.run(operations.in_shard_of(key, operations.lease_time_to_live(lease.id)))
            list(store.leases())
        store.lease(0.001, key="leased")
        with FencedLock(store, "lock", ttl=DAY):
            pass

    def _use_new_connection(self) -> None:
        """Close a client that still has a watch and a scan."""
        with Store(self._folder, timeout=WATCHDOG) as store:
            self._use_leases(store, "leased")
            with store.watch("signal") as watch:
                store.put("signal", "value")
                assert watch.wait(WATCHDOG) is not None
            abandoned = store.watch("other/", prefix=True)
            abandoned.wait(0)
            held = store.run_steps(Hold(local=False).open(b"", b"", commands.WITH_MEMBERS))
            assert store.run_steps(read_in_scan(b"{t}hash", held.revision))
            end = commands.end_session()
            store.run(operations.PreparedRequest(WRITE, end, True, lambda *_: None, b"signal"))

    async def _use_asyncio(self) -> None:
        """Use the lasting client in a new event loop, and a new client."""
        store = self._async_store
        await asyncio.gather(*[store.put(f"async/{number}", "a", ttl=DAY) for number in range(200)])
        async with AsyncFencedLock(store, "lock", ttl=DAY), store.watch("signal") as watch:
            await watch.started()
            async with AsyncStore(self._folder, timeout=WATCHDOG) as other:
                await other.put("signal", "value")
            assert await watch.wait(WATCHDOG) is not None

    # --- Redis clients ----------------------------------------------------------------------------

    def _send(self, client: RawRedisClient, redis_commands: list[Words]) -> None:
        self.sent.update(words[0].decode().lower() for words in redis_commands)
        client.send(b"".join([encode_command(*words) for words in redis_commands]))

    def _call(self, client: RawRedisClient, *words: bytes) -> bytes:
        self._send(client, [[*words]])
        return client.reply()

    @contextmanager
    def _new_client(self, number: int) -> Iterator[RawRedisClient]:
        with RawRedisClient(self._gateways[number % len(self._gateways)]) as client:
            yield client

    def _use_redis(self, number: int) -> None:
        soon = split_commands(f"SET {{t}}dated a PXAT {time_ns() // 1_000_000 + 100}")
        redis_commands = soon + self._redis_commands[number % VARIANTS]
        with self._new_client(number) as client:
            self._send(client, [*redis_commands, [b"ECHO", b"the end"], [b"QUIT"]])
            replies = client.read_until_closed()
        assert replies.endswith(b"the end\r\n+OK\r\n"), replies[-200:]
        assert replies.count(b"\r\n-") < len(redis_commands) // 3, replies
        for text in ABANDONED:
            with self._new_client(number) as client:
                self._send(client, split_commands(text))
                self._call(self._clients[number % len(self._clients)], b"LLEN", b"{t}nothing")

    def _use_scripts(self, number: int) -> None:
        for position in range(NEW_SCRIPTS):
            serial = number * NEW_SCRIPTS + position
            script = b"return redis.call('SET', KEYS[1], %d) --" % serial
            client = self._clients[-(serial % 2)]  # the warm-up can fill the caches of two gateways
            words = b"EVAL", script.ljust(self._dose.script_bytes), b"1", b"{t}script"
            assert (reply := self._call(client, *words)) == b"+OK\r\n", reply

    def _use_subscriptions(self, number: int) -> None:
        """Leave without ending subscriptions to ever new channels."""
        publisher, channel = self._clients[number % len(self._clients)], b"channel/%d" % number
        with self._new_client(number + 1) as client:
            self._call(client, b"SUBSCRIBE", channel)
            self._call(client, b"PSUBSCRIBE", channel + b"/*")
            for name, subscriber in (channel, client), (b"lasting", self._subscriber):
                self._call(publisher, b"PUBLISH", name, b"message %d" % number)
                while not subscriber.reply().endswith(b"message %d\r\n" % number):
                    pass


def run() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (DESCRIPTORS_MAX, DESCRIPTORS_MAX))
    dose, folder, *addresses = sys.argv[1:]
    gateways = [(host, int(port)) for host, port in (one.split(":") for one in addresses)]
    workload = None
    for number, line in enumerate(sys.stdin):
        workload = workload or Workload(DOSES[dose], folder, gateways)  # after the first restarts
        if line == "read\n":
            workload.read()
        else:
            workload.run_round(number)
        workload.check_coverage()
        print(workload.sent.total(), flush=True)
