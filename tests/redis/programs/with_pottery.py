"""pottery: Redlock and NextID. Its containers need other data types."""

import sys

import redis
from pottery import NextID, Redlock

masters = {redis.from_url(sys.argv[1])}
lock, rival = [Redlock(key="report", masters=masters, auto_release_time=3600) for _ in range(2)]
with lock:
    assert not rival.acquire(blocking=False)
    lock.extend()
    assert lock.locked()
assert rival.acquire(blocking=False)
rival.release()

ids = NextID(key="orders", masters=masters)
assert [next(ids) for _ in range(3)] == [1, 2, 3]
print("ok")
