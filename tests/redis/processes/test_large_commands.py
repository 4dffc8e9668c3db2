"""Commands on 200,000 members or keys with the real timeouts: they work, and cost no election."""

from __future__ import annotations

import os
import signal

import pytest
from kv.running_cluster import cluster
from raw_redis_client import RawRedisClient, encode_command, gateway_addresses

pytestmark = [pytest.mark.processes, pytest.mark.real_timeouts]

SIZE, PART = 200_000, 5000
MOST = SIZE - PART
NAMES = [f"flask_cache_view/{number:025}" for number in range(SIZE)]


def fill(client):
    for start in range(0, SIZE, PART):
        numbers = [str(number) for number in range(start, start + PART)]
        client.call("zadd", "z", *[word for one in numbers for word in (f"{one}.5", one)])
        client.call("rpush", "l", *numbers)
        client.call("sadd", "s", *numbers)
        names = NAMES[start : start + PART]
        client.send(b"".join([encode_command("set", name, "v", "ex", "3600") for name in names]))
        assert {client.reply() for _ in names} == {b"+OK\r\n"}


def test_large_commands_keep_the_leader_and_a_stopped_one_is_replaced(tmp_path):
    with cluster(tmp_path, "--redis", "0") as group:
        leader, addresses = group.leader(), gateway_addresses(group.supervisor.json())
        with RawRedisClient(addresses[min(addresses.keys() - {leader})]) as client:
            before = group.statuses()[leader]
            fill(client)
            for words, reply in (
                (("set", "one more", "v", "ex", "3600"), b"+OK"),
                (("zrange", "z", "0", "-1", "withscores"), b"*%d" % (2 * SIZE)),
                (("sunionstore", "copy", "s"), b":%d" % SIZE),
                (("spop", "s", str(MOST)), b"*%d" % MOST),
                (("zremrangebyscore", "z", "0", str(MOST)), b":%d" % MOST),
                (("ltrim", "l", str(MOST), "-1"), b"+OK"),
                (("keys", "flask*"), b"*%d" % SIZE),
                (("unlink", *NAMES), b":%d" % SIZE),
            ):
                assert client.call(*words).startswith(reply), words[0]
            assert {status.term for status in group.statuses().values()} == {before.term}
            os.kill(before.pid, signal.SIGSTOP)
            try:
                assert client.call("llen", "l") == b":%d\r\n" % PART
            finally:
                os.kill(before.pid, signal.SIGCONT)
