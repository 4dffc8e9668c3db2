"""Celery, RQ and BullMQ on a sharded store, while leaders are killed and the queue's shard moves.

The programs `queue_*` take the arguments ROLE URL TAG PATIENCE: a hash tag for all keys, and the
seconds after which a job that was taken and not finished is queued again. The role `produce`
enqueues a job for each number on its standard input, and prints `acknowledged N` or `refused N`.
The role `work` prints `connected`, again after each reconnection, and `done N`.

As long as a client keeps its connection, each job is done exactly once. If its replica dies, the
reply to the command that has taken a job may be lost:

* BullMQ takes a job with a script that keeps it in a list, until the check for stalled jobs finds
  that its lock has expired.
* RQ, with one queue, takes a job with BLMOVE. Its maintenance lets such a job fail, so it runs
  again if it has retries.
* Celery takes a job with BRPOP, and only then records it as unacknowledged. So a worker may lose
  one job with each connection, even with `task_acks_late`.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from threading import Lock, Thread

import pytest
from redis_packages import PROGRAMS, interpreter
from shards.running_store import connect_controller, move_shard
from support import ci_or_full, eventually, import_or_skip, run

from engine.kv.sharding import shard_of
from engine.testing import TemporaryStore
from engine.testing.kill_tests.new_store import SHARDS

pytestmark = pytest.mark.processes

JOBS = ci_or_full(400, 1000)
JOBS_BETWEEN_FAULTS = ci_or_full(60, 120)
BACKLOG = 30
"""Jobs that the producer is ahead of the workers."""
WORKERS = {"queue_celery.py": 3, "queue_rq.py": 12, "queue_bullmq.js": 3}
"""A worker of RQ waits for about 18 replies for each job; many workers share log entries."""
rounds = pytest.mark.parametrize("tag", range(ci_or_full(1, 5)), indirect=True)
"""A program's rounds follow each other, so that the slices of the soak share the slowest one."""


@pytest.fixture(scope="module")
def running_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TemporaryStore]:
    import_or_skip("lupa", "lua")
    folder = tmp_path_factory.mktemp("q")
    with TemporaryStore(groups=2, redis=True, proxy=False, dir=folder) as made:
        yield made


@pytest.fixture
def store(running_store: TemporaryStore) -> Iterator[TemporaryStore]:
    yield running_store
    print(running_store.logs())
    running_store.heal()


def url_of(store: TemporaryStore, replica: int) -> str:
    return f"redis://127.0.0.1:{store.redis_ports[replica]}"


class Traffic:
    """A producer that gets a new job for each one that is done or refused, and workers that are
    started again when they end."""

    def __init__(self, program: str, url: str, tag: str, patience: int, log: Path) -> None:
        self.acknowledged: set[int] = set()
        self.done: Counter[int] = Counter()
        self.connections = 0
        self.errors: list[str] = []
        self._is_producing, self._producing_lock = True, Lock()
        self._jobs, self._log = 0, log
        command, self._environment = interpreter(Path(program).suffix)
        self._command = lambda role: [*command, PROGRAMS / program, role, url, tag, str(patience)]
        self._resources = ExitStack()
        reports, self._output = os.pipe()
        self._reader = Thread(target=self._read, args=[reports])
        self._reader.start()
        self._resources.callback(self._reader.join)
        self._resources.callback(os.close, self._output)
        self._producer = self._start("produce")
        self._workers = [self._start("work") for _ in range(WORKERS[program])]
        self._request_jobs(BACKLOG)

    def _start(self, role: str) -> subprocess.Popen[bytes]:
        with open(self._log, "ab") as log:
            streams = {"stdin": subprocess.PIPE, "stdout": self._output, "stderr": log}
            process = subprocess.Popen(
                self._command(role), bufsize=0, env=self._environment, **streams
            )
        self._resources.enter_context(process)
        self._resources.callback(process.kill)
        return process

    def _request_jobs(self, count: int) -> None:
        assert self._producer.stdin is not None
        with self._producing_lock:
            for _ in range(count if self._is_producing else 0):
                self._jobs += 1
                self._producer.stdin.write(b"%d\n" % self._jobs)

    def _stop_requests(self) -> None:
        with self._producing_lock:
            self._is_producing = False

    def _read(self, reports: int) -> None:
        with open(reports) as lines:
            for line in lines:
                match line.split():
                    case ["connected"]:
                        self.connections += 1
                    case ["acknowledged", number]:
                        self.acknowledged.add(int(number))
                    case ["done", number]:
                        self.done[int(number)] += 1
                        self._request_jobs(1)
                    case words:
                        self.errors.append(line)
                        self._request_jobs(words[:1] == ["refused"])

    def wait_until(self, condition: Callable[[], bool], description: str) -> None:
        def check() -> bool:
            assert self._producer.poll() is None, "the producer has ended"
            for index, worker in enumerate(self._workers):
                if worker.poll() is not None:
                    self._workers[index] = self._start("work")
            return condition()

        eventually(check, description)

    def wait_for_progress(self) -> None:
        self.wait_until(lambda: self.connections >= len(self._workers), "the workers")
        goal = len(self.done) + JOBS_BETWEEN_FAULTS
        self.wait_until(lambda: len(self.done) >= goal, f"{goal} jobs")

    def stop_producing(self) -> None:
        self.wait_until(lambda: len(self.done) >= JOBS, f"{JOBS} jobs")
        self._stop_requests()
        self.wait_until(lambda: self._answers() == self._jobs, "the producer")

    def _answers(self) -> int:
        return len(self.acknowledged) + sum([line.startswith("refused") for line in self.errors])

    def missing(self) -> set[int]:
        return {number for number in self.acknowledged.copy() if number not in self.done}

    def recover(self) -> None:
        ran = run(self._command("recover"), env=self._environment)
        assert ran.code == 0, ran.err

    def has_timed_out(self) -> bool:
        """Return whether the gateway has given up a command, as on an overloaded machine."""
        return bool(re.search("UNKNOWN|CLUSTERDOWN|TRYAGAIN", self._complaints()))

    def _complaints(self) -> str:
        return "".join(self.errors) + self._log.read_text()

    def close(self) -> None:
        self._stop_requests()
        self._resources.close()
        print(f"{self.done.total()} runs of {len(self.done)} jobs; missing: {self.missing()}")
        print(f"{self.connections} connections", self._complaints(), sep="\n")


