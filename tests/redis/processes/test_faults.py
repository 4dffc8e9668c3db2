"""Redis clients while replicas fail, and misbehaving clients."""

from __future__ import annotations

import json
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from time import monotonic_ns

import psutil
import pytest
from fixed_leader import FIXED_TIMING
from harness import programs
from kv.running_cluster import Cluster, cluster, complete_status
from raw_redis_client import RawRedisClient, ReconnectingClient, encode_command, gateway_addresses
from support import ci_or_full, engine, eventually

from engine.kv.admin.cluster_control import current_leader, get_statuses
from engine.kv.cluster_config import load_cluster
from engine.verify.history import History
from engine.verify.linearizable import find_nonlinearizable_key
from engine.verify.models import MODELS

pytestmark = pytest.mark.processes
CORPUS = Path(__file__).parents[2] / "redis" / "corpus"
Addresses = dict[int, tuple[str, int]]


@pytest.fixture(scope="module")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster(tmp_path_factory.mktemp("f"), "--redis", "0") as made:
        yield made


@pytest.fixture(scope="module")
def gateways(group: Cluster) -> Addresses:
    return gateway_addresses(group.supervisor.json())


# --- exactly-once writes --------------------------------------------------------------------------


class ClientGroup:
    """Clients that count, append, write and read until they are stopped."""

    def __init__(self, endpoints: list[tuple[str, int]], many: int, name: str) -> None:
        self.name, self.lock = name, threading.Lock()
        self.history = History()
        self.counts: list[int] = []
        self.tokens: list[str] = []
        self.unknown_count = 0
        self.errors: list[str] = []
        self.stop = threading.Event()
        self.threads = [
            threading.Thread(target=self._run_client, args=(n, endpoints[n % len(endpoints)]))
            for n in range(many)
        ]
        for thread in self.threads:
            thread.start()

    def stop_all(self) -> None:
        """Stop the clients and check their history."""
        self.stop.set()
        for thread in self.threads:
            thread.join()
        assert find_nonlinearizable_key(self.history.operations(), MODELS["register"]) is None
        assert len(set(self.counts)) == len(self.counts)
        assert not self.errors, self.errors
        assert max(self.counts, default=0) <= len(self.counts) + self.unknown_count

    def _run_client(self, number: int, address: tuple[str, int]) -> None:
        try:
            with ReconnectingClient(address) as client:
                self._run_operations(number, client, random.Random(number))
        except Exception as error:  # reported by `stop_all`
            self.errors.append(f"client {number}: {error!r}")

    def _run_operations(self, number: int, client: RawRedisClient, rng: random.Random) -> None:
        count = 0
        while not self.stop.is_set():
            count += 1
            token = f"{number}.{count}"
            self._count(client, token)
            self._register(number, client, rng, token)
            mine = f"{self.name}:own:{number}"
            client.send(
                encode_command("set", mine, token)
                + encode_command("get", mine)
                + encode_command("incr", "other")
            )
            written, read, counted = client.reply(), client.reply(), client.reply()
            if b"-" not in (written[:1], read[:1]):
                assert read == b"$%d\r\n%b\r\n" % (len(token), token.encode())
            assert counted[:1] in b":-"

    def _count(self, client: RawRedisClient, token: str) -> None:
        client.send(encode_command("append", f"{self.name}:text", f"{token} "))
        client.send(encode_command("incr", f"{self.name}:count"))
        appended, counted = client.reply(), client.reply()
        with self.lock:
            self.unknown_count += (appended[:1] != b":") + (counted[:1] != b":")
            if appended[:1] == b":":
                self.tokens.append(token)
            if counted[:1] == b":":
                self.counts.append(int(counted[1:-2]))

    def _register(
        self, number: int, client: RawRedisClient, rng: random.Random, token: str
    ) -> None:
        key = f"{self.name}:{rng.randrange(3)}"
        kind, words = rng.choice([("write", ["set", key, token]), ("read", ["get", key])])
        with self.lock:
            self.history.call(monotonic_ns(), number, kind, key, token if kind == "write" else "")
        sent = client.call(*words)
        with self.lock:
            if sent[:1] == b"-":
                self.history.abandon(number)
            else:
                value = None if sent == b"$-1\r\n" else sent.split(b"\r\n")[1].decode()
                self.history.finish(monotonic_ns(), number, value if kind == "read" else None)


