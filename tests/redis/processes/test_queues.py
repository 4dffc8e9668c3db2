"""Celery, RQ and BullMQ while replicas fail, with workers that nothing restarts.

tests/redis/queue_traffic.py has the scenario, which the benchmark also runs on Redis with Sentinel.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from fixed_leader import FIXED_TIMING, FixedLeaderStore
from in_process_gateway import CertificateAuthority, UserFile
from kv.running_cluster import cluster
from queue_traffic import (
    WORKERS,
    Queues,
    Traffic,
    kill_own,
    lose_majority,
    manual_snippets,
    running_queues,
    silence_own,
)
from raw_redis_client import gateway_addresses
from redis_packages import interpreter
from shards.running_store import connect_controller, move_shard
from support import WATCHDOG, ci_or_full, eventually, import_or_skip, run

from engine.errors import RefusedError
from engine.kv.sharding import shard_of
from engine.replica.client import AdminClient
from engine.testing import TemporaryStore
from engine.testing.kill_tests.new_store import SHARDS
from engine.waiting import pause

pytestmark = pytest.mark.processes

JOBS = 1000 if ci_or_full(ci=False, full=True) else 15
"""Least number of jobs of each library. Whatever it is, every worker does a job after each fault.
RQ forks for each job, which costs most of the test's processor time."""
WORKER_COUNTS = ci_or_full((2, 2, 2), WORKERS)
"""With two workers of a library, one runs a job during a fault and the other waits for one."""
OUTAGE_SECONDS = 30 if ci_or_full(ci=False, full=True) else 7
"""Longer than the 5 s after which a replica closes the connection of a command."""
TAG = "{jobs}"


@contextmanager
def queues_with(settings: Sequence[str], folder: Path, **options: Any) -> Iterator[Queues]:
    import_or_skip("lupa", "lua")
    with running_queues(settings, folder, interpreter, WATCHDOG, **options) as queues:
        try:
            queues.work()
            yield queues
        finally:
            for one in queues.traffics:
                print(one, (one.folder / "log").read_text()[-5000:], sep="\n")


def check_no_job_is_lost(queues: Queues) -> None:
    """Wait until each acknowledged job is done. Only Celery may lose one that has reached a worker.

    The pops of Celery and RQ must have reached a worker without the help of maintenance. BullMQ
    pops in a script, whose reply is lost with its connection."""

    def has_reached_workers(one: Traffic) -> bool:
        return one.name == "BullMQ" or all(job in one.received for job in one.missing())

    def is_finished(one: Traffic) -> bool:
        return not one.missing() or (one.recover() and one.name == "Celery")

    queues.wait(has_reached_workers, "the jobs that no worker has received")
    queues.wait(is_finished, "the jobs that workers had taken", poll=0.5)


# --- several addresses ----------------------------------------------------------------------------


def leave_workers_at_a_follower(store: TemporaryStore, queues: Queues) -> None:
    """Let another replica lead. The workers keep their connections, and new producers use the
    leader, so that jobs still arrive when the workers' replica fails."""

    def has_stepped_down() -> bool:
        with suppress(RefusedError):
            admin.transfer_leadership()
        return store.leader() != former

    former = store.leader()
    with AdminClient(store.groups[1].admin_address(str(former)), timeout=WATCHDOG) as admin:
        eventually(has_stepped_down)
    for one in queues.traffics:
        one.replace_producer()


def kill_leader(store: TemporaryStore, own: int) -> None:
    store.kill_leader()


AT_LEADER, AT_FOLLOWER, ANYWHERE = "at the leader", "at a follower", "anywhere"
PLAN = [
    (AT_LEADER, kill_own),
    (AT_FOLLOWER, silence_own),
    *ci_or_full([], [(AT_FOLLOWER, kill_own), (AT_LEADER, silence_own)]),
    (AT_FOLLOWER, kill_leader),
    (ANYWHERE, lose_majority),
]
"""Place of the workers, and the fault. When they leave their replica, they go to the leader."""


