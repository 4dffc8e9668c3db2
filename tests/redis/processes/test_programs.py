"""Programs that use Redis through released packages, on three replicas and on a sharded store."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
from fixed_leader import FIXED_TIMING
from kv.running_cluster import Cluster, cluster
from raw_redis_client import RawRedisClient, gateway_addresses
from redis_packages import PROGRAMS, interpreter
from support import WATCHDOG, ci_or_full, eventually, import_or_skip, run

from engine.kv.client.store import Store
from engine.testing import TemporaryStore

pytestmark = pytest.mark.processes

Addresses = dict[int, tuple[str, int]]


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    import_or_skip("lupa", "lua")
    with cluster(tmp_path_factory.mktemp("p"), "--redis", "0", *FIXED_TIMING) as made:
        yield made


@pytest.fixture
def gateways(group: Cluster) -> Addresses:
    """Return the address of each replica's gateway, for a store without keys."""
    found = gateway_addresses(group.supervisor.json())
    with RawRedisClient(found[group.leader()]) as client:
        eventually(lambda: client.call("flushall") == b"+OK\r\n")
    return found


def url_of(address: tuple[str, int], database: int = 0) -> str:
    return f"redis://{address[0]}:{address[1]}/{database}"


def check_program(program: Path, *arguments: str) -> None:
    command, environment = interpreter(program.suffix)
    ran = run([*command, str(program), *arguments], env=environment)
    assert (ran.code, ran.out) == (0, "ok\n"), ran.err


@pytest.mark.parametrize("program", sorted(PROGRAMS.glob("with_*")), ids=lambda path: path.stem)
def test_program_works_at_a_follower(group: Cluster, gateways: Addresses, program: Path) -> None:
    follower = min(gateways.keys() - {group.leader()})
    check_program(program, url_of(gateways[follower]))


@pytest.mark.parametrize("name", ["with_django_cache.py", "with_celery.py", "with_bullmq.js"])
def test_program_in_database_1_leaves_database_0_alone(gateways: Addresses, name: str) -> None:
    with RawRedisClient(gateways[1]) as client:
        assert client.call("set", "other", "kept") == b"+OK\r\n"
        check_program(PROGRAMS / name, url_of(gateways[2], database=1))
        assert client.call("keys", "*") == b"*1\r\n$5\r\nother\r\n"


def test_socket_io_servers_at_two_replicas_see_all_clients(gateways: Addresses) -> None:
    check_program(PROGRAMS / "socket_io.js", url_of(gateways[1]), url_of(gateways[2]))


# --- on a sharded store ---------------------------------------------------------------------------

WITH_HASH_TAG = ["bull.js", "dramatiq.py", "python_redis_lock.py", "taskiq.py"]
WITH_HASH_TAG += ci_or_full([], ["bee_queue.js", "bullmq.js", "celery.py", "rq.py"])
"""In CI, test_queues.py runs BullMQ, Celery and RQ on a sharded store."""


@pytest.fixture(scope="module")
def sharded_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    import_or_skip("lupa", "lua")
    folder = tmp_path_factory.mktemp("s")
    with TemporaryStore(1, groups=2, redis=True, proxy=False, dir=folder) as store:
        yield store.redis_url


@pytest.mark.parametrize("name", WITH_HASH_TAG)
def test_program_works_on_a_sharded_store_with_a_hash_tag(sharded_url: str, name: str) -> None:
    check_program(PROGRAMS / f"with_{name}", sharded_url, f"{{{name}}}")


@pytest.mark.parametrize("name", ["faststream.py", "huey.py"])
def test_program_works_on_a_sharded_store_without_a_hash_tag(sharded_url: str, name: str) -> None:
    check_program(PROGRAMS / f"with_{name}", sharded_url)


# --- while the leader is killed -------------------------------------------------------------------

LIBRARIES = (
    "count.django-redis", "count.limits-fixed", "count.limits-sliding",
    "count.rate-limiter-flexible", "lock.redis-py", "lock.django-redis", "lock.aiocache",
    "lock.redlock-py", "lock.redlock",
)  # fmt: skip
PAIRS = ["".join(pair) for pair in combinations("123", 2)]
"""Each counter and each lock is shared by two clients at different replicas. So whichever replica
is killed, each library has one key whose clients both keep their connections."""
SUCCESSES = 10
"""Increments or acquisitions of each key before the kill, and again after it."""
TIMEOUT_SECONDS = 5
"""Time after which the gateway gives up a command. Only an overloaded machine reaches it."""


