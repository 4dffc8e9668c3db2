"""The part *failover* of queues.py: Celery, RQ and BullMQ while a host fails.

The scenario is that of tests/redis/queue_traffic.py, with the settings of the manual. It runs on
three replicas, and then on three hosts that each have a Redis and a Sentinel. Each library has two
workers (RQ six), and a producer that adds a job every 20 ms while they keep up. The workers' host,
which has the leader or the primary, is killed, or stopped with SIGSTOP until all workers have left
it; or the two other hosts are killed for `--outage` seconds.

After each fault the queues drain, and the libraries' maintenance runs, which returns the jobs that
a worker had taken and not finished. A job is *lost* if it was acknowledged and is still not done.
The *pause* is the longest time in which a library finishes no job. Jobs are summed over `--faults`
repetitions, and the pause is their median.
"""

from __future__ import annotations

import argparse
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from time import monotonic
from typing import NamedTuple

from harness.system_info import ROOT
from harness.targets import Target

from engine.testing import TemporaryStore
from store.servers.sentinel import SentinelHosts

sys.path.append(str(ROOT / "tests" / "redis"))

import queue_traffic
from queue_traffic import Interpreter, Queues, Servers, Traffic

FAULTS = {
    "host killed": queue_traffic.kill_own,
    "host silent": queue_traffic.silence_own,
    "majority gone": queue_traffic.lose_majority,
}
QUIET_SECONDS = 5
"""Time without a finished job after which a queue counts as drained."""
TIMEOUT_SECONDS = 300


class Outcome(NamedTuple):
    lost: int
    twice: int
    pause: float


def drain(queues: Queues) -> None:
    def is_quiet(one: Traffic) -> bool:
        return monotonic() - one.done_at[-1] > QUIET_SECONDS

    queues.wait(lambda one: is_quiet(one) and one.recover(), "empty queues", poll=1)


def measure(
    options: argparse.Namespace,
    work: Path,
    interpreter: Interpreter,
    servers: Servers,
    sentinels: Sequence[int],
) -> dict[tuple[str, str], Outcome]:
    """Return the outcome for each library and fault."""
    outcomes = defaultdict(list)
    settings, plan = queue_traffic.manual_snippets(sentinels), [*FAULTS.items()] * options.faults
    with queue_traffic.running_queues(settings, work, interpreter, TIMEOUT_SECONDS) as queues:
        for step, (name, fault) in enumerate(plan, 1):
            first = {one: one.requested + 1 for one in queues.traffics}
            queues.work(options.failover_jobs * step // len(plan))
            began = {one: len(one.done_at) - 1 for one in queues.traffics}
            outage = options.outage if fault is queue_traffic.lose_majority else 0.0
            queues.survive(servers, fault, outage)
            times = {one: one.done_at[began[one] :] for one in queues.traffics}
            drain(queues)
            for one in queues.traffics:
                jobs = range(first[one], one.requested + 1)
                lost = len(one.missing().intersection(jobs))
                twice = sum([one.done[job] > 1 for job in jobs])
                pause = max([later - earlier for earlier, later in pairwise(times[one])])
                outcomes[one.name, name].append(Outcome(lost, twice, pause))
    columns = {key: zip(*found, strict=True) for key, found in outcomes.items()}
    return {
        key: Outcome(sum(lost), sum(twice), median(pauses))
        for key, (lost, twice, pauses) in columns.items()
    }


def compare(options: argparse.Namespace, work: Path, interpreter: Interpreter) -> Iterator[Target]:
    for name in ("engine", "redis"):
        (work / name).mkdir()
    with TemporaryStore(redis=True, proxy=False, dir=work) as store:
        ours = measure(options, work / "engine", interpreter, store, [*store.redis_ports.values()])
    with SentinelHosts(work / "redis") as hosts:
        hosts.heal()
        redis = measure(options, work / "redis", interpreter, hosts, hosts.sentinel_ports)
    for key in sorted(ours):
        what, other = ", ".join(key), redis[key]
        yield Target(f"{what}: lost (Redis: {other.lost})", ours[key].lost, None, "jobs")
        yield Target(f"{what}: run twice (Redis: {other.twice})", ours[key].twice, None, "jobs")
        yield Target(f"{what}: pause (Redis: {other.pause:.1f} s)", ours[key].pause, None, "s")
