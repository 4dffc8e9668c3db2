"""redis-py: values, a transaction and locks, in both protocols and with asyncio."""

import asyncio
import sys

import redis
import redis.asyncio

url = sys.argv[1]

for protocol in (2, 3):
    client = redis.from_url(url, protocol=protocol, decode_responses=True)
    assert client.flushdb()
    assert client.set("balance", 10, ex=3600)

    def double(pipeline):
        balance = int(pipeline.get("balance"))
        pipeline.multi()
        pipeline.set("balance", 2 * balance, keepttl=True)

    client.transaction(double, "balance")
    assert client.rename("balance", "total")
    assert client.mget("balance", "total") == [None, "20"]
    assert 0 < client.ttl("total") <= 3600
    assert client.client_info()["cmd"] == "client|info"

    with client.lock("report", timeout=3600) as lock:
        assert not client.lock("report").acquire(blocking=False)
        lock.extend(3600)
        assert client.ttl("report") > 3600
        lock.reacquire()
        assert 0 < client.ttl("report") <= 3600
    assert not lock.locked()


async def count_under_lock():
    async with redis.asyncio.from_url(url) as client:

        async def add():
            async with client.lock("count:lock", timeout=3600, sleep=0.01):
                await client.set("count", int(await client.get("count") or 0) + 1)

        await asyncio.gather(*[add() for _ in range(5)])
        assert await client.get("count") == b"5"


asyncio.run(count_under_lock())
print("ok")
