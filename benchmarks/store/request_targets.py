"""Benchmark of single requests, many clients, shards, failover and an idle store.

One table has all figures with their targets. What is compared is measured in turns, and a ratio is
that of the medians. With `--against`, the blocking clients and stores of two builds are compared.

* *clients*: one blocking `Store` beside redis-py, which uses hiredis if that is installed.
* *ttl*: puts with a ttl of a day against plain ones, each to the keys of a store of their own.
* *peers*: the loads of `run.py store` that have a target here.
* *groups*: the puts of one `AsyncStore` to two groups, against one group.
* *failover*: the leader is stopped just after 1000 clients have written for three seconds.
* *idle*: a new store with one key, after ten seconds without requests.
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from statistics import median

from harness.duets import add_against, cost_target
from harness.targets import Target
from harness.workload import add_names, make_parser, run_parts, run_workload

from engine.bench.stopwatch import rotated
from engine.kv.client import Store
from engine.testing import TemporaryStore
from store import failover, shards
from store.installations import interpreters, started_store, thread_seconds
from store.report import store_targets
from store.servers.base import PEERS
from store.servers.engine_store import EngineStore
from store.servers.redis import Redis
from store.throughput import StoreWorkload

Options = argparse.Namespace
TURNS = 3
"""Number of measurements of each blocking client in a round. Many short ones make it likelier that
all clients see the same speed of a shared machine."""
TTL_TASKS = 64, 1000


@contextmanager
def client_loop(python: str, store: str) -> Iterator[Callable[[str, float], list[float]]]:
    """Start a process with a blocking client. Provide a function that runs an operation in it for
    some seconds, and returns the elapsed and the CPU seconds per request."""
    command, pipe = [python, str(PEERS / "client_loop.py"), store], subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as process:

        def measure(operation: str, seconds: float) -> list[float]:
            assert process.stdin is not None
            assert process.stdout is not None
            print(operation, seconds, file=process.stdin, flush=True)
            return list(json.loads(process.stdout.readline()))

        yield measure


def clients(options: Options, work: Path) -> Iterator[Target]:
    engines = dict(zip(("ours", "theirs"), interpreters(options.against), strict=False))
    turns: dict[tuple[str, str], list[list[float]]] = {}
    with ExitStack() as stack:
        loops = {}
        for name, python in engines.items():
            store = stack.enter_context(started_store(python, work / name))
            loops[name] = stack.enter_context(client_loop(python, store))
        if not Redis.unmet_requirements() and find_spec("redis"):
            redis = stack.enter_context(closing(Redis(work / "redis-py", work)))
            loops["redis"] = stack.enter_context(client_loop(sys.executable, redis.leader_address))
        for measure in loops.values():
            measure("put", 3 * options.seconds)  # new replicas prepare their logs
        for operation, turn in product(("put", "get", "put_many"), range(TURNS * options.rounds)):
            for name in ["ours"] if operation == "put_many" else rotated([*loops], turn):
                taken = loops[name](operation, options.seconds / TURNS)
                turns.setdefault((name, operation), []).append(taken)
    seconds = {key: median([one[0] for one in taken]) for key, taken in turns.items()}
    cpu = {key: median([one[1] for one in taken]) for key, taken in turns.items()}
    for operation in ("put", "get"):
        sides = [[1000 * one[0] for one in turns[name, operation]] for name in engines]
        yield cost_target(f"{operation} of one `Store`", [*zip(*sides, strict=True)], "ms")
        ours, peer = cpu["ours", operation], cpu.get(("redis", operation))
        ratio = ours / peer if peer else None
        yield Target(f"its CPU time ({1e6 * ours:.0f} µs) ÷ redis-py's", ratio, None, "x")
    many = seconds["ours", "put_many"]
    text = f"rate of `put_many` ({1 / many:,.0f} per second) ÷ a loop's"
    yield Target(text, seconds["ours", "put"] / many, 10, "x", at_least=True)


def puts_with_ttl(options: Options, work: Path) -> Iterator[Target]:
    ttls = {"put": None, "put_ttl": 86_400}
    rates: dict[tuple[int, str], list[float]] = {}
    with ExitStack() as stack:
        folders = {
            one: stack.enter_context(started_store(sys.executable, work / one)) for one in ttls
        }
        loops = {
            one: stack.enter_context(client_loop(sys.executable, folders[one])) for one in ttls
        }
        for turn in range(1 + TURNS * options.rounds):
            for name in rotated([*ttls], turn):
                rates.setdefault((1, name), []).append(1 / loops[name](name, options.seconds)[0])
            for tasks, name in product(TTL_TASKS, rotated([*ttls], turn)):
                load = shards.LOAD_KEYS, tasks, folders[name], options.seconds, ttls[name]
                rates.setdefault((tasks, name), []).append(shards.measure_async_rate(*load))
    for tasks in (1, *TTL_TASKS):
        plain, expiring = [median(rates[tasks, name][1:]) for name in ttls]
        client = "one `Store`" if tasks == 1 else f"{tasks} tasks of an `AsyncStore`"
        text = f"puts with a ttl ({expiring:,.0f} per second) ÷ plain ones, {client}"
        yield Target(text, expiring / plain, 0.8, "x", at_least=True)


def peers(options: Options, work: Path) -> Iterator[Target]:
    loads = {"peers": ("etcd", "redis"), "loads": ("put", "get"), "clients": (64, 256, 1000)}
    workload = StoreWorkload(Options(**vars(options), **loads, kills=0, keys=0), work)
    run_workload(workload)
    for name, why in workload.missing.items():
        print(f"{name} was not measured: {why}", file=sys.stderr)
    for target in store_targets(workload.report()["throughput"]):
        compared = target.text.split()[0], target.text.split()[-1]
        if compared in (("writes", "etcd"), ("reads", "redis")) and " 16 " not in target.text:
            yield target


def groups(options: Options, work: Path) -> Iterator[Target]:
    rates: dict[str, list[float]] = {}
    with ExitStack() as stack:
        stores = [TemporaryStore(groups=count, proxy=False, dir=work) for count in (0, 2)]
        folders = [stack.enter_context(store).cluster for store in stores]
        for turn in range(1 + options.rounds):
            for folder in rotated(folders, turn):
                rate = shards.measure_async_rate(shards.LOAD_KEYS, 64, folder, options.seconds)
                rates.setdefault(folder, []).append(rate)
    one, two = [median(rates[folder][1:]) for folder in folders]
    text = f"two groups ({two:,.0f} puts per second) ÷ one, 64 tasks of an `AsyncStore`"
    yield Target(text, two / one, 0.85, "x", at_least=True)


def stopped_leader(options: Options, work: Path) -> Iterator[Target]:
    taken = []
    with closing(EngineStore(work / "failover")) as ours:
        ours.fill()
        for _ in range(options.rounds):
            ours.run("put", 1000, 3 * options.seconds)
            taken.append(ours.measure_failover(signal.SIGSTOP))
    text = f"next write after the leader was stopped ({min(taken):.0f} to {max(taken):.0f} ms)"
    yield Target(text, median(taken), failover.GOALS["stopped"][0], "ms")


def idle(options: Options, work: Path) -> Iterator[Target]:
    with TemporaryStore(proxy=False, dir=work) as temporary, Store(temporary.cluster) as store:
        store.put("key", "value")
        store.close()
        time.sleep(10 * options.seconds)
        pids, shares = temporary.pids(), []
        for _ in range(options.rounds):
            before = thread_seconds(pids)
            time.sleep(3 * options.seconds)
            shares.append((thread_seconds(pids) - before) / (3 * options.seconds))
        blocks = sum([file.lstat().st_blocks for file in Path(temporary.cluster).rglob("*")])
    yield Target("CPU time of three idle replicas", 100 * median(shares), 1, "% of a core")
    yield Target("their disk space", 512 * blocks / 1e6, 20, "MB")


PARTS = {
    "clients": clients,
    "ttl": puts_with_ttl,
    "peers": peers,
    "groups": groups,
    "failover": stopped_leader,
    "idle": idle,
}


def main() -> int:
    parser = make_parser(__doc__, rounds=5)
    add_names(parser, "--parts", PARTS)
    add = parser.add_argument
    add_against(parser)
    add("--seconds", type=float, default=1.0, help="of each turn")
    return run_parts("requests", PARTS, parser.parse_args())
