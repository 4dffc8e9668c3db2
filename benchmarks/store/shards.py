"""Benchmark of the sharded store.

The stores of the build that `--against` names get this build's clients. *move* compares the builds
in duets (`harness/duets.py`), the others in turns.

* *groups*: gets and puts per second of two groups with as many shards as `engine shards up` makes,
  relative to a store that is not sharded. The load generator of `engine bench kv` has 4,000
  clients, which all use all shards. Two groups write two entries where one group writes one, and
  the requests of a connection are split into more and smaller frames, so on shared cores they are
  slower.
* *move*: the CPU time of all processes of a new store without requests while a shard moves, until
  they are idle again, so with the snapshots that the move causes.
* *busy-move*, only on request: the 99th percentile of the latency of all other shards while that
  shard moves and 64 tasks of an `AsyncStore` write at half of their largest rate.
* *placement*, only on request: the time in which the shard controller decides on the owners of the
  largest number of shards, after one of a thousand groups has joined or left.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import count, islice, product
from pathlib import Path
from statistics import median

from harness.duets import add_against, cost_target, duet, pin
from harness.targets import Target
from harness.workload import add_names, make_parser, run_parts

from engine.bench.stopwatch import rotated
from engine.bench.store_engine import StoreTarget
from engine.bench.store_workload import Load
from engine.kv.aio import AsyncStore
from engine.kv.sharding import NO_GROUP, SHARDS_MAX, shard_of
from engine.shards.controller import ShardController
from engine.shards.deployments import local_store
from engine.shards.group_client import GroupClient
from engine.shards.placement import place_shards
from store.installations import interpreters, pids_of, started_store, thread_seconds
from store.servers.base import VALUE_BYTES
from store.servers.engine_store import LOADS, key_generator

Options = argparse.Namespace
OURS, THEIRS = range(2)


# --- placement ------------------------------------------------------------------------------------

GROUPS = 1000
DECISIONS = 100


def placement(options: Options, work: Path) -> Iterator[Target]:
    owners = place_shards((NO_GROUP,) * SHARDS_MAX, range(1, GROUPS + 1))
    for change, present in ("joined", range(1, GROUPS + 2)), ("left", range(1, GROUPS)):
        seconds = []
        for _ in range(DECISIONS):
            begin = time.perf_counter()
            place_shards(owners, present)
            seconds.append(time.perf_counter() - begin)
        text = f"placement of {SHARDS_MAX:,} shards after one of {GROUPS:,} groups has {change}"
        yield Target(text, 1000 * median(seconds), 10, "ms")


# --- stores ---------------------------------------------------------------------------------------

CLIENTS = 64
LOAD_SECONDS = 2.0
LOAD_KEYS = [f"key-{n:012}" for n in range(10_000)]
"""The keys that the load generator of `key_generator` uses, for loads that write them through the
client library."""


@contextmanager
def sharded_store(python: str, work: Path, *flags: str) -> Iterator[str]:
    """Start a store of two groups with three replicas each, and remove it at the end."""
    with (
        tempfile.TemporaryDirectory(dir=work, prefix="") as parent,
        started_store(python, Path(parent, "s"), "--groups", "2", *flags, command="shards") as path,
    ):
        wait_until_settled(path)
        yield path


def wait_until_settled(folder: str) -> None:
    """Wait until each group serves the shards that it owns."""
    controllers = local_store.endpoints_of(local_store.controllers_folder(folder))
    with ShardController(controllers.clients) as controller:
        owners = controller.query().owners
    for group in local_store.group_numbers(folder):
        path = local_store.group_folder(folder, group)
        with GroupClient(local_store.endpoints_of(path).clients) as client:
            while True:
                answer = client.shards()
                states = {(one.shard, one.state) for one in answer.shards} if answer else set()
                if states == {(n, "serving") for n, owner in enumerate(owners) if owner == group}:
                    break
                time.sleep(0.1)


Latencies = list[tuple[float, str]]
"""Duration in seconds and key of each request."""


async def load(
    store: AsyncStore,
    keys: Sequence[str],
    until: Awaitable[object],
    clients: int = CLIENTS,
    rate: float = 0.0,
    ttl: float | None = None,
) -> Latencies:
    """Run `clients` tasks that each send one put after the other, until `until` completes, and
    return the latencies. `rate` limits the puts per second of all tasks together."""
    latencies: Latencies = []
    end = asyncio.ensure_future(until)

    async def run_client(number: int) -> None:
        due = time.perf_counter() + number / rate if rate else 0.0
        for n in count(number, clients):
            if rate:
                await asyncio.sleep(max(0.0, due - time.perf_counter()))
                due += clients / rate
            if end.done():
                return
            begin, key = time.perf_counter(), keys[n * 7919 % len(keys)]
            await store.put(key, "x" * VALUE_BYTES, ttl=ttl)
            latencies.append((time.perf_counter() - begin, key))

    await asyncio.gather(end, *map(run_client, range(clients)))
    return latencies


async def write_keys(folder: str, keys: Sequence[str], value: str) -> None:
    async with AsyncStore(folder) as store:
        for first in range(0, len(keys), 1000):
            await asyncio.gather(*[store.put(key, value) for key in keys[first : first + 1000]])


def measure_async_rate(
    keys: Sequence[str],
    clients: int,
    folder: str,
    seconds: float = LOAD_SECONDS,
    ttl: float | None = None,
) -> float:
    """Return the puts per second that `clients` tasks reach on one `AsyncStore`, after a warm-up in
    which their sessions are created."""

    async def measure() -> float:
        async with AsyncStore(folder) as store:
            await load(store, keys, asyncio.sleep(min(0.5, seconds)), clients, ttl=ttl)
            begin = time.perf_counter()
            done = await load(store, keys, asyncio.sleep(seconds), clients, ttl=ttl)
            return len(done) / (time.perf_counter() - begin)

    return asyncio.run(measure())


# --- two groups against one -----------------------------------------------------------------------

GROUPS_CLIENTS = 4000
GROUPS_GOALS = {4: 0.8, 100: 0.5}
"""Lowest rate of two groups relative to one, by the number of connections to each leader."""
WARM_UP_TURNS = 8
"""Length of the warm-up, as a multiple of `--seconds`. It is long because new replicas prepare
their first log segments in the background."""


def groups(options: Options, work: Path) -> Iterator[Target]:
    with ExitStack() as stack:
        generators = {}
        for side, python in enumerate(interpreters(options.against)):
            stores = started_store(python, work / str(side)), sharded_store(python, work)
            for number, store in enumerate(stores, 1):
                target = stack.enter_context(StoreTarget(stack.enter_context(store)))
                generator = generators[side, number] = key_generator(target)
                generator.fill(VALUE_BYTES)
                warm_up = Load(LOADS["put"], GROUPS_CLIENTS, connections=min(GROUPS_GOALS))
                generator.measure(warm_up, WARM_UP_TURNS * options.seconds)
        for (connections, goal), kind in product(GROUPS_GOALS.items(), ("get", "put")):
            requests = Load(LOADS[kind], GROUPS_CLIENTS, connections=connections)
            rates: dict[tuple[int, int], list[float]] = {key: [] for key in generators}
            for turn in range(options.rounds):
                for key in rotated([*generators], turn):
                    result = generators[key].measure(requests, options.seconds)
                    rates[key].append(result.per_second)
                    if result.retried:
                        print(f"A turn of {kind}s is too slow because of retries.", file=sys.stderr)
            rate = {key: median(taken) for key, taken in rates.items()}
            text = f"{kind}s on {connections} connections: two groups ({rate[OURS, 2]:,.0f}) ÷ one"
            text += f" ({rate[OURS, 1]:,.0f} per second)"
            if options.against:
                one, two = rate[THEIRS, 1], rate[THEIRS, 2]
                text += f"; other build: {two:,.0f} ÷ {one:,.0f} = {two / one:.2f}"
            yield Target(text, rate[OURS, 2] / rate[OURS, 1], goal, "x", at_least=True)


# --- moves ----------------------------------------------------------------------------------------

MOVED_VALUE_BYTES = 1000
MOVE_SHARDS = 8
MOVED_SHARD = 0
IDLE_SECONDS, IDLE_CORES = 0.5, 0.15
"""A store counts as idle if for `IDLE_SECONDS` it writes no snapshot and uses less than
`IDLE_CORES` of a core."""


def keys_of(shard: int, number: int) -> list[str]:
    """Return keys of a shard."""
    names = (f"key {n}" for n in count())
    return list(
        islice((key for key in names if shard_of(key.encode(), MOVE_SHARDS) == shard), number)
    )


def wait_until_idle(folder: str) -> float:
    """Wait until a store is idle, and return the CPU seconds that its processes had used by
    then."""
    pids = pids_of(folder)
    while True:
        before, is_writing = thread_seconds(pids), any(Path(folder).rglob("snapshot-*.taking"))
        time.sleep(IDLE_SECONDS)
        if not is_writing and thread_seconds(pids) - before < IDLE_CORES * IDLE_SECONDS:
            return before


@contextmanager
def store_with_large_shard(python: str, options: Options, work: Path) -> Iterator[str]:
    with sharded_store(python, work, "--shards", str(MOVE_SHARDS)) as folder:
        keys = keys_of(MOVED_SHARD, options.megabytes * 1_000_000 // MOVED_VALUE_BYTES)
        asyncio.run(write_keys(folder, keys, "x" * MOVED_VALUE_BYTES))
        wait_until_idle(folder)
        yield folder


def move_to_other_group(folder: str) -> None:
    with ShardController(local_store.controllers_folder(folder)) as controller:
        controller.move(MOVED_SHARD, 3 - controller.query().owners[MOVED_SHARD])
    wait_until_settled(folder)


def move_cost(folder: str) -> float:
    before = thread_seconds(pids_of(folder))
    move_to_other_group(folder)
    return wait_until_idle(folder) - before


def move(options: Options, work: Path) -> Iterator[Target]:
    pythons, seconds = interpreters(options.against), []
    for turn in range(options.moves):
        with ExitStack() as stack:
            stores = [
                stack.enter_context(store_with_large_shard(one, options, work)) for one in pythons
            ]
            if options.against:
                pin([pid for store in stores for pid in pids_of(store)], turn)
            seconds.append(duet(move_cost, stores, turn))
    text = f"CPU time for moving a quiet shard of {options.megabytes} MB"
    yield cost_target(text, seconds, "s", in_duets=True)


async def latencies_during_move(folder: str, keys: Sequence[str], rate: float) -> list[float]:
    """Move a shard while the store is under load, and return the latencies, in seconds, of the
    requests to the other shards."""
    async with AsyncStore(folder) as store:
        await load(store, keys, asyncio.sleep(LOAD_SECONDS), rate=rate)
        during = await load(store, keys, asyncio.to_thread(move_to_other_group, folder), rate=rate)
    return [one for one, key in during if shard_of(key.encode(), MOVE_SHARDS) != MOVED_SHARD]


def busy_move(options: Options, work: Path) -> Iterator[Target]:
    pythons, rate = interpreters(options.against), 0.0
    keys = [key for shard in range(MOVE_SHARDS) for key in keys_of(shard, 1000)]
    latencies: list[list[float]] = [[] for _ in pythons]
    for turn in range(options.moves):
        for side, python in rotated([*enumerate(pythons)], turn):
            with store_with_large_shard(python, options, work) as folder:
                rate = rate or measure_async_rate(keys, CLIENTS, folder) / 2
                latencies[side] += asyncio.run(latencies_during_move(folder, keys, rate))
    p99 = [1000 * sorted(one)[int(0.99 * (len(one) - 1))] for one in latencies]
    text = f"p99 of the other shards during a move, at {rate:,.0f} puts per second"
    yield cost_target(text, [p99], "ms")


PARTS = {"groups": groups, "move": move, "busy-move": busy_move, "placement": placement}


def main() -> int:
    parser = make_parser(__doc__, rounds=3)
    add_names(parser, "--parts", PARTS, default="groups,move")
    add = parser.add_argument
    add_against(parser)
    add("--seconds", type=float, default=1.0, help="of each turn")
    add("--moves", type=int, default=1, help="of each installation, each in a new store")
    add("--megabytes", type=int, default=100, help="of the shard that moves")
    return run_parts("shards", PARTS, parser.parse_args())
