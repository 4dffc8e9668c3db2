"""aiocache: a cache, RedLock against a stampede, OptimisticLock, and `clear()`."""

import asyncio
import sys

from aiocache import Cache
from aiocache.lock import OptimisticLock, OptimisticLockError, RedLock


async def main():
    cache = Cache.from_url(sys.argv[1])
    cache.timeout = None
    await cache.multi_set([("a", {"x": 1}), ("b", 2)], ttl=3600)
    assert await cache.multi_get(["a", "b", "c"]) == [{"x": 1}, 2, None]
    assert await cache.increment("b", 5) == 7

    async with RedLock(cache, "report", lease=3600):
        assert await cache.exists("report-lock")
    assert not await cache.exists("report-lock")

    async with OptimisticLock(cache, "b") as lock:
        await lock.cas(8, ttl=3600)
    async with OptimisticLock(cache, "b") as lock:
        await cache.set("b", 9)
        try:
            await lock.cas(10)
        except OptimisticLockError:
            assert await cache.get("b") == 9
        else:
            raise AssertionError("the conflict was not detected")

    await cache.set("a", 1, namespace="pages")
    await cache.clear(namespace="pages")
    assert not await cache.exists("a", namespace="pages")
    assert await cache.exists("a")
    await cache.clear()
    assert not await cache.exists("a")
    await cache.close()


asyncio.run(main())
print("ok")
