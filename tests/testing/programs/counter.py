"""A user's program that counts in the store, and fails if the total is wrong.

    python counter.py METHOD [SECONDS]

It counts for that long, by default until the total is wrong.
"""

import os
import sys
import time
from contextlib import suppress

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from engine.errors import ConnectionFailed, OutcomeUnknown
from engine.kv.client import Store

patient = Store(os.environ["ENGINE_CLUSTER"], timeout=None)
hasty = Store(os.environ["ENGINE_CLUSTER"], timeout=0.05)
gateway = redis.Redis.from_url(os.environ["REDIS_URL"], retry=Retry(NoBackoff(), 0))


def total(**options):
    entry = patient.get("total", **options)
    return int(entry.value) if entry else 0


def append_once(done):
    """Correct: the client repeats a request in its session, so it takes effect once."""
    patient.append("marks", "x")
    return len(patient.get("marks").value)


def append_again(done):
    """Wrong: a write that has timed out may have taken effect."""
    while True:
        with suppress(OutcomeUnknown, ConnectionFailed):
            hasty.append("marks", "x")
            return len(patient.get("marks").value)


def incr_again(done):
    """Wrong: so may a Redis command whose connection broke."""
    while True:
        with suppress(redis.RedisError):
            return gateway.incr("total")


def set_again(done):
    """Correct: repeating this command does no harm."""
    while True:
        with suppress(redis.RedisError):
            gateway.set("total", done + 1)
            return int(gateway.get("total"))


def read_locally(done):
    """Wrong: a single replica may lag behind."""
    patient.put("total", str(total(local=True) + 1))
    return total()


method = globals()[sys.argv[1]]
deadline = time.monotonic() + float(sys.argv[2] if sys.argv[2:] else "inf")
done = 0
while time.monotonic() < deadline:
    found, done = method(done), done + 1
    if found != done:
        sys.exit(f"counted {done} times, but the total is {found}")
print(f"counted {done} times")
