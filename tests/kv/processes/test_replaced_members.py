"""Programs that go on with their old addresses and keys while every replica is replaced."""

from __future__ import annotations

import asyncio
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import Mock

import pytest
import zmq
from kv.processes.test_cluster_file_replicas import Cluster, free_address
from kv.running_cluster import make_leader
from raw_redis_client import RawRedisClient
from replicated.example_classes import Counter
from shards.running_hosts import free_host, sharded_hosts
from support import WATCHDOG, engine, eventually

from engine.errors import RefusedError
from engine.kv.admin.endpoints import resolve_cluster
from engine.kv.aio import AsyncStore
from engine.kv.client import Store
from engine.kv.cluster_file import parse_address, read_cluster_file
from engine.kv.locks.fenced import FencedLock
from engine.replicated import Replicas, connect
from engine.testing.chaos.replica_group import ReplicaGroup
from engine.wire.curve_client import CurveClient
from engine.wire.keyring import new_key_pair

KEYS = [f"key {number}" for number in range(12)]


def known_endpoints(store):
    """Return the endpoints that a client has learned, without a request."""
    known = store._engine_connections._settings.store
    groups = known.configuration.groups.values() if known.configuration else ()
    return {*known.members.endpoints.values(), *[one for group in groups for one in group.clients]}


def wait_until_known(endpoint, *stores):
    eventually(lambda: all(endpoint in known_endpoints(store) for store in stores), endpoint)


@contextmanager
def appending(store):
    """Append numbers to `KEYS` during the block; afterwards each must be there once."""
    done = threading.Event()

    def append():
        count = 0
        while not done.wait(0.02):
            store.append(KEYS[count % len(KEYS)], f"{count},")
            count += 1
        return count

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(append)
        try:
            yield
        finally:
            done.set()
        count = writer.result()
    found = b"".join(row.value for row in store.prefix("key ")).split(b",")[:-1]
    assert sorted(map(int, found)) == [*range(count)]


@contextmanager
def idle_async_store(cluster):
    """Yield an `AsyncStore` whose loop runs without requests, and a function that calls it."""
    store, loop = AsyncStore(cluster, timeout=WATCHDOG), asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    def call(method, *arguments):
        async def run():
            return await getattr(store, method)(*arguments)

        return asyncio.run_coroutine_threadsafe(run(), loop).result()

    try:
        call("info")
        yield store, call
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        store.close()
        loop.close()


def redis_set(status):
    host, _, port = status.redis.rpartition(":")
    with RawRedisClient((host, int(port))) as client:
        return client.call("set", "through", "redis")


def test_clients_with_an_old_cluster_file_follow_new_hosts_and_keys(tmp_path):
    with Cluster(tmp_path) as hosts, ExitStack() as stack:
        addresses = [free_address() for _ in range(3)]
        assert engine("kv", "init", hosts.folder, "--hosts", ",".join(addresses)).code == 0
        old = str(shutil.copytree(f"{hosts.folder}/client", tmp_path / "client"))
        reader = str(shutil.copytree(f"{hosts.folder}/reader", tmp_path / "reader"))
        for number in (1, 2, 3):
            hosts.start_from_new_copy(number)
        busy, idle, watcher = [
            stack.enter_context(Store(folder, timeout=WATCHDOG)) for folder in (old, old, reader)
        ]
        lease = idle.lease(3600)
        watch = stack.enter_context(watcher.watch("end"))
        waiting, call = stack.enter_context(idle_async_store(old))
        last = free_address()
        advertised = parse_address(last).endpoints[1]
        via = {advertised: advertised.replace("localhost", "127.0.0.1")}
        mapped = stack.enter_context(Store(old, timeout=WATCHDOG, via=via))
        mapped.info()

        def replace(number, address):
            new = hosts.kv("member", "replace", str(number), address)["id"]
            hosts.stop(number)
            for running in hosts.processes:
                shutil.copy(f"{hosts.folder}/cluster.toml", tmp_path / f"host{running}")
            hosts.start_from_new_copy(new)
            eventually(lambda: hosts.voters() == 3)
            make_leader(hosts.folder, new)
            endpoint = read_cluster_file(hosts.folder).replica(new).client
            wait_until_known(endpoint, idle, watcher, waiting, mapped)

        with FencedLock(busy, "lock", ttl=3600), appending(busy):
            replace(1, free_address())
            replace(2, addresses[1])  # another key at a known address
            with Store(old, timeout=WATCHDOG) as late:
                late.put("late", "only replica 3 of its file is left")
            replace(3, last)
        idle.put("end", "seen", lease=lease.id)
        assert next(watch).value == call("get", "end").value == watcher.get("end").value == b"seen"
        assert mapped.get("end").value == b"seen"
        current = read_cluster_file(hosts.folder)
        eventually(lambda: known_endpoints(idle) == set(current.client_endpoints))
        for status in resolve_cluster(hosts.folder).statuses(WATCHDOG).values():
            assert redis_set(status) == b"+OK\r\n"


