"""python-redis-lock: four threads wait for a lock; it is extended, and all locks are reset. A
second argument is a hash tag for the name of the lock."""

import sys
from concurrent.futures import ThreadPoolExecutor

import redis
from redis_lock import Lock, reset_all

url, *tag = sys.argv[1:]
client, name = redis.from_url(url, socket_timeout=3600), "".join([*tag, "report"])


def count(_):
    with Lock(client, name, expire=3600):
        client.set("count", int(client.get("count") or 0) + 1)


with ThreadPoolExecutor(4) as threads:
    list(threads.map(count, range(20)))
assert client.get("count") == b"20"

lock, rival = Lock(client, name, expire=3600), Lock(client, name)
assert lock.acquire()
assert not rival.acquire(blocking=False)
assert rival.get_owner_id() == lock.id
lock.extend(7200)
assert client.ttl(f"lock:{name}") > 3600
if tag:  # the script of `reset_all` would need the keys of all shards
    rival.reset()
else:
    reset_all(client)
assert rival.acquire(blocking=False)
print("ok")
