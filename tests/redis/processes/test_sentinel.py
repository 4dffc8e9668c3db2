"""Replicas as sentinels, seen by redis-py and on the wire. `test_queues` has the job queues."""

from __future__ import annotations

from contextlib import ExitStack

import pytest
from fixed_leader import FIXED_TIMING
from kv.running_cluster import cluster
from raw_redis_client import RawRedisClient, encode_command, gateway_addresses, require_program
from shards.running_store import sharded_store
from support import eventually, import_or_skip, run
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


def test_sharded_store_has_sentinels_and_keepalive(tmp_path):
    ss = require_program("ss", "iproute2")
    options = "--groups", "2", "--replicas", "1", "--redis", "0"
    with sharded_store(tmp_path / "store", *options) as path:
        for address in RedisStore(path).addresses.values():
            with RawRedisClient(address) as client:
                assert client.call(*MASTER) == address_reply(address)
                peer = f"dport = :{client.socket.getsockname()[1]}"
                eventually(lambda p=peer: "timer:(keepalive," in run([ss, "-tno", p]).out)
