"""Counts and takes locks with several libraries at once, until standard input is closed.

Arguments: URL FOLDER NAME…. Each library has a thread for each name, which prints one line of JSON
for each attempt and ends at its first error. `contend.js` does the same with other libraries.
"""

import asyncio
import json
import os
import sys
import threading
import time

import redis
from aiocache import Cache
from aiocache.lock import RedLock
from django.conf import settings
from django.core.cache import cache
from limits import parse, storage, strategies
from redlock import Redlock

HOUR = 3600
address, folder, *names = sys.argv[1:]
url = f"{address}?socket_timeout={HOUR}&socket_connect_timeout={HOUR}"
settings.configure(
    CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url}}
)
client = redis.from_url(url)
stop, output_lock = threading.Event(), threading.Lock()


def critical_section(key):
    """Hold a lock for one request to the store. The folder exists if there is another holder."""
    os.mkdir(f"{folder}/{key}")
    try:
        client.get("anything")
    finally:
        os.rmdir(f"{folder}/{key}")


def django_redis_counter(key):
    return lambda: cache.incr(key, ignore_key_check=True)


def limits_counter(strategy):
    window, limit = strategy(storage.storage_from_string(url)), parse("1000000/hour")
    return lambda key: lambda: window.hit(limit, key)


def attempt_with(lock, key):
    if not lock.acquire(blocking=False):
        return False
    critical_section(key)
    lock.release()
    return True


def redis_py_lock(key):
    return lambda: attempt_with(client.lock(key, timeout=HOUR), key)


def django_redis_lock(key):
    return lambda: attempt_with(cache.lock(key, timeout=HOUR), key)


def redlock_py_lock(key):
    manager = Redlock([url], retry_count=1, retry_delay=0.001)

    def attempt():
        if lock := manager.lock(key, 1000 * HOUR):
            critical_section(key)
            manager.unlock(lock)
        return bool(lock)

    return attempt


def aiocache_lock(key):
    loop, store = asyncio.new_event_loop(), Cache.from_url(address)
    store.timeout = None

    async def attempt():
        lock = RedLock(store, key, lease=HOUR)
        async with lock:
            # RedLock also lets a client proceed that has not got the lock, and does not report it.
            is_holder = await store.raw("get", lock.key) == lock._value
            if is_holder:
                critical_section(key)
        return is_holder

    return lambda: loop.run_until_complete(attempt())


def repeat(key, attempt):
    result = {}
    while not stop.is_set() and "error" not in result:
        started = time.monotonic()
        try:
            result = {"result": attempt()}
        except Exception as error:
            result = {"error": f"{type(error).__name__}: {error}"}
        line = json.dumps({"key": key, "seconds": time.monotonic() - started, **result})
        with output_lock:
            print(line, flush=True)


LIBRARIES = {
    "count.django-redis": django_redis_counter,
    "count.limits-fixed": limits_counter(strategies.FixedWindowRateLimiter),
    "count.limits-sliding": limits_counter(strategies.SlidingWindowCounterRateLimiter),
    "lock.redis-py": redis_py_lock,
    "lock.django-redis": django_redis_lock,
    "lock.redlock-py": redlock_py_lock,
    "lock.aiocache": aiocache_lock,
}
for library, make_attempt in LIBRARIES.items():
    for key in [f"{library}.{name}" for name in names]:
        threading.Thread(target=repeat, args=(key, make_attempt(key))).start()
sys.stdin.read()
stop.set()