class Attempts:
    """Attempts that the programs have reported so far, by key. Each has the replica that it used,
    its seconds, and a result or an error."""

    def __init__(self, outputs: dict[Path, int]) -> None:
        self._outputs, self._offsets = outputs, dict.fromkeys(outputs, 0)
        self.by_key: dict[str, list[dict[str, Any]]] = {
            f"{library}.{pair}": [] for library in LIBRARIES for pair in PAIRS
        }

    def read(self) -> None:
        """Add the lines that are complete, and check that no lock had two holders."""
        for path, replica in self._outputs.items():
            text = path.read_bytes()
            start, self._offsets[path] = self._offsets[path], text.rfind(b"\n") + 1
            for attempt in map(json.loads, text[start : self._offsets[path]].splitlines()):
                found_holder = re.search("FileExistsError|EEXIST", attempt.get("error", ""))
                assert not found_holder, f"{attempt['key']} had two holders"
                self.by_key[attempt["key"]].append({**attempt, "replica": replica})

    def results(self, key: str) -> list[int]:
        """Return the results of the successful attempts."""
        return [attempt["result"] for attempt in self.by_key[key] if attempt.get("result")]

    def timeouts(self, key: str) -> int:
        return sum([attempt["seconds"] >= TIMEOUT_SECONDS for attempt in self.by_key[key]])

    def wait_for_progress(self, keys: list[str]) -> None:
        """Wait until both clients of each key have made further attempts, and enough succeeded."""
        self.read()
        before = {key: len(self.by_key[key]) for key in keys}

        def has_progressed(key: str) -> bool:
            if self.timeouts(key) or any("error" in attempt for attempt in self.by_key[key]):
                return True  # a client may have ended, or left its lock behind
            further = self.by_key[key][before[key] :]
            successes = [attempt for attempt in further if attempt["result"]]
            return len(successes) >= SUCCESSES and len({one["replica"] for one in further}) == 2

        for key in keys:
            eventually(lambda key=key: self.read() or has_progressed(key), f"progress of {key}")


@contextmanager
def contending_programs(gateways: Addresses, folder: Path) -> Iterator[Attempts]:
    """Run both programs at each replica during the block, and let them finish their attempts."""
    outputs, processes = {}, []
    with ExitStack() as stack:
        for program in PROGRAMS.glob("contend.*"):
            command, environment = interpreter(program.suffix)
            for replica, address in gateways.items():
                path = folder / f"{program.name}.{replica}.out"
                pairs = [pair for pair in PAIRS if str(replica) in pair]
                process = subprocess.Popen(
                    [*command, str(program), url_of(address), str(folder), *pairs],
                    stdin=subprocess.PIPE,
                    stdout=stack.enter_context(open(path, "wb")),
                    env=environment,
                )
                stack.enter_context(process)
                stack.callback(process.kill)
                outputs[path] = replica
                processes.append(process)
        attempts = Attempts(outputs)
        yield attempts
        for process in processes:
            assert process.stdin is not None
            process.stdin.close()
        assert [process.wait() for process in processes] == [0] * len(processes)
    attempts.read()


@pytest.mark.parametrize("repetition", range(ci_or_full(1, 20)))
def test_counts_and_locks_are_right_while_the_leader_is_killed(
    group: Cluster, gateways: Addresses, tmp_path: Path, repetition: int
) -> None:
    with contending_programs(gateways, tmp_path) as attempts:
        attempts.wait_for_progress(list(attempts.by_key))
        leader = group.leader()
        pid = group.kill(leader)
        (survivors,) = [pair for pair in PAIRS if str(leader) not in pair]
        group.wait_until_restarted(leader, pid)
        group.leader()
        attempts.wait_for_progress([f"{library}.{survivors}" for library in LIBRARIES])
    with Store(group.dir, timeout=WATCHDOG) as store:
        stored = {row.key.decode(): row.value for row in store.range()}

    for key, found in attempts.by_key.items():
        for attempt in found:
            is_excused = attempt["replica"] == leader or attempt["seconds"] >= TIMEOUT_SECONDS
            assert "error" not in attempt or is_excused, attempt
        # The client at the killed replica had one command in flight, whose outcome it cannot know.
        unknown = int(not key.endswith(survivors)) + attempts.timeouts(key)
        values = [value for name, value in stored.items() if key in name]
        results = attempts.results(key)
        if key.startswith("count"):
            assert len(results) <= sum(map(int, values)) <= len(results) + unknown, key
            if "limits" not in key:  # the others return the count
                assert len(set(results)) == len(results), f"{key} returned a count twice"
        else:
            assert not values or unknown, f"{key} was not released"
