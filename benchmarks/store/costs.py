"""Benchmark of the store's CPU time for requests, and of its restarts and writes with many keys.

With `--against`, each build's store is started by its own `engine kv up`, with default flags, and
gets the same load generator. Keys have 16 bytes and values 256. A ratio is the trimmed mean of the
ratios within the rounds.

* *requests*: the stores' CPU time for the puts and gets of `run.py store`, while both run on one
  core (`harness/duets.py`). This is not throughput: a longer wait for the disk does not show.
* *recovery*: the time from the start of a killed replica with a million keys until it answers with
  the last write. It is measured just after a snapshot, and then after further writes in each round,
  so that the rounds are spread evenly between two snapshots. The stores restart in turns.
* *writes*: the rate of puts of 256 clients to random keys, in this build only: 2 million keys
  against 10,000. It is measured from the end of one snapshot of a replica to the end of its next.
  Each store is paused while the other is measured, so that its snapshots cost only its own time. A
  long election timeout keeps its leader during the pause.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import mean
from subprocess import DEVNULL
from time import monotonic
from typing import Any

import psutil
from harness.duets import add_against, cost_target, duet, pin
from harness.targets import Target
from harness.workload import add_names, make_parser, run_parts

from engine.bench.stopwatch import rotated
from engine.bench.store_engine import StoreTarget
from engine.bench.store_load import LoadGenerator
from engine.errors import EngineError
from engine.kv.admin.backup import StoreAdminClient
from engine.kv.client import Store
from engine.kv.cluster_config import load_cluster
from engine.replica.client_messages import Status
from engine.replica.snapshots import LOG_PER_SNAPSHOT
from engine.waiting import wait_until
from store.installations import interpreters, pids_of, started_store, thread_seconds
from store.report import CLIENTS
from store.servers.base import KEYS, VALUE_BYTES, WAIT_SECONDS
from store.servers.engine_store import key_generator, run_load

Options = argparse.Namespace


@contextmanager
def filled_store(python: str, folder: Path, keys: int, *flags: str) -> Iterator[LoadGenerator]:
    with (
        started_store(python, folder, *flags) as cluster,
        MeteredTarget(cluster, timeout=WAIT_SECONDS) as target,
    ):
        generator = key_generator(target, keys)
        generator.fill(VALUE_BYTES)
        yield generator


def statuses(folder: Path) -> list[Status]:
    found = []
    for replica in load_cluster(str(folder)):
        with StoreAdminClient(replica.admin, timeout=WAIT_SECONDS) as admin:
            found.append(admin.status())
    return found


class MeteredTarget(StoreTarget):
    """Target that counts all answers, also those of a warm-up."""

    answers = 0

    def exchange(self, *arguments: Any) -> list[int]:
        done = super().exchange(*arguments)
        self.answers += len(done)
        return done


def request_cost(
    operation: str, clients: int, seconds: float, store: tuple[LoadGenerator, list[int]]
) -> float:
    """Run a load, and return the store's CPU time for each request in microseconds."""
    generator, pids = store
    cpu, answers = thread_seconds(pids), generator.target.answers
    run_load(generator, operation, clients, seconds)
    return 1e6 * (thread_seconds(pids) - cpu) / (generator.target.answers - answers)


def requests(options: Options, work: Path) -> Iterator[Target]:
    costs: dict[tuple[str, int], list[list[float]]] = {}
    for turn in range(options.rounds):  # new processes, whose speed differs by some percent
        with ExitStack() as stack:
            stores = []
            for side, python in enumerate(interpreters(options.against)):
                folder = work / f"{side}-{turn}"
                generator = stack.enter_context(filled_store(python, folder, KEYS))
                pin(pids := pids_of(str(folder)), turn)
                stores.append((generator, pids))
            for operation in ("put", "get"):
                # The warm-up lets the background work of earlier writes finish.
                duet(partial(request_cost, operation, 256, 4 * options.seconds), stores, turn)
                for clients in CLIENTS:
                    measure = partial(request_cost, operation, clients, options.seconds)
                    costs.setdefault((operation, clients), []).append(duet(measure, stores, turn))
    for (operation, clients), rounds in costs.items():
        text = f"CPU time of a {operation}, {clients} at a time"
        yield cost_target(text, rounds, "µs", in_duets=True)


