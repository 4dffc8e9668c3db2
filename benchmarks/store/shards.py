"""Benchmark of the sharded store.

*placement*: the time in which the shard controller decides on the owners of all shards, after a
group has joined and after one has left. The store has the largest number of shards and a thousand
groups. Each figure is the median of its rounds, on one core.

*groups*: puts and gets per second of a store that is not sharded, and of two groups with as many
shards as `engine shards up` makes. The load generator of `engine bench kv` sends them, and then the
tasks of one `AsyncStore`; each client uses all shards. Both stores are up, and each load goes to
them in turns. Two groups write two entries where one group writes one, and the requests of a
connection are split into more and smaller frames, so on shared cores they are slower.

*move*: a shard of 100 MiB moves back and forth while 64 tasks of an `AsyncStore` write at half of
their largest rate. The table has the duration of a move, the longest request to that shard, and the
99th percentile of the latency of all other shards during the move, relative to the seconds before
it.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, chdir, contextmanager
from functools import partial
from itertools import count, islice, product
from operator import ne

from harness.workload import make_parser, print_computer, work_folder

from engine.bench.store_engine import StoreTarget
from engine.kv.aio import AsyncStore
from engine.kv.sharding import NO_GROUP, SHARDS_MAX, shard_of
from engine.shards.controller import ShardController
from engine.shards.deployments import local_store
from engine.shards.group_client import GroupClient
from engine.shards.placement import place_shards
from engine.testing import TemporaryStore
from store.servers.base import VALUE_BYTES
from store.servers.engine_store import key_generator, run_load

GROUPS = 1000
PLACEMENT_GOAL = 0.010
"""Longest time of a decision in seconds."""


def measure_decision(
    owners: Sequence[int], groups: Sequence[int], rounds: int
) -> tuple[float, int]:
    """Return the median time of a decision in seconds, and the number of shards that it moves."""
    seconds = []
    for _ in range(rounds):
        begin = time.perf_counter()
        placed = place_shards(owners, groups)
        seconds.append(time.perf_counter() - begin)
    return statistics.median(seconds), sum(map(ne, owners, placed))


def placement(rounds: int) -> None:
    """Measure decisions, and print them as a table."""
    groups = range(1, GROUPS + 1)
    owners = place_shards((NO_GROUP,) * SHARDS_MAX, groups)
    changes = {"joined": range(1, GROUPS + 2), "left": range(1, GROUPS)}
    print(f"Placement of {SHARDS_MAX:,} shards on {GROUPS:,} groups:\n")
    print("| after a group has | ms | goal | shards moved |\n|---|---|---|---|")
    for change, present in changes.items():
        seconds, moved = measure_decision(owners, present, rounds)
        print(f"| {change} | {1000 * seconds:.2f} | {1000 * PLACEMENT_GOAL:.0f} | {moved} |")


# --- stores ---------------------------------------------------------------------------------------

CLIENTS = 64
LOAD_SECONDS = 2.0
WARM_UP_SECONDS = 8.0
"""New replicas write their first log segments in the background."""
LOAD_KEYS = [f"key-{n:012}" for n in range(10_000)]
"""The keys of `key_generator`."""
GROUPS_CLIENTS = (64, 256, 1000, 4000)
ASYNC_CLIENTS = (1, 64, 1000)
STORE_ROUNDS = 5
GROUPS_GOAL = 0.85


@contextmanager
def sharded_store(shard_count: int) -> Iterator[str]:
    """Start a sharded store of two groups with three replicas each, and stop it at the end."""
    with tempfile.TemporaryDirectory(dir=".", prefix="shards-") as folder:
        paths = [
            folder,
            local_store.group_folder(folder, 2),
            local_store.controllers_folder(folder),
        ]
        local_store.start_stores(paths, 3)
        try:
            local_store.set_up_sharding(folder, shard_count, shard_count)
            wait_until_settled(folder)
            yield folder
        finally:
            local_store.stop_stores(folder)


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
) -> Latencies:
    """Let clients send puts one after the other; `rate` limits all of them together."""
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
            await store.put(key, "x" * VALUE_BYTES)
            latencies.append((time.perf_counter() - begin, key))

    await asyncio.gather(end, *map(run_client, range(clients)))
    return latencies


async def write_keys(folder: str, keys: Sequence[str], value: str) -> None:
    async with AsyncStore(folder) as store:
        for first in range(0, len(keys), 1000):
            await asyncio.gather(*[store.put(key, value) for key in keys[first : first + 1000]])


def measure_async_rate(
    keys: Sequence[str], clients: int, folder: str, seconds: float = LOAD_SECONDS
) -> float:
    """Return the puts per second of the tasks of one `AsyncStore`, once they have sessions."""

    async def measure() -> float:
        async with AsyncStore(folder) as store:
            await load(store, keys, asyncio.sleep(0.5), clients)
            begin = time.perf_counter()
            done = await load(store, keys, asyncio.sleep(seconds), clients)
            return len(done) / (time.perf_counter() - begin)

    return asyncio.run(measure())


def groups(rounds: int) -> None:
    """Compare two groups with a store that is not sharded."""
    with ExitStack() as stack:
        stores = [TemporaryStore(groups=count, proxy=False, dir=".") for count in (0, 2)]
        one, two = [stack.enter_context(store).cluster for store in stores]
        targets = {folder: stack.enter_context(StoreTarget(folder)) for folder in (one, two)}
        generators = {folder: key_generator(target) for folder, target in targets.items()}
        for generator in generators.values():
            generator.fill(VALUE_BYTES)
            run_load(generator, "put", 1000, WARM_UP_SECONDS)

        def measure_rate(kind: str, clients: int, folder: str) -> float:
            return float(run_load(generators[folder], kind, clients, LOAD_SECONDS)["ops"])

        loads: dict[str, Callable[[str], float]] = {
            f"{kind} | {clients}": partial(measure_rate, kind, clients)
            for kind, clients in product(("put", "get"), GROUPS_CLIENTS)
        }
        for clients in ASYNC_CLIENTS:
            loads[f"put, `AsyncStore` | {clients}"] = partial(
                measure_async_rate, LOAD_KEYS, clients
            )
        shards = targets[two].shards
        print(f"\nTwo groups with {shards} shards, requests per second (goal: {GROUPS_GOAL}):\n")
        print("| load | clients | one group | two groups | ratio |\n|---|---|---|---|---|")
        for name, measure in loads.items():
            rates: dict[str, list[float]] = {one: [], two: []}
            for turn in range(min(rounds, STORE_ROUNDS)):
                for folder in rates if turn % 2 else reversed(rates):
                    rates[folder].append(measure(folder))
            plain, sharded = map(statistics.median, rates.values())
            print(f"| {name} | {plain:,.0f} | {sharded:,.0f} | {sharded / plain:.2f} |", flush=True)


# --- a move under load ----------------------------------------------------------------------------

MOVED_BYTES = 100 << 20
MOVED_VALUE_BYTES = 1000
MOVE_SHARDS = 8
MOVED_SHARD = 0
SETTLE_SECONDS = 5.0
"""Time in which the snapshots that the last move has caused are completed."""
BASE_SECONDS = 10.0
MOVE_FIGURES = {
    "duration of the move, s": "4",
    "longest request to the shard, ms": "200",
    "p99 of the other shards without a move, ms": "",
    "their p99 during the move, relative to that": "1.5",
}


def keys_of(shard: int, number: int) -> list[str]:
    """Return keys of a shard."""
    names = (f"key {n}" for n in count())
    return list(
        islice((key for key in names if shard_of(key.encode(), MOVE_SHARDS) == shard), number)
    )


def durations(latencies: Latencies, *, moved: bool) -> list[float]:
    """Return the sorted durations of the requests to the moved shard, or to all others."""
    return sorted(
        [
            seconds
            for seconds, key in latencies
            if (shard_of(key.encode(), MOVE_SHARDS) == MOVED_SHARD) == moved
        ]
    )


def p99_of_others(latencies: Latencies) -> float:
    others = durations(latencies, moved=False)
    return others[int(0.99 * (len(others) - 1))]


def move_to_other_group(folder: str) -> None:
    with ShardController(local_store.controllers_folder(folder)) as controller:
        controller.move(MOVED_SHARD, 3 - controller.query().owners[MOVED_SHARD])
    wait_until_settled(folder)


async def measure_move(folder: str, keys: Sequence[str], rate: float) -> tuple[float, ...]:
    """Return the figures of one move, in the order of `MOVE_FIGURES`."""
    async with AsyncStore(folder) as store:
        await load(store, keys, asyncio.sleep(SETTLE_SECONDS), rate=rate)
        before = await load(store, keys, asyncio.sleep(BASE_SECONDS), rate=rate)
        begin = time.perf_counter()
        during = await load(store, keys, asyncio.to_thread(move_to_other_group, folder), rate=rate)
        seconds = time.perf_counter() - begin
    base, p99 = p99_of_others(before), p99_of_others(during)
    return seconds, 1000 * durations(during, moved=True)[-1], 1000 * base, p99 / base


def measure_moves(rounds: int) -> tuple[float, list[tuple[float, ...]]]:
    """Move a large shard while clients write; return their rate, and the figures of each move."""
    large = keys_of(MOVED_SHARD, 1000 + MOVED_BYTES // MOVED_VALUE_BYTES)
    keys = [key for shard in range(MOVE_SHARDS) for key in keys_of(shard, 1000)]
    with sharded_store(MOVE_SHARDS) as folder:
        asyncio.run(write_keys(folder, large, "x" * MOVED_VALUE_BYTES))
        rate = max([measure_async_rate(keys, CLIENTS, folder) for _ in range(4)]) / 2
        moves = [
            asyncio.run(measure_move(folder, keys, rate)) for _ in range(min(rounds, STORE_ROUNDS))
        ]
    return rate, moves


def move(rounds: int) -> None:
    """Measure moves, and print them as a table."""
    rate, moves = measure_moves(rounds)
    print(f"\nA shard of {MOVED_BYTES >> 20} MiB moves at {rate:,.0f} puts per second:\n")
    print("| figure | median | each | goal |\n|---|---|---|---|")
    for (name, goal), values in zip(MOVE_FIGURES.items(), zip(*moves, strict=True), strict=True):
        each = ", ".join([f"{value:.3g}" for value in values])
        print(f"| {name} | {statistics.median(values):.3g} | {each} | {goal} |")


MEASUREMENTS: dict[str, Callable[[int], None]] = {
    "placement": placement,
    "groups": groups,
    "move": move,
}


def main() -> int:
    parser = make_parser(__doc__, rounds=100)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(MEASUREMENTS)}")
    flags = parser.parse_args()
    if unknown := set(flags.names) - MEASUREMENTS.keys():
        parser.error(f"unknown measurements: {', '.join(sorted(unknown))}")
    print_computer("\n")
    with work_folder(flags.folder, "shards") as work, chdir(work):
        for name in flags.names or MEASUREMENTS:
            MEASUREMENTS[name](flags.rounds)
    return 0