def inject_faults(store: TemporaryStore, shard: int, traffic: Traffic, spared: int = 0) -> None:
    """Kill the leader that serves the shard and move the shard, from group 1 to 2 and back."""

    def kill_leader(group: int) -> None:
        if (leader := store.leader(group)) == spared:
            store.pause(spared)  # which keeps its connections
            leader = store.leader(group)
            store.resume()
        store.kill(leader)

    for source, target in ((1, 2), (2, 1)):
        traffic.wait_for_progress()
        kill_leader(source)
        store.leader(source)
        store.restart()
        traffic.wait_for_progress()
        with connect_controller(store.cluster) as controller:
            controller.move(shard, target)
        kill_leader(target)  # while the shard arrives
        move_shard(store.cluster, shard, target)
        store.restart()
    traffic.wait_for_progress()


def finish(traffic: Traffic, program: str, *, was_disconnected: bool) -> None:
    """Wait until every acknowledged job is done that the program's protocol cannot have lost."""
    traffic.stop_producing()
    needs_maintenance = "rq" in program and (was_disconnected or traffic.has_timed_out())

    def is_finished() -> bool:
        if needs_maintenance and traffic.missing():
            traffic.recover()
        reconnections = traffic.connections - WORKERS[program]
        return len(traffic.missing()) <= (reconnections if "celery" in program else 0)

    traffic.wait_until(is_finished, "the acknowledged jobs")


@pytest.fixture
def tag(store: TemporaryStore, request: pytest.FixtureRequest) -> str:
    """Return a hash tag that no other test uses, whose shard is in group 1."""
    made = "{" + re.sub(r"\W", "-", request.node.name) + "}"
    move_shard(store.cluster, shard_of(made.encode(), SHARDS), 1)
    return made


@rounds
@pytest.mark.parametrize("program", WORKERS)
def test_each_job_is_done_once_if_the_replica_of_the_clients_survives(
    store: TemporaryStore, program: str, tag: str, tmp_path: Path
) -> None:
    follower = min({*store.replicas(1)} - {store.leader(1)})
    with closing(Traffic(program, url_of(store, follower), tag, 60, tmp_path / "log")) as traffic:
        inject_faults(store, shard_of(tag.encode(), SHARDS), traffic, spared=follower)
        finish(traffic, program, was_disconnected=False)
    if not traffic.has_timed_out():
        assert (traffic.errors, traffic.connections) == ([], WORKERS[program])
        assert traffic.done == Counter(traffic.acknowledged)


@rounds
@pytest.mark.parametrize("program", WORKERS)
def test_acknowledged_jobs_are_done_if_the_replica_of_the_clients_is_killed(
    store: TemporaryStore, program: str, tag: str, tmp_path: Path
) -> None:
    leader = store.leader(1)
    with closing(Traffic(program, url_of(store, leader), tag, 2, tmp_path / "log")) as traffic:
        traffic.wait_for_progress()
        store.restart(leader)
        inject_faults(store, shard_of(tag.encode(), SHARDS), traffic)
        store.restart(leader)  # which is now a follower, as a rule
        traffic.wait_for_progress()
        finish(traffic, program, was_disconnected=True)
    assert len(traffic.done) >= JOBS
