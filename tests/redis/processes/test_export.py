"""What Redis clients write, read by native clients and copied with an export."""

from __future__ import annotations

from time import time

import pytest
from kv.running_cluster import cluster
from raw_redis_client import RawRedisClient, gateway_addresses
from support import WATCHDOG, engine, eventually

from engine.kv.client import Store
from engine.redis.databases import key_prefix

pytestmark = pytest.mark.processes
WRITES = f"""\
select 2
hset hash f v g w
rpush list a c
linsert list before c b
lpush list first
sadd set a b
zadd zset 2 a -inf z 0.1 m
xadd stream 1-1 f v
xadd stream 5-0 f w
xdel stream 5-0
pexpireat hash {int(time() * 1000) + 86_400_000}
expire set 5000
set string v ex 5000
"""
READS = """\
hgetall hash
pexpiretime hash
lrange list 0 -1
smembers set
zrange zset 0 -1 withscores
zrangebyscore zset 0 1
xinfo stream stream
xadd stream 5-0 f again
get string
dbsize
"""


def call_all(client, lines):
    return [client.call(*line.split()) for line in lines.splitlines()]


def test_redis_reads_the_same_after_export_and_import(tmp_path):
    with (
        cluster(tmp_path, "--replicas", "1", "--redis", "0") as group,
        RawRedisClient(gateway_addresses(group.supervisor.json())[1]) as client,
        Store(group.dir, timeout=WATCHDOG) as store,
    ):
        eventually(lambda: client.call("sadd", "ready", "x") == b":1\r\n")
        assert not any(reply.startswith(b"-") for reply in call_all(client, WRITES))
        kinds = b"hash", b"list", b"set", b"zset", b"stream"
        assert [store.members(key_prefix(2) + kind) for kind in kinds] == [
            {b"f": b"v", b"g": b"w"},
            [b"first", b"a", b"b", b"c"],
            {b"a", b"b"},
            {b"z": float("-inf"), b"m": 0.1, b"a": 2},
            [("1-1", {b"f": b"v"})],
        ]
        before, file = call_all(client, READS), str(tmp_path / "keys")
        assert engine("kv", "export", file, "--cluster", group.dir).code == 0
        store.delete_all()
        assert engine("kv", "import", file, "--cluster", group.dir).out == "imported 7 keys\n"
        assert call_all(client, READS) == before
        assert all(4000 < int(client.call("ttl", key)[1:]) <= 5000 for key in ("set", "string"))
        assert call_all(client, "lpush list x\nrpush list y\nsadd new x")[1] == b":6\r\n"
        assert store.members(key_prefix(2) + b"list") == b"x first a b c y".split()