def test_listed_key_counts_at_its_address_and_behind_a_proxy_unless_it_is_revoked(tmp_path):
    assert engine("kv", "init", tmp_path / "cluster", "--hosts", "db1,db2").code == 0
    first, revoked = read_cluster_file(str(tmp_path / "cluster")).replicas
    keys, address = f"{tmp_path}/cluster/client/keys", first.client.replace("db1", "db3")
    assert engine("keys", "revoke", keys, "replica-2").code == 0

    def trusted(**hosts):
        listed = [f"replica {key} name at={host}" for host, key in hosts.items()]
        client = CurveClient(keys, address, "client", lambda: listed)
        client.on_socket_event(zmq.EVENT_HANDSHAKE_SUCCEEDED)
        return client.server.key

    new_key = new_key_pair()[0]
    assert trusted(db1=first.key, db3=new_key) == trusted(db4=new_key) == new_key
    with pytest.raises(RefusedError, match="has no key for a server"):
        trusted(db3=revoked.key)


def test_key_that_is_listed_after_failed_handshakes_is_tried(tmp_path):
    assert engine("kv", "init", tmp_path / "cluster", "--hosts", "db1").code == 0
    listed, socket = [], Mock()
    keys, new_key = f"{tmp_path}/cluster/client/keys", new_key_pair()[0]
    (address,) = read_cluster_file(str(tmp_path / "cluster")).client_endpoints
    client = CurveClient(keys, address, "client", lambda: listed)
    for _ in range(2):
        client.configure_socket(socket)
        for _ in range(2):  # the second is ZeroMQ's own retry
            client.on_socket_event(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL)
        listed = [f"replica {new_key} new"]
    client.configure_socket(socket)
    client.on_socket_event(zmq.EVENT_HANDSHAKE_SUCCEEDED)
    assert client.server.key == new_key


def test_client_finds_the_key_of_a_replica_that_it_reaches_at_another_address(tmp_path):
    address = free_address()
    with Cluster(tmp_path) as hosts:
        assert engine("kv", "init", hosts.folder, "--hosts", address).code == 0
        hosts.start_from_new_copy(1)
        endpoint = parse_address(address).endpoints[1]
        via = {endpoint: endpoint.replace("localhost", "127.0.0.1")}
        assert via[endpoint] != endpoint
        with Store(f"{hosts.folder}/client", timeout=WATCHDOG, via=via) as store:
            assert store.put("key", "value")


def test_client_behind_a_proxy_and_gateway_follow_replicas_that_were_started_by_hand(tmp_path):
    flags = "--redis", "0", "--segment-bytes", "65536"
    with ReplicaGroup(tmp_path, 1, spares=2, flags=flags, admin_seconds=WATCHDOG) as group:
        group.start("n0")
        given, via = [group.client_address("n0")], group.via("client")
        with Store(given, timeout=WATCHDOG, via=via) as store:
            store.put("key", "value")
            for name in ("n1", "n2"):
                group.add(name)
                wait_until_known(group.client_address(name), store)
            group.remove("n0")
            assert store.get("key").value == b"value"
            for name in ("n1", "n2"):
                assert redis_set(eventually(partial(group.status, name))) == b"+OK\r\n"


def test_client_of_a_class_follows_its_replicas(tmp_path):
    with (
        Replicas(Counter, tmp_path / "counter", 1) as replicas,
        connect(Counter, replicas.folder, timeout=WATCHDOG) as counter,
    ):
        assert counter.add() == 1
        assert engine("kv", "member", "add", "--cluster", replicas.folder).code == 0
        make_leader(replicas.folder, 2)
        assert counter.add() == 2
        assert engine("kv", "member", "remove", "1", "--cluster", replicas.folder).code == 0
        assert counter.add() == 3


def test_clients_of_a_sharded_store_follow_all_groups_and_the_controller(tmp_path):
    with sharded_hosts(tmp_path, 1, "--groups=2", "--replicas=1") as hosts, ExitStack() as stack:
        old = str(shutil.copytree(f"{hosts.folder}/client", tmp_path / "client"))
        busy, idle, watcher = [stack.enter_context(Store(old, timeout=WATCHDOG)) for _ in range(3)]
        idle.put("start", "")
        watch = stack.enter_context(watcher.watch("end"))
        waiting, call = stack.enter_context(idle_async_store(old))
        with appending(busy):
            for replica in hosts.file.replicas:
                group = str(replica.group or "controller")
                number = hosts.json("kv", "member", "add", free_host(), "--group", group)["id"]
                hosts.copy_cluster_file()
                hosts.start_copies(number)
                make_leader(hosts.folder, number)
                if replica.group:
                    wait_until_known(hosts.file.replica(number).client, idle, watcher, waiting)
                hosts.json("kv", "member", "remove", str(replica.id))
                hosts.copy_cluster_file()
                if replica.group == 1:
                    with Store(old, timeout=WATCHDOG) as late:
                        assert late.info().keys  # of all shards
            hosts.stop(1)
            assert hosts.json("shards", "leave", "1", "--wait")["moves"]
        idle.put("end", "seen")
        assert next(watch).value == call("get", "end").value == watcher.get("end").value == b"seen"
