"""Stops, upgrades and changes of members, as Redis clients see them: each element arrives once, and
each port stays."""

from __future__ import annotations

import os
import re
import signal
import socket
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count, cycle
from pathlib import Path

import pytest
from fixed_leader import FIXED_TIMING
from kv.running_cluster import cluster, make_leader
from raw_redis_client import RawRedisClient, encode_command
from service_manager import free_ports
from shards.running_store import connect_controller, move_shard, sharded_store, start
from store_checks import statuses_of
from support import WATCHDOG, ci_or_full, engine, eventually, needs_linux

from engine.errors import EngineError
from engine.kv.admin.cluster_control import stop_cluster, supervisor_pid
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.admin.members import set_members
from engine.kv.admin.supervisor_record import remove_record
from engine.kv.cluster_config import client_endpoints, load_cluster
from engine.kv.commands import new_session
from engine.kv.messages import EXECUTE, ClientRequest, ClientResponse
from engine.kv.sharding import number_for, shard_of
from engine.redis.datatypes.keyspace import ANY_SLOT
from engine.redis.executor.requests import CONFIRMS, WRITES, pack_request
from engine.shards.deployments.local_store import group_folder, stop_stores
from engine.waiting import wait_until
from engine.wire.endpoint import Dialer

pytestmark = pytest.mark.processes

HOST = "127.0.0.1"
SHARDS = 2
TAGS = [
    next(f"{{{n}}}" for n in count() if shard_of(b"%d" % n, SHARDS) == shard)
    for shard in range(SHARDS)
]
"""A hash tag of each shard."""


def succeed(*words: object) -> str:
    ran = engine(*words)
    assert ran.code == 0, ran
    return ran.out


def call(port: int, *words: str) -> bytes:
    """Return the reply to a command on a new connection, or b"" if that is refused or closed."""
    with suppress(ConnectionError, AssertionError), RawRedisClient((HOST, port)) as client:
        return client.call(*words)
    return b""


def ask(port: int, *words: str) -> bytes:
    """Repeat a command until it has a reply that is no error."""
    return eventually(lambda: (reply := call(port, *words))[:1] != b"-" and reply, f"{words}")


def pid_at(port: int) -> int:
    return int(ask(port, "info", "server").partition(b"process_id:")[2].split()[0])


def elements_of(reply: bytes) -> list[bytes]:
    return [line for line in reply.split() if line.startswith(b"job-")]


def wait_for_sweep(folder: str, port: int, shard: int | None = None) -> None:
    """Return once the leader has put back all that was unconfirmed at the call, by leaving one more
    pop unconfirmed."""
    key = f"{TAGS[shard or 0]}last"
    ask(port, "zadd", key, "0", "x")
    number = 1 if shard is None else number_for(1, shard)
    task = 0, False, ANY_SLOT, [[b"zpopmin", key.encode()]], None
    frame = pack_request(number, WRITES, new_session(0, os.urandom(8)), 1, [task], {CONFIRMS: b""})
    endpoints = cycle(client_endpoints(folder))

    def has_popped() -> bool:
        with suppress(EngineError), Dialer(next(endpoints), role="client") as dialer:
            dialer.connect(WATCHDOG)
            dialer.send(ClientRequest(EXECUTE, frame))
            return isinstance(dialer.receive(WATCHDOG), ClientResponse)
        return False

    eventually(has_popped, "a leader to run the pop")
    eventually(lambda: call(port, "zcard", key) == b":1\r\n", "the element to return")


class Consumers:
    """A client at each port that pushes and pops, in all shards, and never repeats a command."""

    def __init__(self, ports: Sequence[int]) -> None:
        self.pushed: list[bytes] = []
        self.received: dict[int, list[bytes]] = {port: [] for port in ports}
        self.is_done = threading.Event()
        self._numbers = count()

    def run(self, port: int) -> None:
        pops = cycle(["lpop {0}q", "brpop {0}q 0.02", "blmpop 0.02 1 {0}q left count 2"])
        while not self.is_done.is_set():
            eventually(lambda: self.is_done.is_set() or call(port, "ping"), f"port {port}")
            with suppress(ConnectionError, AssertionError), RawRedisClient((HOST, port)) as client:
                while not self.is_done.is_set():
                    for tag in TAGS:
                        self._push_and_pop(client, tag, next(pops), self.received[port])
                    client.call("blpop", "nothing", "0.02")

    def _push_and_pop(self, client: RawRedisClient, tag: str, pop: str, to: list[bytes]) -> None:
        element = b"job-%d" % next(self._numbers)
        if client.call("rpush", f"{tag}q", element).startswith(b":"):
            self.pushed.append(element)
        to += elements_of(client.call(*pop.format(tag).split()))

    def wait_until_served(self) -> None:
        """Return once every client has received further elements."""
        before = {port: len(elements) for port, elements in self.received.items()}
        eventually(
            lambda: all(len(self.received[port]) > before[port] + 2 for port in before), "elements"
        )


