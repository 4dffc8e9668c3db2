"""FastStream with consumer groups: each group gets each message once, and a failed one stays."""

import asyncio
import sys

from faststream.exceptions import NackMessage
from faststream.redis import RedisBroker, StreamSub
from redis.asyncio import Redis

COUNT = 20
broker = RedisBroker(sys.argv[1], logger=None)
worked, audited = asyncio.Queue(), asyncio.Queue()


@broker.subscriber(stream=StreamSub("orders", group="workers", consumer="first"))
@broker.subscriber(stream=StreamSub("orders", group="workers", consumer="second"))
async def work(number: int):
    worked.put_nowait(number)


@broker.subscriber(stream=StreamSub("orders", group="audit", consumer="only"))
async def audit(number: int):
    audited.put_nowait(number)
    if number == 7:
        raise NackMessage


async def main():
    await broker.start()
    ids = [await broker.publish(number, stream="orders") for number in range(COUNT)]
    assert sorted([await worked.get() for _ in ids]) == list(range(COUNT))
    assert [await audited.get() for _ in ids] == list(range(COUNT))
    await broker.stop()
    assert worked.empty()
    async with Redis.from_url(sys.argv[1]) as redis:
        assert (await redis.xpending("orders", "workers"))["pending"] == 0
        (failed,) = await redis.xpending_range("orders", "audit", "-", "+", COUNT)
        assert failed["message_id"] == ids[7]


asyncio.run(main())
print("ok")
