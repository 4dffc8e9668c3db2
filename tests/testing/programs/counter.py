"""A user's program that counts in the store, and fails if the total is wrong.

    python counter.py METHOD

It counts until the total is wrong, or its stdin ends.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from select import select

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.kv.client import Store

store = Store(os.environ["ENGINE_CLUSTER"], timeout=None)


def total():
    entry = store.get("total")
    return int(entry.value) if entry else 0


def append_once():
    """Correct: the client repeats a request in its session, so it takes effect once."""
    while True:
        store.append("marks", "x")
        yield len(store.get("marks").value)


def append_again():
    """Wrong: a write that has timed out may have taken effect."""
    hasty = Store(os.environ["ENGINE_CLUSTER"], timeout=0.3)
    while True:
        with suppress(OutcomeUnknown, ConnectionFailed):
            hasty.append("marks", "x")
            yield len(store.get("marks").value)


def in_two_threads(increment):
    with ThreadPoolExecutor(2) as threads:
        while True:
            for call in [threads.submit(increment), threads.submit(increment)]:
                call.result()
            yield from (total() - 1, total())


def add_without_lock():
    """Wrong: both threads may read the same total."""
    return in_two_threads(lambda: store.put("total", str(total() + 1)))


def add_with_cas():
    """Correct: only one of two threads that have read the same total may write."""

    def increment():
        while not store.cas("total", str(seen) if (seen := total()) else None, str(seen + 1)):
            continue

    return in_two_threads(increment)


def with_redis(command):
    import redis
    from redis.backoff import NoBackoff
    from redis.retry import Retry

    client = redis.Redis.from_url(os.environ["REDIS_URL"], retry=Retry(NoBackoff(), 0))
    while True:
        with suppress(redis.RedisError):
            yield command(client)


def incr_again():
    """Wrong: a Redis command whose connection broke may have taken effect."""
    return with_redis(lambda client: client.incr("total"))


def set_again():
    """Correct: repeating this command does no harm."""
    return with_redis(lambda client: client.set("total", done + 1) and int(client.get("total")))


done = 0
for found in globals()[sys.argv[1]]():
    done += 1
    if found != done:
        sys.exit(f"counted {done} times, but the total is {found}")
    if select([sys.stdin], [], [], 0)[0]:
        break
print(f"counted {done} times")
os._exit(0)
