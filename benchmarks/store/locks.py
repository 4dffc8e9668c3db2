"""CPU time for each waiter of one lock, by the length of its queue, beside etcd's lock.

Tasks of one process take the lock once each, and release it at once. All of them arrive together.
The CPU time is that of this process and of the three servers. A short queue is repeated until it
has had as many waiters as the longest. Each figure is the median of the rounds.

engine's waiters use `AsyncFencedLock` with its defaults, so they renew their leases. etcd's waiters
use its lock service through the JSON gateway, with a connection each and a lease that needs no
renewal.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, closing
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

from harness.workload import (
    Workload,
    add_names,
    make_parser,
    parse_counts,
    print_machine,
    progress,
    run_and_report,
)

from engine.kv.aio import AsyncStore
from engine.kv.locks.fenced_aio import AsyncFencedLock
from engine.runtime.system import raise_descriptor_limit
from store.servers.base import Requirements, Store, cpu_of
from store.servers.engine_store import EngineStore
from store.servers.etcd import Etcd

ETCD_NEEDS = Requirements(("etcd", "etcdctl"), "etcd-server, etcd-client")
ETCD_TTL = 3600


class EtcdError(Exception):
    """etcd has refused a request, as it does if it is overloaded."""


async def engine_queue(server: EngineStore, waiters: int, connections: int) -> list[int]:
    """Let `waiters` tasks take the lock, and return the tokens in the order of their holders."""
    tokens = []

    async def take(store: AsyncStore) -> None:
        async with AsyncFencedLock(store, "locks/crowd") as token:
            tokens.append(token)

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        stores = [await enter(AsyncStore(server.cluster)) for _ in range(connections)]
        await asyncio.gather(*[take(stores[n % connections]) for n in range(waiters)])
    return tokens


async def post(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, path: str, **fields: object
) -> Any:
    """Send a request to etcd's JSON gateway, and return the response."""
    body = json.dumps(fields)
    head = f"POST /v3/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}"
    writer.write(f"{head}\r\n\r\n{body}".encode())
    response = (await reader.readuntil(b"\r\n\r\n")).lower()
    if not response.startswith(b"http/1.1 200"):
        raise EtcdError(f"{path}: {await reader.read(200)!r}")
    length = int(response.partition(b"content-length:")[2].split()[0])
    return json.loads(await reader.readexactly(length))


async def etcd_queue(server: Etcd, waiters: int) -> None:
    name = b64encode(b"crowd-%d" % time.monotonic_ns()).decode()  # a failed queue leaves its keys

    async def take() -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.clients[server.at])
        with closing(writer):
            lease = (await post(reader, writer, "lease/grant", TTL=ETCD_TTL))["ID"]
            await post(reader, writer, "lock/lock", name=name, lease=lease)
            await post(reader, writer, "lease/revoke", ID=lease)

    await asyncio.gather(*[take() for _ in range(waiters)])


class LockQueues(Workload):
    """Benchmark of one lock with many waiters."""

    def __init__(self, options: argparse.Namespace, work: Path) -> None:
        super().__init__(options, work)
        self.rows: list[dict[str, Any]] = []

    def execute(self) -> None:
        raise_descriptor_limit()
        with closing(EngineStore(self.work / "ours")) as ours:
            self.rows += self._series(ours, partial(self._engine_queue, ours))
        if "etcd" not in self.options.peers:
            return
        if missing := ETCD_NEEDS.missing():
            print(f"etcd is left out: {missing}")
            return
        with closing(Etcd(self.work / "etcd", Path())) as etcd:
            self.rows += self._series(etcd, lambda count: asyncio.run(etcd_queue(etcd, count)))

    def _engine_queue(self, server: EngineStore, waiters: int) -> None:
        tokens = asyncio.run(engine_queue(server, waiters, self.options.connections))
        if tokens != sorted(set(tokens)):
            self.wrong.append(f"The tokens of {waiters} waiters did not rise.")

    def _series(self, server: Store, run_queue: Callable[[int], None]) -> Iterator[dict[str, Any]]:
        """Yield the milliseconds for each waiter, for each length of the queue."""
        counts = self.options.waiters
        run_queue(min(counts))
        samples: dict[int, list[list[float]]] = {count: [] for count in counts}
        for _, count in product(range(self.options.rounds), counts):
            progress(f"{server.name}: {count} waiters")
            repeats = max(counts) // count
            before = time.process_time(), cpu_of(server.pids), time.monotonic()
            try:
                for _ in range(repeats):
                    run_queue(count)
            except EtcdError as error:
                print(f"A round of etcd with {count} waiters failed and is left out: {error}")
                continue
            after = time.process_time(), cpu_of(server.pids), time.monotonic()
            spans = [end - begin for begin, end in zip(before, after, strict=True)]
            samples[count].append([1e3 * span / (repeats * count) for span in spans])
        for count in filter(samples.get, counts):
            client, servers, elapsed = map(median, zip(*samples[count], strict=True))
            figures = {"client_ms": client, "servers_ms": servers, "elapsed_ms": elapsed}
            yield {"store": server.name, "waiters": count, **figures}

    def report(self) -> dict[str, Any]:
        return {"rows": self.rows}


def show(report: dict[str, Any], machine: dict[str, Any]) -> None:
    print("Milliseconds for each waiter.\n")
    print("| store | waiters | CPU of client | CPU of servers | CPU ÷ first row's | elapsed |")
    print("|---" * 6 + "|")
    first: dict[str, float] = {}
    for row in report["rows"]:
        cpu = row["client_ms"] + row["servers_ms"]
        ratio = cpu / first.setdefault(row["store"], cpu)
        figures = row["client_ms"], row["servers_ms"], ratio, row["elapsed_ms"]
        cells = [row["store"], f"{row['waiters']:,}", *[f"{figure:.2f}" for figure in figures]]
        print("| " + " | ".join(cells) + " |")
    print()
    print_machine(machine)


def main() -> int:
    parser = make_parser(__doc__, rounds=5)
    help_text = "lengths of the queue; 100,1000"
    parser.add_argument("--waiters", type=parse_counts, default=(100, 1000), help=help_text)
    parser.add_argument("--connections", type=int, default=1, help="that engine's waiters share")
    add_names(parser, "--peers", ("etcd",))
    return run_and_report("locks", LockQueues, parser.parse_args(), show)