@contextmanager
def restarts(folder: Path) -> Iterator[Callable[[], float]]:
    """Provide a function that measures one restart: it writes a value, kills the only replica,
    starts it again, and returns the seconds until the value can be read.

    The store's supervisor is paused meanwhile, since it would delay repeated restarts.
    """
    first = psutil.Process(statuses(folder)[0].pid)
    supervisor, command, started = first.parent(), first.cmdline(), []
    command[command.index("--parent") + 1] = str(os.getpid())

    def has_value(value: bytes) -> bool:
        try:  # a new client each time, since one that waits reconnects ever later
            with Store(str(folder), timeout=0.02) as store:
                return getattr(store.get("last"), "value", None) == value
        except EngineError:
            return False

    def restart() -> float:
        with Store(str(folder), timeout=WAIT_SECONDS) as store:
            store.put("last", value := os.urandom(8))
        replica = started[-1] if started else first
        replica.kill()
        assert wait_until(lambda: is_zombie(replica), WAIT_SECONDS)
        begin = monotonic()
        started.append(psutil.Popen(command, stdout=DEVNULL, stderr=DEVNULL))
        assert wait_until(lambda: has_value(value), 10 * WAIT_SECONDS, poll=0)
        return monotonic() - begin

    supervisor.suspend()
    try:
        yield restart
    finally:
        for replica in started:
            with suppress(psutil.NoSuchProcess):
                replica.kill()
            replica.wait()
        supervisor.resume()


def is_zombie(process: psutil.Process) -> bool:
    """Return whether all threads of a killed process have ended, which releases its lock."""
    return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1


def recovery(options: Options, work: Path) -> Iterator[Target]:
    keys, stores = options.keys, []
    step = keys * LOG_PER_SNAPSHOT // (options.rounds + 1)
    with ExitStack() as stack:
        for side, python in enumerate(interpreters(options.against)):
            folder = work / str(side)
            stack.enter_context(filled_store(python, folder, keys, "--replicas", "1"))
            stores.append((side, folder, stack.enter_context(restarts(folder))))
        for case, writes in ("just after a snapshot", 0), ("after further writes", step):
            seconds = [[0.0] * len(stores) for _ in range(options.rounds)]
            for turn in range(options.rounds):
                for side, folder, restart in rotated(stores, turn):
                    if writes:
                        with StoreTarget(str(folder), timeout=WAIT_SECONDS) as target:
                            key_generator(target, writes).fill(VALUE_BYTES)
                    else:
                        take_snapshots(folder)
                    seconds[turn][side] = restart()
            yield cost_target(f"restart with {keys:,} keys {case}", seconds, "s")


def take_snapshots(folder: Path) -> None:
    for replica in load_cluster(str(folder)):
        with StoreAdminClient(replica.admin, timeout=10 * WAIT_SECONDS) as admin:
            admin.take_snapshot()


@contextmanager
def stopped(pids: list[int]) -> Iterator[None]:
    with ExitStack() as stack:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        yield


def writes(options: Options, work: Path) -> Iterator[Target]:
    folder, keys, patient = work / "large", 2 * options.keys, ("--election-timeout", "3")
    small_rates, large_rates, snapshots = [], [], []
    with (
        filled_store(sys.executable, folder, keys, *patient) as large,
        filled_store(sys.executable, work / "small", KEYS, *patient) as small,
    ):
        while statuses(folder)[0].base < statuses(folder)[0].last // 3:
            run_load(large, "put", 1000, 5 * options.seconds)
        large_pids = [status.pid for status in statuses(folder)]
        small_pids = [status.pid for status in statuses(work / "small")]
        while len(set(snapshots)) < 3:
            with stopped(small_pids):
                large_rates.append(run_load(large, "put", 256, 3 * options.seconds)["ops"])
                snapshots.append(statuses(folder)[0].snapshot)
            with stopped(large_pids):
                small_rates.append(run_load(small, "put", 256, 3 * options.seconds)["ops"])
            rates = f"{large_rates[-1]:,.0f} against {small_rates[-1]:,.0f} puts per second"
            print(f"after snapshot {snapshots[-1]}: {rates}", file=sys.stderr)
    first = snapshots.count(snapshots[0]) + 1
    rate, small_rate = mean(large_rates[first:]), mean(small_rates[first:])
    text = f"puts to {keys:,} keys ({rate:,.0f} per second) ÷ to {KEYS:,} ({small_rate:,.0f})"
    yield Target(text, rate / small_rate, 0.85, "x", at_least=True)


PARTS = {"requests": requests, "recovery": recovery, "writes": writes}


def main() -> int:
    parser = make_parser(__doc__, rounds=8)
    add_names(parser, "--parts", PARTS)
    add = parser.add_argument
    add_against(parser)
    add("--seconds", type=float, default=1.0, help="of each turn or duet")
    add("--keys", type=int, default=1_000_000, help="for recovery; twice as many for writes")
    options = parser.parse_args()
    if not options.against:
        print("Without --against, the part `requests` is left out.", file=sys.stderr)
        options.parts = [part for part in options.parts if part != "requests"]
    if not options.parts:
        parser.error("there is nothing to measure: give --against, or other --parts")
    return run_parts("costs", PARTS, options)