def kill_leader(cluster: Cluster, leader: int) -> None:
    """Kill the leader; it is restarted later."""
    cluster.kill(leader)


def pause_leader(cluster: Cluster, leader: int) -> None:
    """Stop the leader's process until another one leads; then it may still execute what it has
    received."""
    others = [replica for replica in load_cluster(cluster.dir) if replica.id != leader]
    with cluster.stopped(leader):
        eventually(lambda: current_leader(get_statuses(others)), description="another leader")


@pytest.mark.parametrize("inject_fault", [kill_leader, pause_leader] * ci_or_full(1, 20))
def test_acknowledged_writes_are_done_once_despite_leader_failure(
    group: Cluster, gateways: Addresses, inject_fault: Callable[[Cluster, int], None]
) -> None:
    leader = group.settle()
    before = group.pids()
    name = f"n{time.monotonic_ns()}"
    clients = ClientGroup([where for n, where in gateways.items() if n != leader], 10, name)
    try:
        eventually(lambda: len(clients.counts) > 60 or clients.errors, description="some counts")
        inject_fault(group, leader)
        count_wanted = len(clients.counts) + 60
        eventually(
            lambda: len(clients.counts) > count_wanted or clients.errors, description="more counts"
        )
    finally:
        clients.stop_all()
    if inject_fault is kill_leader:
        group.wait_until_restarted(leader, before[leader])
        with RawRedisClient(gateways[leader]) as client:  # at the same address as before
            assert client.call("ping") == b"+PONG\r\n"
    with RawRedisClient(next(where for n, where in gateways.items() if n != leader)) as client:
        text = client.call("get", f"{name}:text").split(b"\r\n", 1)[1].decode().split()
    assert len(set(text)) == len(text)
    assert set(clients.tokens) <= set(text)
    assert len(text) <= len(clients.tokens) + clients.unknown_count


def test_commands_without_a_majority_lose_their_connections(tmp_path: Path) -> None:
    with cluster(tmp_path, "--redis", "0", "--no-restart", *FIXED_TIMING) as made:
        gateways = gateway_addresses(made.supervisor.json())
        leader = made.leader()
        with RawRedisClient(gateways[leader]) as client, RawRedisClient(gateways[leader]) as other:
            assert client.call("set", "k", "v") == b"+OK\r\n"
            for number in gateways:
                if number != leader:
                    made.kill(number)
            client.send(encode_command("set", "k", "w") + encode_command("ping"))
            other.send(encode_command("incr", "c") + encode_command("ping"))
            assert client.read_until_closed() == other.read_until_closed() == b""


# --- misbehaving clients --------------------------------------------------------------------------


def test_protocol_errors_match_redis(gateways: Addresses) -> None:
    address = next(iter(gateways.values()))
    for sent, reply_expected in {
        b"*1\r\n+x\r\n": b"-ERR Protocol error: expected '$', got '+'\r\n",
        b"*x\r\n": b"-ERR Protocol error: invalid multibulk length\r\n",
        b"*1\r\n$-1\r\n": b"-ERR Protocol error: invalid bulk length\r\n",
        b"*1\r\n$999999999\r\n": b"-ERR Protocol error: invalid bulk length\r\n",
        b'get "a\r\n': b"-ERR Protocol error: unbalanced quotes in request\r\n",
        b"set bad 1\r\n*1\r\n+x\r\n": b"+OK\r\n-ERR Protocol error: expected '$', got '+'\r\n",
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n": b"",
        b"POST / HTTP/1.1\r\n\r\nset k v\r\n": b"",
        b"Host: x\r\nset k v\r\n": b"",
        encode_command("quit") + encode_command("ping"): b"+OK\r\n",
    }.items():
        with RawRedisClient(address) as client:
            client.send(sent)
            assert client.read_until_closed() == reply_expected, sent