@contextmanager
def exactly_once(
    folder: str, ports: Sequence[int], shards: Sequence[int | None]
) -> Iterator[Callable[[], None]]:
    """Run `Consumers` during the block, and check that no element is lost or doubled. Yields their
    `wait_until_served`."""
    consumers = Consumers(ports)
    with ThreadPoolExecutor(len(ports)) as pool:
        running = [pool.submit(consumers.run, port) for port in ports]
        try:
            consumers.wait_until_served()
            yield consumers.wait_until_served
            consumers.wait_until_served()
        finally:
            consumers.is_done.set()
        for one in running:
            one.result()
        list(pool.map(lambda shard: wait_for_sweep(folder, ports[0], shard), shards))
    seen = Counter(element for some in consumers.received.values() for element in some)
    for tag in TAGS:
        seen.update(elements_of(ask(ports[0], "lrange", f"{tag}q", "0", "-1")))
    assert [element for element, times in seen.items() if times > 1] == [], "delivered twice"
    assert [element for element in consumers.pushed if element not in seen] == [], "lost"


# --- elements -------------------------------------------------------------------------------------


def test_planned_work_on_a_plain_store_delivers_each_element_once(tmp_path: Path) -> None:
    port = free_ports(ci_or_full(4, 6))
    with (
        cluster(tmp_path, "--redis", str(port)) as store,
        exactly_once(store.dir, range(port, port + 3), [None]) as wait_until_served,
    ):
        for _ in range(ci_or_full(1, 3)):
            leader = store.settle()
            for number in (min(store.pids().keys() - {leader}), leader):
                store.kill(number, signal.SIGTERM)
                wait_until_served()
            make_leader(store.dir, min(store.pids().keys() - {store.settle()}))
            wait_until_served()
            succeed("kv", "upgrade", "--cluster", store.dir)
            wait_until_served()
            succeed("kv", "member", "replace", store.settle(), "--cluster", store.dir)
            wait_until_served()
            stop_cluster(store.dir)
            store.up()
            wait_until_served()


def test_planned_work_on_a_sharded_store_delivers_each_element_once(tmp_path: Path) -> None:
    port = free_ports(102)
    flags = "--groups", "2", "--replicas", "1", "--shards", str(SHARDS), "--redis", str(port)
    with (
        sharded_store(tmp_path / "s", *flags) as folder,
        exactly_once(folder, [port, port + 100], range(SHARDS)) as wait_until_served,
    ):
        for shard, group in ((0, 2), (1, 2), (0, 1)):
            move_shard(folder, shard, group)
            wait_until_served()
        succeed("kv", "member", "replace", 1, "--cluster", group_folder(folder, 2))
        assert pid_at(port + 100) == statuses_of(group_folder(folder, 2))[2].pid
        wait_until_served()
        succeed("kv", "upgrade", "--cluster", folder, "--group", 1)
        wait_until_served()
        again = engine("shards", "up", "--dir", folder, "--detach")
        assert again.code == 0
        assert re.search(r"The store is up already.* `engine shards down --cluster ", again.err)
        stop_stores(folder)
        start(Path(folder), "--redis", str(port))


def times_logged(folder: str, text: str) -> int:
    return sum(path.read_text().count(text) for path in Path(folder).rglob("*.log"))


def stop_during_handover(folder: str) -> None:
    """Give each shard to the next of three groups, and stop the store when the first is frozen."""
    before = times_logged(folder, "handed over")
    with connect_controller(folder) as controller:
        for shard, owner in enumerate(controller.query().owners):
            controller.move(shard, owner % 3 + 1)
    assert wait_until(lambda: times_logged(folder, "handed over") > before, WATCHDOG, poll=0.001)
    stop_stores(folder)


def test_stop_during_moves_delivers_each_element_once(tmp_path: Path) -> None:
    port = free_ports(203)
    flags = "--groups", "3", "--replicas", "3", "--shards", str(SHARDS), "--redis", str(port)
    with (
        sharded_store(tmp_path / "s", *flags) as folder,
        exactly_once(folder, [port, port + 100, port + 200], range(SHARDS)) as wait_until_served,
    ):
        for _ in ci_or_full(range(1), range(9)):
            stop_during_handover(folder)
            start(Path(folder), "--redis", str(port))
            wait_until_served()


def test_stopping_group_takes_over_an_arriving_shard(tmp_path: Path) -> None:
    port = free_ports(101)
    flags = "--groups", "2", "--replicas", "1", "--shards", str(SHARDS), "--redis", str(port)
    with sharded_store(tmp_path / "s", *flags) as folder:
        source, target = pid_at(port), group_folder(folder, 2)
        assert not times_logged(target, "shard 1 ")
        os.kill(source, signal.SIGSTOP)
        try:
            with connect_controller(folder) as controller:
                controller.move(1, 2)
            eventually(lambda: times_logged(target, "shard 1 starts to move from group 1"))
            remove_record(target)  # as `down` does, so that the group is not restarted
            os.kill(supervisor_pid(target), signal.SIGTERM)
            eventually(lambda: not call(port + 100, "ping"), "the port to close")
        finally:
            os.kill(source, signal.SIGCONT)
        eventually(lambda: not supervisor_pid(target), "group 2 to stop")
        assert times_logged(target, "shard 1 taken over from group 1")


