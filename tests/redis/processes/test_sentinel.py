"""Replicas as sentinels, seen by libraries and on the wire. `test_queues` has the job queues."""

from __future__ import annotations

import select
import subprocess
from contextlib import ExitStack, contextmanager

import pytest
from fixed_leader import FIXED_TIMING, FixedLeaderStore
from kv.running_cluster import cluster
from raw_redis_client import RawRedisClient, encode_command, gateway_addresses, require_program
from redis_packages import PROGRAMS, interpreter
from shards.running_store import sharded_store
from support import WATCHDOG, eventually, import_or_skip, run
from test_shards import RedisStore

pytestmark = pytest.mark.processes
MASTER = "sentinel", "get-master-addr-by-name", "mymaster"


def address_reply(address):
    return encode_command(address[0], str(address[1]))


def test_every_replica_names_the_leader_and_announces_the_next_one(tmp_path):
    redis = import_or_skip("redis", "test")
    with (
        cluster(tmp_path, "--redis", "0", "--no-restart", *FIXED_TIMING) as group,
        ExitStack() as stack,
    ):
        addresses, leader = gateway_addresses(group.supervisor.json()), group.leader()
        clients = {n: stack.enter_context(RawRedisClient(one)) for n, one in addresses.items()}
        for client in clients.values():
            eventually(lambda c=client: c.call(*MASTER) == address_reply(addresses[leader]))
            eventually(lambda c=client: c.call("sentinel", "sentinels", "mymaster")[:2] == b"*2")
            assert client.call("role").startswith(b"*3\r\n$6\r\nmaster\r\n")
        assert b"use mymaster" in clients[1].call("sentinel", "master", "other")

        first, second = {1, 2, 3} - {leader}
        for protocol in (2, 3):
            sentinel = redis.Sentinel(addresses.values(), 2, {"protocol": protocol})
            assert sentinel.discover_master("mymaster") == addresses[leader]
            assert set(sentinel.discover_slaves("mymaster")) == {
                addresses[first],
                addresses[second],
            }
        master = sentinel.master_for("mymaster")
        assert master.incr("n") == 1
        assert sentinel.slave_for("mymaster").get("n") == b"1"

        clients[first].call("subscribe", "+switch-master")
        group.kill(leader)
        old, new = addresses[leader], addresses[successor := group.leader()]
        switch = "mymaster {} {} {} {}".format(*old, *new)
        assert clients[first].reply() == encode_command("message", "+switch-master", switch)
        eventually(lambda: clients[second].call(*MASTER) == address_reply(new))
        master.connection_pool.disconnect()
        assert master.incr("n") == 2

        group.kill(successor)
        (last,) = {first, second} - {successor}
        with RawRedisClient(addresses[last]) as client:
            eventually(lambda: client.call(*MASTER) == b"*-1\r\n")
            assert b"s_down" in client.call("sentinel", "masters")


@contextmanager
def node_client(name, *ports):
    """Run a client of `sentinel_client.js`, and return a function that makes it write and read,
    and returns the port of its server."""
    command, environment = interpreter(".js")
    command += [PROGRAMS / "sentinel_client.js", name, *map(str, ports)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=environment, text=True, **pipes) as process:

        def use():
            print("value", file=process.stdin, flush=True)
            assert select.select([process.stdout], [], [], WATCHDOG)[0], f"{name} hangs"
            port, role = process.stdout.readline().split()
            assert role == "master"
            return int(port)

        try:
            yield use
        finally:
            process.kill()


@pytest.fixture
def store(tmp_path):
    """A store whose sentinels all know that replica 1 leads."""
    with FixedLeaderStore(3, redis=True, proxy=False, dir=tmp_path) as made:
        made.elect(1)
        ports = made.redis_ports
        eventually(lambda: all(listed_as_up(one) == {ports[2], ports[3]} for one in ports.values()))
        yield made


def listed_as_up(port):
    """Return the ports of the replicas that a sentinel offers to redis-py."""
    sentinel = import_or_skip("redis", "test").Sentinel([("127.0.0.1", port)])
    return {port for _, port in sentinel.discover_slaves("mymaster")}


def test_node_redis_leaves_a_paused_leader(store):
    ports = store.redis_ports
    with (
        node_client("node-redis", ports[2], ports[3], ports[1]) as default,
        node_client("node-redis-replicas", ports[3], ports[2], ports[1]) as with_replicas,
        node_client("node-redis-ping", ports[1], ports[2], ports[3]) as with_paused_sentinel,
    ):
        clients = default, with_replicas, with_paused_sentinel
        assert [use() for use in clients] == [ports[1]] * 3
        store.pause(1)
        successor = store.leader()
        for use in clients:
            eventually(lambda use=use: use() == ports[successor])
        store.resume(1)


def test_former_leader_is_listed_as_down_until_it_answers(store):
    ports = store.redis_ports
    with RawRedisClient(("127.0.0.1", ports[2])) as events:
        events.call("psubscribe", "[-+]s[dl]*")
        store.pause(1)
        master = ports[store.leader()]
        text = f"slave 127.0.0.1:{ports[1]} 127.0.0.1 {ports[1]} @ mymaster 127.0.0.1 {master}"
        assert events.reply().endswith(encode_command("+slave", text).partition(b"\n")[2])
        assert ports[1] not in listed_as_up(ports[2])
        store.resume(1)
        assert events.reply().endswith(encode_command("-sdown", text).partition(b"\n")[2])
        eventually(lambda: ports[1] in listed_as_up(ports[2]))


def test_ioredis_works_in_both_roles_and_followers_stay_masters_for_others(store):
    redis, ports = import_or_skip("redis", "test"), store.redis_ports
    with node_client("ioredis-master", ports[1]) as use:
        assert use() == ports[1]
    with node_client("ioredis-slave", ports[1]) as use:
        assert use() in (ports[2], ports[3])
    with redis.Redis(port=ports[2]) as follower:
        assert follower.info()["role"] == "master"
        assert follower.set("key", "value")


def test_sharded_store_has_sentinels_and_keepalive(tmp_path):
    ss = require_program("ss", "iproute2")
    options = "--groups", "2", "--replicas", "1", "--redis", "0"
    with sharded_store(tmp_path / "store", *options) as path:
        for address in RedisStore(path).addresses.values():
            with RawRedisClient(address) as client:
                assert client.call(*MASTER) == address_reply(address)
                peer = f"dport = :{client.socket.getsockname()[1]}"
                eventually(lambda p=peer: "timer:(keepalive," in run([ss, "-tno", p]).out)