def test_half_closed_client_receives_all_replies(gateways: Addresses) -> None:
    for address in gateways.values():
        with RawRedisClient(address) as client:
            client.send(
                encode_command("set", "half", "1")
                + encode_command("get", "half")
                + encode_command("incr", "half")
            )
            client.socket.shutdown(socket.SHUT_WR)
            assert client.read_until_closed() == b"+OK\r\n$1\r\n1\r\n:2\r\n"


def test_oversized_commands_are_refused_without_blocking_others(gateways: Addresses) -> None:
    address = next(iter(gateways.values()))
    with RawRedisClient(address) as client, RawRedisClient(address) as other:
        for key, size, why in (
            ("k", 9 << 20, b"-ERR the command is longer"),
            ("k", 2 << 20, (b"-ERR the command is longer", b"-ERR the value is longer")),
            ("k", (1 << 20) + 1, b"-ERR the value is longer"),
            ("k" * 4097, 1, b"-ERR the key is longer"),
        ):
            for words in (["set"], ["set", "keepttl"], ["getset"], ["append"]):
                sent = client.call(words[0], key, bytes(size), *words[1:])
                assert sent.startswith(why), (words, size, sent)
                assert other.call("set", "short", "v") == b"+OK\r\n"
        assert client.call("set", "k", bytes(1 << 20)) == b"+OK\r\n"
        for words in (
            ["mget"] + ["k"] * 70,
            ["watch", *map(str, range(20_001))],
            ["keys", "x" * 4097],
        ):
            assert client.call(*words).startswith(b"-ERR "), words[0]
        assert len(client.call("mget", *["k"] * 30)) > 30 << 20
        assert client.call("exists", *["k"] * 2000) == b":2000\r\n"
        assert client.call("del", "k") == b":1\r\n"


def test_slow_reader_takes_little_memory_and_gets_all_replies(
    group: Cluster, gateways: Addresses
) -> None:
    number, address = next(iter(gateways.items()))
    process = psutil.Process(group.pids()[number])
    value = bytes(range(256)) * 400
    many = 1000
    with RawRedisClient(address) as client, RawRedisClient(address) as other:
        assert client.call("set", "large", value) == b"+OK\r\n"
        before = process.memory_info().rss
        sender = threading.Thread(target=client.send, args=(encode_command("get", "large") * many,))
        sender.start()
        for _ in range(50):
            assert other.call("get", "half")[:1] == b"$"
        assert process.memory_info().rss - before < 40 << 20
        expected = b"$%d\r\n%b\r\n" % (len(value), value)
        for _ in range(many):
            assert client.reply() == expected
        sender.join()
        assert other.call("del", "large") == b":1\r\n"


def test_malformed_input_only_closes_its_connection(group: Cluster, gateways: Addresses) -> None:
    number, address = next(iter(gateways.items()))
    pid = group.pids()[number]
    process = psutil.Process(pid)
    before = process.memory_info().rss
    rng = random.Random(7)
    corpus = [path.read_bytes() for path in sorted(CORPUS.iterdir())]
    for _ in range(ci_or_full(400, 20_000)):
        data = bytearray(rng.choice(corpus) + rng.choice([b"", rng.choice(corpus)]))
        for _ in range(rng.randrange(4)):
            at = rng.randrange(len(data))
            data[at : at + rng.randrange(3)] = rng.randbytes(rng.randrange(3))
        if rng.random() < 0.1:
            data = bytearray(rng.randbytes(rng.randrange(1, 3000)))
        with RawRedisClient(address) as client:
            try:
                for at in range(0, len(data), size := rng.choice((7, 100_000))):
                    client.send(data[at : at + size])
                if rng.random() < 0.5:
                    client.socket.shutdown(socket.SHUT_WR)
                    client.read_until_closed()
            except OSError:
                continue  # the server has closed the connection
    with RawRedisClient(address) as client:
        assert client.call("ping") == b"+PONG\r\n"
    assert group.pids()[number] == pid
    assert process.memory_info().rss - before < 100 << 20