def test_workers_with_the_settings_of_the_manual_survive_each_fault(tmp_path: Path) -> None:
    with (
        TemporaryStore(redis=True, proxy=False, dir=tmp_path) as store,
        queues_with(
            manual_snippets([*store.redis_ports.values()]), tmp_path, workers=WORKER_COUNTS
        ) as queues,
    ):
        for step, (place, fault) in enumerate(PLAN, 1):
            print(fault.__name__, place)
            if place == AT_FOLLOWER:
                leave_workers_at_a_follower(store, queues)
            outage = OUTAGE_SECONDS * (fault is lose_majority)
            queues.survive(store, fault, outage, when_waiting=place == AT_FOLLOWER)
            queues.work(JOBS * step // len(PLAN))
        check_no_job_is_lost(queues)


def test_settings_of_the_manual_work_with_users_and_tls(tmp_path: Path) -> None:
    authority, users = CertificateAuthority(tmp_path), UserFile(tmp_path / "keys")
    certificate, key = authority.paths
    flags = "--redis-tls", certificate, "--redis-tls-key", key, "--keys", users.folder
    with cluster(tmp_path, "--redis", "0", *flags, *FIXED_TIMING) as group:
        ports = [port for _, port in gateway_addresses(group.supervisor.json()).values()]
        snippets = manual_snippets(ports, users.secrets["alice"])
        snippets = [text.replace("ca.pem", authority.ca_path) for text in snippets]
        with queues_with(snippets, tmp_path, workers=(1, 1, 1)) as queues:
            check_no_job_is_lost(queues)
        command, environment = interpreter(".py")
        ran = run([*command, "-c", f"{snippets[-1]}print(client.acl_whoami())"], env=environment)
        assert ran.out == "alice\n", ran.err


def test_redis_py_with_the_settings_of_the_manual_finds_another_replica(tmp_path: Path) -> None:
    redis = import_or_skip("redis", "test")

    def read() -> bytes | None:
        with suppress(redis.ConnectionError, redis.TimeoutError):
            return names["client"].get("key")
        return None

    with FixedLeaderStore(redis=True, proxy=False, dir=tmp_path) as store:
        store.elect(1)
        exec(manual_snippets([*store.redis_ports.values()])[-1], names := {})
        with names["client"] as client:
            assert client.set("key", "value")
            store.kill(1)
            store.leader()
            assert eventually(read) == b"value"


# --- one address ----------------------------------------------------------------------------------


def one_address(port: int) -> list[str]:
    url = f"redis://127.0.0.1:{port}"
    return [
        f"broker_url = {url!r}",
        f"REDIS_URL = {url!r}  # for rq worker -c rq_settings",
        f"module.exports = {{url: {url!r}}};",
    ]


def kill_leaders_and_move(store: FixedLeaderStore, queues: Queues, own: int) -> None:
    """Kill the leader that serves the queues and move their shard, from group 1 to 2 and back."""

    def replace_leader(group: int) -> None:
        store.kill(store.elect(max({*store.replicas(group)} - {own})))
        store.elect(min({*store.replicas(group)} - {own}))

    shard = shard_of(TAG.encode(), SHARDS)
    for source, target in ((1, 2), (2, 1)):
        with queues.holding_jobs():
            replace_leader(source)
        queues.work()
        store.restart()
        with queues.holding_jobs():
            with connect_controller(store.cluster) as controller:
                controller.move(shard, target)
            replace_leader(target)  # while the shard arrives
        move_shard(store.cluster, shard, target)
        queues.work()
        store.restart()


def test_workers_with_one_address_survive_elections_moves_and_an_outage(tmp_path: Path) -> None:
    with FixedLeaderStore(groups=2, redis=True, proxy=False, dir=tmp_path) as store:
        move_shard(store.cluster, shard_of(TAG.encode(), SHARDS), 1)
        settings = one_address(store.redis_ports[1])
        with queues_with(settings, tmp_path, workers=(2, 2, 2), tag=TAG) as queues:
            for _ in range(ci_or_full(1, 3)):
                kill_leaders_and_move(store, queues, own=1)
            queues.wait(lambda one: not one.missing(), "all jobs")
            for one in queues.traffics:
                assert (one.done, one.refused) == (Counter(one.acknowledged), 0), one.name

            # A busy worker of RQ ends at its first error, also when Redis is down.
            celery, rq, bullmq = queues.traffics
            queues.wait(lambda _: all(rq.is_waiting), "idle workers of RQ")
            with Queues([celery, bullmq], WATCHDOG).holding_jobs():
                lose_majority(store, 1)
            pause(OUTAGE_SECONDS)
            store.heal()
            queues.work()
            check_no_job_is_lost(queues)
