"""Benchmark of job queues on the Redis port, beside redis-server.

The store has three replicas, and the clients use the leader's port. Redis has `appendfsync always`.
Both are measured in turns, and a ratio is that of the medians.

* *list*: 64 connections send LPUSH to one list, with 256 bytes, and 64 send BRPOP. The figure is
  the elements that are popped. Redis has one replica, and WAIT 1 follows every command.
* *script*: 64 connections run a script that takes an ID and stores a value under it. Its CPU time
  is that of all replicas and their Lua processes. Redis is set up as for *list*.
* *celery*, *bullmq*: empty jobs, as peers/celery_jobs.py and peers/bullmq_jobs.js describe. The
  libraries cannot send WAIT, so Redis has no replica here. Unless they are on PYTHONPATH and
  NODE_PATH, the versions of tests/redis/programs are installed for the run.
* *failover*: lost jobs, jobs that run twice, and the pause of Celery, RQ and BullMQ while a host
  fails, beside Redis with Sentinel; queue_failover.py has the method.
* *memory*: growth of the resident memory of the largest replica, and of one Redis, for hashes of
  five short fields. If it is linear, the second half of them takes as much as the first.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from hashlib import sha1
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psutil
from harness.targets import Target
from harness.workload import HERE, add_names, make_parser, run_parts

from engine.bench.stopwatch import rotated
from engine.testing import TemporaryStore
from engine.waiting import wait_until
from store import queue_failover
from store.servers.base import PEERS, VALUE_BYTES, WAIT_SECONDS, build_c, cpu_of, free_ports

Options = argparse.Namespace
PINS = HERE.parent / "tests" / "redis" / "programs"
VALUE = "v" * VALUE_BYTES
SCRIPT = "local id = redis.call('INCR', KEYS[1]) redis.call('SET', 'job:' .. id, ARGV[1]) return id"
FIELDS = "name", "alice", "state", "waiting", "tries", "0", "time", "1700000000", "queue", "mail"
HASHES_PER_PIPELINE = 1000


def encode(*words: str) -> str:
    return f"*{len(words)}\r\n" + "".join([f"${len(word)}\r\n{word}\r\n" for word in words])


class Server(NamedTuple):
    port: int
    pids: list[int]
    wait: str = ""
    """The encoded WAIT command that is sent after each write, or "" if the server needs none."""

    def call(self, *commands: Sequence[str]) -> list[str]:
        """Send a pipeline of commands whose replies are a line or a string, and return these."""
        with socket.create_connection(("127.0.0.1", self.port), WAIT_SECONDS) as link:
            link.sendall("".join([encode(*words) for words in commands]).encode())
            replies = []
            with link.makefile(newline="") as received:
                for _ in commands:
                    kind, line = received.read(1), received.readline().strip()
                    assert kind not in ("", "-"), line or "the server has closed the connection"
                    replies.append(received.read(int(line) + 2)[:-2] if kind == "$" else line)
        return replies

    def cpu_seconds(self) -> float:
        children = [child.pid for pid in self.pids for child in psutil.Process(pid).children()]
        return cpu_of(self.pids + children)

    def resident_bytes(self) -> int:
        return max([int(psutil.Process(pid).memory_info().rss) for pid in self.pids])


@contextmanager
def redis_server(folder: Path, *flags: str) -> Iterator[Server]:
    folder.mkdir()
    (port,) = free_ports(1)
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    command += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync", "no"]
    # Linux shares CPU time by session, and engine's store has its own too.
    with subprocess.Popen(
        [*command, *flags], cwd=folder, stdout=subprocess.DEVNULL, start_new_session=True
    ) as process:
        server = Server(port, [process.pid])

        def is_listening() -> bool:
            with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
                return True
            return False

        try:
            assert wait_until(is_listening, WAIT_SECONDS), "redis-server does not start"
            yield server
        finally:
            os.killpg(process.pid, signal.SIGKILL)  # with a child that rewrites its log


@contextmanager
def servers(options: Options, work: Path, *, replicated: bool) -> Iterator[list[Server]]:
    """Run the store and Redis during the block, and return them in this order."""
    with ExitStack() as stack:
        redis = stack.enter_context(redis_server(work / "primary"))
        if replicated:
            flags = "--replicaof", "127.0.0.1", str(redis.port)
            replica = stack.enter_context(redis_server(work / "replica", *flags))
            assert wait_until(lambda: "state=online" in redis.call(["INFO"])[0], WAIT_SECONDS)
            redis = Server(redis.port, redis.pids + replica.pids, encode("WAIT", "1", "0"))
        store = stack.enter_context(TemporaryStore(redis=True, proxy=False, dir=work))
        used = store.leader() % 3 + 1 if options.follower else store.leader()
        yield [Server(store.redis_ports[used], store.pids()), redis]


def in_turns[T](pair: list[Server], rounds: int, measure: Callable[[Server], T]) -> list[list[T]]:
    """Measure the servers alternately for `rounds` rounds, and return each server's results. A
    server is emptied before each measurement."""
    results: dict[int, list[T]] = {server.port: [] for server in pair}
    for turn in range(rounds):
        for server in rotated(pair, turn):
            server.call(["FLUSHALL"])
            results[server.port].append(measure(server))
    return list(results.values())


def rate_target(what: str, ours: float, redis: float, bound: float | None, note: str) -> Target:
    text = f"{what} per second ({ours:,.0f}) ÷ Redis' ({redis:,.0f}){note}"
    return Target(text, ours / redis, bound, "x", at_least=True)


# --- commands -------------------------------------------------------------------------------------


class Turn(NamedTuple):
    per_second: float
    cpu_ms: float
    generator_cores: float


def run_commands(options: Options, work: Path, *commands: Sequence[str]) -> list[Turn]:
    """Load the store and Redis with these commands, each on connections of its own.

    Return one `Turn` for each server, with the figures of the last command: medians over the
    rounds.
    """
    program = build_c(work / "redis_load", PEERS / "redis_load.c")

    def measure(server: Server) -> Turn:
        server.call(["SCRIPT", "LOAD", SCRIPT])
        sizes = server.port, options.seconds, options.clients, 2 if server.wait else 1
        requests = [encode(*words) + server.wait for words in commands]
        before = server.cpu_seconds()
        result = json.loads(subprocess.check_output([str(program), *map(str, sizes), *requests]))
        cpu, done = server.cpu_seconds() - before, result["done"][-1]
        cpu_ms, cores = 1000 * cpu / max(done, 1), result["cpu"] / options.seconds
        return Turn(done / options.seconds, cpu_ms, cores)

    with servers(options, work, replicated=True) as pair:
        results = in_turns(pair, 1 + options.rounds, measure)  # new replicas prepare their logs
    return [Turn(*map(median, zip(*turns[1:], strict=True))) for turns in results]


def one_list(options: Options, work: Path) -> Iterator[Target]:
    ours, redis = run_commands(options, work, ["LPUSH", "jobs", VALUE], ["BRPOP", "jobs", "0"])
    note = f"; the generator took {ours.generator_cores:.2f} and {redis.generator_cores:.2f} cores"
    yield rate_target("pairs of LPUSH and BRPOP", ours.per_second, redis.per_second, 0.7, note)


def script(options: Options, work: Path) -> Iterator[Target]:
    digest = sha1(SCRIPT.encode(), usedforsecurity=False).hexdigest()
    ours, redis = run_commands(options, work, ["EVALSHA", digest, "1", "id", VALUE])
    text = f"CPU time of a script that takes an ID ({ours.per_second:,.0f} per second; Redis: "
    text += f"{redis.cpu_ms:.3f} ms, {redis.per_second:,.0f} per second)"
    yield Target(text, ours.cpu_ms, 0.5, "ms")


# --- libraries ------------------------------------------------------------------------------------


@cache
def interpreter(folder: Path, suffix: str) -> tuple[list[str], dict[str, str]]:
    """Return the command and the environment that run a `.py` or `.js` file with the libraries,
    which are installed into `folder` if they are missing."""
    if suffix == ".py":
        if find_spec("celery"):
            return [sys.executable], dict(os.environ)
        packages = str(folder / "packages")
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", packages]
        subprocess.run([*pip, "--requirement", str(PINS / "requirements.txt")], check=True)
        return [sys.executable], os.environ | {"PYTHONPATH": packages}
    if not subprocess.call(["node", "-e", "require('bullmq')"], stderr=subprocess.DEVNULL):
        return ["node"], dict(os.environ)
    for pin in PINS.glob("package*.json"):
        shutil.copy(pin, folder)
    subprocess.run(["npm", "ci", "--ignore-scripts", "--silent"], cwd=folder, check=True)
    return ["node"], os.environ | {"NODE_PATH": str(folder / "node_modules")}


def run_jobs(options: Options, work: Path, name: str, program: Path, count: int) -> Target:
    command, environment = interpreter(work.parent, program.suffix)

    def measure(server: Server) -> float:
        arguments = program, f"redis://127.0.0.1:{server.port}", options.jobs, count
        return float(subprocess.check_output([*command, *map(str, arguments)], env=environment))

    with servers(options, work, replicated=False) as pair:
        ours, redis = [median(turns) for turns in in_turns(pair, options.rounds, measure)]
    return rate_target(f"{name}'s jobs", ours, redis, None, " without WAIT")


def celery(options: Options, work: Path) -> Iterator[Target]:
    yield run_jobs(options, work, "Celery", PEERS / "celery_jobs.py", options.workers)


def bullmq(options: Options, work: Path) -> Iterator[Target]:
    yield run_jobs(options, work, "BullMQ", PEERS / "bullmq_jobs.js", options.clients)


def failover(options: Options, work: Path) -> Iterator[Target]:
    return queue_failover.compare(options, work, partial(interpreter, work.parent))


# --- memory ---------------------------------------------------------------------------------------


def growth(server: Server, numbers: range) -> int:
    """Store hashes, and return the bytes by which the resident memory has grown."""
    before = server.resident_bytes()
    for start in range(0, len(numbers), HASHES_PER_PIPELINE):
        part = numbers[start : start + HASHES_PER_PIPELINE]
        server.call(*[["HSET", f"hash:{number}", *FIELDS] for number in part])
    return max(server.resident_bytes() - before, 1)


def memory(options: Options, work: Path) -> Iterator[Target]:
    count = options.hashes
    halves = range(count // 2), range(count // 2, count)
    with servers(options, work, replicated=False) as pair:
        ours, redis = [[growth(server, half) for half in halves] for server in pair]
    text = f"memory for each of {count:,} hashes ({sum(ours) / count:.0f} bytes) ÷ Redis' "
    yield Target(f"{text}({sum(redis) / count:.0f})", sum(ours) / sum(redis), 2.5, "x")
    text = f"memory for their second half ÷ the first (Redis: {redis[1] / redis[0]:.2f})"
    yield Target(text, ours[1] / ours[0], 1.25, "x")


PARTS = {
    "list": one_list,
    "script": script,
    "celery": celery,
    "bullmq": bullmq,
    "failover": failover,
    "memory": memory,
}


def main() -> int:
    parser = make_parser(__doc__, rounds=5)
    add_names(parser, "--parts", PARTS)
    add = parser.add_argument
    add("--seconds", type=float, default=3.0, help="of a turn of list and script")
    add("--clients", type=int, default=64, help="for each command; BullMQ's concurrency")
    add("--jobs", type=int, default=5000, help="of a turn of celery and bullmq")
    add("--workers", type=int, default=4, help="Celery's worker processes, and its producers")
    add("--failover-jobs", type=int, default=1000, help="at least, for each library")
    add("--faults", type=int, default=3, help="repetitions of each fault of failover")
    add("--outage", type=float, default=30.0, help="seconds for which its majority is gone")
    add("--hashes", type=int, default=1_000_000)
    add("--follower", action="store_true", help="use the port of a follower")
    options = parser.parse_args()
    programs = ["redis-server"]
    if "bullmq" in options.parts or "failover" in options.parts:
        programs.append("npm")
    for program in programs:
        if not shutil.which(program):
            parser.error(f"{program} is not here: install the package of that name")
    return run_parts("queues", PARTS, options)