# --- members --------------------------------------------------------------------------------------


def test_manually_started_replicas_reach_the_leader(tmp_path: Path) -> None:
    folders = [tmp_path / "a", tmp_path / "b"]
    ran = engine("raft", "init", *map(str, folders), "--json")
    where = {member: folder for folder, member in json.loads(ran.out)["members"].items()}
    initial = ",".join([f"{member}=ipc://{folder}/peers" for member, folder in where.items()])
    others = ",".join([f"{member}=ipc://{folder}/clients" for member, folder in where.items()])
    with programs(tmp_path) as start:
        started = [
            start(
                *("kv", "serve", "--dir", folder, "--initial", initial, "--json"),
                *("--redis", "0", "--redis-others", others),
            )
            for folder in folders
        ]
        for one in started:
            eventually(lambda one=one: one.stdout().endswith("\n") or not one.running)
        endpoints = [one.json()["redis"].split(":") for one in started]
        for number, (host, port) in enumerate(endpoints):
            with RawRedisClient((host, int(port))) as client:
                assert client.call("incr", "k") == b":%d\r\n" % (number + 1)
        again = start(
            *("kv", "serve", "--dir", folders[0], "--redis", f"0.0.0.0:{endpoints[0][1]}")
        )
        assert again.wait() == 6
        assert "need TLS and users" in again.stderr()


def test_single_replica_serves_its_first_command(tmp_path: Path) -> None:
    """No timer of Raft and no status request wakes it up to raise its format level."""
    flags = "--redis", "0", "--replicas", "1", *FIXED_TIMING
    with programs(tmp_path) as start, Cluster(start, tmp_path / "store", *flags) as made:
        (address,) = gateway_addresses(made.supervisor.json()).values()
        with RawRedisClient(address) as client:
            assert client.call("incr", "k") == b":1\r\n"


def test_added_member_is_found_when_it_leads(tmp_path: Path) -> None:
    """The gateways did not know its ID when they were started."""
    with cluster(tmp_path, "--redis", "0", "--replicas", "1", *FIXED_TIMING) as made:
        address = next(iter(gateway_addresses(made.supervisor.json()).values()))
        with RawRedisClient(address) as client:
            assert client.call("incr", "k") == b":1\r\n"
            assert engine("kv", "member", "add", "--cluster", made.dir).code == 0
            assert engine("kv", "member", "lead", "2", "--cluster", made.dir).code == 0
            assert client.call("incr", "k") == b":2\r\n"
            assert b"raft_role:follower" in client.call("info", "raft")
        status = json.loads(complete_status(made.dir, "--json").out)
        assert [one["redis"].split(":")[0] for one in status["replicas"]] == ["127.0.0.1"] * 2
        host, port = status["replicas"][1]["redis"].split(":")
        with RawRedisClient((host, int(port))) as client:
            assert client.call("get", "k") == b"$1\r\n2\r\n"


def test_many_connections_share_frames(gateways: Addresses) -> None:
    address = next(iter(gateways.values()))
    wires = [RawRedisClient(address) for _ in range(300)]
    try:
        for number, client in enumerate(wires):
            client.send(
                encode_command("set", f"c{number}", "v") + encode_command("get", f"c{number}")
            )
        for client in wires:
            assert (client.reply(), client.reply()) == (b"+OK\r\n", b"$1\r\nv\r\n")
    finally:
        for client in wires:
            client.close()
