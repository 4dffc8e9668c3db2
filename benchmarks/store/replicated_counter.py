"""Commands per second of a replicated counter with 64 asyncio tasks, beside PySyncObj.

Both have three replicas on this machine, with their logs on the same disk, and every task waits for
the result of one `add(1)` before it sends the next. A run counts only if the results are all
numbers from 1 on, each once. Each round starts new groups, one at a time.

engine syncs an entry on a majority before it answers, and its tasks are in a client process.
PySyncObj never syncs its journal and has no client, so its tasks run inside the leader. Its
defaults allow 10 to 20 rounds of calls a second, so it runs with each of `TUNINGS`, and the best is
compared. The commands of all tasks share a log entry, so a round takes at least as long as a lone
write. A missed target is only reported.
"""

from __future__ import annotations

import asyncio
import json
import logging
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from statistics import median
from typing import Any

from engine.replicated import Replicas, command, connect_async
from engine.runtime.tcp_ports import bind_socket

TARGET = 2.0
WARM_UP_SHARE = 0.2
TUNINGS: dict[str, dict[str, Any]] = {
    "defaults": {},
    "no batches": {"appendEntriesUseBatch": False},
    "batches of 1 ms": {"appendEntriesPeriod": 0.001, "autoTickPeriod": 0.001},
    "batches of 1 ms, ticks in the event loop": {"appendEntriesPeriod": 0.001, "autoTick": False},
    "batches of 0.3 ms, ticks in the event loop": {
        "appendEntriesPeriod": 0.0003,
        "autoTick": False,
    },
}


class Counter:
    def __init__(self) -> None:
        self.value = 0

    @command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value


async def closed_loop(add: Callable[[int], Awaitable[int]], tasks: int, seconds: float) -> float:
    """Return the commands per second after the warm-up."""
    results = [await add(1)]

    async def call_until(end: float) -> None:
        while time.monotonic() < end:
            results.append(await add(1))

    for duration in (WARM_UP_SHARE * seconds, seconds):
        before, start = len(results), time.monotonic()
        await asyncio.gather(*[call_until(start + duration) for _ in range(tasks)])
    rate = (len(results) - before) / (time.monotonic() - start)
    assert sorted(results) == list(range(1, len(results) + 1)), "a command was lost or repeated"
    return rate


def measure_engine(folder: str, tasks: int, seconds: float) -> float:
    async def load() -> float:
        async with Replicas(Counter, folder), connect_async(Counter, folder) as counter:
            return await closed_loop(counter.add, tasks, seconds)

    return asyncio.run(load())


# --- PySyncObj -----------------------------------------------------------------------------------


def measure_pysyncobj(tuning: str, folder: str, tasks: int, seconds: float) -> float:
    with ExitStack() as stack:
        sockets = [stack.enter_context(bind_socket(("127.0.0.1", 0), "peers")) for _ in range(3)]
        addresses = [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]
    with ExitStack() as stack:
        for number in (2, 1, 0):
            settings = json.dumps([number, addresses, tuning, folder, tasks, seconds])
            program = [sys.executable, __file__, settings]
            node = subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            stack.enter_context(node)
            stack.callback(node.kill)
        return float(node.communicate(timeout=60 + 2 * seconds)[0])


def run_node(
    number: int, addresses: list[str], tuning: str, folder: str, tasks: int, seconds: float
) -> None:
    """Run a replica of PySyncObj. The first one leads, and prints the rate of its tasks; the others
    end with their stdin."""
    from pysyncobj import SyncObj, SyncObjConf, replicated  # type: ignore[import-not-found, import-untyped, unused-ignore]

    class Peer(SyncObj):  # type: ignore[misc, unused-ignore]
        value = 0

        @replicated  # type: ignore[untyped-decorator, unused-ignore]
        def add(self, amount: int) -> int:
            self.value += amount
            return self.value

    logging.disable()  # with short batches, followers warn about each entry that is sent again
    # Followers wake up when a message arrives, so they need no ticks that take the processor.
    options = {"raftMinTimeout": 300, "raftMaxTimeout": 301, "connectionTimeout": 302}
    configuration = SyncObjConf(
        journalFile=f"{folder}/{number}.journal",
        fullDumpFile=f"{folder}/{number}.dump",
        logCompactionMinEntries=100_000,
        connectionRetryTime=0.1,
        **(options if number else TUNINGS[tuning]),
    )
    peer = Peer(addresses[number], [a for a in addresses if a != addresses[number]], configuration)
    if number:
        sys.stdin.read()
    else:
        print(asyncio.run(_load_peer(peer, configuration.autoTick, tasks, seconds)), flush=True)


async def _load_peer(peer: Any, has_thread: bool, tasks: int, seconds: float) -> float:
    loop = asyncio.get_running_loop()

    def tick() -> None:
        peer.doTick()
        loop.call_soon(tick)

    def add(amount: int) -> Awaitable[int]:
        future = loop.create_future()
        finish = (
            partial(loop.call_soon_threadsafe, future.set_result)
            if has_thread
            else future.set_result
        )
        peer.add(amount, callback=lambda result, _: finish(result))
        return future

    if not has_thread:
        tick()
    return await closed_loop(add, tasks, seconds)


# --- rounds --------------------------------------------------------------------------------------


def main() -> int:
    from harness.workload import make_parser, print_computer, work_folder

    parser = make_parser(__doc__, rounds=5)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--tasks", type=int, default=64)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    runs: dict[str, Callable[[str, int, float], float]] = {"engine": measure_engine}
    if find_spec("pysyncobj"):
        runs |= {f"PySyncObj, {name}": partial(measure_pysyncobj, name) for name in TUNINGS}
    else:
        print("PySyncObj is left out: install pysyncobj (extra `peers`)", file=sys.stderr)
    rates: dict[str, list[float]] = {name: [] for name in runs}
    with work_folder(options.folder, "counter") as work:
        for _ in range(options.rounds):
            for name, measure in runs.items():
                with tempfile.TemporaryDirectory(dir=work) as folder:
                    rates[name].append(measure(folder, options.tasks, options.seconds))
    ours, *peers = map(median, rates.values())
    ratio = ours / max(peers) if peers else None
    if options.json:
        print(json.dumps({"tasks": options.tasks, "commands_per_second": rates, "ratio": ratio}))
    else:
        print_computer()
        for name, found in rates.items():
            spread = f"({min(found):,.0f} to {max(found):,.0f})"
            print(
                f"{name:54}{median(found):8,.0f}/s {spread:20} engine × {ours / median(found):.1f}"
            )
        if ratio is not None:
            print(f"engine does {ratio:.1f} times as many as the best; the target is {TARGET:g}")
    return 0


if __name__ == "__main__":  # a node of PySyncObj
    run_node(*json.loads(sys.argv[1]))