def test_gateway_without_a_leader_finds_a_shard_whose_last_owner_has_stopped(
    tmp_path: Path,
) -> None:
    port = free_ports(202)
    flags = "--groups", "3", "--replicas", "2", "--shards", str(SHARDS), "--redis", str(port)
    with sharded_store(tmp_path / "s", *flags) as folder:
        ask(port + 200, "set", TAGS[1], "x")
        assert not times_logged(group_folder(folder, 2), "shard 1 ")
        other = pid_at(port + 201)
        os.kill(other, signal.SIGSTOP)
        try:
            move_shard(folder, 1, 2)
            stop_cluster(group_folder(folder, 1))
            assert ask(port + 200, "get", TAGS[1]) == b"$1\r\nx\r\n"
        finally:
            os.kill(other, signal.SIGCONT)


@contextmanager
def unconfirmed_pop(port: int) -> Iterator[None]:
    """Pop the whole list `q`, and read the reply after the block. It is too long for the socket, so
    the gateway can confirm it only then."""
    elements = [b"%d" % number + bytes(1 << 19) for number in range(12)]
    with RawRedisClient((HOST, port)) as client:
        client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        for element in elements:
            client.call("rpush", "q", element)
        client.send(encode_command("lpop", "q", str(len(elements))))
        assert client.socket.recv(1, socket.MSG_PEEK) == b"*"
        yield
        assert len(client.reply()) == len(encode_command(*elements))


@needs_linux
def test_majority_outlasts_the_confirmation_of_a_replica_that_stops_last(tmp_path: Path) -> None:
    port = free_ports(3)
    with cluster(tmp_path, "--redis", str(port), "--no-restart", *FIXED_TIMING) as store:
        leader, pids = store.settle(), store.pids()
        with unconfirmed_pop(port + leader - 1):
            for number in pids.keys() - {leader}:
                os.kill(pids[number], signal.SIGTERM)
            for number in pids.keys() - {leader}:
                eventually(lambda one=number: not call(port + one - 1, "ping"), "the port to close")
        stop_cluster(store.dir)
        # Otherwise the confirmation would survive only if this replica became the next leader.
        assert "delivered twice" not in Path(store.dir, f"{leader}.log").read_text()
        store.up()
        wait_for_sweep(store.dir, port)
        assert ask(port, "llen", "q") == b":0\r\n"


@needs_linux
def test_leader_that_was_removed_confirms_its_pops_at_the_next_one(tmp_path: Path) -> None:
    port = free_ports(2)
    with cluster(tmp_path, "--replicas", "2", "--redis", str(port), *FIXED_TIMING) as store:
        leader = store.settle()
        (other,) = [one for one in load_cluster(store.dir) if one.id != leader]
        with unconfirmed_pop(port + leader - 1):
            set_members(resolve_cluster(store.dir), [other.member], {}, WATCHDOG)
        wait_for_sweep(store.dir, port + other.id - 1)
        assert ask(port + other.id - 1, "llen", "q") == b":0\r\n"


def test_stop_closes_a_blocked_client_without_a_reply_and_takes_nothing(tmp_path: Path) -> None:
    port = free_ports()
    with (
        cluster(tmp_path, "--replicas", "1", "--redis", str(port)) as store,
        RawRedisClient((HOST, port)) as client,
    ):
        client.send(encode_command("rpush", "other", "x") + encode_command("brpop", "q", "0"))
        eventually(lambda: b"flags=b" in call(port, "client", "list"))
        store.kill(1, signal.SIGTERM)
        assert client.read_until_closed() == b":1\r\n"
        ask(port, "zadd", "up", "0", "x")
        assert [call(port, "rpush", "q", "x"), call(port, "llen", "q")] == [b":1\r\n"] * 2
        assert "Redis clients are disconnected" not in Path(store.dir, "1.log").read_text()


# --- ports ----------------------------------------------------------------------------------------


def test_replacement_inherits_the_port_of_the_first_replica(tmp_path: Path) -> None:
    port = free_ports(1)
    flags = "--replicas", "1", "--redis", str(port), "--redis-announce", "db.example.org:7000"
    with cluster(tmp_path, *flags) as store:
        assert succeed("kv", "member", "replace", 1, "--cluster", store.dir) == "2\n"
        assert pid_at(port) == store.pids()[2]
        succeed("kv", "member", "replace", 2, "--cluster", store.dir)
        assert pid_at(port) == store.pids()[3]
        store.down()
        assert store.up()["replicas"][0]["redis"] == f"{HOST}:{port}"
        assert pid_at(port) == store.pids()[3]
        assert b"db.example.org:7000@" in ask(port, "cluster", "nodes")


def test_replacement_inherits_a_port_that_the_system_has_chosen(tmp_path: Path) -> None:
    with cluster(tmp_path, "--replicas", "1", "--redis", "0") as store:
        address = store.statuses()[1].redis
        succeed("kv", "member", "replace", 1, "--cluster", store.dir)
        assert store.statuses()[2].redis == address
        assert pid_at(int(address.partition(":")[2])) == store.pids()[2]
